"""The sentence that opens a report, made from the data."""

from collections.abc import Sequence
from math import sqrt
from statistics import fmean
from typing import NamedTuple

from manyhands.report import numbers
from manyhands.report.document import Sentence
from manyhands.report.findings.federated_headline import about_federated
from manyhands.report.findings.last_batch import doubt_from_last_batch
from manyhands.report.findings.training_headline import ALIKE, about_training, doubt_from_settings
from manyhands.report.findings.wording import claim, remark
from manyhands.report.results.differences import may_be_as_fast
from manyhands.report.results.quantities import how_far
from manyhands.report.results.ranking import Ranking, order
from manyhands.report.results.rows import Row, time_text
from manyhands.report.results.target import FEW, aim, data_of, last_judged, misses_narrowly, names_or_count, seeds_at
from manyhands.runs.reading import guessed, has_learned_nothing
from manyhands.runs.statistics import differs_from_one

MOSTLY = 0.5
"""share of the time for communication and waiting from which the sentence names it as the reason"""
COSTLY = 1.25
"""the sentence explains a speedup that is at least this many times smaller than it could be"""
FALLEN = 0.02
"""how much worse than the target the final model can be until the sentence says so, as a share"""
FALLEN_ON_OTHER_DATA = 0.04
"""the same for a target on validation data. The test result of any strategy is usually a little below it"""
SEEDS_VARY = "Returns vary much from seed to seed: use --seed 0 1 2."


class _Verdict(NamedTuple):
    """What could change the conclusion comes between its two parts."""

    lead: Sequence[Sentence]
    reasons: Sequence[Sentence] = ()


def headline(ranking: Ranking) -> tuple[Sentence, ...]:
    """Which models have learned nothing; then what several workers gain or lose against one, and why.

    It is about the time to the target if the user gave one, and else about the whole training.
    """
    if not ranking.rows:
        return (claim(_without_ranking(ranking.unranked)),)
    baselines = [row for row in ranking.unranked if row.series.is_baseline]
    every = [*ranking.rows, *(row for row in baselines if row.series.has_results and not row.other_clock)]
    failed = [row for row in every if all(map(has_learned_nothing, row.series.runs))]
    useful = [row for row in ranking.rows if row not in failed]
    at = f"At {ranking.network}, " if ranking.network else ""
    said = []
    if len(failed) == len(every):
        said.append(claim(_nothing_learned(failed, "The model has" if len(every) == 1 else "")))
    elif failed:
        names = names_or_count([row.series.subject.in_text for row in failed], "models")
        said.append(claim(_nothing_learned(failed, f"{names} {'has' if len(failed) == 1 else 'have'}"), *failed[:FEW]))
    said.append(claim(_met_untrained(ranking.rows)))
    if ranking.rows[0].is_federated:
        said += about_federated(ranking, useful) if useful else []
    elif not ranking.rows[0].target_leads:  # the speed is true even if nothing was learned
        said += about_training(useful or ranking.rows, every, at, with_scores=bool(useful))
    elif useful:
        said += _about_target(useful, every, at, is_sweep=ranking.sweep)
    return tuple(sentence for sentence in said if sentence.text)


def _met_untrained(rows: Sequence[Row]) -> str:
    """A sentence if the runs have the user's target before their first step; otherwise empty."""
    target, measure = rows[0].target, rows[0].series.headline
    if target is None or not rows[0].target_leads:
        return ""
    starts = [run.history[0] for row in rows for run in row.series.runs if run.history]
    scores = [start.get(measure.key) for start in starts if start.get("completed") == 0]
    if not scores or not all(score is not None and measure.is_reached(score, target) for score in scores):
        return ""
    return f"The untrained model already has {aim(target, measure)}: choose a harder target."


def _without_ranking(rows: Sequence[Row]) -> str:
    runs = [run for row in rows for run in row.series.planned]
    if any(run.finished for run in runs):
        return "No method has results with all its seeds, so there is no ranking."
    if all(run.status == "failed" for run in runs):
        return "No run has finished, so there are no results."
    return "No run is finished yet."


def _about_target(rows: Sequence[Row], every: Sequence[Row], at: str, *, is_sweep: bool) -> list[Sentence]:
    """Who reaches the target first. Directly after that sentence: what could change the conclusion."""
    first = min(rows, key=order)
    alone = next((row for row in every if row.series.runs == first.series.baselines), None)
    near = [row for row in every if misses_narrowly(row.series, row.target)] if first.time else []
    verdict = _sweep(rows, alone, at) if is_sweep else None
    verdict = verdict or _ranked(sorted(rows, key=order), alone, at, has_near_misses=bool(near))
    doubts = map(claim, [doubt_from_settings(first.series), doubt_from_last_batch(first.series)])
    return [*verdict.lead, _near_misses(near), *doubts, *verdict.reasons]


