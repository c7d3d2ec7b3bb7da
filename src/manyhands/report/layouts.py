"""The ranking of layouts in the terminal."""

from math import ceil
from typing import TYPE_CHECKING

from manyhands.config.json_files import Json
from manyhands.config.units import bytes_per_second, format_rate
from manyhands.report import numbers
from manyhands.report.tables import for_terminal
from manyhands.system.terminal import wrapped

if TYPE_CHECKING:
    from rich.console import Group

SHOWN = 12
"""layouts that fit"""
LISTED = 4
"""layouts that do not fit"""
LAYOUT = {"data": "data", "pipeline": "pipe-\nline", "tensor": "ten-\nsor", "zero": "ZeRO"}
TIME = {"compute": "comp.", "communication": "comm.", "idle": "idle"}
MEMORY = {"weights": "weights", "gradients": "grads", "optimizer": "optim.", "activations": "activ."}
"""the columns of the table, with their headings"""
UNITS = {"GB": 1e9, "MB": 1e6, "kB": 1e3, "B": 1.0}
NOTES = (
    "comm.: workers only communicate. idle: they wait for other workers, as in a pipeline.",
    "Memory: of the worker that needs the most, in total and by purpose.",
    "ZeRO does not compute while it communicates here. Where it does, as in torch, it is faster.",
)


def in_terminal(content: Json) -> "Group":
    """The fastest layouts that fit, how to run the first one, and what does not fit; for ``rich``."""
    from rich.console import Group
    from rich.text import Text

    fit = [row for row in content["layouts"] if row["fits"]]
    large = [row for row in content["layouts"] if not row["fits"]]
    memory = numbers.size(content["memory"])
    title = f"{content['parameters']:,} parameters, {numbers.count(content['workers'], 'worker')} with {memory} each"
    largest = max(row["needs"] for row in fit or large)
    unit, scale = next((unit, scale) for unit, scale in UNITS.items() if largest >= scale)
    header = [*LAYOUT.values(), "step", *TIME.values(), unit, *MEMORY.values()]
    table = for_terminal(header, [_cells(row, scale) for row in fit[:SHOWN]], title, gap=0) if fit else Text(title)
    lines = [f"{len(fit) - SHOWN} more fit: see --json."] if len(fit) > SHOWN else []
    if fit:
        lines.append(f"Fastest: {fit[0]['options']}")
    if large:
        named = [f"{_name(row)} needs {numbers.size(row['needs'])}" for row in large[:LISTED]]
        more = [f"{len(large) - LISTED} more"] if len(large) > LISTED else []
        lines.append(f"Too large: {'; '.join([*named, *more])}.")
    notes = [f"Simulated, not measured: {content['task']}, profile {content['profile']}.", _network(content), *NOTES]
    return Group(table, *map(Text, map(wrapped, lines)), *(Text(wrapped(note), style="dim") for note in notes))


def _network(content: Json) -> str:
    if content["hosts"] == 1:
        return f"Each worker has a link of {content['bandwidth']}."
    workers = ceil(content["workers"] / content["hosts"])
    inside, outside = (format_rate(bytes_per_second(content[link])) for link in ("bandwidth", "uplink"))
    return f"{workers} workers in each host, with links of {inside}; {outside} between a host and the others."


def _cells(row: Json, scale: float) -> list[str]:
    shares = [f"{row['seconds'][kind] / row['step_seconds']:.0%}" for kind in TIME]
    sizes = [f"{size / scale:,.1f}" for size in (row["needs"], *(row["memory"][part] for part in MEMORY))]
    return [*(f"{row[axis]:,}" for axis in LAYOUT), numbers.duration(row["step_seconds"]), *shares, *sizes]


def _name(row: Json) -> str:
    """``data=64`` or ``data=32,tensor=2 with ZeRO 1``."""
    mesh = ",".join(f"{axis}={row[axis]}" for axis in ("data", "pipeline", "tensor") if row[axis] > 1)
    return f"{mesh or 'one worker'}{' with ZeRO ' * bool(row['zero'])}{row['zero'] or ''}"
