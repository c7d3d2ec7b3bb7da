"""The sentence that opens a report, made from the data."""

from collections.abc import Sequence

from manyhands.report import numbers
from manyhands.report.ranking import Ranking
from manyhands.report.series import in_text
from manyhands.report.tables import Row
from manyhands.report.target import aim, seeds_at, upper_limits
from manyhands.runs.statistics import Estimate

MOSTLY = 0.5
"""share of the time for communication and waiting from which the sentence names it as the reason"""
ALIKE = 0.05
"""largest difference of a speedup from 1 that the sentence calls about as fast"""
FALLEN = 0.02
"""how much worse than the target the final model can be until the sentence says so, as a share"""
FEW = 3
"""slower strategies that the sentence names"""
SEEDS_VARY = "Returns vary much from seed to seed: use --seed 0 1 2."


def headline(ranking: Ranking) -> str:
    """What several workers gained over one, which strategies gained nothing, and why."""
    if not ranking.rows:
        return "No run is finished yet."
    reached = [row for row in ranking.rows if row.seconds_to_target]
    if not reached:
        return _without_target(ranking.rows)
    first, target = reached[0], _aim(reached[0])
    workers, name = numbers.count(first.series.workers, "worker"), in_text(first.series.variant)
    alone = len(ranking.rows) == 1
    scaled = [row for row in ranking.scaled if row.speedup]
    by_chance = first.series.runs[0].acts and len(first.series.runs) == 1
    once, warning = ("In this one comparison, ", f" {SEEDS_VARY}") if by_chance else ("", "")
    if first.speedup is None or first.series.workers == 1:
        when = f"{'' if alone else ' first,'} in {numbers.duration(first.seconds_to_target)}"
        return f"{name} reaches {target}{when}{_fallen(first, 'ends')}."
    if _is_slower(first) and len(scaled) < 2:
        longer = numbers.factor(1 / first.speedup.mean)
        who = name if alone else f"{name}, the fastest,"
        because = _because([first])
        slower = f"{workers} are slower than one: {who} takes {longer} times as long to reach {target}{because}."
        return f"{once}{slower}{warning}"
    gain = _gain(first.speedup)
    if len(scaled) > 1:
        gain = f"{numbers.listed([numbers.factor(row.speedup) for row in scaled])} times as fast as one"
        workers = f"{_numbers_of_workers(scaled)} workers"
    if failed := [row for row in ranking.scaled if not row.seconds_to_target]:
        gain += f"; {_numbers_of_workers(failed)} workers did not reach it"
    link = " and are" if target[-1].isdigit() and gain[0].isdigit() else ""  # avoids "a loss of 2.4 1.5 times"
    who = f"{once}{workers} with {name}" if once else f"With {name}, {workers}"
    return f"{who} reach {target}{link} {gain}{_fallen(first, 'end')}{_slower(reached)}.{warning}"


def _aim(row: Row) -> str:
    return aim(row.target or 0.0, row.series.headline)


def _gain(speedup: Estimate) -> str:
    """How much faster several workers are than one, and whether the seeds prove it."""
    if abs(speedup.mean - 1) < ALIKE:
        return "about as fast as one"
    if speedup.mean - (speedup.half or 0.0) > 1:
        return f"{numbers.factor(speedup)} times as fast as one"
    return f"{numbers.factor(speedup.mean)} times as fast as one, but {speedup.n} seeds are too few to be sure"


def _numbers_of_workers(rows: Sequence[Row]) -> str:
    return numbers.listed([f"{row.series.workers:,}" for row in rows])


def _fallen(row: Row, ends: str) -> str:
    """The final score, if it is clearly worse than the target that the runs had reached."""
    if row.score is None or row.target is None:
        return ""
    headline = row.series.headline
    room = FALLEN if headline.share else FALLEN * abs(row.target)
    allowed = row.target - room if headline.higher_is_better else row.target + room
    return "" if headline.is_reached(row.score.mean, allowed) else f", but {ends} with {_score(row)}"


def _score(row: Row) -> str:
    return numbers.measured(row.series.headline, row.score)


def _is_slower(row: Row) -> bool:
    """Whether several workers are slower than one, by more than chance and more than `ALIKE`."""
    return row.speedup is not None and row.speedup.mean + max(ALIKE, row.speedup.half or 0.0) <= 1