def _opening(at: str, words: str) -> str:
    """Ordinary words at the start of a sentence, or after the name of its network."""
    return at + words if at else words.capitalize()


def _near_misses(rows: Sequence[Row]) -> Sentence:
    """The fastest rows that have narrowly missed the target, with their results and times."""
    if not rows:
        return claim("")
    rows = sorted(rows, key=lambda row: numbers.mean(row.seconds) or 0.0)
    names = [row.series.subject.in_text for row in rows[:FEW]]
    verb = "misses" if len(names) == 1 else "miss"
    seeds = " with some seeds" if all(row.target and seeds_at(row.series, row.target) for row in rows[:FEW]) else ""
    endings = numbers.listed([how_far(row.series) for row in rows[:FEW]])
    more = f", as do {len(rows) - FEW} more" if len(rows) > FEW + 1 else ""
    if len(rows) == FEW + 1:
        more = f", as does {rows[-1].series.subject.in_text} ({how_far(rows[-1].series)})"
    return claim(f"{numbers.listed(names)} narrowly {verb} the target{seeds} ({endings}){more}.", *rows[:FEW])


def _nothing_learned(rows: Sequence[Row], who_has: str) -> str:
    """Without ``who_has``, the sentence is about all models."""
    best = max(rows, key=lambda row: row.merit)
    measure = best.series.headline
    than = "guessing" if measure.share and guessed(best.series.runs[0]) else "before the training"
    if not who_has:
        return f"No model has learned anything: the best test {measure.name}, {_score(best)}, is no better than {than}."
    score = f"at best {_score(best)}" if len(rows) > 1 else _score(best)
    return f"{who_has} learned nothing: a test {measure.name} of {score} is no better than {than}."


def _sweep(rows: Sequence[Row], alone: Row | None, at: str) -> _Verdict | None:
    """What more workers gain with the strategy of the best row; None if there is no baseline to tell."""
    rows = [row for row in rows if row.series.workers > 1 and row.epoch_speedup]
    if not rows:
        return None
    best = min(rows, key=lambda row: (order(row)[0], -(numbers.mean(row.epoch_speedup) or 0.0)))
    own = [row for row in rows if row.series.family == best.series.family]
    name, is_timed = best.series.variant.in_text, any(row.speedups for row in own)
    what = "take steps in environments" if best.series.runs[0].acts else "process samples"
    rates = numbers.listed([numbers.factor(numbers.mean(row.epoch_speedup)) for row in own])
    missing = ""
    if best.time and (missed := [row for row in own if not row.time]):
        seeds = " with all seeds" if best.series.has_several_seeds else ""
        missing = f"; {_numbers_of_workers(missed)} workers did not reach {'it' if is_timed else best.aim}{seeds}"
    if not is_timed:
        rate = f"{_numbers_of_workers(own)} workers with {name} {what} {rates} times as fast as one{missing}."
        if best.time:
            return _Verdict([claim(at + rate, *own)])
        lead, reasons = _without_target(rows, alone, at, with_speed=False)
        return _Verdict(lead, [*reasons, remark(rate, *own)])
    known = [row for row in own if row.speedups]
    gains = numbers.listed([numbers.factor(numbers.mean(row.speedup)) for row in known])
    reach = f"reach {best.aim}{_link(best)} {gains} times as fast as one{missing}"
    first = claim(f"{at}{_numbers_of_workers(known)} workers with {name} {reach}.", *own)
    if known == own:
        return _Verdict([first, remark(f"They {what} {rates} times as fast.")])
    return _Verdict([first], [remark(f"{_numbers_of_workers(own)} workers {what} {rates} times as fast.")])


