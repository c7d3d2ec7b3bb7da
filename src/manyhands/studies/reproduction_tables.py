"""Tables of reproductions, for the terminal and the documentation."""

from collections import Counter
from collections.abc import Mapping
from typing import get_args

from manyhands.report import numbers
from manyhands.studies.reproduction import Published, Reproduced, Reproduction, Verdict, decimals, tally, verdict

HEADER = ("", "published", "ours", "verdict")
OVERVIEW = ("published numbers", "name", "takes", "verdicts")


def rows(published: Published, result: Reproduced | None) -> list[list[str]]:
    """For each published number: its name, itself, ours with its 95 % interval, and the verdict."""
    estimates = result.numbers if result else {}
    unit = f"\u00a0{published.unit}" if published.unit else ""
    lines = []
    for name, number in published.numbers.items():
        digits, ours = decimals(number), estimates.get(name)
        if result and ours:
            ending = [
                f"{numbers.plain(ours, digits)}{unit}",
                "shorter run" if result.shorter else published.verdict(name, ours),
            ]
        else:
            ending = [numbers.NONE, "no result" if result else "not run"]
        lines.append([name, f"{numbers.plain(number, digits)}{unit}", *ending])
    return lines


def misses(published: Published, result: Reproduced | None) -> list[list[str]]:
    """The `rows` in which our number is far from the published one, also in studies that cannot be compared fairly."""
    estimates = result.numbers if result else {}
    missed = {
        name for name, ours in estimates.items() if verdict(published.numbers[name], ours, published.unit) == "missed"
    }
    return [row for row in rows(published, result) if row[0] in missed]


def verdict_counts(published: Published, result: Reproduced | None) -> list[str]:
    """How many numbers of a study have each verdict, as in ``["3 close", "1 missed"]``."""
    counts = tally(published, result)
    return [f"{counts[kind]} {kind}" for kind in get_args(Verdict) if counts[kind]]


def overview(known: Mapping[str, Reproduction], results: Mapping[str, Reproduced]) -> list[list[str]]:
    """For each reproduction: its title and name, how long it takes, and how many numbers have each verdict."""
    lines = []
    for name, reproduction in known.items():
        verdicts = "\n".join(verdict_counts(reproduction.published, results.get(name)))
        lines.append([reproduction.title, name, reproduction.published.takes, verdicts])
    return lines


def summary(known: Mapping[str, Reproduction], results: Mapping[str, Reproduced]) -> str:
    """How many of all published numbers have each verdict, and how many of those that we cannot compare differ."""
    counts: Counter[Verdict] = Counter()
    differ = trained = 0
    for name, reproduction in known.items():
        published, result = reproduction.published, results.get(name)
        verdicts = tally(published, result)
        counts.update(verdicts)
        if reproduction.needs_training:
            trained += verdicts["reproduced"]
        if published.unknown_settings or published.other_scale or published.not_comparable:
            differ += len(misses(published, result))
    unknown, scale, shorter = counts["settings unknown"], counts["other scale"], counts["not comparable"]
    differing = "all" if differ == unknown + scale + shorter else differ
    return (
        f"Of {counts.total()} published numbers, manyhands reproduces {counts['reproduced']}, comes close to "
        f"{counts['close']} and misses {counts['missed']}. Of the reproduced numbers, {trained} needed training; the "
        f"others are formulas or counts. We have no result for another {counts['not run']} numbers. "
        f"The rest cannot be compared fairly: {unknown} depend on unpublished settings, {scale} need a larger scale, "
        f"and {shorter} a longer training. Our results differ from {differing} of the numbers in these three groups."
    )
