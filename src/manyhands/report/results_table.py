"""The table of results for a paper: a row for each method, with means and standard deviations over the seeds."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import nan
from statistics import fmean, stdev
from typing import TYPE_CHECKING, NamedTuple

from manyhands.report import numbers
from manyhands.report.cells import Cell, Label, LabelPart
from manyhands.report.document import Document, Table
from manyhands.report.renderers.notebook import render_notebook
from manyhands.report.renderers.text_tables import to_latex, to_markdown
from manyhands.report.results.columns import shared_aim
from manyhands.report.results.labels import as_in_reports, relabelled, setting_values
from manyhands.report.results.quantities import (
    LAST,
    OWN,
    OWN_WORDS,
    SCORE,
    Quantity,
    mean_of_last,
    offered_quantities,
)
from manyhands.report.results.ranking import ranked_by
from manyhands.report.results.rows import Row, stop_at_target
from manyhands.report.results.series import written_options
from manyhands.report.results.status import UNFINISHED_WORDS
from manyhands.report.results.target import data_of, goal
from manyhands.runs import reading
from manyhands.runs.statistics import Estimate, estimate
from manyhands.utils.config.values import perhaps
from manyhands.utils.errors import UserError
from manyhands.utils.machine.packages import optional

if TYPE_CHECKING:
    import pandas

FORMULA = re.compile(r"(?<!\\)\$.+?(?<!\\)\$")
ON_TEST_DATA = "†"
ON_TEST_DATA_WORDS = f"{ON_TEST_DATA} The best round was chosen on the test data, so its result is optimistic."
WITHOUT_BASELINE = ("partition", "faults", "cluster.slow", "network")
"""the settings that do not apply to one worker with all the data"""
Setting = tuple[str, ...]
"""the values that some columns are about, one for each name in ``by``"""


class _Names(NamedTuple):
    """The author's own. Only these can have formulas, because a stranger may have written the runs' folders."""

    labels: Mapping[str, str]
    has_math: bool

    def cell(self, text: str, parts: Sequence[str]) -> Cell:
        cell = Cell(text)
        if self.has_math:
            own_parts = [part for part in parts if part in self.labels.values()]
            cell.formulas = [formula for part in own_parts for formula in FORMULA.findall(part)]
        return cell


_NO_NAMES = _Names({}, has_math=False)


class _PlacedRow(NamedTuple):
    """The place of a series in the table."""

    method: Cell
    setting: Setting
    row: Row


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class ResultsTable:
    """What `Study.table` returns. A notebook displays it, and ``print`` shows it as Markdown."""

    _rows: Sequence[_PlacedRow]
    _columns: Sequence[Quantity]
    _names: _Names = _NO_NAMES
    _marks_best: bool = False

    def to_frame(self) -> "pandas.DataFrame":
        """A pandas DataFrame with a row for each method, and plain numbers in SI units.

        The column ``NAME`` has the mean over the seeds, ``NAME_std`` their sample standard deviation, and ``seeds``
        their number. Unknown values are NaN, such as the rounds to a target that a seed has not reached. With ``by``,
        the columns have a further level for each setting. If a method has not finished with all its seeds, there is
        also a column ``status``.
        """
        pandas = optional("pandas", "to_frame() needs pandas", install="pandas")
        records = []
        for method, setting, row in self._rows:
            record: dict[str, object] = {"method": str(method), "setting": setting}
            for quantity in self._columns:
                values = _values(quantity, row)
                record[quantity.key] = fmean(values) if values else nan
                record[f"{quantity.key}_std"] = stdev(values) if len(values) > 1 else nan
            record["seeds"] = len(row.series.runs)
            if self._has_unfinished:
                record["status"] = row.series.status or "finished"
            records.append(record)
        frame = pandas.DataFrame(records)
        if not self._rows[0].setting:
            return frame.drop(columns="setting").set_index("method")
        depth = len(self._rows[0].setting)
        levels = ["setting"] if depth == 1 else [f"setting_{number + 1}" for number in range(depth)]
        quantities = frame.columns.drop(["method", "setting"])
        frame[levels] = frame.pop("setting").tolist()
        wide = frame.pivot(index="method", columns=levels).reindex(frame["method"].unique())
        return wide[[(quantity, *setting) for quantity in quantities for setting in self._settings]]

    def to_markdown(self) -> str:
        """The table in GitHub's Markdown, with its title above and its explanation below."""
        return to_markdown(self._written())

    def to_latex(self) -> str:
        """A LaTeX ``table`` environment, whose caption explains the numbers. It needs the package booktabs."""
        table = self._written()
        return to_latex(replace(table, title=f"{table.title}. {table.words}"))

    def __repr__(self) -> str:
        return self.to_markdown()

    def _repr_html_(self) -> str:
        return render_notebook(Document(blocks=[self._written()]))

    @property
    def _settings(self) -> list[Setting]:
        """The settings in the order of the columns. Those that begin with the same values stand together."""
        settings = list(dict.fromkeys(entry.setting for entry in self._rows))
        orders = [list(dict.fromkeys(values)) for values in zip(*settings, strict=True)]
        return sorted(settings, key=lambda setting: list(map(list.index, orders, setting)))

    def _written(self) -> Table:
        settings = self._settings
        columns = [(setting, quantity) for setting in settings for quantity in self._columns]
        cells = [self._column(*column) for column in columns]
        task_names = dict.fromkeys(entry.row.series.data_and_model for entry in self._rows)
        tasks = numbers.listed([self._names.labels.get(task, task) for task in task_names])
        subject = "Results"
        if len(self._columns) == 1 and any(settings):
            subject = self._names.labels.get(self._columns[0].key, self._columns[0].heading)
        return Table(
            key="results",
            title=f"{subject} on {tasks}",
            words=" ".join(self._explanation()),
            header=["Method", *(self._heading(*column) for column in columns)],
            rows=[
                [method, *(column.get(method, numbers.NONE) for column in cells)]
                for method in dict.fromkeys(entry.method for entry in self._rows)
            ],
        )

    def _heading(self, setting: Setting, quantity: Quantity) -> Cell:
        labels = self._names.labels
        values = [labels.get(value, value) for value in setting]
        if setting and len(self._columns) == 1:  # the title names the quantity
            return self._names.cell(", ".join(values), values)
        name = labels.get(quantity.key, quantity.heading)
        text = f"{', '.join(values)}: {name}" if setting else name
        return self._names.cell(text, [*values, name])

    def _column(self, setting: Setting, quantity: Quantity) -> dict[str, Cell]:
        rows = {entry.method: entry.row for entry in self._rows if entry.setting == setting}
        winners = _winners(quantity, list(rows.values())) if self._marks_best else []
        cells: dict[str, Cell] = {}
        for method, row in rows.items():
            cell = _cell(quantity, row)
            if _is_chosen_on_test_data(quantity, row) and _values(quantity, row):
                cell = cell.framed(after=ON_TEST_DATA)
            if setting and quantity.needs_target and self._has_several_targets:
                cell = cell.framed(after=_about_target(row))
            if setting and (status := row.series.status):  # the method's name is that of all settings
                cell = cell.with_remark(status) if _values(quantity, row) else Cell(status)
            cells[method] = cell.as_best() if row in winners else cell
        return cells

    @property
    def _has_several_targets(self) -> bool:
        return len({entry.row.target for entry in self._rows}) > 1

    @property
    def _has_unfinished(self) -> bool:
        return not all(entry.row.series.finished for entry in self._rows)

    def _explanation(self) -> Iterator[str]:
        rows, quantities = [entry.row for entry in self._rows], self._columns
        series = [row.series for row in rows]
        counts = sorted({len(one.runs) for one in series if one.has_results})
        seeds = " or ".join(map(str, counts))
        if not counts:
            yield "No method has results."
        elif counts == [1]:
            yield "Each result is that of one seed." if self._has_unfinished else "Each method has one seed."
        elif counts[-1] == 2:
            yield f"Mean over {seeds} seeds, with both values in parentheses."
        else:
            yield f"Mean ± standard deviation over {seeds} seeds."
        if self._has_unfinished:
            yield UNFINISHED_WORDS
        if any(quantity.needs_target for quantity in quantities):
            yield f"The target is measured on the {data_of(series)} data."
        if any(quantity.is_timed for quantity in quantities):
            yield f"Times are {' or '.join(sorted({one.timing for one in series}))}."
        if self._marks_best:
            yield "Bold marks the best mean among comparable methods, whether or not its lead is significant."
        if any(_is_chosen_on_test_data(quantity, row) for quantity in quantities for row in rows):
            yield ON_TEST_DATA_WORDS
        elif any(quantity.chooses_round for quantity in quantities):
            yield "The best round was chosen on the validation data."
        if any(one.runs[0].has_own_models for one in series):
            yield OWN_WORDS