def _slower(reached: Sequence[Row]) -> str:
    """Which strategies after the first are slower than one worker, and why.

    A strategy is named once if all its variants are slower.
    """
    rows = [row for row in reached[1:] if _is_slower(row)]
    if not rows:
        return ""
    faster = {row.series.strategy for row in reached if row not in rows}
    names = dict.fromkeys(
        in_text(row.series.variant) if row.series.strategy in faster else row.series.strategy for row in rows
    )
    who = numbers.listed(list(names)) if len(names) <= FEW else f"{len(names)} other strategies"
    return f"; {who} {'is' if len(names) == 1 else 'are'} slower than one worker{_because(rows, len(names))}"


def _because(rows: Sequence[Row], strategies: int = 1) -> str:
    """The reason why strategies are slower than one worker, if it is the same for all."""
    one = strategies == 1
    if all(row.throughput and row.throughput.mean >= 1 for row in rows):
        what = "steps in environments" if rows[0].series.runs[0].acts else "samples"
        return f", because {'it needs' if one else 'they need'} more {what}"
    shares = [row.in_communication.mean if row.in_communication else 0.0 for row in rows]
    if min(shares) <= MOSTLY:
        return ""
    waiting = any(row.series.runs[0].stragglers for row in rows)
    what = "communication and waiting" + " for slow workers" * waiting
    if len(rows) == 1:
        return f", because it spends {numbers.percent(shares[0], 0)} of its time on {what}"
    return f", because {'it spends most of its' if one else 'they spend most of their'} time on {what}"


def _without_target(rows: Sequence[Row]) -> str:
    """The final scores, if nobody reached a target or there is none."""
    known, headline = [row for row in rows if row.score], rows[0].series.headline
    if not known:
        name = in_text(rows[0].series.variant)
        return f"{name} took {numbers.duration(rows[0].seconds)}; its {headline.name} was not measured."
    best = max(known, key=lambda row: row.merit)
    score = _score(best)
    names = [in_text(row.series.variant) for row in known if _score(row) == score]  # as far as the reader can see
    who = numbers.listed(names) if len(names) <= FEW else f"{len(names)} strategies"
    if best.target is not None:
        seeds = {row: seeds_at(row.series, best.target) for row in known}
        if any(seeds.values()):
            first = max(known, key=lambda row: (seeds[row], row.merit))
            name, count = in_text(first.series.variant), len(first.series.runs)
            return f"No strategy reached {_aim(best)} with all seeds: {name} did with {seeds[first]} of {count}."
        return f"No strategy reached {_aim(best)}: {who} came closest, with {score}."
    most = "highest" if headline.higher_is_better else "lowest"
    which = f"the {most} test {headline.name}:" if len(known) > len(names) else f"a test {headline.name} of"
    return f"{who} {'ends' if len(names) == 1 else 'end'} with {which} {score}.{_fastest(known)}"


def _fastest(rows: Sequence[Row]) -> str:
    """Which strategy processes most samples per second, if that is more than one worker does."""
    gains = {row.series: row.throughput for row in rows if row.throughput and row.series.workers > 1}
    first = max(gains, key=lambda series: gains[series].mean, default=None)
    if first is None or gains[first].mean < 1 + ALIKE:
        return ""
    times, workers = numbers.factor(gains[first].mean), numbers.count(first.workers, "worker")
    what = "take {} times as many steps in environments" if first.runs[0].acts else "process {} times as many samples"
    return f" With {in_text(first.variant)}, {workers} {what.format(times)} per second as one."


def notes(ranking: Ranking) -> tuple[str, ...]:
    """What the reader must know to read the table."""
    rows = ranking.rows
    one = all(len(row.series.runs) == 1 for row in rows)
    compared = len(rows) > 1 or any(row.speedup and row.series.workers > 1 for row in rows)
    said = ["One seed: other seeds may change the numbers and the order."] if one and compared else []
    every = [row.series for row in rows] + [row.series for _, group in ranking.apart for row in group]
    if rows and (early := upper_limits(every, rows[0].target)):
        baselines = [series for series in every if series.is_baseline]
        said.append(early + (" So the speedups may be too high." if upper_limits(baselines, rows[0].target) else ""))
    return tuple(said)
