"""The sentences and the table that say what each client or site gains by joining a federation, and who loses."""

from collections.abc import Sequence
from statistics import fmean

from manyhands.report import numbers
from manyhands.report.document import RowMarks, Table, TableColumn
from manyhands.report.results.joining import ClientGain, Joining
from manyhands.report.results.quantities import BY_KEY
from manyhands.report.results.series import Series
from manyhands.report.results.target import FEW

MOST_ROWS = 20
"""of the table. Its CSV file has all clients"""


def about_joining(joining: Joining, method: Series) -> str:
    """Say how many clients gain from a method, how much on average, and who loses."""
    return _gains_and_losses(joining, method) + _about_unmeasured(joining) + _about_lengths(joining.alone, method)


def _about_unmeasured(joining: Joining) -> str:
    """An AUC, for example, needs test samples of two classes."""
    if not (names := joining.unmeasured):
        return ""
    who = numbers.listed(names) if len(names) <= FEW else numbers.count(len(names), f"other {joining.noun}")
    return f" The test samples give no {joining.measure.name} at {who}."


def _about_lengths(alone: Series, method: Series) -> str:
    """Runs that stop at a target, for example, end after different rounds."""
    own, other = (numbers.general(BY_KEY["rounds"].estimate(series)) for series in (method, alone))
    if own == other:
        return ""
    return f" But their numbers of rounds differ: {own} with {method.variant.in_text}, and {other} alone."


def _gains_and_losses(joining: Joining, method: Series) -> str:
    gains = joining.gains[method]
    winners = [client for client in gains if client.gain > 0]
    losers = sorted((client for client in gains if client.gain < 0), key=lambda client: client.gain)
    clients = numbers.count(len(gains), joining.noun)
    if not joining.has_same_clients:
        clients += f" (from {numbers.count(len(joining.seeds), 'seed')})"
    opening = f"Compared with training alone, {method.variant.in_text}"
    if not (winners or losers):
        return f"{opening} leaves the {joining.measure.name} unchanged at all {clients}."
    mean = joining.write_gain(fmean(client.gain for client in gains))
    said = f"{opening} improves the {joining.measure.name} at {len(winners):,} of {clients}; the mean gain is {mean}."
    return f"{said} {_who_loses(losers, joining)}{_about_chance(gains, joining)}"


def _who_loses(losers: Sequence[ClientGain], joining: Joining) -> str:
    """``losers`` are sorted, the largest loss first."""
    if not losers:
        return f"No {joining.noun} loses."
    named = [f"{client.name} ({joining.write_gain(client.gain)})" for client in losers]
    if len(losers) <= FEW:
        return f"It is worse at {numbers.listed(named)}."
    return f"It is worse at {len(losers):,} of them, most of all at {named[0]}."


def _about_chance(gains: Sequence[ClientGain], joining: Joining) -> str:
    if all(client.may_be_chance for client in gains):
        most = numbers.count(max(client.test_samples for client in gains), "test sample")
        return f" With at most {most} per {joining.noun}, any change could be chance."
    unsure = [client.name for client in gains if client.gain and client.may_be_chance]
    if not unsure:
        return ""
    who = numbers.listed(unsure) if len(unsure) <= FEW else numbers.count(len(unsure), joining.noun)
    return f" The change at {who} could be chance."


def joining_table(joining: Joining, key: str, where: str = "") -> Table:
    """Make a row for each client, sorted by its gain from the first method. ``where`` ends the title."""
    noun, measure = joining.noun, joining.measure
    by_client = sorted(zip(*joining.gains.values(), strict=True), key=lambda results: results[0].gain)
    shown = by_client
    if len(by_client) > MOST_ROWS:
        shown = by_client[: MOST_ROWS // 2] + by_client[-MOST_ROWS // 2 :]
    header = [noun.capitalize(), "Training samples", "Test samples", "Alone"]
    columns = [TableColumn(), TableColumn(short="training\nsamples"), TableColumn(short="test\nsamples"), TableColumn()]
    for method in joining.gains:
        header += [f"With {method.variant}", "Gain" if len(joining.gains) == 1 else f"Gain with {method.variant}"]
        columns += [TableColumn(), TableColumn()]
    title = ": ".join(filter(None, [f"What each {noun} gains by joining", where]))
    return Table(
        key=key,
        title=title,
        words=_explanation(joining, len(shown), len(by_client)),
        caption=f"Test {measure.name} of each {noun}, on its own test samples",
        header=header,
        columns=columns,
        rows=[_cells(results, joining) for results in shown],
        marks=[RowMarks(rank=place) for place in range(len(shown))],  # a terminal keeps those who lose most
        plain=_for_programs(joining, by_client),
    )


def _cells(results: Sequence[ClientGain], joining: Joining) -> list[str]:
    client = results[0]
    cells = [client.name, f"{client.training_samples:,}", f"{client.test_samples:,}"]
    cells.append(numbers.measured(joining.measure, client.alone))
    for result in results:
        cells += [numbers.measured(joining.measure, result.joined), joining.write_gain(result.gain)]
    return cells


def _explanation(joining: Joining, shown: int, clients: int) -> str:
    noun, measure = joining.noun, joining.measure
    said = [
        f"The final test {measure.name} of each {noun}, when it trains alone and when it joins. Both are measured on "
        f"the same samples: the {noun}’s own part of the test set. A negative gain means that the {noun} loses."
    ]
    if (headline := joining.alone.headline).key != measure.key:
        said.append(f"The runs have no {headline.name} for each {noun}.")
    seeds = numbers.count(len(joining.seeds), "seed")
    if not joining.has_same_clients:
        said.append(f"Each of the {seeds} divides the data differently, so its {noun}s have their own rows.")
    elif len(joining.seeds) > 1:
        said.append(f"Results are means over {seeds}.")
    if shown < clients:
        said.append(f"Of {clients:,} rows, the table shows the {shown} with the smallest and the largest gains.")
        said.append("manyhands report --all-tables writes all of them into a CSV file.")
    return " ".join(said)


def _for_programs(joining: Joining, by_client: Sequence[Sequence[ClientGain]]) -> tuple[list[str], list[list[object]]]:
    header = ["client", "training_samples", "test_samples", "method", "metric", "alone", "joined", "gain"]
    rows: list[list[object]] = []
    for results in by_client:
        for method, client in zip(joining.gains, results, strict=True):
            who = [client.name, client.training_samples, client.test_samples, method.variant.replace("·", "/")]
            rows.append([*who, joining.measure.name, client.alone, client.joined, client.gain])
    return header, rows
