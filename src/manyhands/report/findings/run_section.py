"""What the page shows of each run: how to repeat it, its specification, machine, strategy, and accounts."""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from manyhands.report import numbers
from manyhands.report.document import Command, Facts, Figure, Figures, Film, Films, Section, Sentence, Table, each_as
from manyhands.report.results.quantities import SCORE
from manyhands.report.results.settings import from_folder, is_scaled
from manyhands.runs import commands, reading
from manyhands.runs.reading import RunView, StudyView
from manyhands.runs.run_summary import transport_of
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.errors import UserError

_NO_STEPS = ("strategy.local_steps", 0)  # means that the local epochs count
MAIN_FACTORS = (
    "task",
    "workers",
    "mesh",
    "epochs",
    "rounds",
    "batch_size",
    "total_batch",
    "lr",
    "partition",
    "faults",
    "precision",
    "seed",
)


@dataclass(frozen=True, kw_only=True)
class Method:
    """A strategy as its runs describe it in ``run.json``; unknown parts are empty."""

    name: str
    about: str
    sends: str  # the formula of what a worker sends
    paper: str
    url: str  # http or https: other addresses in the file could be scripts

    def section(self) -> Section:
        sends = self.sends and f"Each worker sends {self.sends}"
        paper = Sentence(self.paper, "point", url=self.url)
        return Section(title=self.name, blocks=[*each_as("point", [self.about, sends]), paper])


def methods(runs: Sequence[RunView]) -> list[Method]:
    """One for each strategy that its runs describe, in the order of the runs."""
    first: dict[str, Method] = {}
    for run in runs:
        one = _method(run)
        if one.about or one.sends or one.paper:
            first.setdefault(run.strategy, one)
    return list(first.values())


def _method(run: RunView) -> Method:
    told = run.record.get("method", {})
    about, sends, paper, url = (str(told.get(key) or "").strip() for key in ("about", "sends", "paper", "url"))
    web = url if url.startswith(("https://", "http://")) else ""
    return Method(name=run.strategy, about=about, sends=sends, paper=paper or web, url=web)


def run_section(
    run: RunView, colour: str, figures: list[Figure], ledger: list[Table], films: Sequence[Film] = ()
) -> Section:
    """The section of one run, with its figures, the tables of its ledger, and what its policy does, if it has one."""
    score, time = SCORE.of_run(run), reading.seconds(run)
    measure = "" if run.headline.share else f"{run.headline.name} "
    reached = "" if score is None else f"{measure}{numbers.measured(run.headline, score)} "
    outcome = f"{reached}{'in' if run.finished else 'after'} {numbers.timed(time, run.clock)}, seed {run.seed}"
    error = run.record.get("error")
    record = {key: _pairs(run.record.get(key, {})) for key in ("model", "hardware", "versions")}
    computing = _pairs({key: run.record.get(key, {}) for key in ("device", "precision", "kernels")})
    if transport := transport_of(run.record):
        computing.append(("transport", transport))
    facts = {
        "Specification": _pairs(_known_options(run)),
        "Strategy": [(_words(key), one if isinstance(one, str) else f"{one:.4g}") for key, one in run.facts.items()],
        "Model, device and precision": record["model"] + computing,
        "Hardware": record["hardware"],
        "Versions": record["versions"] + _pairs({"revision": run.record.get("revision")}),
    }
    return Section(
        title=run.name,
        about=outcome if run.history else "no evaluation",
        style="run",
        fold="closed",
        colour=colour,
        status="" if run.finished else run.outcome,
        blocks=[
            *each_as("problem", [f"{run.status}: {error}" if error else "", *run.warnings, *run.problems]),
            Command(from_folder(run), "Run it again:"),
            _method(run).section(),
            Section(
                style="columns", blocks=[Section(title=name, blocks=[Facts(pairs)]) for name, pairs in facts.items()]
            ),
            Films(films),
            Figures(figures),
            *ledger,
        ],
    )


