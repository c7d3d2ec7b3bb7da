"""The numbers of an evaluation under one name each, for charts, tidy tables and data frames."""

from manyhands.runs.files import finite
from manyhands.utils.config.json_files import Json

PLACES = ("seconds", "completed", "round", "step", "epoch", "samples", "environment_steps", "bytes")
"""the fields of a row that say how far the run is"""
_PREFIXES = {"logged": "logged_", "figures": "counted_"}
_RESULTS = ("accuracy", "loss", "return", "target", "status", "folder", "bytes_per_worker", "seconds_to_target")
_OPTIONS = (
    "strategy",
    "workers",
    "seed",
    "task",
    "lr",
    "batch_size",
    "total_batch",
    "epochs",
    "rounds",
    "partition",
    "run",
    "label",
)


def quantities(row: Json) -> dict[str, float | None]:
    """What a row of the history has measured, with what the strategy has logged and counted; None is not a number."""
    own = {key: finite(value) for key, value in row.items() if key not in (*PLACES, *_PREFIXES)}
    return own | noted(row, "figures") | noted(row, "logged")


def noted(row: Json, field: str) -> dict[str, float | None]:
    """The values of ``node.log`` (the field "logged") or of ``node.count`` ("figures").

    A name that already means something else gets a prefix: ``node.log(loss=…)`` is ``logged_loss``.
    """
    values = row.get(field)
    if not isinstance(values, dict):
        return {}
    others = row.keys() | (noted(row, "logged").keys() if field != "logged" else set())
    return {_PREFIXES[field] * _is_taken(name, others) + name: finite(value) for name, value in values.items()}


def _is_taken(name: str, others: set[str]) -> bool:
    plain = name.lower()
    return plain in (*PLACES, *_RESULTS, *_OPTIONS, *others) or f"test_{plain}" in others or plain.startswith("test_")
