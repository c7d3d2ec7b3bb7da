"""What the run of a script has cost besides its training: start-up, means, checkpoints and the end."""

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.runs import reading
from manyhands.runs.reading import RunView

PARTS = {
    "start": "Start-up",
    "means": "Means for evaluating and saving",
    "checkpoints": "Saving and loading checkpoints",
    "end": "The final mean",
}
WORDS = "Other tables and charts count only the time of the training, but all of these bytes."
OF_ALL_WORKERS = "Bytes are summed over the workers, and each time is that of the worker that took longest."
OF_ONE_WORKER = "The bytes and times are those of rank 0 alone."


def overhead_tables(run: RunView, prefix: str = "") -> list[Table]:
    """The time and bytes of each part of a run, and their total; nothing unless its ledger has overheads."""
    nodes = reading.node_accounts(run)
    costs: dict[str, tuple[float, int]] = {}
    for part, name in PARTS.items():
        if booked := [node["overheads"][part] for node in nodes if part in node.get("overheads", {})]:
            costs[name] = max(entry["seconds"] for entry in booked), sum(entry["bytes"] for entry in booked)
    if not costs:
        return []
    training, sent = reading.seconds(run) or 0.0, sum(node["bytes_sent"] for node in nodes)
    other_seconds, other_bytes = map(sum, zip(*costs.values(), strict=True))
    parts = {
        "Training, with its exchanges": (training, sent - other_bytes),
        **costs,
        "Total": (training + other_seconds, sent),
    }
    rows = [[name, numbers.duration(seconds), numbers.size(size)] for name, (seconds, size) in parts.items()]
    header = ("Part", "Time", "Bytes sent")
    words = f"{WORDS} {OF_ONE_WORKER if len(nodes) == 1 < run.workers else OF_ALL_WORKERS}"
    return [Table(key=f"{prefix}overheads", title="The whole cost", words=words, header=header, rows=rows)]
