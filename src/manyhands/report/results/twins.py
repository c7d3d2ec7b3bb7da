"""Whether runs end with the same weights in the simulation and on real processes, measured from their models."""

import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from manyhands.report import numbers
from manyhands.report.results.ranking import Groups
from manyhands.report.results.rows import Row
from manyhands.runs.client_models import CLIENT_MODELS
from manyhands.runs.reading import RunView

SAME = 1e-4
"""largest relative difference of weights that differ only by rounding errors"""


def with_twins(apart: Groups, rows: Sequence[Row], usual: str) -> Groups:
    """Add to the reason of each group whether it ends with the weights of the same runs on the ``usual`` clock."""
    runs = [run for row in rows for run in row.series.runs]
    groups = []
    for reason, own in apart:
        compared = [row for row in own if row.series.clock != usual and not row.series.is_baseline]
        found = {row: value for row in compared if (value := _largest_difference(row, runs)) is not None}
        same = {row: value for row, value in found.items() if value <= SAME}
        other = {row: value for row, value in found.items() if value > SAME}
        groups += [(f"{reason}, {_in_words(members)}", tuple(members)) for members in (same, other) if members]
        if rest := tuple(row for row in own if row not in found):
            groups.append((reason, rest))
    return tuple(groups)


def _in_words(differences: dict[Row, float]) -> str:
    """How the weights of these rows differ from those of their twins. Either all or none of them are the `SAME`."""
    where = "in the simulation" if next(iter(differences)).series.clock == "real" else "on real processes"
    least, most, are_several = min(differences.values()), max(differences.values()), len(differences) > 1
    if most == 0:
        return f"exactly the same weights as {where}"
    if most <= SAME:
        size = f"{'at most ' if are_several else ''}{numbers.scientific(most)}"
        return f"the same weights as {where} (relative difference {size})"
    size = f"{'at least ' if are_several else ''}{numbers.scientific(least)}"
    return f"other weights than {where} (relative difference {size}, from rounding or the order of messages)"


def _largest_difference(row: Row, runs: Sequence[RunView]) -> float | None:
    """The largest of the differences between the runs of a row and their twins; None if there are no twins."""
    found = [relative_difference(run, other) for run in row.series.runs for other in runs if are_twins(run, other)]
    return max((value for value in found if value is not None), default=None)


def are_twins(run: RunView, other: RunView) -> bool:
    """Whether one run is simulated and the other one real, and all else is the same."""
    return run.clock != other.clock and _specified(run) == _specified(other)


def _specified(run: RunView) -> str:
    kept = {key: value for key, value in run.specification.items() if key != "cluster"}
    source = run.record.get("source", {})
    return json.dumps([kept, source.get("data"), source.get("model")], sort_keys=True)


def _saved(folder: Path) -> dict[tuple[str, str], np.ndarray]:
    """The tensors of a run's model and of its clients' own, by file and name."""
    from safetensors.numpy import load_file

    files = [folder / "model.safetensors", *sorted(folder.glob(f"{CLIENT_MODELS}/*.safetensors"))]
    return {(file.name, name): tensor for file in files for name, tensor in load_file(file).items()}


def relative_difference(run: RunView, other: RunView) -> float | None:
    """‖a − b‖ / ‖b‖ for the final weights a and b of two runs; None if one of them has no usable model."""
    from safetensors import SafetensorError

    try:
        first, second = (_saved(one.folder) for one in (run, other))
        flat = [np.concatenate([model[name].ravel().astype(np.float64) for name in first]) for model in (first, second)]
        norm = float(np.linalg.norm(flat[1]))
        return float(np.linalg.norm(flat[0] - flat[1])) / norm if norm else None
    except OSError, SafetensorError, KeyError, ValueError:
        return None
