"""The sentences that open a report if the user has fixed the epochs or rounds: how fast, and at what cost."""

from collections.abc import Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.document import Sentence
from manyhands.report.findings.last_batch import doubt_from_last_batch
from manyhands.report.findings.wording import claim, remark
from manyhands.report.results import length
from manyhands.report.results.computing import lacks_whole_batch
from manyhands.report.results.differences import may_be_chance
from manyhands.report.results.noise import judge
from manyhands.report.results.quantities import BY_KEY, SCORE
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, are_of_one_study, has_own_strategy, other_settings, unfair_settings
from manyhands.report.results.target import FEW
from manyhands.runs import reading
from manyhands.runs.statistics import Estimate

ALIKE = 0.05
"""largest relative difference of two speeds that the sentences call about equal"""
MANY_MORE = 1.8
"""from how many times as many steps of one worker the sentences name these as a reason for its better result"""


def about_training(rows: Sequence[Row], every: Sequence[Row], at: str, *, with_scores: bool = True) -> list[Sentence]:
    """The time, speedup, final result, efficiency and throughput of the fastest row, and the best alternative.

    The baselines of the ``rows`` are among ``every``. ``at``: the first words, which name the network.
    """
    rivals = [row for row in rows if row.series.workers > 1] or list(rows)
    fastest = _fastest(rivals)
    first = max(fastest, key=lambda row: row.merit)
    alone = _baseline(first, every)
    is_winner = len(fastest) == 1 and _is_surely_fastest(first, rivals)
    said = [claim(at + _time(first, alone, is_winner=is_winner), first)]
    if first.epoch_speedup:
        said.append(claim(_assumption(first.series, alone)))
    if with_scores:
        said.append(claim(_result(first, alone)))
    said.append(_own_method(first, rivals, every))
    said += map(claim, [doubt_from_settings(first.series), doubt_from_last_batch(first.series)])
    said.append(remark(f"{_rates(first)} {_above_ideal(first)}".strip()))
    if with_scores:
        said += [_alternative(first, [row for row in rivals if row not in fastest], every), _as_fast(first, fastest)]
    said.append(remark(_other_numbers_of_workers(first, rivals)))
    if first.series.workers > 1 and alone is None and not first.series.runs[0].pace:
        said.append(remark("A speedup needs a comparable run with one worker."))
    return said


def _own_method(first: Row, rivals: Sequence[Row], every: Sequence[Row]) -> Sentence:
    """The time of your own strategy, unless the first sentence is about it."""
    own = [row for row in rivals if has_own_strategy(row.series.runs[0])]
    if not own or first in own:
        return claim("")
    best = _fastest(own)[0]
    return claim(_time(best, _baseline(best, every), is_winner=False), best)


def _fastest(rows: Sequence[Row]) -> list[Row]:
    """The fastest row, and those that are about as fast. If their work differs, the throughput decides."""
    speeds = {row: numbers.mean(row.estimate("samples_per_second")) or 0.0 for row in rows}
    if length.are_equally_long([row.series for row in rows]) or not all(speeds.values()):
        speeds = {row: 1 / row.seconds.mean if row.seconds and row.seconds.mean else 0.0 for row in rows}
    least = (1 - ALIKE) * max(speeds.values())
    return [row for row in rows if speeds[row] >= least]


def _is_surely_fastest(first: Row, rows: Sequence[Row]) -> bool:
    """Whether it has rivals, all have done the same work, and the seeds leave no doubt that they are slower."""
    others = [row for row in rows if row is not first]
    if not others or not length.are_equally_long([row.series for row in rows]):
        return False
    return not any(may_be_chance(row, first, BY_KEY["seconds"]) for row in others)


def doubt_from_settings(series: Series) -> str:
    """A sentence if the baseline is unfair, or has other settings that no study has chosen for it; else empty."""
    run, baseline = series.runs[0], series.baselines[0]
    if baseline is None:
        return ""
    chosen = [] if are_of_one_study([run, baseline]) else other_settings(run, baseline)
    if not (settings := dict.fromkeys([*chosen, *unfair_settings(run, baseline)])):
        return ""
    return f"But one worker has other settings ({', '.join(settings)}), which may explain the difference."


def _baseline(row: Row, every: Sequence[Row]) -> Series | None:
    """The series of one worker with which a row of several workers is compared."""
    runs = tuple(run for run in row.series.baselines if run)
    if row.series.workers == 1 or not runs:
        return None
    shown = (other.series for other in every if any(run is runs[0] for run in other.series.runs))
    return next(shown, None) or replace(row.series, runs=runs)


