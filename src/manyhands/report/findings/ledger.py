"""The time, the memory and the bytes of each node of a run."""

from collections.abc import Sequence

from manyhands.report import numbers
from manyhands.report.charts.memory import KEPT_WORDS, USUAL, memory_by_purpose
from manyhands.report.charts.time import PURPOSES
from manyhands.report.document import Table
from manyhands.report.findings.shared_cores import core_shares
from manyhands.runs.files import BYTES
from manyhands.runs.memory import memory_at_peak
from manyhands.runs.reading import BANDWIDTH_WORDS, RunView, bandwidth
from manyhands.utils.config.json_files import Json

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
    f"no time. algbw = S / t: {BANDWIDTH_WORDS}."
)
ACTING_WORDS = " Acting, the steps that a node takes in its environments, is part of its time too."
CORE_WORDS = " Share of a core: how much of a physical core the process got while it was ready to run."
MEMORY_WORDS = "What each node holds at its peak. Activations: what the forward pass keeps for the backward pass."
PEAKS = {"process": "Measured peak", "gpu": "Measured on the GPU"}
PEAK_WORDS = " These are counted. The measured peak is that of the whole process, with Python, torch and the data."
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
    rows, shares = [], core_shares(nodes)
    for node in nodes[:MOST_NODES]:
        seconds = node["seconds"]
        exposed = seconds["exposed_communication"]
        moving = exposed + seconds["hidden_communication"]
        rows.append(
            [
                str(node["rank"]),
                str(node["role"]),
                _count(samples.get(node["rank"])),
                *(
                    f"{numbers.plain(float(seconds[part]))}\u00a0s" if part in seconds else numbers.NONE
                    for part in parts
                ),
                numbers.percent(1 - exposed / moving, 0) if moving > 0 else numbers.NONE,
                _count(node.get("messages_sent")),
                f"{numbers.size(rate)}/s" if (rate := bandwidth([node])) else numbers.NONE,
            ]
        )
    header = ["Node", "Role", "Samples", *parts.values(), "Overlap", "Messages", "algbw"]
    words = TIME_WORDS + (ACTING_WORDS if acts else "")
    if any(shares):
        header.append("Share of a core")
        words += CORE_WORDS
        for row, got in zip(rows, shares, strict=False):
            row.append(numbers.percent(got.share, 0) if got else numbers.NONE)
    words += _shown(MOST_NODES, len(nodes))
    title = f"Ledger: time, {numbers.timing(run.clock)}"
    return Table(key=key, title=title, words=words, header=tuple(header), rows=rows)


def _memory(run: RunView, nodes: Sequence[Json], key: str) -> Table:
    rows, measured = [], [where for where in PEAKS if all(where in node.get("peak_memory", {}) for node in nodes)]
    held = [memory_by_purpose(run, memory_at_peak(node)) for node in nodes[:MOST_NODES]]
    parts = [*USUAL, *(part for part in PURPOSES if part not in USUAL and any(part in sizes for sizes in held))]
    for node, sizes in zip(nodes, held, strict=False):
        total = sum(sizes.values()) if sizes.keys() >= set(USUAL) else None
        peaks = [node["peak_memory"][where] for where in measured]
        cells = map(numbers.size, [*map(sizes.get, parts), total, *peaks])
        rows.append([str(node["rank"]), str(node["role"]), *cells])
    header = ("Node", "Role", *(part.capitalize() for part in parts), "Total", *(PEAKS[one] for one in measured))
    words = MEMORY_WORDS + (KEPT_WORDS if "kept" in parts else "")
    words += (PEAK_WORDS if measured else "") + _shown(MOST_NODES, len(nodes))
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
