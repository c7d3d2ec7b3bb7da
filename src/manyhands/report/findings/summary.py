"""What the runs show besides the answers on the first screen, in a few sentences with their numbers."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from manyhands.report import numbers
from manyhands.report.findings.training_headline import ALIKE
from manyhands.report.results.clients import fairness, in_words
from manyhands.report.results.noise import judge
from manyhands.report.results.rows import Row
from manyhands.report.results.series import UNDISTURBED, conditions
from manyhands.report.results.target import NOT_REACHED
from manyhands.report.results.time_to_accuracy import Times, times_tables
from manyhands.utils.config.json_files import Json
from manyhands.utils.grouping import group_by


def sentences(rows: Sequence[Row]) -> list[str]:
    """Results of the clients, lost replies, privacy, and compression.

    Only finished runs of the same task are compared.
    """
    done = [row for row in rows if row.series.finished and row.score is not None]
    tasks = group_by(done, lambda row: row.series.task)
    said = []
    for task, of_task in tasks.items():
        prefix = f"{task}: " if len(tasks) > 1 else ""
        told = [_fairness(of_task), _replies(of_task), _privacy(of_task), _compression(of_task)]
        said += [prefix + sentence for sentence in told if sentence]
    return said


def about_conditions(rows: Sequence[Row]) -> list[str]:
    """What skewed data, faults and slow workers did to the strategies of one task, in terms of the user's question."""
    rows = [row for row in rows if row.series.finished and row.score and row.seconds]
    if all(row.target_leads for row in rows):
        return [sentence for table in times_tables(rows) for sentence in _slowed_down(table)]
    usual = {row.series.subject: row for row in rows if row.series.condition == UNDISTURBED}
    said = []
    for name in conditions([row.series for row in rows]):
        disturbed = [row for row in rows if row.series.condition == name and not row.series.is_baseline]
        pairs = [(row, usual[row.series.subject]) for row in disturbed if row.series.subject in usual]
        if name != UNDISTURBED and pairs and (effects := [*_worse_result(pairs), *_longer_training(pairs)]):
            said.append(f"Under {name}, {'; '.join(effects)}.")
    return said


def _worse_result(pairs: Sequence[tuple[Row, Row]]) -> Iterator[str]:
    """The strategy that loses most, if that is beyond the noise. Each pair is a row and its undisturbed twin."""
    if losers := [(row, usual) for row, usual in pairs if judge(row.series, usual.series) == "worse"]:
        row, usual = max(losers, key=lambda pair: pair[1].merit - pair[0].merit)
        name, before, after = row.series.headline.name, usual.score_text, row.score_text
        most = " most" if len(pairs) > 1 else ""
        yield f"{row.series.subject.in_text} suffers{most}: its final {name} goes from {before} to {after}"


def _longer_training(pairs: Sequence[tuple[Row, Row]]) -> Iterator[str]:
    """The strategy whose training time grows most, if it grows clearly."""
    ratios = {
        row: row.seconds.mean / usual.seconds.mean
        for row, usual in pairs
        if row.seconds and usual.seconds and usual.seconds.mean
    }
    slowest = max(ratios, key=ratios.__getitem__, default=None)
    if slowest and ratios[slowest] > 1 + ALIKE:
        most = " slows down most, and" if len(pairs) > 1 else ""
        yield f"{slowest.series.subject.in_text}{most} takes {numbers.factor(ratios[slowest])} times as long"


def _slowed_down(table: Times) -> list[str]:
    """For each condition the strategies that it slowed down least and most, compared with the undisturbed condition."""
    said = []
    for place, name in enumerate(table.conditions):
        if name == table.reference or table.reference is None:
            continue
        usual = table.conditions.index(table.reference)
        known = [(line.series.subject.in_text, cell) for line in table.lines if (cell := line.cells[place]) is not None]
        ranked = [(subject, cell.factor) for subject, cell in known if cell.factor]
        ranked.sort(key=lambda pair: pair[1].mean)
        if len(ranked) < 2:
            continue
        (least, low), (most, high) = ranked[0], ranked[-1]
        if numbers.times(low) == numbers.times(high):
            said.append(f"Under {name}, all strategies took {numbers.times(low)} as long as under {table.reference}.")
            continue
        missed = [subject for subject, cell in known if cell.text == NOT_REACHED]
        coarse = [
            line.series.subject.in_text
            for line in table.lines
            if any(cell and cell.needed and not cell.seconds for cell in (line.cells[place], line.cells[usual]))
        ]
        said.append(
            f"Under {name}, {least} slowed down least: it took {numbers.times(low)} as long to reach "
            f"{table.aim} as under {table.reference}. {most} slowed down most ({numbers.times(high)})."
            + (f" {', '.join(missed)} did not reach it." if missed else "")
            + (f" The evaluations of {numbers.listed(coarse)} are too far apart to tell." if coarse else "")
        )
    return said