def _time(row: Row, alone: Series | None, *, is_winner: bool) -> str:
    """``4 workers with fedavg train for 3 epochs in 350 ms (simulated), 3.87 times as fast as one.``"""
    series, is_one = row.series, row.series.workers == 1
    who = series.variant.in_text
    if not is_one:
        who = f"{numbers.count(series.workers, 'worker')} with {who}"
    if is_winner:
        who += ", the fastest,"
    time = numbers.timed(numbers.mean(row.seconds), series.clock)
    if how_long := length.in_words(series):
        time = f"{how_long} in {time}"
    return f"{who} {'trains' if is_one else 'train'} for {time}{_gain(row, alone)}."


def _gain(row: Row, alone: Series | None) -> str:
    """The end of the first sentence, with the speedup if there is one."""
    if alone is None or row.epoch_speedup is None:
        if (pace := row.series.runs[0].pace) is None:
            return ""
        bound = "at most" if pace.hides_waits else "about"
        return f", with {bound} {_ratio(pace.speedup)} times the throughput of the fastest of them alone"
    speedup = row.epoch_speedup
    gain = f"{_ratio(speedup)} times as fast as one"
    if alone.baseline_mark and (
        options := [part for part in alone.variant.parts[1:] if part not in row.series.variant.parts]
    ):
        gain += f" ({', '.join(options)})"
    if speedup.half and abs(speedup.mean - 1) < speedup.half:
        gain += ", which could be chance"
    if speedup.mean < 1 - ALIKE:
        gain = f"only {gain}"
    if length.are_equally_long([row.series, alone]):
        return f", {gain}"
    return f", and {'take steps' if row.series.runs[0].acts else 'process samples'} {gain}"


def _assumption(series: Series, alone: Series | None) -> str:
    """A script has not counted its samples unless it has told its batch size."""
    if alone is None or all(one.estimate(reading.work) for one in (series, alone)):
        return ""
    return "That assumes equally many samples in both runs: pass batch_size to distribute, which then counts them."


def _ratio(value: float | Estimate | None) -> str:
    """With the digits that the table has."""
    return numbers.plain(numbers.mean(value), decimals=2)


def _result(row: Row, alone: Series | None) -> str:
    """The final result, and what the speedup has cost if that is beyond the noise."""
    series, headline = row.series, row.series.headline
    ours = numbers.mean(row.score)
    theirs = numbers.mean(SCORE.estimate(alone)) if alone else None
    if ours is None:
        return f"The final {headline.name} was not measured."
    score = row.score_text
    said = f"The final test {headline.name} is {score}"
    if series.runs[0].has_own_models:
        return f"{said}, with each client’s own model on its own samples."
    if alone is None or theirs is None:
        return f"{said}."
    usual = numbers.measured(headline, theirs)
    if not length.are_equally_long([series, alone]):
        return f"{said}. {after_other_work(series, alone, usual)}"
    if score == usual:
        return f"{said}, as with one worker."
    if lacks_whole_batch(series.runs[0], alone.runs[0]):  # the method costs nothing
        return f"{said}, against {usual} for one worker with another batch."
    match judge(series, alone):
        case "alike":
            return f"{said}, within the noise of one worker’s {usual}."
        case "better":
            return f"{said}, better than one worker’s {usual}."
        case "unclear":
            seeds = "the seeds" if min(len(series.runs), len(alone.runs)) > 1 else "one seed"
            return f"{said}, against {usual} for one worker; {seeds} cannot tell whether that is chance."
    is_faster = (numbers.mean(row.epoch_speedup) or 0.0) > 1 + ALIKE
    if headline.share:
        subject = "That costs" if is_faster else "They also lose"
        cost = f"{numbers.points(abs(round(ours, 4) - round(theirs, 4)))} of final {headline.name}"
    else:
        subject = "That comes with" if is_faster else "They also end with"
        cost = f"a worse test {headline.name}"
    return f"{subject} {cost}: {score}, against {usual} for one worker{_more_steps(series, alone)}."


def after_other_work(series: Series, alone: Series, final: str, subject: str = "One worker") -> str:
    """The ``final`` result of a baseline that has trained on more or fewer samples, and if known the comparable one."""
    work = "steps" if series.runs[0].acts else "samples"
    ratio = _ratio(length.work_ratio(alone, series))
    if (then := length.score_after_same_work(alone, series)) is None:
        return f"{subject} ends with {final}, but after {ratio} times as many {work}."
    score = numbers.measured(series.headline, then)
    return f"{subject} has {score} after as many {work}, and {final} after {ratio} times as many."


