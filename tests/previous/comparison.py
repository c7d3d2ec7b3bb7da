"""Compares two sets of the records that ``record.py`` writes.

The name of a difference has the program, the number of its step, and what differs: ``how-to/resume #2: trainings``.
"""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from math import isclose

TOLERANCE = 1e-6
"""of a number in a history, because a sum may have another order. Weights must have the same bits"""

Differences = Iterator[tuple[str, str]]
"""the name of each, and what was found"""


def differences(before: dict[str, dict], now: dict[str, dict]) -> dict[str, str]:
    found = {}
    for program, old in before.items():
        new = now[program]
        for side, record in (("the release", old), ("today's package", new)):
            if record["failure"]:
                found[f"{program} #{len(record['steps']) + 1}: fails with {side}"] = record["failure"]
        for number, (old_step, new_step) in enumerate(zip(old["steps"], new["steps"], strict=False), 1):
            for subject, details in _of_step(old_step, new_step):
                found[f"{program} #{number}: {subject}"] = f"{details}\nin: {old_step['commands'][0].splitlines()[0]}"
    return found


def _of_step(old: dict, new: dict) -> Differences:
    if len(old["warnings"]) != len(new["warnings"]):
        yield "warnings", f"{old['warnings']} → {new['warnings']}"
    if old["runs"].keys() != new["runs"].keys():
        yield "trainings", f"{list(old['runs'])} → {list(new['runs'])}"
    if old["saved"] != new["saved"]:
        yield "saved weights", f"{old['saved']} → {new['saved']}"
    for run in old["runs"]:
        if run in new["runs"]:
            for subject, details in _of_run(old["runs"][run], new["runs"][run]):
                yield f"{run}: {subject}", details


def _of_run(old: dict, new: dict) -> Differences:
    """Compare two runs. A history may have gained columns."""
    if len(old["warnings"]) != len(new["warnings"]):
        yield "warnings", f"{old['warnings']} → {new['warnings']}"
    if old["status"] != new["status"]:
        yield "status", f"{old['status']} → {new['status']}"
    columns = [name for name, values in old["history"].items() if not _is_same(values, new["history"].get(name))]
    subjects = columns if old["weights"] == new["weights"] else ["weights", *columns]
    if subjects:
        yield ", ".join(subjects), f"the last row: {_last_row(old, columns)} → {_last_row(new, columns)}"


def _last_row(run: dict, columns: list[str]) -> dict:
    return {name: values[-1] for name, values in run["history"].items() if name in columns}


def _is_same(old: object, new: object) -> bool:
    if isinstance(old, float) and isinstance(new, float):
        return isclose(old, new, rel_tol=TOLERANCE, abs_tol=1e-12)
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(_is_same, old, new))
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and _is_same(value, new[key]) for key, value in old.items())
    return old == new


def verdict(found: dict[str, str], corrected: dict[str, str]) -> tuple[list[str], bool]:
    """Return the lines of a report, and whether the differences are exactly the ``corrected`` ones."""
    lines, faults, listed = [f"Corrected results: {len(corrected)}"], [], set()
    for pattern, reason in corrected.items():
        if names := [name for name in found if fnmatchcase(name, pattern)]:
            lines.append(f"  {pattern} ({len(names)} found): {reason}")
            listed.update(names)
        else:
            faults.append(f"FAILED {pattern} is listed as corrected, but does not differ")
    for name, details in found.items():
        if name not in listed:
            faults.append(f"FAILED {name}\n{details}".replace("\n", "\n    "))
    return [*lines, *faults, f"Faults: {len(faults)}"], not faults
