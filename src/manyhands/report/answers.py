"""What a report says first: one sentence, the strategies that compete, and how sure their order is."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial

from manyhands.config.json_files import Json
from manyhands.measures import Measure
from manyhands.report import numbers
from manyhands.report.headline import headline, notes
from manyhands.report.numbers import Number
from manyhands.report.ranking import Groups, rank
from manyhands.report.series import Series, in_text
from manyhands.report.tables import Column, Row, Table, columns
from manyhands.report.target import goal
from manyhands.report.twins import with_twins
from manyhands.runs import reading
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import Difference, difference

METHODS = (
    "Each strategy compared with the first. Paired by seed: the mean of the differences for each seed, "
    "± t(0.975; n − 1) · s / √n. Welch, if the seeds differ: ± t(0.975; ν) · √(s₁² / n₁ + s₂² / n₂). A difference is "
    "significant if its 95 % interval does not include zero. This is not corrected for choosing the first afterwards."
)
Quantity = Callable[[RunView], float | None]


@dataclass(frozen=True, kw_only=True)
class Answers:
    """The answers for one task.

    ``sentence`` opens the report; ``notes`` are further sentences that belong below the table, such as "One seed: …".
    ``rows`` are the series that compete, the best first, under the same ``circumstances``, e.g. "8 workers, iid data,
    simulated clock". ``apart`` has the series that cannot be compared with them, in groups, each with the reason in
    words, such as "one worker". Show them below, without a rank. ``target`` is the value of the ``headline`` to which
    times and bytes are measured, or None; see `manyhands.report.tables.columns`.
    """

    task: str
    target: float | None
    headline: Measure
    sentence: str
    notes: tuple[str, ...]
    circumstances: str
    rows: tuple[Row, ...]
    apart: Groups

    @property
    def columns(self) -> tuple[Column, ...]:
        """Those of the table."""
        return columns(self.target, self.headline)

    def to_json(self) -> Json:
        """For programs, with labels instead of rows. Differences are {"mean", "half", "n"}."""
        return {
            "task": self.task,
            "target": self.target,
            "sentence": _spaced(self.sentence),
            "notes": list(map(_spaced, self.notes)),
            "circumstances": _spaced(self.circumstances),
            "ranking": [row.series.label for row in self.rows],
            "apart": {_spaced(reason): [row.series.label for row in rows] for reason, rows in self.apart},
            "compared_with_the_first": [
                {
                    "strategy": row.series.label,
                    "quantity": _spaced(name),
                    "difference": asdict(gap.value),
                    "method": gap.method,
                    "significant": gap.settled,
                }
                for row in self.rows[1:]
                for name, quantity, _ in _quantities(self.target, self.headline)
                if (gap := _gap(row.series, self.rows[0].series, quantity)) is not None
            ],
        }


def _spaced(text: str) -> str:
    return text.replace("\u00a0", " ")


def find_answers(rows: Sequence[Row], about: str = "") -> list[Answers]:
    """One for each task. Times and bytes are those to the ``target`` of the rows. ``about`` is a further note."""
    found = []
    for task in dict.fromkeys(row.series.data_and_model for row in rows):
        own = [row for row in rows if row.series.data_and_model == task]
        ranking = rank(own)
        found.append(
            Answers(
                task=task,
                target=own[0].target,
                headline=own[0].series.headline,
                sentence=headline(ranking),
                notes=(*notes(ranking), *_undecided(ranking.rows), *([about] if about else [])),
                circumstances=ranking.circumstances,
                rows=ranking.rows,
                apart=with_twins(ranking.apart, own, ranking.rows[0].series.clock) if ranking.rows else ranking.apart,
            )
        )
    return found


# ---- how sure the order is


def _quantities(target: float | None, headline: Measure) -> list[tuple[str, Quantity, Callable[[Number], str]]]:
    score: Quantity = lambda run: reading.final(run, headline.key)  # noqa: E731
    last = (f"Final test {headline.name}", score, partial(numbers.measured, headline))
    if target is None:
        return [
            last,
            ("Time", reading.seconds, numbers.duration),
            ("Bytes per worker", reading.bytes_per_worker, numbers.size),
        ]
    return [
        (f"Time to {goal(target, headline)}", lambda run: reading.seconds_to_target(run, target), numbers.duration),
        (
            f"Bytes per worker to {goal(target, headline)}",
            lambda run: reading.bytes_to_target(run, target),
            numbers.size,
        ),
        last,
    ]


def _undecided(rows: Sequence[Row]) -> list[str]:
    """Which series may be as good as the first, because their difference in the first quantity is not significant."""
    if not rows:
        return []
    first = rows[0].series
    _, quantity, _ = _quantities(rows[0].target, first.headline)[0]
    gaps = {row.series: _gap(row.series, first, quantity) for row in rows[1:]}
    names = [one.variant for one, gap in gaps.items() if gap and gap.value.half is not None and not gap.settled]
    if not names:
        return []
    who = numbers.listed(list(map(in_text, names)))
    return [
        f"{who} may be as good as {in_text(first.variant)}: with these seeds, the difference could be due to chance."
    ]


def _gap(series: Series, first: Series, quantity: Quantity) -> Difference | None:
    """The quantity of a series less that of the first; None unless both have it for every seed."""
    values = series.by_seed(quantity), first.by_seed(quantity)
    known = all(len(own) == len(one.runs) for own, one in zip(values, (series, first), strict=True))
    return difference(*values) if known else None


def comparison_tables(found: Sequence[Answers]) -> list[Table]:
    """All that compete, compared with the first: one table for each task with several strategies and seeds."""
    tables = []
    for number, answers in enumerate(found):
        if len(answers.rows) < 2 or all(len(row.series.runs) == 1 for row in answers.rows):
            continue
        first, *others = [row.series for row in answers.rows]
        quantities = _quantities(answers.target, answers.headline)
        tables.append(
            Table(
                key=f"comparison_{number}" if len(found) > 1 else "comparison",
                title=f"Compared with {first.label}{f': {answers.task}' if len(found) > 1 else ''}",
                words=METHODS,
                header=("Strategy", *(text for name, _, _ in quantities for text in (name, "significant"))),
                rows=[
                    [
                        one.label,
                        *(text for _, quantity, write in quantities for text in _cells(one, first, quantity, write)),
                    ]
                    for one in others
                ],
            )
        )
    return tables


def _cells(series: Series, first: Series, quantity: Quantity, write: Callable[[Number], str]) -> tuple[str, str]:
    """The difference to the first, with its sign, and whether it is significant."""
    gap = _gap(series, first, quantity)
    if gap is None:
        return numbers.NONE, ""
    return numbers.signed(write(gap.value)), "one seed" if gap.value.half is None else "yes" if gap.settled else "no"