def _ranked(rows: Sequence[Row], alone: Row | None, at: str, *, has_near_misses: bool) -> _Verdict:
    """The first, together with those that may be as fast. ``alone`` is their baseline."""
    reached = [row for row in rows if row.time]
    if not reached:
        return _without_target(rows, alone, at)
    first = reached[0]
    last = max(place for place, row in enumerate(reached) if row is first or may_be_as_fast(row, first))
    best = reached[: last + 1]  # a gap would make a row look worse than one below it
    workers = {row.series.workers for row in best}
    if not all(row.speedups for row in best) or len(workers) > 1 or workers == {1}:
        return _times(best, alone, at, rivals=len(rows) > 1)
    warnings = []
    if first.series.runs[0].acts and len(first.series.runs) == 1:
        at, warnings = _opening(at, "in this one comparison, "), [claim(SEEDS_VARY)]
    many, target = numbers.count(first.series.workers, "worker"), first.aim
    names = names_or_count([row.series.variant.in_text for row in best])
    if all(fmean(row.speedups) + ALIKE <= 1 for row in best):
        longer = _factors([1 / fmean(row.speedups) for row in best])
        who = names if len(rows) == 1 or has_near_misses else f"{names}, the fastest,"
        takes = f"{'takes' if len(best) == 1 else 'take'} {longer} times as long to reach {target}"
        verdict = "are slower than"
        if not all(map(_is_slower, best)):
            verdict = "show no gain over"
            takes += _spread([1 / value for row in best for value in row.speedups], len(first.speedups))
        loss = f"{at}{many} {verdict} one: {who} {takes}{_because(best, they=len(best) > 1)}."
        return _Verdict([claim(loss, *best)], warnings)
    link = "" if _about(best) or _are_as_fast_as_one(best) else _link(first)
    ending = _fallen(first, "end") if len(best) == 1 else f"; {_cannot_tell(best, 'faster', 'fastest')}"
    lead, reasons = [claim(f"{at}{many} with {names} reach {target}{link} {_gain(best)}{ending}.", *best)], []
    if len(best) == 1:  # nothing may come between "They" and what it refers to
        lead.append(remark(_why_not_faster(first, "They")))
    else:
        reasons.append(remark(_why_not_faster(first, f"With {first.series.variant.in_text}, they")))
    if usual := _all_reduce(reached, best):
        reasons.append(remark(_gain_of_all_reduce(usual), usual))
        best.append(usual)
    return _Verdict(lead, [*reasons, _slower(reached, best), *warnings])


def _why_not_faster(row: Row, they: str) -> str:
    """What keeps n workers from being n times as fast as one: more samples, or else communication; or nothing."""
    throughput, speedup = numbers.mean(row.epoch_speedup) or 0.0, fmean(row.speedups)
    extra_work, shortfall = throughput / speedup, row.series.workers / speedup
    if throughput > 1 + ALIKE and extra_work >= COSTLY:
        verb, work = ("take", "steps") if row.series.runs[0].acts else ("process", "samples")
        per_second, needed = numbers.factor(throughput), numbers.factor(extra_work)
        return f"{they} {verb} {per_second} times as many {work} per second, but need {needed} times as many {work}."
    if shortfall >= COSTLY and 1 - _communicating(row) <= 1 / sqrt(shortfall):  # that explains most of it
        return f"{they} {_spend([row], one=False)}."
    return ""


def _all_reduce(reached: Sequence[Row], best: Sequence[Row]) -> Row | None:
    """The fastest row of plain all-reduce, which most people use, unless it is among the ``best``."""
    usual = next((row for row in reached if row.series.is_plain_all_reduce and row.speedups), None)
    if usual is None or usual in best or usual.series.workers != best[0].series.workers:
        return None
    return usual


def _gain_of_all_reduce(row: Row) -> str:
    """Its speedup over one worker, with the reason if that is a loss, or if it mostly communicates."""
    speedup, name = fmean(row.speedups), row.series.variant.in_text
    gain = f"{_about([row])}{numbers.factor(speedup)} times as fast as one worker"
    if speedup + ALIKE <= 1:
        return f"With {name}, they are only {gain}{_because([row], they=True)}."
    if _communicating(row) > MOSTLY:
        return f"With {name}, they are {gain}, and {_spend([row], one=False)}."
    return f"With {name}, they are {gain}."


def _is_sure(speedups: Sequence[float]) -> bool:
    """Whether the seeds leave no doubt that they differ from 1. One seed cannot raise any, and a note says so."""
    return len(speedups) == 1 or differs_from_one(speedups)


def _about(rows: Sequence[Row]) -> str:
    """The word before a ratio of estimated times."""
    return "about " if any(row.time and row.time.is_rough for row in rows) else ""


def _spread(ratios: Sequence[float], seeds: int) -> str:
    low, high = numbers.ends(ratios)
    return f" ({low} to {high} over {numbers.count(seeds, 'seed')})" if seeds > 1 and low != high else ""


