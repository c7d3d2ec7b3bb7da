"""The sentences that open a federated report. Its methods compete with each other, and not with one worker."""

from collections.abc import Sequence

from manyhands.report import numbers
from manyhands.report.document import Sentence
from manyhands.report.findings.joining import about_joining
from manyhands.report.findings.training_headline import ALIKE, after_other_work
from manyhands.report.findings.wording import claim, remark
from manyhands.report.results import length
from manyhands.report.results.clients import named_results, own_names
from manyhands.report.results.differences import may_be_chance
from manyhands.report.results.joining import Joining, find_joinings
from manyhands.report.results.noise import is_level_after, judge
from manyhands.report.results.quantities import BY_KEY
from manyhands.report.results.ranking import Ranking, conditions_of, is_ranked
from manyhands.report.results.rows import Row, stop_at_target
from manyhands.report.results.target import Needed
from manyhands.report.results.twins import SAME, relative_difference

ROUNDING = "; but that is only rounding, because both end with the same weights"
MOST_NAMED = 5
"""clients whose results a sentence lists"""


def about_federated(ranking: Ranking, rows: Sequence[Row]) -> list[Sentence]:
    """The winner and its clients, with rounds, traffic and time; then pooled training, and other conditions.

    ``rows``: those of the ranking that have learned something.
    """
    said = [claim(f"With {_setting(rows)}, {_winner(rows)}.", *rows[:2])]
    joinings = find_joinings([row.series for row in ranking.shown])
    said.append(_at_the_clients(rows, joinings))
    if not rows[0].target_leads and (rounds := _fewest_rounds(rows)):
        said.append(remark(f"On the way, {rounds}."))
    said += [remark(_traffic(rows)), _soonest(rows, ranking.network)]
    pooled = [row for row in ranking.unranked if row.series.is_baseline and row.series.finished]
    said += [_reference(row, rows[0]) for row in pooled[:1]]
    compared = {joining.alone for joining in joinings}
    for reason, group in ranking.apart:
        if is_ranked(group) and not all(row.series in compared for row in group):
            said.append(remark(f"With {reason}, {_winner(group)}.", *group[:2]))
    return said


def _setting(rows: Sequence[Row]) -> str:
    """Such as ``10 clients and iid data``."""
    run = rows[0].series.runs[0]
    clients = numbers.count(run.workers, "site" if run.sites else "client")
    if len({row.series.workers for row in rows}) > 1:
        return conditions_of(run) or "several numbers of clients"
    if own_names(run) and not (run.faults or run.stragglers):  # nothing has divided their data
        return clients
    return " and ".join(filter(None, [clients, conditions_of(run)]))


def _at_the_clients(rows: Sequence[Row], joinings: Sequence[Joining]) -> Sentence:
    """Say what the clients gain from the best method, or without ``alone``, its result at clients that have names."""
    for row in rows:
        for joining in joinings:
            if row.series in joining.gains:
                return claim(about_joining(joining, row.series), row)
    results = named_results(rows[0].series)
    if results is None:
        return remark("")
    measure, by_name = results
    written = {name: f"{numbers.measured(measure, value)} at {name}" for name, value in by_name.items()}
    subject = f"The {measure.name} of {_name(rows[0])}"
    if len(written) <= MOST_NAMED:
        return remark(f"{subject} is {numbers.listed(list(written.values()))}.")
    lowest, highest = (written[pick(by_name, key=by_name.__getitem__)] for pick in (min, max))
    return remark(f"{subject} ranges from {lowest} to {highest}.")


def _winner(rows: Sequence[Row]) -> str:
    """The best row comes first."""
    first = rows[0]
    if not first.target_leads:
        return _best_score(rows)
    return _fewest_rounds(rows) or f"no method reaches {first.aim} with all seeds; {_best_score(rows)}"


def _best_score(rows: Sequence[Row]) -> str:
    best, *others = sorted(rows, key=lambda row: -row.merit)
    said = f"{_name(best)} ends with a test {best.series.headline.name} of {best.score_text}"
    if rounds := best.estimate("rounds"):
        said += f" after {_rounds(rounds.mean)}"
    if best.series.runs[0].has_own_models:
        said += ", on each client’s own samples"
    if not others:
        return said
    said += f", against {others[0].score_text} for {_name(others[0])}"
    if not length.are_equally_long([best.series, others[0].series]):
        said += ", which has trained on another number of samples"
    if best.score_text != others[0].score_text and _end_alike(best, others[0]):
        said += ROUNDING
    elif best.score_text != others[0].score_text and judge(best.series, others[0].series) != "better":
        said += "; that lead could be chance"
    return said