def results_table(
    rows: Sequence[Row],
    names: Sequence[str],
    labels: Mapping[str, str],
    *,
    by: Sequence[str] | str = (),
    chosen: Sequence[str] = (),
    bold: bool = False,
    math: bool = False,
) -> ResultsTable:
    """See `Study.table`, whose ``columns`` are the ``names``, and whose ``rows`` are the ``chosen``."""
    if not rows:
        raise UserError("there are no runs for a table: choose a folder with a run or a study")
    if wrong := [name for name, label in labels.items() if not isinstance(label, str)]:
        raise UserError(f"labels needs a text for '{wrong[0]}', not {labels[wrong[0]]!r:.40}")
    names_bits = any(as_in_reports(name) != name for name in (*labels, *chosen))
    labels = {as_in_reports(name): label for name, label in labels.items()}
    chosen = list(map(as_in_reports, chosen))
    by = [by] if isinstance(by, str) else by
    by = list(dict.fromkeys(key.replace("-", "_") for key in by if key))
    aim = shared_aim([row for row in rows if row.target is not None] or rows)
    offered = offered_quantities([row.series for row in rows], *aim)
    quantities = [_quantity(name, offered, rows) for name in names or _usual_names(rows, by)]
    is_retimed = "network" in by and any(row.series.timed_networks for row in rows)
    if is_retimed and (lacking := [quantity.key for quantity in quantities if quantity.needs_own_network]):
        raise UserError(f"{lacking[0]} is known only for the network of the training: choose a time, or omit by")
    places = list(_places_by(by, rows)) if by else [(row.series.label, (), row) for row in rows]
    methods = dict.fromkeys(name for label, _, row in places for name in (row.series.strategy, label.bare))
    others = {*offered, *names, *setting_values(row.series for row in rows)}
    others.update(value for _, setting, _ in places for value in setting)
    for argument, given in (("labels", labels.keys() - others), ("rows", chosen)):
        if unknown := [name for name in given if name not in methods]:
            raise UserError(f"{argument} has '{unknown[0]}', but the methods are {', '.join(map(repr, methods))}")
    if chosen:
        in_order = (place for name in chosen for place in places if name in (place[0].bare, place[2].series.strategy))
        places = list(dict.fromkeys(in_order))

    if names_bits:  # you will look the rows up as you have written them
        labels = {"eden": "eden:2", **labels}
    has_targets = len({row.target for row in rows}) > 1 and any(quantity.needs_target for quantity in quantities)
    author, entries = _Names(labels, math), []
    for label, setting, row in places:
        name = relabelled(label, labels)
        marks = OWN if row.series.runs[0].has_own_models else ""
        if has_targets and not by:
            marks += _about_target(row)
        entries.append(_PlacedRow(author.cell(name + marks, name.parts), setting, row))
    if len({entry[:2] for entry in entries}) < len(entries):
        raise UserError("labels gives several methods the same name: give each its own")
    return ResultsTable(_rows=entries, _columns=quantities, _names=author, _marks_best=bold)