def _times(best: Sequence[Row], alone: Row | None, at: str, *, rivals: bool) -> _Verdict:
    """The times themselves, where there is no speedup."""
    first, kind = best[0], f" ({best[0].series.timing})"
    names = names_or_count([row.series.subject.in_text for row in best])
    if len(best) == 1:
        said = f"{names} reaches {first.aim}{' first,' if rivals else ''} in {_time(first)}{kind}"
        said += _fallen(first, "ends")
    else:
        times = list(dict.fromkeys(map(_time, best)))
        each = times[0] if len(times) == 1 else numbers.listed(list(map(_time, best)))
        when = each if len(best) <= FEW else f"at most {numbers.duration(max(order(row)[0] for row in best))}"
        said = f"{names} reach {first.aim} in {when}{kind}; {_cannot_tell(best, 'faster', 'fastest')}"
    lead = [claim(f"{at}{said}.", *best)]
    if alone is None or alone in best:
        return _Verdict(lead)
    if alone.time is None:
        return _Verdict(lead, [remark("One worker does not reach it."), _per_epoch(first)])
    if all(row.seconds_to_target for row in (alone, *best)):
        return _Verdict(lead, [remark(f"One worker needs {_time(alone)}.")])
    roughly = remark(f"One worker needs {_time(alone)}; exact times need more evaluations.")
    return _Verdict(lead, [roughly, _per_epoch(first)])


def _per_epoch(row: Row) -> Sentence:
    """The speedup for the same samples, which is known even if that to the target is not."""
    if row.epoch_speedup is None or row.series.workers == 1:
        return remark("")
    who = f"{numbers.count(row.series.workers, 'worker')} with {row.series.variant.in_text}"
    return remark(f"Per epoch, {who} are {numbers.factor(row.epoch_speedup.mean)} times as fast as one.", row)


def _time(row: Row) -> str:
    if row.time and row.time.is_rough:
        return numbers.between(row.time.between, numbers.duration)
    if row.time and row.time.value is None and row.time.between.low == 0 < row.time.between.high:
        return f"at most {numbers.duration(row.time.between.high)}"
    return time_text(row)


def _cannot_tell(rows: Sequence[Row], more: str, most: str) -> str:
    seeds = min(len(row.series.runs) for row in rows)
    by_seeds = seeds > 1 and all(row.time is None or row.time.value for row in rows)
    return f"{'the seeds' if by_seeds else 'these runs'} cannot tell which is {more if len(rows) == 2 else most}"


def _link(row: Row) -> str:
    """Avoids "a loss of 2.4 1.5 times"."""
    return " and are" if row.aim[-1].isdigit() else ""


def _factors(values: Sequence[float]) -> str:
    """``3.0 and 2.2``, or ``1.80 to 3.0`` for many."""
    if len(values) > FEW:
        return " to ".join(dict.fromkeys(numbers.factor(pick(values)) for pick in (min, max)))
    return numbers.listed(list(map(numbers.factor, values)))


def _are_as_fast_as_one(rows: Sequence[Row]) -> bool:
    return all(abs(fmean(row.speedups) - 1) < ALIKE for row in rows)


def _gain(rows: Sequence[Row]) -> str:
    """How much faster several workers are than one, with the range over the seeds, and whether these prove it."""
    means = [fmean(row.speedups) for row in rows]
    spread = _spread([value for row in rows for value in row.speedups], len(rows[0].speedups))
    if _are_as_fast_as_one(rows):
        return f"about as fast as one{spread}"
    sure = any(_is_sure(row.speedups) for row in rows)
    return f"{_about(rows)}{_factors(means)} times as fast as one{spread}{'' if sure else ', which could be chance'}"


def _numbers_of_workers(rows: Sequence[Row]) -> str:
    return numbers.listed([f"{row.series.workers:,}" for row in rows])


def _fallen(row: Row, ends: str) -> str:
    """The final score, if it is clearly worse than the target that the runs had reached."""
    if row.score is None or row.target is None:
        return ""
    headline = row.series.headline
    has_same_data = data_of([row.series]) == "test"
    share, where = (FALLEN, "") if has_same_data else (FALLEN_ON_OTHER_DATA, " on the test set")
    room = share if headline.share else share * abs(row.target)
    allowed = row.target - room if headline.higher_is_better else row.target + room
    return "" if headline.is_reached(row.score.mean, allowed) else f", but {ends} with {_score(row)}{where}"


def _score(row: Row) -> str:
    return numbers.measured(row.series.headline, row.score)


def _is_slower(row: Row) -> bool:
    """Whether several workers are slower than one, by more than chance and more than `ALIKE`."""
    return _is_sure(row.speedups) and row.speedup is not None and row.speedup.mean + ALIKE <= 1