def _fewest_rounds(rows: Sequence[Row]) -> str:
    """Empty if none has reached the target."""
    quantity = BY_KEY["rounds_to_target"]
    needs = {row: needed for row in rows if (needed := quantity.needed(row.series, row.target))}
    if not needs:
        return ""
    best, *others = sorted(needs, key=lambda row: needs[row].at_most)
    if not needs[best].at_most:
        return f"the untrained model already has {best.aim}"
    said = f"{_name(best)} reaches {best.aim} in {_needed_rounds(needs[best])}"
    if best.series.runs[0].has_own_models:
        said += ", on each client’s own samples"
    if len(rows) == 1:
        return said
    if not others:
        seeds = " with all seeds" if any(row.series.has_several_seeds for row in rows) else ""
        return f"{said}, and no other method gets there{seeds}"
    if ties := [_name(row) for row in others if needs[row].at_most == needs[best].at_most]:
        verb = "does" if len(ties) == 1 else "do"
        return f"{said}, as {verb} {numbers.listed(ties)}"
    second = others[0]
    said += f", against {_needed_rounds(needs[second])} for {_name(second)}"
    if _end_alike(best, second):
        return said + ROUNDING
    is_unsure = may_be_chance(second, best, quantity) or is_level_after(second.series, best.series, needs[best].at_most)
    return f"{said}; that lead could be chance" if is_unsure else said


def _end_alike(row: Row, other: Row) -> bool:
    """Whether two methods end with the same weights, up to rounding."""
    difference = relative_difference(row.series.runs[0], other.series.runs[0])
    return difference is not None and difference <= SAME


def _needed_rounds(needed: Needed) -> str:
    return _rounds(needed.value.mean) if needed.value else f"at most {_rounds(needed.between.high)}"


def _rounds(number: float) -> str:
    return "1\u00a0round" if number == 1 else f"{numbers.general(round(number, 1))}\u00a0rounds"


def _traffic(rows: Sequence[Row]) -> str:
    """That of the first row in both directions, and of the one that needs least."""
    first = rows[0]
    if first.target_leads and first.time:
        keys, span = ("bytes_to_target", "bytes_received_to_target"), "Up to the target"
    else:
        keys, span = ("bytes_per_worker", "bytes_received_per_worker"), "Over the whole training"
        rounds = {row: numbers.mean(row.estimate("rounds")) for row in rows}
        rows = [row for row in rows if rounds[row] == rounds[first]]
    traffic = {}
    for row in rows:
        sent, received = (row.estimate(key) for key in keys)
        if sent and received:
            traffic[row] = sent.mean, received.mean
    if not any(traffic.get(first, ())):
        return ""
    upload, download = map(numbers.size, traffic[first])
    said = f"{span}, {_name(first)} needs {upload} of uploads and {download} of downloads per client"
    least = min(traffic, key=lambda row: sum(traffic[row]))
    if sum(traffic[least]) >= (1 - ALIKE) * sum(traffic[first]):
        return f"{said}."
    return f"{said}; {_name(least)} needs least, {' and '.join(map(numbers.size, traffic[least]))}."


def _soonest(rows: Sequence[Row], network: str) -> Sentence:
    """Rounds can differ in length, so another method may be the first by the clock."""
    first, times = rows[0], {row: row.seconds_to_target.mean for row in rows if row.seconds_to_target}
    if not first.target_leads or first not in times:
        return remark("")
    soonest = min(times, key=times.__getitem__)
    if times[soonest] >= (1 - ALIKE) * times[first]:
        return remark("")
    at = f" at {network}," if network else ""
    both = f"{numbers.timed(times[soonest], first.series.clock)}, against {numbers.duration(times[first])}"
    return claim(f"But{at} {_name(soonest)} gets there sooner: in {both} for {_name(first)}.", soonest)


def _reference(pooled: Row, first: Row) -> Sentence:
    if pooled.score is None or stop_at_target([pooled]):  # then its last result says nothing
        return remark("")
    if not length.are_equally_long([pooled.series, first.series]):
        return remark(
            after_other_work(first.series, pooled.series, pooled.score_text, "Training on the pooled data"), pooled
        )
    return remark(f"For reference, training on the pooled data ends with {pooled.score_text}.", pooled)


def _name(row: Row) -> str:
    return row.series.subject.only(lambda part: part.key != "task").in_text
