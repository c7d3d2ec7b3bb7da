"""``manyhands compare``: train with several strategies, and compare them in a table and on one page."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands.bounds import Count, Finite, Positive, Whole
from manyhands.cli.flags import FLAT, BatchSizes, Output, StrategyTexts, TaskName, parse
from manyhands.cli.startup import import_torch
from manyhands.errors import RunError, UserError
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.specification import Specification, Training
from manyhands.export import Tool, check_tools
from manyhands.nodes.faults import Crash
from manyhands.studies.grid import (
    FIRST,
    StudyPlan,
    about_known_rates,
    load_study,
    title,
    with_a_real_run,
    with_known_rates,
    with_rounds,
    with_seeds,
)
from manyhands.studies.schedulers import Scheduler, job_file
from manyhands.system import terminal
from manyhands.system.ray_cluster import why_no_ray
from manyhands.tasks.partition import Dirichlet, Partition
from manyhands.training.lora import Lora
from manyhands.training.mesh import Mesh

if TYPE_CHECKING:
    from manyhands.comparison import Study
    from manyhands.report.tables import Row

DESCRIPTION = """Train with several strategies and compare them in a table and a report.

Without options: six very different strategies train LeNet-5 on mnist-mini until they reach 95 % test accuracy, each
with eight simulated workers. fedavg also runs on eight real processes. The baseline is single, one worker.

Several values give all combinations: --workers 4 8 --alpha 0.1 1 --seed 0 1 2. To see what skewed data and a slow
worker do to each strategy: --partition iid dirichlet:0.1 --stragglers none 0:4.

--from runs a study that a Python file describes, such as studies/niid_bench_mnist.py.

