"""What a run must share with its baseline for a fair speedup: the batch of a divided model, and how it computes."""

from manyhands.runs.files import finite
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_count

COMPUTING = ("kernels", "precision", "cluster.threads")
"""the options that `computing_of` knows"""
_NAMES = {"torch": "PyTorch", "winograd": "Winograd", "cuda-graph": "CUDA graph"}


def computing_of(run: RunView) -> Json:
    """Return the values with which a run has really computed, by option, as far as they are known.

    Simulated times do not depend on kernels or threads, and a script chooses them itself.
    """
    if run.is_script or run.sites:
        return {}
    used = {"precision": run.record.get("precision", {}).get("chosen")}
    if run.clock == "real":
        used["kernels"] = run.record.get("kernels", {}).get("chosen")
        used["cluster.threads"] = run.record.get("device", {}).get("threads")
    return {name: value for name, value in used.items() if value}


def computes_otherwise(run: RunView, other: RunView) -> Json:
    """Return the values of `computing_of` in which a ``run`` differs from the ``other``."""
    theirs = computing_of(other)
    return {name: value for name, value in computing_of(run).items() if theirs.get(name, value) != value}


def in_words(name: str, value: str | int) -> str:
    """Return a value of `computing_of` for a label, such as ``native kernels`` or ``2 threads``."""
    if isinstance(value, int):
        return format_count(value, "thread")
    if name == "kernels":
        return f"{_NAMES.get(value, value)} kernels"
    return value


def divides_model(run: RunView) -> bool:
    """Whether several workers compute one batch together, in a pipeline or with split layers."""
    return run.mesh[0] < run.workers


def batch_of_baseline(run: RunView) -> float:
    """Return the samples in a step of the one worker that suits a run.

    That is the batch of one of its workers, unless it has a total batch or divides the model.
    """
    total, size, batches = (finite(run.specification.get(name)) for name in ("total_batch", "batch_size", "accumulate"))
    return total or (size or 0) * (batches or 1) * (run.workers if divides_model(run) else 1)


def lacks_whole_batch(run: RunView, baseline: RunView) -> bool:
    """Whether a run divides the model, and its baseline has another batch than all its workers together."""
    return divides_model(run) and batch_of_baseline(run) != batch_of_baseline(baseline)
