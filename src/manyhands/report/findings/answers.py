"""What a report says first: one sentence, the strategies that compete, and how sure their order is."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import product

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.document import Command, Sentence, Table
from manyhands.report.findings.baselines import missing_baselines
from manyhands.report.findings.doubts import doubts_about
from manyhands.report.findings.headline import headline
from manyhands.report.findings.notes import notes
from manyhands.report.findings.run_section import methods
from manyhands.report.findings.second_view import second_view
from manyhands.report.findings.wording import claim, in_one_text
from manyhands.report.results.differences import gap, leading_quantities, may_be_chance
from manyhands.report.results.quantities import BY_KEY, SCORE_AT_TARGET, Quantity
from manyhands.report.results.ranking import Ranking, rank
from manyhands.report.results.rows import Row, labels_of, stop_at_target
from manyhands.report.results.settings import command, settings, untrusted_files
from manyhands.report.results.status import about_unfinished, with_empty_rows
from manyhands.report.results.twins import with_twins
from manyhands.runs.reading import DAMAGED, NOT_BEGUN
from manyhands.utils.config.json_files import Json
from manyhands.utils.grouping import group_by
from manyhands.utils.measures import Measure

METHODS = (
    "Each strategy compared with the first. Paired by seed: the mean of the differences for each seed, "
    "± t(0.975; n − 1) · s / √n. Welch, if the seeds differ: ± t(0.975; ν) · √(s₁² / n₁ + s₂² / n₂). A difference is "
    "significant if its 95 % interval does not include zero. This does not allow for the fact that the first "
    "strategy was chosen by these same results."
)
SPREAD = (
    "Means over the seeds; ± is half of their 95\u00a0% interval. Parentheses give the range of the speedups, or both "
    "values of two seeds."
)


@dataclass(frozen=True, kw_only=True)
class Answers(Ranking):
    """The ranking of one task, with what a report says about it.

    ``sentences`` open the report; ``notes`` are further sentences that belong below the table, such as "One seed: …".
    ``target`` is the value of the ``headline`` to which times and bytes are measured, or None. If the user gave it,
    ``target_leads``, and all these answers are about the time to it. Otherwise they are about the whole training. The
    `second_view` answers the other question.
    """

    task: str
    target: float | None
    target_leads: bool
    headline: Measure
    sentences: tuple[Sentence, ...]
    notes: tuple[str, ...]
    by_target: Ranking
    """the ranking by the time to the target, whether that leads or not"""
    missing_baselines: tuple[Command, ...] = ()
    unfinished: str = ""
    """the sentence that names the series that have not finished. It comes before any result"""

    @property
    def varies_workers(self) -> bool:
        return len({row.series.workers for row in self.rows}) > 1

    @property
    def sentence(self) -> str:
        return f"{self.unfinished} {in_one_text(self.sentences)}".strip()

    @property
    def second_view(self) -> Table | None:
        """The whole training if the target leads, and else the time to a target that the report has chosen."""
        return second_view(self.shown, self.by_target)

    @property
    def repeating(self) -> Table:
        """The rate and period of each row, and the command that repeats its first seed."""
        said = []
        if any(row.series.has_several_seeds for row in self.shown):
            said.append("Each command repeats the first seed of its row; change --seed for the others.")
        if files := sorted({file for row in self.shown for file in untrusted_files(row.series.runs[0])}):
            said.append(f"Read {numbers.listed(files)} first. Then add --trust to the commands that run this code.")
        return Table(
            key="commands",
            title="Commands that repeat the rows",
            words=" ".join(said),
            header=("Strategy", "Settings", "Command"),
            rows=[
                [series.label, ", ".join(settings(series)), command(series.runs[0])]
                for series in (row.series for row in self.shown)
                if series.runs[0].status not in (NOT_BEGUN, DAMAGED)
            ],
        )

    @property
    def differences(self) -> Table | None:
        """The rivals compared with the first, with intervals; None without several rivals and seeds."""
        if len(self.rivals) < 2 or all(len(row.series.runs) == 1 for row in self.rivals):
            return None
        first, *others = self.rivals
        *compared, last = leading_quantities(first)
        if first.is_federated:
            keys = (
                ["bytes_received_to_target", "rounds_to_target"] if self.target_leads else ["bytes_received_per_worker"]
            )
            compared += [BY_KEY[key] for key in keys]
        compared += self._at_target or [last]
        table = Table(
            key="comparison",
            title=f"Compared with {first.series.label}, {first.series.timing} time",
            words=METHODS,
            header=("Strategy", *(text for one in compared for text in (self._name(one), "significant"))),
            rows=[
                [own.series.label, *(text for one in compared for text in _cells(own, first, one))] for own in others
            ],
        )
        return with_empty_rows(table, labels_of(self.shown))

    @property
    def _at_target(self) -> list[Quantity]:
        """The score that replaces the final one, if the runs stop at the target."""
        if self.target is None or not stop_at_target(self.shown):
            return []
        return [replace(SCORE_AT_TARGET, heading="Test {metric} then")]

    def _name(self, quantity: Quantity) -> str:
        return quantity.named(self.headline, self.target).heading

    def _differences_for_programs(self) -> Iterator[Json]:
        if not self.by_target.rivals:
            return
        first, *others = self.by_target.rivals
        time, traffic, score = leading_quantities(first)
        compared = [score, time, traffic] if self.target is None else [time, traffic, score, *self._at_target]
        for row, quantity in product(others, compared):
            if difference := gap(row, first, quantity):
                name = self._name(replace(quantity, heading=quantity.old_heading or quantity.heading))
                yield {
                    "strategy": row.series.label,
                    "first": first.series.label,
                    "quantity": _spaced(name),
                    "difference": asdict(difference.value),
                    "method": difference.method,
                    "significant": difference.settled,
                }

    @property
    def explanations(self) -> dict[str, str]:
        """By strategy, in the order of the table: what it does, in a sentence."""
        described = methods([row.series.runs[0] for row in self.shown])
        return {method.name: method.about for method in described if method.about}

    @property
    def about_spread(self) -> list[str]:
        """What ± and parentheses mean, if a row has several seeds."""
        return [SPREAD] if any(row.series.has_several_seeds for row in self.shown) else []

    def to_json(self) -> Json:
        """For programs, with labels instead of rows. Differences are {"mean", "half", "n"}.

        ``ranking`` and ``compared_with_the_first`` go by the time to the target; ``order`` is that of the first table.
        """
        return {
            "task": self.task,
            "target": self.target,
            "target_leads": self.target_leads,
            "sentence": _spaced(self.sentence),
            "notes": list(map(_spaced, self.notes)),
            "circumstances": _spaced(self.circumstances),
            "order": [row.series.label for row in self.rows],
            "ranking": [row.series.label for row in self.by_target.rows],
            "apart": {_spaced(reason): [row.series.label.bare for row in rows] for reason, rows in self.apart},
            "unfinished": {label.bare: label.status for label in labels_of(self.shown) if label.status},
            "compared_with_the_first": list(self._differences_for_programs()),
            "commands": {Label.of(label).bare: text for label, _, text in self.repeating.rows},
            "missing_baselines": [one.text for one in self.missing_baselines],
        }


def _spaced(text: str) -> str:
    return text.replace("\u00a0", " ")


def find_answers(rows: Sequence[Row], about: str = "", unplaced: Sequence[Label] = ()) -> list[Answers]:
    """One for each task. ``about`` is a further note. ``unplaced`` names unfinished runs that have no row."""
    found = []
    for task, own in group_by(rows, lambda row: row.series.data_and_model).items():
        ranking = rank(own)
        doubts = doubts_about(run for row in own for run in row.series.runs)
        found.append(
            Answers(
                task=task,
                target=own[0].target,
                target_leads=own[0].target_leads,
                headline=own[0].series.headline,
                sentences=(*headline(ranking), *map(claim, doubts)),
                notes=(*notes(ranking), *_undecided(ranking.rivals), *([about] if about else [])),
                circumstances=ranking.circumstances,
                setting=ranking.setting,
                by_target=rank([replace(row, target_leads=True, is_federated=False) for row in own]),
                rows=ranking.rows,
                sweep=ranking.sweep,
                unfinished=about_unfinished([*labels_of(own), *unplaced]),
                missing_baselines=missing_baselines([row.series for row in own]),
                apart=with_twins(ranking.apart, own, ranking.rows[0].series.clock) if ranking.rows else ranking.apart,
            )
        )
    return found


# ---- how sure the order is


def _undecided(rows: Sequence[Row]) -> list[str]:
    """Which series may be as fast as the first, because the difference of their times is not significant."""
    if not rows or rows[0].is_federated:
        return []
    first = rows[0]
    quantity = leading_quantities(first)[0]
    names = [row.series.variant.in_text for row in rows[1:] if may_be_chance(row, first, quantity)]
    if not names:
        return []
    who, best = numbers.listed(names), first.series.variant.in_text
    return [f"{who} may be as fast as {best}: with these seeds, the difference could be due to chance."]


def comparison_tables(found: Sequence[Answers]) -> list[Table]:
    """The `Answers.differences` of each task that has them."""
    return [
        table if len(found) == 1 else replace(table, key=f"{table.key}_{number}", title=f"{table.title}: {one.task}")
        for number, one in enumerate(found)
        if (table := one.differences)
    ]


def _cells(row: Row, first: Row, quantity: Quantity) -> tuple[str, str]:
    """The difference to the first, with its sign, and whether it is significant."""
    found = gap(row, first, quantity)
    if found is None:
        return numbers.NONE, ""
    significant = "one seed" if found.value.half is None else "yes" if found.settled else "no"
    return numbers.signed(quantity.write(row.series, found.value)), significant
