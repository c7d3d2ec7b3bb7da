"""``manyhands compare``: train with several strategies, and compare them in a table and on one page."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from manyhands.cli.compare_output import show_study
from manyhands.cli.export import Format, check_formats, export
from manyhands.cli.parser.flags import (
    FLAT,
    BatchSizes,
    Output,
    StrategyTexts,
    TaskName,
    TotalBatches,
    check_no_augment,
    check_one_batch,
    parse,
)
from manyhands.cli.parser.hand_in import HandIn
from manyhands.cli.parser.reader import values_of
from manyhands.cli.startup import hide_gpus
from manyhands.learner.lora import Lora
from manyhands.learner.mesh import Mesh
from manyhands.nodes.faults import Crash
from manyhands.plugins.ray.connection import why_no_ray
from manyhands.strategies import STRATEGIES, Single
from manyhands.studies.grid import (
    FIRST,
    FIRST_SEEDS,
    FIRST_STRATEGIES,
    StudyPlan,
    about_known_rates,
    cluster_named,
    distinct,
    load_study,
    title,
    until_first_target,
    with_known_rates,
    with_rounds,
    with_searched_adamw,
    with_seeds,
)
from manyhands.studies.schedulers import Scheduler, job_file
from manyhands.studies.search import is_tunable, search
from manyhands.tasks.partition import Dirichlet, Partition
from manyhands.tasks.recipes import recipe_of
from manyhands.trainer.options.cluster import CLUSTERS, Cluster, Processes, Simulated
from manyhands.trainer.options.networks import network_options
from manyhands.trainer.options.specification import Specification, Training, usual_optimizer
from manyhands.utils.bounds import Count, Finite, Positive, Whole
from manyhands.utils.config.lists import Lists, changed, check_combinations, combinations, names_of
from manyhands.utils.config.unstated import unstated
from manyhands.utils.config.values import Component
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import split_name

DESCRIPTION = """Train with several strategies and compare them in a table and a report.
Options take several values, which give all combinations.

Without options, three very different strategies train LeNet-5 on mnist-mini until they reach 95 % validation accuracy,
each with eight simulated workers and three seeds. The baseline is one worker alone, the strategy single. They use
AdamW, with learning rates that were tuned for this comparison. The default optimizer is SGD instead if you give
--epochs, --rounds, --until, --lr, --tune, a crash, or a strategy that has no such tuned rate.

Every option of a run takes several values, which give all combinations: --workers 4 8 --lr 0.01 0.1 --seed 0 1 2. An
option such as --strategy.period 2 8 is for the strategies that have it. To see what skewed data and a slow worker do to
each strategy: --partition iid dirichlet:0.1 --slow none 0:4.

With --tune, each strategy first chooses its learning rate and its other settings on validation data. Then only the
winners run with all seeds.

--from runs a study that a Python file describes, such as studies/niid_bench_mnist.py.