If you run the same command again, it computes only what is missing: the rest of a stopped study, or what you have
added or changed, such as more seeds or a strategy in your own file."""

BESIDE_FROM = (
    "--seed, --rounds, --samples, --evaluate-every, --device, "
    "--out, --target, --network, --jobs, --export, --data-dir, --json, --quiet"
)
"""the options that --from allows"""


@dataclass(frozen=True, kw_only=True)
class Compared:
    """What the runs differ in."""

    task: TaskName = FIRST.task
    strategy: StrategyTexts = ()
    cluster: tuple[str, ...] = ()
    """where the workers run: simulated, processes, or FILE.py:NAME; with several (formerly: mixed), the report says
    whether they end with the same weights; default: simulated"""
    workers: tuple[Count, ...] = ()
    """numbers of workers; default: 8 simulated, 2 processes"""
    mesh: tuple[Mesh, ...] = ()
    """ways to arrange the workers if several hold a copy of the model together, e.g. data=4,pipeline=2; any of"""
    lora: tuple[Lora | None, ...] = ()
    """adapters to train instead of the dense layers, or none; any of"""
    alpha: tuple[Positive, ...] = ()
    """skew of the data, the same as --partition dirichlet:ALPHA"""
    partition: tuple[Partition, ...] = ()
    """ways to divide the data; default: iid; any of"""
    stragglers: tuple[str, ...] = ()
    """slow workers as RANK:FACTOR, or none; 0:4 takes four times as long, 0:4+3:2 slows down two workers of a run"""
    racks: Count = 1
    """number of racks of the simulated cluster; see manyhands train --help"""
    uplink: str = ""
    """bandwidth between each rack and the others, in each direction; default: as within a rack"""
    one_at_a_time: bool = False
    """vary partition and stragglers one at a time instead of in all combinations; the other keeps its first value"""
    batch_size: BatchSizes = (FIRST.batch_size,)
    seed: tuple[Whole, ...] = (0,)
    """seeds of all random numbers; several give means with 95 % intervals"""


@dataclass(frozen=True, kw_only=True)
class Compare(Training, Compared):
    """The options of ``manyhands compare``."""

    until: Finite | None = None
    """stop each run at the first evaluation with this test accuracy; default: 0.95 on mnist-mini/lenet5, unless you
    give --epochs or --rounds"""
    lr: Positive | None = None
    """learning rate for a worker's batch; default on mnist-mini/lenet5: chosen for each strategy by a search;
    otherwise the optimizer's default: sgd 0.05, adamw 0.001, lars 1, lamb 0.01, muon 0.001, sign 0.001;
    torch: its own"""
    target: Finite | None = None
    """accuracy to which time and bytes are measured, e.g. 0.95; default: --until, or the highest that half of the
    strategies reached"""
    network: tuple[str, ...] = ()
    """also show how long the runs would take on these networks, such as home-dsl 1G 10G, without training again"""
    from_: Path | None = None
    """Python file of a study (see studies/); also allows --seed, --rounds, --samples, --evaluate-every and --device"""
    jobs: Count | None = None
    """simulated runs to compute side by side; default: one per core. It changes no result"""
    print: Scheduler | None = None
    """print a job file for this scheduler, which shares the runs among machines, and train nothing here"""
    ray: bool = False
    """share the runs among the machines of a Ray cluster; all of them must see this folder and --out"""
    export: tuple[Tool, ...] = ()
    """also write the runs for these tools at the end; see manyhands export"""
    output: Output = field(default_factory=Output, metadata=FLAT)

    @property
    def training(self) -> dict[str, Any]:
        """The options that all runs share, without the number of rounds."""
        return {part.name: getattr(self, part.name) for part in fields(Training) if part.name != "rounds"}


def run(argv: Sequence[str]) -> int:
    options = parse(Compare, argv, "manyhands compare", DESCRIPTION)
    check(options)
    check_tools(options.export)
    if options.print:
        print(_job(options, argv), end="")
        return 0
    import_torch()
    if options.ray:
        own = [] if options.output.out else ["--out", str(_folder(options))]
        _use_ray([*(word for word in argv if word != "--ray"), *own])
    train_and_show(study_of(options, argv), options, shlex.join(["manyhands", "compare", *argv]))
    return 0


def train_and_show(plan: StudyPlan, options: Compare, command: str) -> None:
    """Compute what is missing of a study, and print its results."""
    from manyhands.cli.export import export
    from manyhands.comparison import run_and_report

    out, output = _folder(options), options.output
    try:
        study = run_and_report(plan, out, command=command, data_dir=output.data_dir, jobs=options.jobs)
    except KeyboardInterrupt:
        raise KeyboardInterrupt("run the same command again to continue") from None
    viewers = export([run.folder for run in study.runs], options.export, out.parent)
    _show(study, output, viewers)


def _folder(options: Compare) -> Path:
    return options.output.out or Path("runs") / (options.from_.stem if options.from_ else "compare")


def _use_ray(argv: Sequence[str]) -> None:
    """Let all machines of a Ray cluster run the study; what they leave undone is then done here."""
    if reason := why_no_ray():
        raise UserError(f"--ray is impossible: {reason}")
    from manyhands.studies.ray_machines import run_everywhere

    terminal.tell("all machines of the Ray cluster work on the study")
    run_everywhere(["compare", *argv])


def _job(options: Compare, argv: Sequence[str]) -> str:
    """The job file that `--print` asks for."""
    assert options.print
    words, name = list(argv), "compare" if options.from_ is None else options.from_.stem
    place = words.index("--print") if "--print" in words else words.index(f"--print={options.print}")
    del words[place : place + 1 + (words[place] == "--print")]
    if not options.output.out:
        words += ["--out", f"{'/runs' if options.print == 'kubernetes' else 'runs'}/{name}"]
    return job_file(options.print, ["manyhands", "compare", *words], len(study_of(options, words).specifications))


def check(options: Compare) -> None:
    """Raise UserError for flags that exclude each other."""
    if options.alpha and options.partition:
        raise UserError("use --alpha or --partition, not both")
    for flag, given in (("stragglers", options.stragglers), ("racks", options.racks > 1), ("uplink", options.uplink)):
        if given and "processes" in options.cluster:
            raise UserError(f"--{flag} is only for simulated clusters: do not use it with --cluster processes")


def study_of(options: Compare, argv: Sequence[str]) -> StudyPlan:
    """The study of the file, as far as flags do not change it, or that of the flags alone."""
    if options.from_:
        given = _check_flags(argv)
        study = load_study(options.from_)
        changes = {name: getattr(options, name) for name in ("samples", "evaluate_every", "device") if name in given}
        specifications = tuple(replace(one, **changes) for one in study.specifications)
        if "seed" in given:
            specifications = with_seeds(specifications, options.seed)
    else:
        specifications = tuple(_specifications(options))
        about = about_known_rates(specifications) if has_known_rates(options) else ""
        study = StudyPlan(name=title(specifications), specifications=specifications, about=about)
    if options.rounds is not None:
        specifications = with_rounds(specifications, options.rounds)
    targets = {one.until for one in specifications}
    shared = targets.pop() if len(targets) == 1 else None
    target = next((one for one in (options.target, study.target, shared) if one is not None), None)
    return replace(study, specifications=specifications, target=target, networks=options.network or study.networks)


def _check_flags(argv: Sequence[str]) -> set[str]:
    """The names of the flags that are given beside --from; raises UserError for one that is not allowed."""
    given = [word.partition("=")[0][2:].replace("_", "-") for word in argv if word.startswith("--")]
    if others := [name for name in given if f"--{name}" not in ("--from", *BESIDE_FROM.split(", "))]:
        raise UserError(
            f"--from runs a study as its file describes it: remove --{others[0]}; you can use {BESIDE_FROM}"
        )
    return {name.replace("-", "_") for name in given}


def _specifications(options: Compare) -> list[Specification]:
    from manyhands.studies.grid import Grid, resolve_stragglers, resolve_strategies

    simulated_only = options.stragglers or options.racks > 1 or options.uplink
    grid = Grid(
        base=Specification(
            task=options.task,
            cluster=Simulated(racks=options.racks, uplink=options.uplink),
            lora=options.lora[0] if options.lora else None,
            **(options.training | {"faults": ()}),
        ),
        strategies=resolve_strategies(options.strategy, options.task),
        clusters=options.cluster or ("simulated",),
        workers=options.workers,
        meshes=options.mesh,
        loras=options.lora,
        partitions=tuple(map(Dirichlet, options.alpha)) or options.partition,
        stragglers=tuple(dict.fromkeys(map(resolve_stragglers, options.stragglers))),
        one_at_a_time=options.one_at_a_time,
        batch_sizes=options.batch_size,
        seeds=options.seed,
        faults=options.faults,
    )
    runs = grid.specifications()
    if options.task != FIRST.task:
        return runs
    crashes = any(isinstance(fault, Crash) for fault in options.faults)  # runs of the same length show what they cost
    if (options.until, options.epochs, options.rounds) == (None, None, None) and not crashes:
        runs = [replace(run, until=FIRST.until) for run in runs]
    if has_known_rates(options):
        runs = with_known_rates(runs)
    return runs if options.strategy or options.cluster or simulated_only else with_a_real_run(runs)


def has_known_rates(options: Compare) -> bool:
    """Whether the learning rates are those that a search has chosen."""
    usual = options.optimizer is None and options.lr is None and options.lr_scaling == "none"
    return usual and options.task == FIRST.task and not options.from_


def _show(study: "Study", output: Output, viewers: dict[str, str]) -> None:
    """Print the answer, the tables and last the report's place; raises RunError if a run has failed."""
    from manyhands.cli.export import show_viewers
    from manyhands.report.tables import for_terminal, terminal_table

    contents = study.contents
    if output.json:
        content: dict[str, Any] = {
            "answers": [one.to_json() for one in contents.answers],
            "rows": [_as_json(row) for row in contents.rows],
            "time_to_accuracy": [table.to_json() for table in contents.times],
            "rounds_to_accuracy": [table.to_json() for table in contents.rounds],
        }
        content |= {"networks": contents.networks.to_json()} if contents.networks else {}
        content |= {"viewers": viewers} if viewers else {}
        print(json.dumps({"folder": str(study.folder), "report": str(study.report), **content}))
    elif not output.quiet:
        console = terminal.console()
        for cost in contents.crashes:
            lines = [[cell.replace(" ±", "\n±") for cell in row] for row in cost.rows]
            console.print(for_terminal([name.lower() for name in cost.header], lines, cost.title))
        if contents.crashes:
            print(terminal.wrapped(contents.crashes[0].words) + "\n")
        for one in contents.answers:
            print(f"{terminal.wrapped(one.sentence)}\n")
            console.print(terminal_table(one.rows, one.apart, f"{one.task}, {one.circumstances}"))
            print("\n".join(map(terminal.wrapped, one.notes)))
        for table in contents.times:
            if table.crossed:
                console.print(table.for_terminal())
        for reached in contents.rounds:
            console.print(reached.for_terminal())
        if contents.networks:
            fastest = contents.networks.table
            print(f"\n{terminal.wrapped(contents.networks.sentence)}\n")
            lines = [[cell.replace(" · ", "\n") for cell in row] for row in fastest.rows]
            console.print(for_terminal([name.lower() for name in fastest.header], lines, fastest.title, left=2))
            print(terminal.wrapped(fastest.words))
        show_viewers(viewers)
    if not output.json:
        print(study.report)
    if failed := [run for run in contents.runs if run.status in ("failed", "stopped")]:
        first = failed[0]
        raise RunError(
            f"{len(failed)} of {len(contents.runs)} runs failed, first {first.name}: {first.record.get('error')}"
        )


def _as_json(row: "Row") -> dict[str, Any]:
    """A line of the table; each quantity as {"mean", "half", "n"}: mean ± half is the 95 % interval over n seeds."""
    series = row.series
    return {
        "strategy": series.strategy,
        "name": series.name,
        "clock": series.clock,
        "workers": series.workers,
        "partition": series.runs[0].partition_text,
        "stragglers": series.runs[0].stragglers,
        "target": row.target,
        "runs": [str(run.folder) for run in series.runs],
        "warnings": list(dict.fromkeys(warning for run in series.runs for warning in run.warnings)),
    } | {name: None if value is None else asdict(value) for name, value in row.quantities.items()}