def _known_options(run: RunView) -> Json:
    """The specification of a script has mere defaults for its cluster, and for epochs that it has not stated."""
    if not run.is_script:
        return run.given_options
    has_epochs = any(row.get("epoch") is not None for row in run.history)
    unknown = {"cluster"} if has_epochs else {"cluster", "epochs"}
    return {name: value for name, value in run.specification.items() if name not in unknown}


def common(runs: Sequence[RunView], without: Sequence[str] = ()) -> list[tuple[str, str]]:
    """The values of the specification that all runs share, and the machine if they share it."""
    flat = [flatten(_known_options(run)) for run in runs]
    shared = [key for key in flat[0] if all(key in other and other[key] == flat[0][key] for other in flat)]
    if any(run.acts or run.sites for run in runs):  # they have no dataset that is divided
        without = [*without, "partition"]
    names = {"lr": "learning rate before scaling"} if any(map(is_scaled, runs)) else {}
    pairs = _pairs({names.get(key, key): flat[0][key] for key in shared if key in MAIN_FACTORS and key not in without})
    if transports := dict.fromkeys(filter(None, (transport_of(run.record) for run in runs))):
        pairs.append(("transport", numbers.listed(list(transports))))
    machines = {json.dumps(run.record.get("hardware"), sort_keys=True) for run in runs}
    whose = "server" if all(run.sites for run in runs) else "machine"
    return [*pairs, *([(whose, machine(runs[0].record) or "not recorded")] if len(machines) == 1 else [])]


def machine(record: Json) -> str:
    """The hardware of a run or a benchmark in a few words; empty if it is unknown."""
    hardware = record.get("hardware", {})
    cores = "{} core" if hardware.get("cores") == 1 else "{} cores"
    units = {"cpu": "{}", "cores": cores, "memory_gib": "{} GiB", "accelerator": "{}"}
    return ", ".join(form.format(hardware[key]) for key, form in units.items() if hardware.get(key))


def unfinished(runs: Sequence[RunView]) -> list[str]:
    """A sentence that names the unfinished runs, if there are any."""
    names = [f"{run.name} ({run.outcome})" for run in runs if not run.finished]
    return [f"These runs have not finished, and have no results: {', '.join(names)}."] if names else []


def _pairs(tree: Json) -> list[tuple[str, str]]:
    """Names and values as the page shows them, without empty ones."""
    given = {key: value for key, value in flatten(tree).items() if (key, value) != _NO_STEPS}
    return [(_words(key), text) for key, value in given.items() if (text := plain(value))]


def plain(value: object) -> str:
    """A value of a specification as text."""
    if value is None:
        return ""
    if isinstance(value, list):
        return ", ".join(map(str, value))
    return f"{value:,}" if type(value) is int else str(value)


def _words(key: str) -> str:
    known = {"lr": "learning rate", "memory_gib": "memory, GiB"}
    return known.get(key, key.replace("_", " ").replace(".", " "))


def stored_commands(runs: Sequence[RunView], study: StudyView | None) -> list[str]:
    """The command of each study, and of each run that is not part of one."""
    found = []
    for run in runs:
        try:
            found.append(commands.quoted((study or StudyView.read(run.folder.parent)).record))
        except UserError:  # there is no study
            found.append(from_folder(run))
    return list(dict.fromkeys(filter(None, found)))


def provenance(runs: Sequence[RunView]) -> list[tuple[str, str]]:
    return [
        *common(runs, without=["seed"]),
        *_sample_limits(runs),
        ("seeds", plain(sorted({run.seed for run in runs}))),
        ("versions", ", ".join(f"{name} {text}" for name, text in (runs[0].record.get("versions") or {}).items())),
        ("date", str(runs[0].record.get("created") or "")[:10]),
    ]


def _sample_limits(runs: Sequence[RunView]) -> list[tuple[str, str]]:
    """How many samples the runs have used, if all of them were limited to the same part of the data."""
    if any(run.acts for run in runs):  # they have no dataset
        return []
    facts = []
    for key, name in (("samples", "training samples"), ("test_samples", "test samples")):
        limit, *others = (run.specification.get(key) for run in runs)
        if isinstance(limit, int) and all(other == limit for other in others):
            facts.append((name, f"{limit:,}"))
    return facts
