"""What the page shows of each run: how to repeat it, its specification, machine, strategy, and accounts."""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from manyhands.report import numbers
from manyhands.report.charts.figure import Figure
from manyhands.report.charts.time import PURPOSES, memory_by_purpose
from manyhands.report.films import Film
from manyhands.report.settings import is_scaled
from manyhands.report.tables import Table
from manyhands.runs import commands, reading
from manyhands.runs.files import BYTES
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json, flatten

_NO_STEPS = ("strategy.local_steps", 0)  # means that the local epochs count
MAIN_FACTORS = (
    "task",
    "workers",
    "mesh",
    "epochs",
    "rounds",
    "batch_size",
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


@dataclass(frozen=True, kw_only=True)
class RunSection:
    """What the page shows of one run."""

    name: str
    status: str
    colour: str
    outcome: str
    command: str
    problems: list[str]
    facts: list[tuple[str, list[tuple[str, str]]]]
    figures: list[Figure]
    ledger: list[Table]
    films: Sequence[Film]
    method: Method


def run_section(
    run: RunView, colour: str, figures: list[Figure], ledger: list[Table], films: Sequence[Film] = ()
) -> RunSection:
    """The section of one run, with its figures, the tables of its ledger, and what its policy does, if it has one."""
    score, time = reading.final(run, run.headline.key), reading.seconds(run)
    measure = "" if run.headline.share else f"{run.headline.name} "
    reached = "" if score is None else f"{measure}{numbers.measured(run.headline, score)} "
    outcome = f"{reached}in {numbers.timed(time, run.clock)}, seed {run.seed}"
    error = run.record.get("error")
    record = {key: _pairs(run.record.get(key, {})) for key in ("model", "hardware", "versions")}
    computing = _pairs({key: run.record.get(key, {}) for key in ("device", "precision", "kernels")})
    return RunSection(
        name=run.name,
        status=run.status,
        colour=colour,
        outcome=outcome if run.history else "no evaluation",
        command=commands.repeating(run.record, run.folder),
        problems=[*([f"{run.status}: {error}"] if error else []), *run.warnings, *run.problems],
        facts=[
            ("Specification", _pairs(_known_options(run))),
            (
                "Strategy",
                [(_words(key), one if isinstance(one, str) else f"{one:.4g}") for key, one in run.facts.items()],
            ),
            ("Model, device and precision", record["model"] + computing),
            ("Hardware", record["hardware"]),
            ("Versions", record["versions"] + _pairs({"revision": run.record.get("revision")})),
        ],
        figures=figures,
        ledger=ledger,
        films=films,
        method=_method(run),
    )


def _known_options(run: RunView) -> Json:
    """The specification of a script has mere defaults for its cluster, and for epochs that it has not stated."""
    if not run.is_script:
        return run.specification
    has_epochs = any(row.get("epoch") is not None for row in run.history)
    unknown = {"cluster"} if has_epochs else {"cluster", "epochs"}
    return {name: value for name, value in run.specification.items() if name not in unknown}


def common(runs: Sequence[RunView]) -> list[tuple[str, str]]:
    """The values of the specification that all runs share, and the machine if they share it."""
    flat = [flatten(_known_options(run)) for run in runs]
    shared = [key for key in flat[0] if all(key in other and other[key] == flat[0][key] for other in flat)]
    pairs = _pairs({key: flat[0][key] for key in shared if key in MAIN_FACTORS})
    if any(map(is_scaled, runs)):
        pairs = [(f"{name} before scaling" if name == _words("lr") else name, value) for name, value in pairs]
    if any(run.acts or run.sites for run in runs):  # they have no dataset that is divided
        pairs = [(name, value) for name, value in pairs if name != "partition"]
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
    names = [f"{run.name} ({run.status})" for run in runs if not run.finished]
    return [f"Not finished, and not part of any mean with finished runs: {', '.join(names)}."] if names else []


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


# ---- the ledger

MOST_NODES = 20  # in the table of times
MOST_TRIPLES = 6  # nodes in the table of bytes, with three rows each
TIME = {
    "compute": "Compute",
    "acting": "Acting",
    "exposed_communication": "Exposed communication",
    "waiting": "Waiting",
    "compression": "Compression",
    "evaluation": "Evaluation",
    "hidden_communication": "Hidden communication",
}
TIME_WORDS = (
    "The time of a node is compute + exposed communication + waiting + compression + evaluation. Hidden "
    "communication happens during its computation. Evaluation includes preparation, reports and checkpoints; the "
    "run’s time excludes it. Overlap = 1 − exposed / (exposed + hidden): the share of the communication that cost "
    "no time. algbw = S / t: the algorithmic bytes that the node sent, divided by the time of its communication, "
    "exposed and hidden."
)
ACTING_WORDS = " Acting, the steps that a node takes in its environments, is part of its time too."
MEMORY_WORDS = (
    "The most that the training needs at a time for each purpose. Activations: what the forward pass keeps for the "
    "backward pass."
)
PEAKS = {"process": "Measured peak", "gpu": "Measured on the GPU"}
PEAK_WORDS = " These are computed. The measured peak is that of the whole process, with Python, torch and the data."
LINES = {"algorithmic": "algorithmic", "wire": "predicted on the wire", "measured": "measured by the kernel"}
TRAFFIC_WORDS = (
    "Algorithmic: the bytes that the strategy sends. On the wire: payload + 66 bytes of headers for each segment of at "
    "most 1,448 bytes (TCP over Ethernet, MTU 1,500) + 66 bytes of acknowledgement for each 65,536 bytes in the other "
    "direction. Measured: the counters of the node’s network interface during the measured time."
)


def ledger_tables(run: RunView, key: str) -> list[Table]:
    """Time, memory and bytes of each node; nothing without a ledger."""
    if run.ledger is None:
        return []
    nodes = run.ledger["nodes"]
    memory = [_memory(run, nodes, f"{key}_memory")] if any(node.get("memory") for node in nodes) else []
    return [_times(run, nodes, f"{key}_times"), *memory, _traffic(nodes, f"{key}_bytes")]


def _times(run: RunView, nodes: Sequence[Json], key: str) -> Table:
    samples = {node.get("rank"): node.get("samples") for node in run.nodes}
    acts = any("acting" in node["seconds"] for node in nodes)
    parts = {part: name for part, name in TIME.items() if part != "acting" or acts}
    rows = []
    for node in nodes[:MOST_NODES]:
        seconds = node["seconds"]
        exposed, moving = (
            seconds["exposed_communication"],
            seconds["exposed_communication"] + seconds["hidden_communication"],
        )
        held, messages = samples.get(node["rank"]), node.get("messages_sent")
        rows.append(
            [
                str(node["rank"]),
                str(node["role"]),
                _count(held),
                *(
                    f"{numbers.plain(float(seconds[part]))}\u00a0s" if part in seconds else numbers.NONE
                    for part in parts
                ),
                numbers.percent(1 - exposed / moving, 0) if moving > 0 else numbers.NONE,
                _count(messages),
                f"{numbers.size(node['bytes_sent'] / moving)}/s" if moving > 0 else numbers.NONE,
            ]
        )
    header = ("Node", "Role", "Samples", *parts.values(), "Overlap", "Messages", "algbw")
    words = TIME_WORDS + (ACTING_WORDS if acts else "") + _shown(MOST_NODES, len(nodes))
    return Table(key=key, title=f"Ledger: time, {numbers.timing(run.clock)}", words=words, header=header, rows=rows)


def _memory(run: RunView, nodes: Sequence[Json], key: str) -> Table:
    rows, measured = [], [where for where in PEAKS if all(where in node.get("peak_memory", {}) for node in nodes)]
    for node in nodes[:MOST_NODES]:
        sizes = memory_by_purpose(run, node.get("memory") or {})
        total = sum(sizes.values()) if len(sizes) == len(PURPOSES) else None
        peaks = [node["peak_memory"][where] for where in measured]
        cells = map(numbers.size, [*map(sizes.get, PURPOSES), total, *peaks])
        rows.append([str(node["rank"]), str(node["role"]), *cells])
    header = ("Node", "Role", *(part.capitalize() for part in PURPOSES), "Total", *(PEAKS[one] for one in measured))
    words = MEMORY_WORDS + (PEAK_WORDS if measured else "") + _shown(MOST_NODES, len(nodes))
    return Table(key=key, title="Ledger: memory", words=words, header=header, rows=rows)


def _traffic(nodes: Sequence[Json], key: str) -> Table:
    rows, reasons = [], []
    for node in nodes[:MOST_TRIPLES]:
        name, plain = f"{node['role']} {node['rank']}", {"sent": node["bytes_sent"], "received": node["bytes_received"]}
        traffic = node.get("bytes", {"algorithmic": plain})  # earlier versions counted nothing else
        for line in BYTES if "bytes" in node else BYTES[:1]:
            own = traffic.get(line)
            if own is None:
                reasons.append(str(traffic.get("measured_why") or "the counters were not read"))
                rows.append([f"{name}, {LINES[line]}", *[numbers.NONE] * 4])
                continue
            pairs = [(own[direction], plain[direction]) for direction in ("sent", "received")]
            shares = [f"{value / base:.3f}" if base else numbers.NONE for value, base in pairs]
            rows.append([f"{name}, {LINES[line]}", *(numbers.size(value) for value, _ in pairs), *shares])
    words = TRAFFIC_WORDS + "".join(f" Not measured: {reason}." for reason in dict.fromkeys(reasons))
    words += _shown(MOST_TRIPLES, len(nodes))
    header = ("Node", "Sent", "Received", "Sent / algorithmic", "Received / algorithmic")
    return Table(key=key, title="Ledger: bytes", words=words, header=header, rows=rows)


def _shown(most: int, nodes: int) -> str:
    return "" if nodes <= most else f" The table shows the first {most} of {nodes:,} nodes."


def _count(number: object) -> str:
    return f"{number:,}" if isinstance(number, int) else numbers.NONE