def _slower(reached: Sequence[Row], named: Sequence[Row]) -> Sentence:
    """Which strategies besides the ``named`` are slower than one worker, and why.

    A strategy is named once if all its variants are slower.
    """
    rows = [row for row in reached if row not in named and _is_slower(row)]
    if not rows:
        return remark("")
    faster = {row.series.strategy for row in reached if row not in rows}
    names = dict.fromkeys(
        row.series.variant.in_text if row.series.strategy in faster else row.series.strategy for row in rows
    )
    who = names_or_count(list(names), "other strategies")
    several = len(names) > 1
    verb = "are" if several else "is"
    return remark(f"{who} {verb} slower than one worker{_because(rows, they=several)}.", *rows[:FEW])


def _because(rows: Sequence[Row], *, they: bool) -> str:
    """The reason why strategies are slower than one worker, if it is the same for all. Its subject is it or they."""
    one = not they
    if all(row.epoch_speedup and row.epoch_speedup.mean >= 1 for row in rows):
        what = "steps in environments" if rows[0].series.runs[0].acts else "samples"
        said = f", because {'it needs' if one else 'they need'} more {what}"
        held_up = [row for row in rows if (numbers.mean(row.speedup) or 0.0) > 1 - _communicating(row)]
        if not held_up:  # even without communication, they would be slower
            return said
        if len(held_up) == len(rows):
            return f"{said} and {_spend(rows, one=one)}"
        names = names_or_count([row.series.variant.in_text for row in held_up], "of them")
        return f"{said}, and {names} {_spend(held_up, one=len(held_up) == 1)}"
    if min(map(_communicating, rows)) <= MOSTLY:
        return ""
    return f", because {'it' if one else 'they'} {_spend(rows, one=one)}"


def _communicating(row: Row) -> float:
    return numbers.mean(row.estimate("in_communication")) or 0.0


def _spend(rows: Sequence[Row], *, one: bool) -> str:
    """``spends 69 % of its time on communication and waiting``."""
    least = min(map(_communicating, rows))
    if len(rows) == 1:
        share: str = numbers.percent(least, 0)
    elif least > MOSTLY:
        share = "most"
    else:
        share = "part"
    slow = " for slow workers" if any(row.series.runs[0].stragglers for row in rows) else ""
    spend, whose = ("spends", "its") if one else ("spend", "their")
    return f"{spend} {share} of {whose} time on communication and waiting{slow}"


def _without_target(rows: Sequence[Row], alone: Row | None, at: str, *, with_speed: bool = True) -> _Verdict:
    """Who came closest if no row has reached the target, whether one worker has, and the best speedup per epoch."""
    known, headline = [row for row in rows if how_far(row.series)], rows[0].series.headline
    if not known:
        name = rows[0].series.variant.in_text
        took = numbers.timed(rows[0].seconds, rows[0].series.clock)
        return _Verdict([claim(f"{at}{name} took {took}; its {headline.name} was not measured.", rows[0])])
    fastest = max(known, key=lambda row: numbers.mean(row.epoch_speedup) or 0.0)
    speed = [_per_epoch(fastest)] if with_speed else []
    sign = 1 if headline.higher_is_better else -1
    best = max(known, key=lambda row: sign * (last_judged(row.series) or 0.0))
    seeds = {row: seeds_at(row.series, best.target or 0.0) for row in known}
    closest = [row for row in known if _last(row) == _last(best)]  # as far as the reader can see
    if any(seeds.values()):
        best = max(known, key=lambda row: (seeds[row], row.merit))
        name, count = best.series.subject.in_text, len(best.series.runs)
        said = f" with all seeds: {name} did with {seeds[best]} of {count}, and ends with {how_far(best.series)}"
        untimed = [row for row in known if row is not best]
    elif len(closest) > 1:
        said = f": {names_or_count([row.series.subject.in_text for row in closest])} came closest, with {_last(best)}"
        untimed = known
    else:
        said = f": {best.series.subject.in_text} came closest, with {how_far(best.series)}"
        untimed = [row for row in known if row is not best]
    near = _near_misses([row for row in untimed if misses_narrowly(row.series, row.target)])
    lead = [claim(f"{_opening(at, 'no strategy')} reached {best.aim}{said}.", best)]
    if alone and alone.time:
        lead.append(claim(f"One worker reached the target in {_time(alone)}."))
    return _Verdict(lead, [near, *speed])


def _last(row: Row) -> str:
    return numbers.measured(row.series.headline, last_judged(row.series))