def _more_steps(series: Series, alone: Series) -> str:
    """The usual reason why one worker learns more from the same samples; empty if it does not apply."""
    ours, theirs = series.estimate(length.steps), alone.estimate(length.steps)
    if not (ours and theirs and ours.mean) or theirs.mean < MANY_MORE * ours.mean:
        return ""
    return f", which takes about {theirs.mean / ours.mean:,.0f} times as many steps as each of them"


def _alternative(first: Row, slower: Sequence[Row], every: Sequence[Row]) -> Sentence:
    """The fastest row that keeps the result which the first has lost; else a better one; else all-reduce."""
    others = [row for row in slower if row.score and length.are_equally_long([row.series, first.series])]
    others.sort(key=lambda row: numbers.mean(row.seconds) or 0.0)
    name = first.series.headline.name

    def keeps_result(row: Row) -> bool:
        alone = _baseline(row, every)
        if alone is None or not length.are_equally_long([row.series, alone]):
            return False
        return judge(row.series, alone) in ("alike", "better")

    keeping = [] if keeps_result(first) else [row for row in others if keeps_result(row) and row.merit > first.merit]
    best = max(others, key=lambda row: row.merit, default=None)
    usual = [row for row in others if row.series.is_plain_all_reduce and row.series.workers == first.series.workers]
    if keeping:
        chosen, verdict = keeping[0], f"keeps the {name} of one worker, within the noise:"
    elif best and best.merit > first.merit and judge(best.series, first.series) != "alike":
        chosen, verdict = best, f"has the best {name} of the distributed runs:"
    elif usual and not first.series.is_plain_all_reduce:
        chosen, verdict = usual[0], "ends with"
    else:
        return remark("")
    who = chosen.series.variant.in_text
    if chosen.series.workers != first.series.workers:
        who += f" with {numbers.count(chosen.series.workers, 'worker')}"
    time = numbers.duration(numbers.mean(chosen.seconds))
    return remark(f"{who} {verdict} {chosen.score_text} after {time}.", chosen)


def _rates(row: Row) -> str:
    """The scaling efficiency, the throughput and the share of communication, as far as they are known."""
    series, parts = row.series, []
    if (efficiency := row.estimate("efficiency")) and series.workers > 1:
        parts.append(f"scaling efficiency is {numbers.percent(efficiency.mean, 0)}")
    if throughput := row.estimate("samples_per_second"):
        work = "steps" if series.runs[0].acts else "samples"
        parts.append(f"throughput is {numbers.plain(throughput.mean)}\u00a0{work}/s")
    if series.runs[0].mesh[1] > 1 and (shares := reading.time_shares(series.runs[0])):  # its waiting is the bubble
        parts.append(f"share of communication without waiting is {numbers.percent(shares.communication, 0)}")
    elif row.estimate("in_communication") and series.workers > 1:
        parts.append(f"communication share is {BY_KEY['in_communication'].cell(series, None).brief}")
    if not parts:
        return ""
    first, *others = parts
    return numbers.listed([f"The {first}", *(f"the {part}" for part in others)]) + "."


def _above_ideal(row: Row) -> str:
    efficiency = row.estimate("efficiency")
    if row.series.clock != "real" or not efficiency or round(efficiency.mean, 2) <= 1:
        return ""
    return "An efficiency above 100\u00a0% usually comes from caches, or from the noise of measured times."


def _as_fast(first: Row, fastest: Sequence[Row]) -> Sentence:
    """The other strategies that are about as fast as the first, with their results."""
    others = [row for row in fastest if row.series.strategy != first.series.strategy and row.score]
    if not 0 < len(others) <= FEW:
        return remark("")
    names = numbers.listed([row.series.variant.in_text for row in others])
    scores = numbers.listed([row.score_text for row in others])
    verb, ends = ("is", "ends") if len(others) == 1 else ("are", "end")
    return remark(f"{names} {verb} about as fast as {first.series.variant.in_text}, and {ends} with {scores}.", *others)


def _other_numbers_of_workers(first: Row, rivals: Sequence[Row]) -> str:
    family = [row for row in rivals if row is not first and row.series.family == first.series.family]
    known = sorted((row for row in family if row.epoch_speedup), key=lambda row: row.series.workers)
    if not 0 < len(known) <= FEW:
        return ""
    workers = numbers.listed([f"{row.series.workers:,}" for row in known])
    speedups = numbers.listed([_ratio(row.epoch_speedup) for row in known])
    return f"With {workers} workers, the speedup of {first.series.variant.in_text} is {speedups}."