# ---- rows and settings


def _places_by(keys: Sequence[str], rows: Sequence[Row]) -> Iterator[tuple[Label, Setting, Row]]:
    """Yield the method and the values of these settings for each row, once for each column that it is in."""
    networks = dict(_on_each_network(rows)) if "network" in keys else {}
    rows = list(networks or rows)
    options = {row: written_options(row.series.runs[0]) for row in rows}
    for row, network in networks.items():
        options[row]["network"] = LabelPart(network)
    known = dict.fromkeys(name for own in options.values() for name in own)
    varied = [name for name in known if len({own.get(name) for own in options.values()}) > 1 and name != "strategy"]
    if wrong := [key for key in keys if key not in known or key == "strategy"]:
        if any(row.series.timed_networks for row in rows):
            varied.append("network")
        raise UserError(f"by takes a setting, not '{wrong[0]}': these runs differ in {', '.join(varied) or 'none'}")
    columns: dict[Setting, list[Row]] = {(): rows}
    for key in keys:
        columns = {
            (*setting, value): part
            for setting, column in columns.items()
            for value, part in _divided(column, key, options).items()
        }
    for row in rows:
        namesakes = [
            [one for one in column if one.series.strategy == row.series.strategy] for column in columns.values()
        ]
        telling = {name for name in known if any(len({options[one].get(name) for one in own}) > 1 for own in namesakes)}
        label = Label(*(part for part in row.series.label.parts if part.key in ("", *telling)))
        yield from ((label, setting, row) for setting, column in columns.items() if row in column)