If you run the same command again, it computes only what is missing: the rest of a stopped study, or what you have
added or changed, such as more seeds or a strategy in your own file."""

BESIDE_FROM = (
    "--seed, --rounds, --samples, --evaluate-every, --device, --out, --target, --network, "
    "--jobs, --unchanged, --ray, --export, --pdf, --title, --author, --text, --data-dir, --json, --quiet"
)
"""the options that --from allows"""
OF_THE_SIMULATION = ("profile", "racks", "uplink")
NETWORK_OPTIONS = frozenset({"cluster.network", "cluster.bandwidth", "cluster.latency", "cluster.delay"})
LISTED = ("task", *OF_THE_SIMULATION, *(part.name for part in fields(Training)))
"""fields that hold one value, although their options take several"""


@dataclass(frozen=True, kw_only=True)
class Compared:
    """What the runs differ in."""

    task: TaskName = FIRST.task
    strategy: StrategyTexts = field(default=(), metadata={"members": STRATEGIES})
    cluster: tuple[str, ...] = field(default=(), metadata={"members": CLUSTERS})
    """where the workers run: simulated, processes, or FILE.py:NAME; with several, the report says whether they end
    with the same weights; default: simulated"""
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
    slow: tuple[str, ...] = ()
    """slow workers as RANK:FACTOR, or none. With 0:4, worker 0 takes four times as long. To slow down two workers in
    one run, join them as in 0:4+3:2"""
    profile: str = "nominal"
    """device profile of the simulated workers: nominal, a100, or a file from manyhands calibrate"""
    racks: Count = 1
    """number of racks of the simulated cluster; see manyhands train --help-all"""
    uplink: str = ""
    """bandwidth between each rack and the others, in each direction; default: as within a rack"""
    one_at_a_time: bool = False
    """vary --partition and --slow one at a time instead of in all combinations; the other keeps its first value"""
    batch_size: BatchSizes = (unstated(FIRST.batch_size),)
    total_batch: TotalBatches = ()
    seed: tuple[Whole, ...] = ()
    """seeds of all random numbers; several give means with 95 % intervals; default: 0, or 0 1 2 if you leave task,
    strategies and length of the training as they are"""


@dataclass(frozen=True, kw_only=True)
class Compare(Training, Compared):
    """The options of ``manyhands compare``."""

    first = "--task --strategy --workers --epochs --rounds --samples --lr --tune --partition --seed --network --out"
    examples = (
        "manyhands compare --strategy all-reduce diloco --network 100Mbit/s",
        "manyhands compare --strategy fedavg scaffold --partition dirichlet:0.1",
        "manyhands compare --task mine.py:task --workers 2 8 --seed 0 1 2 --tune",
    )

    until: Finite | None = None
    """stop each run at the first evaluation with this accuracy, on the validation data or else on the test set;
    default: 0.95 on mnist-mini/lenet5, with validation data, unless you give --epochs or --rounds"""
    lr: Positive | None = None
    """learning rate. On mnist-mini/lenet5, each strategy has its own default. Elsewhere, the default is that of the
    task's own optimizer, or else 0.05 for sgd, 0.001 for adamw, 1 for lars, 0.01 for lamb, 0.001 for muon, 0.001 for
    sign"""
    tune: tuple[str, ...] = field(default=(), metadata={"bare": ("all",)})
    """first choose each strategy's learning rate on validation data. With several values of --lr, --batch-size,
    --strategy.OPTION, --optimizer and the like, it chooses among those, with equally many trials for each strategy.
    --tune lr chooses only the learning rate, and compares the values of other options"""
    target: Finite | None = None
    """accuracy to which time and bytes are measured, e.g. 0.95; default: --until, or the highest accuracy that half of
    the strategies have reached"""
    network: tuple[str, ...] = ()
    """your network, such as 100Mbit/s, 10G, wan or a file from calibrate; default: 1G. With several, the runs train on
    the first (on 1G if you name it), and are timed on the others without training again"""
    from_: Path | None = None
    """run the study that this Python file describes (see studies/). You can add --seed, --rounds, --samples,
    --evaluate-every and --device"""
    jobs: Count | None = None
    """simulated runs to compute side by side; default: one per core. It changes no result"""
    unchanged: bool = False
    """keep the stored runs, even if your code or a file that it reads has changed"""
    print: Scheduler | None = None
    """print a job file for this scheduler, which shares the runs among machines, and train nothing here"""
    ray: bool = False
    """share the runs among the machines of a Ray cluster; all of them must see this folder and --out"""
    export: tuple[Format, ...] = ()
    """also write the runs for these tools, or their models as .pth files; see manyhands export"""
    exercise: str | None = None
    """check your strategy as the solution of this exercise: central, decentral, averaging, ring, buckets, zero1, zero3,
    pipeline, split, combined or FILE.py. The report gets the answer, the checks and your code"""
    answer: bool = True
    """answer the question of --exercise in the report"""
    hand_in: HandIn = field(default_factory=HandIn, metadata=FLAT)
    output: Output = field(default_factory=Output, metadata=FLAT)
    lists: Lists = field(default_factory=dict, metadata={"lists": LISTED})
    """the options above that have several values, and those of strategies, clusters and optimizers"""

    @property
    def training(self) -> dict[str, Any]:
        """The options that all runs share, without the number of rounds."""
        return {part.name: getattr(self, part.name) for part in fields(Training) if part.name != "rounds"}


def run(argv: Sequence[str]) -> int:
    recipe, *others = {recipe_of(task) for task in values_of(argv, "--task") or [FIRST.task]}
    usual = {"optimizer": recipe.optimizer} if recipe and not others else {}
    options = parse(Compare, argv, "manyhands compare", DESCRIPTION, usual=usual)
    check(options)
    check_formats(options.export)
    if options.print:
        print(_job(options, argv), end="")
        return 0
    options.hand_in.check(_folder(options))
    on_cpu = options.device == "cpu" and "device" not in options.lists
    if on_cpu and not any(".py" in word for word in argv):  # your own code may name a GPU
        hide_gpus()
    plan = study_of(options, argv)
    check_no_augment(argv, (one.task for one in plan.specifications), options.output.data_dir)
    if (recipe or others) and options.optimizer and not values_of(argv, "--optimizer"):
        names = {usual_optimizer(one.task, one.strategy, one.mesh).name for one in plan.specifications}
        if names != {options.optimizer.name}:
            raise UserError(
                f"these runs use {' and '.join(sorted(names))}: name one with --optimizer to give it options"
            )
    clusters = [one.cluster for one in plan.specifications]
    if options.network and any(isinstance(one, Processes) and not one.hosts for one in clusters):
        terminal.warn(["--network does not slow down real processes, unless --cluster.hosts emulates their hosts"])
    if options.ray:
        own = [] if options.output.out else ["--out", str(_folder(options))]
        _use_ray([*(word for word in argv if word != "--ray"), *own])
    if options.exercise:
        from manyhands.studies.conformance.solutions import with_solutions

        plan = with_solutions(plan, options.exercise, with_answer=options.answer)
    repeating = [word for word in argv if word != "--unchanged"]  # that would also hide later edits
    train_and_show(plan, options, shlex.join(["manyhands", "compare", *repeating]))
    return 0


def train_and_show(plan: StudyPlan, options: Compare, command: str) -> None:
    """Compute what is missing of a study, and print its results."""
    from manyhands.studies.comparison import run_and_report

    out, output = _folder(options), options.output
    try:
        study = run_and_report(
            plan, out, command=command, data_dir=output.data_dir, jobs=options.jobs, unchanged=options.unchanged
        )
    except KeyboardInterrupt:
        raise KeyboardInterrupt("run the same command again to continue") from None
    viewers = export([run.folder for run in study.runs], options.export, out.parent)
    pdf = options.hand_in.write(study.contents, study.report, shlex.split(command))
    show_study(study, output, viewers, pdf)


def _folder(options: Compare) -> Path:
    return options.output.out or Path("runs") / (options.from_.stem if options.from_ else "compare")


def _use_ray(argv: Sequence[str]) -> None:
    """Let all machines of a Ray cluster run the study; what they leave undone is then done here."""
    if reason := why_no_ray():
        raise UserError(f"--ray is impossible: {reason}")
    from manyhands.studies.ray_machines import run_everywhere

    terminal.tell("all machines of the Ray cluster work on the study")
    terminal.warn(run_everywhere(["compare", *argv]))


def _job(options: Compare, argv: Sequence[str]) -> str:
    """The job file that `--print` asks for."""
    assert options.print
    words = list(argv)
    place = words.index("--print") if "--print" in words else words.index(f"--print={options.print}")
    del words[place : place + 1 + (words[place] == "--print")]
    if not options.output.out:
        root = "/" if options.print == "kubernetes" else ""
        words += ["--out", root + _folder(options).as_posix()]
    return job_file(options.print, ["manyhands", "compare", *words], study_of(options, words).specifications)


def check(options: Compare) -> None:
    """Raise UserError for flags that exclude each other, and for too many runs."""
    varied = [getattr(options, part.name) for part in fields(Compared)]
    check_combinations(*(values for values in varied if isinstance(values, tuple)), *options.lists.values())
    check_one_batch(options.batch_size, options.total_batch)
    if options.alpha and options.partition:
        raise UserError("use --alpha or --partition, not both")
    if (flags := _simulated_only(options)) and "processes" in [split_name(text)[0] for text in options.cluster]:
        raise UserError(f"--{flags[0]} is only for simulated clusters: do not use it with --cluster processes")


def _simulated_only(options: Compare) -> list[str]:
    """The options that are given, and that only a simulated cluster has."""
    names = ("slow", *OF_THE_SIMULATION)
    return [name for name in names if name in options.lists or getattr(options, name) != getattr(Compared, name)]


def study_of(options: Compare, argv: Sequence[str]) -> StudyPlan:
    """The study of the file, as far as flags do not change it, or that of the flags alone."""
    if options.from_:
        given = _check_flags(argv)
        study = load_study(options.from_)
        runs = [run for one in _variants(options) for run in _with_rounds(_of_file(study, one, given), one)]
        specifications = distinct(runs)
    else:
        searched = _searched(options)
        options = _without(options, searched)
        runs = [run for one in _variants(options) for run in _with_rounds(_specifications(one), one)]
        specifications = distinct(sorted(runs, key=lambda run: (run.seed, not isinstance(run.strategy, Single))))
        _check_known(options.lists, specifications)
        about = about_known_rates(specifications) if has_known_rates(options) else ""
        tuning = search(searched, specifications) if options.tune else None
        study = StudyPlan(name=title(specifications), specifications=specifications, about=about, tuning=tuning)
    if options.network and NETWORK_OPTIONS.isdisjoint(options.lists):
        specifications = _on_network(specifications, options.network)
    targets = {one.until for one in specifications}
    shared = targets.pop() if len(targets) == 1 else None
    target = next((one for one in (options.target, study.target, shared) if one is not None), None)
    return replace(study, specifications=specifications, target=target, networks=options.network or study.networks)


def _on_network(runs: Sequence[Specification], networks: Sequence[str]) -> tuple[Specification, ...]:
    """The runs on the network that ``--network`` names, in the simulation and between emulated hosts."""
    from manyhands.studies.networks import on_named_network

    return tuple(
        replace(run, cluster=_changed(run.cluster, "cluster", {"cluster.network": networks[0]}))
        if isinstance(run.cluster, Processes) and run.cluster.hosts and run.cluster.network == Processes.network
        else run
        for run in on_named_network(runs, networks)
    )


def _variants(options: Compare) -> list[Compare]:
    """The options with each combination of their lists, except the lists of strategies and clusters."""
    lists = {name: values for name, values in options.lists.items() if not name.startswith(("strategy.", "cluster."))}
    return [changed(options, settings) for settings in combinations(lists)]


def _each[C: Component](members: Sequence[C], axis: str, lists: Lists) -> tuple[C, ...]:
    """Each strategy or cluster with each combination of those of its options that it has."""
    own = combinations({name: values for name, values in lists.items() if name.startswith(f"{axis}.")})
    return tuple(dict.fromkeys(_changed(member, axis, settings) for member in members for settings in own))


def _changed[C: Component](member: C, axis: str, settings: dict[str, Any]) -> C:
    if (network := settings.get("cluster.network")) and isinstance(member, Simulated | Processes):
        meant = network_options(network, simulated=member.clock == "simulated")
        if both := [name for name in meant if name != "network" and f"cluster.{name}" in settings]:
            raise UserError(f"--cluster.network {network} sets the {both[0]}: remove it, or --cluster.{both[0]}")
        settings = settings | {f"cluster.{name}": value for name, value in meant.items()}
    try:
        return changed(member, settings, f"{axis}.")
    except UserError as error:
        raise error.about(f"{axis} {member.name}") from None


def _check_known(lists: Lists, runs: Sequence[Specification]) -> None:
    """Raise UserError for an option of strategies that none of the runs has."""
    strategies = dict.fromkeys(run.strategy for run in runs)
    known = {name for strategy in strategies for name in names_of(strategy, "strategy.")}
    if unknown := [name for name in lists if name.startswith("strategy.") and name not in known]:
        names = ", ".join(dict.fromkeys(strategy.name for strategy in strategies))
        raise UserError(f"none of the strategies ({names}) has the option --{unknown[0]}")


def _searched(options: Compare) -> Lists:
    """The lists among whose values ``--tune`` chooses."""
    lists = {**options.lists, "batch-size": options.batch_size, "total-batch": options.total_batch}
    several = {name: values for name, values in lists.items() if len(values) > 1}
    named = [name.replace("_", "-") for name in options.tune]
    if named == ["all"]:
        return {name: values for name, values in several.items() if is_tunable(name)}
    for name in named:
        if name not in several and (name != "lr" or options.lr is not None) and is_tunable(name):
            raise UserError(f"--tune {name} needs several values to choose from: give them with --{name}")
    return {name: several.get(name, ()) for name in named if name in several or name != "lr"}


def _without(options: Compare, searched: Lists) -> Compare:
    """The options with only the first value of each list that is searched."""
    lists = {name: values[:1] if name in searched else values for name, values in options.lists.items()}
    sizes = options.batch_size[: 1 if "batch-size" in searched else None]
    totals = options.total_batch[: 1 if "total-batch" in searched else None]
    return replace(options, lists=lists, batch_size=sizes, total_batch=totals)


def _of_file(study: StudyPlan, options: Compare, given: set[str]) -> Sequence[Specification]:
    changes = {name: getattr(options, name) for name in ("samples", "evaluate_every", "device") if name in given}
    runs = [replace(one, **changes) for one in study.specifications]
    return with_seeds(runs, options.seed) if "seed" in given else runs


def _with_rounds(runs: Sequence[Specification], options: Compare) -> Sequence[Specification]:
    return runs if options.rounds is None else with_rounds(runs, options.rounds)


def _clusters(options: Compare) -> tuple[Cluster, ...]:
    given = {f"cluster.{name}": [getattr(options, name)] for name in _simulated_only(options) if name != "slow"}
    return _each(
        [cluster_named(text) for text in options.cluster or ["simulated"]], "cluster", {**options.lists, **given}
    )


def _check_flags(argv: Sequence[str]) -> set[str]:
    """The names of the flags that are given beside --from; raises UserError for one that is not allowed."""
    given = [word.partition("=")[0][2:].replace("_", "-") for word in argv if word.startswith("--")]
    if others := [name for name in given if f"--{name}" not in ("--from", *BESIDE_FROM.split(", "))]:
        raise UserError(
            f"--from runs a study as its file describes it: remove --{others[0]}; you can use {BESIDE_FROM}"
        )
    return {name.replace("-", "_") for name in given}


def _specifications(options: Compare) -> list[Specification]:
    from manyhands.studies.baselines import with_baselines
    from manyhands.studies.grid import Grid, resolve_stragglers, resolve_strategies

    crashes = any(isinstance(fault, Crash) for fault in options.faults)  # runs of the same length show what they cost
    is_open = (options.until, options.epochs, options.rounds) == (None, None, None)
    stops = options.task == FIRST.task and is_open and not crashes
    is_first = stops and not options.strategy
    if is_first:
        options = replace(options, strategy=FIRST_STRATEGIES, seed=options.seed or FIRST_SEEDS)
    training: dict[str, Any] = options.training | {"faults": ()}
    grid = Grid(
        base=Specification(
            task=options.task,
            lora=options.lora[0] if options.lora else None,
            **training,
        ),
        strategies=_each(resolve_strategies(options.strategy, options.task), "strategy", options.lists),
        clusters=_clusters(options),
        workers=options.workers,
        meshes=options.mesh,
        loras=options.lora,
        partitions=tuple(map(Dirichlet, options.alpha)) or options.partition,
        stragglers=tuple(dict.fromkeys(map(resolve_stragglers, options.slow))),
        one_at_a_time=options.one_at_a_time,
        batch_sizes=options.batch_size,
        total_batches=options.total_batch,
        seeds=options.seed or (0,),
        faults=options.faults,
    )
    runs = grid.specifications()
    if has_known_rates(options):
        with_adamw = with_searched_adamw(runs) if stops else None
        runs = with_adamw or with_known_rates(runs)
    if stops:
        evenly = options.target is None and options.evaluate_every == 1 and options.evaluate_early
        runs = [until_first_target(run, evenly=evenly) for run in runs]
    return with_baselines(runs, keeps_unused=any(isinstance(strategy, Single) for strategy in grid.strategies))


def has_known_rates(options: Compare) -> bool:
    """Whether the options leave the optimizer and the learning rates to the defaults of the first task."""
    usual = options.optimizer is None and options.lr is None and options.lr_scaling == "none"
    varied = options.tune or not {"lr", "lr-scaling", "optimizer"}.isdisjoint(options.lists)
    return usual and not varied and options.task == FIRST.task and not options.from_
