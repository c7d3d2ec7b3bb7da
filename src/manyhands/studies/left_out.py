"""The stored runs that a study leaves out: their marks, and the options in which they differ from its own runs."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path

from manyhands.runs.folder import LEFT_OUT, disk_errors
from manyhands.utils.config.json_files import Json

MOST_OPTIONS = 8
MOST_VALUES = 3


def mark_left_out(study: Path, planned: Collection[str]) -> None:
    """Put an empty file beside each run in the study's folder that is not ``planned``, and remove those of the others.

    Reports tell such runs by it from runs that were copied into the folder. ``study.json`` cannot list them, because
    the copy of another machine's folder replaces that file.
    """
    with disk_errors(study):
        for record in study.glob("*/run.json"):
            name = record.parent.name
            mark = study / f"{name}{LEFT_OUT}"
            if name in planned:
                mark.unlink(missing_ok=True)
            elif not (name.startswith(".") or mark.exists()):  # a hidden folder is still being written
                mark.touch()


def other_options(stored: Sequence[Json], planned: Sequence[Json]) -> str:
    """Compare each stored specification with the most similar planned one: ``--epochs 10, --lr 0.1 or 0.3``."""
    values: defaultdict[str, list[str]] = defaultdict(list)
    for one in stored:
        alike = [other for other in planned if other["strategy"]["name"] == one["strategy"]["name"]]
        for flag, value in min((_differences(one, other) for other in alike or planned), key=len).items():
            if value not in values[flag]:
                values[flag].append(value)
    options = [f"{flag} {' or '.join(_at_most(MOST_VALUES, texts))}" for flag, texts in values.items()]
    return ", ".join(_at_most(MOST_OPTIONS, options))


def _differences(stored: Json, planned: Json, prefix: str = "--") -> dict[str, str]:
    """Return the stored values that differ, by their flags. Of another kind of component, only the name counts."""
    found: dict[str, str] = {}
    for name, value in stored.items():
        flag, other = prefix + name.replace("_", "-"), planned.get(name)
        if isinstance(value, dict) and isinstance(other, dict) and value.get("name") == other.get("name"):
            found |= _differences(value, other, f"{flag}.")
        elif value != other:
            found[flag] = _text(value)
    return found


def _text(value: object) -> str:
    if isinstance(value, dict):
        return str(value.get("name") or ",".join(f"{name}={part}" for name, part in value.items()))
    if isinstance(value, list):
        return " ".join(map(_text, value)) or "unset"
    return "unset" if value in (None, "") else str(value)


def _at_most(count: int, texts: list[str]) -> list[str]:
    return texts if len(texts) <= count else [*texts[:count], "…"]