def _divided(rows: Sequence[Row], key: str, options: Mapping[Row, Mapping[str, LabelPart]]) -> dict[str, list[Row]]:
    """Return the rows for each value of a setting. A row to which the setting does not apply has all values."""
    settings = {row: str(options[row].get(key, "none")) for row in rows}
    everywhere = [row for row in rows if row.series.is_baseline and key in WITHOUT_BASELINE]
    everywhere += [row for row in rows if key.startswith("strategy.") and key not in options[row]]
    values = dict.fromkeys(setting for row, setting in settings.items() if row not in everywhere) or {"none": None}
    return {value: [row for row in rows if settings[row] == value or row in everywhere] for value in values}


def _on_each_network(rows: Sequence[Row]) -> Iterator[tuple[Row, str]]:
    """Yield a row for each network on which a series has times. An asynchronous one has only its own."""
    senders = [row.series for row in rows if numbers.mean(row.estimate("bytes_per_worker"))]  # others tell no network
    names = {series.network: name for series in senders for name in series.timed_networks if series.ran_on(name)}
    for row in rows:
        series = row.series
        if series.timed_networks and not series.is_baseline:
            yield from ((replace(row, series=series.on_network(name)), name) for name in series.timed_networks)
        else:
            yield row, names.get(series.network, series.network or "unknown network")


def _about_target(row: Row) -> str:
    """Name the target of a row, for a table that has several."""
    return "" if row.target is None else f" (target {goal(row.target, row.series.headline)})"


# ---- columns


def _usual_names(rows: Sequence[Row], by: Sequence[str]) -> list[str]:
    """The first metric, what the report ranks by, and the rounds and epochs; until the target if there is one."""
    if "network" in by:  # which changes only the times
        return ["seconds_to_target" if all(row.target_leads for row in rows) else "seconds"]
    names = [row.series.headline.name for row in rows]
    names += [quantity.key for quantity in map(ranked_by, rows) if quantity is not SCORE]
    if not by:
        methods = [row.series for row in rows if not row.series.is_baseline and row.series.runs[0].history]
        lengths = [] if methods and all(one.has_rounds for one in methods) else ["epochs"]
        if any(row.series.has_rounds for row in rows):
            lengths.append("rounds")
        has_target = any(row.target is not None for row in rows)
        names += [f"{length}_to_target" if has_target else length for length in lengths]
    return list(dict.fromkeys(names))


def _quantity(name: str, offered: Mapping[str, Quantity], rows: Sequence[Row]) -> Quantity:
    if name in offered:
        return offered[name]
    if last := LAST.fullmatch(name):
        return mean_of_last(int(last[1])).named(*shared_aim(rows))
    raise UserError(f"unknown column '{name}': choose from {', '.join(offered)}, last_N{perhaps(name, offered)}")


def _values(quantity: Quantity, row: Row) -> list[float]:
    return list(quantity.by_seed(row.series, row.target).values())


def _cell(quantity: Quantity, row: Row) -> Cell:
    """Without values on the way to a target: the evaluations between which it was reached, or why it was not."""
    write = partial(quantity.write, row.series)
    if (values := _values(quantity, row)) or not quantity.needs_target:
        return write(_with_deviation(values))
    if needed := quantity.needed(row.series, row.target):
        return needed.text(write)
    return Cell(row.missed or numbers.NONE)


def _with_deviation(values: Sequence[float]) -> Estimate | None:
    """The mean, for `numbers` to write with the standard deviation after its ±. Of two values, it writes both."""
    return Estimate(fmean(values), stdev(values), len(values)) if len(values) > 2 else estimate(values)


def _is_chosen_on_test_data(quantity: Quantity, row: Row) -> bool:
    return quantity.chooses_round and not all(map(reading.is_validated, row.series.runs))


def _winners(quantity: Quantity, rows: Sequence[Row]) -> list[Row]:
    """The best of each task and condition, and those that look the same. The baseline is only a reference."""
    if quantity.unit == "metric" and stop_at_target(rows):  # each run ends at a moment of its own
        return []
    contests = defaultdict(list)
    for row in rows:
        series = row.series
        if series.finished and not series.is_baseline and quantity.sign(series):
            contests[series.task, series.condition, quantity.is_timed and series.clock].append(row)
    winners = []
    for rivals in contests.values():
        merits = {
            row: quantity.sign(row.series) * fmean(values) for row in rivals if (values := _values(quantity, row))
        }
        has_intervals = any(quantity.needed(row.series, row.target) for row in rivals if row not in merits)
        if merits and len(rivals) > 1 and not has_intervals:
            best = _cell(quantity, max(merits, key=merits.__getitem__)).brief
            winners += [row for row in merits if _cell(quantity, row).brief == best]
    return winners