def _fairness(rows: Sequence[Row]) -> str:
    """How results differ between the clients, and what local training gains them."""
    rows = [row for row in rows if row.series.clock == rows[0].series.clock]  # on another, clients learn the same
    rows = [row for row in rows if row.series.runs[0].partition_text != UNDISTURBED]  # else they differ only by chance
    known = [(row.series.label.in_text, found) for row in rows if (found := fairness(row.series)) is not None]
    ranked = [(label, found) for label, found in known if found.worst]
    if not ranked:  # there are no clients, or they have too few test samples
        return ""
    ranked.sort(key=lambda pair: -(numbers.mean(pair[1].worst) or 0.0))
    (first, best), (last, least) = ranked[0], ranked[-1]
    worst = numbers.percent(best.worst)
    chance = ""
    if best.by_chance:
        expected = numbers.percent(best.by_chance)
        chance = f" (with so few test samples, chance alone would give {expected})"
    part = "tenth" if max(found.clients for _, found in ranked) >= 10 else "one"
    if len(ranked) == 1:
        sentence = (
            f"{first} has a mean accuracy of {numbers.percent(best.mean)} over its "
            f"{numbers.count(best.clients, 'client')}: {worst} for the worst {part} of them{chance}, "
            f"{numbers.percent(best.best)} for the best {part}."
        )
    else:
        sentence = (
            f"For the worst {part} of the clients, {first} is the most accurate: {worst}{chance}, and "
            f"{numbers.percent(best.best)} for the best {part}. {last} is the least accurate: "
            f"{numbers.percent(least.worst)}."
        )
    gains = [(label, found.gain) for label, found in known if found.gain and found.gain.mean]
    if not gains:
        return sentence
    most, gain = max(gains, key=lambda pair: pair[1].mean)
    whose = f" of {most}" if len(known) > 1 else ""
    size, way = numbers.points(replace(gain, mean=abs(gain.mean))), "more" if gain.mean >= 0 else "less"
    return f"{sentence} After local steps, the clients{whose} are {size} {way} accurate on their own samples."


def _replies(rows: Sequence[Row]) -> str:
    """The servers that did not get all replies in time."""
    known = [(row, in_words([run.history[-1] for run in row.series.runs])) for row in rows]
    told = [f"{row.series.label.in_text} got {said}" for row, said in known if said]
    return f"Not all replies counted: {'. '.join(told)}." if told else ""


def _privacy(rows: Sequence[Row]) -> str:
    """What differential privacy guarantees to the clients."""
    guaranteed = []
    for row in rows:
        facts = row.series.runs[0].facts
        if "epsilon" in facts and "delta" in facts:
            unit = " for each of their records" if facts.get("privacy_unit") == "record" else ""
            guaranteed.append(f"{row.series.label.in_text} with {guarantee(facts)}{unit}")
    return f"Differential privacy of the clients: {', '.join(guaranteed)}." if guaranteed else ""


def guarantee(facts: Json) -> str:
    """The ε and δ in the facts of a run with differential privacy."""
    known = facts.get("epsilon_if_cohorts_are_known")
    watched = "" if known is None else f" (ε = {known:.4g} against anyone who sees which sites take part)"
    return f"ε = {facts['epsilon']:.4g} at δ = {facts['delta']:g}{watched}"


def _compression(rows: Sequence[Row]) -> str:
    """The runs whose compression saved no bytes in an all-reduce."""
    counted = [(row.series.label.in_text, row.series.runs[0].history[-1].get("figures")) for row in rows]
    useless = [label for label, figures in counted if isinstance(figures, dict) and figures.get("uncompressed")]
    return f"Compression saved no bytes, so workers sent decompressed updates: {', '.join(useless)}." if useless else ""
