"""The sentences and the table with which a report on sharding begins."""

from collections.abc import Callable, Sequence
from math import isclose
from typing import NamedTuple

from manyhands.report import numbers
from manyhands.report.cells import Cell
from manyhands.report.document import Priority, RowMarks, Sentence, Table, TableColumn
from manyhands.report.findings.training_headline import ALIKE
from manyhands.report.findings.wording import claim, remark
from manyhands.report.results import sharding
from manyhands.report.results.computing import batch_of_baseline
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, has_own_strategy
from manyhands.report.results.twins import SAME
from manyhands.runs.reading import RunView, final

SYMBOLS = (
    "G: the bytes of the weights. K·G: the optimizer’s state. A: the activations. X: a block’s output for a batch. "
    "n copies of the model, p stages of v chunks, m micro-batches, L pairs of layers split among t workers."
)
WORDS = (
    "Peak memory: the most that a worker holds at one moment. The formula leaves out buffers, such as gathered weights "
    "and messages. Bubble: the workers’ idle time / their computing time. The formula assumes equal stages and free "
    "messages. Sent: by the busiest worker. Distance: ‖w − w₁‖ / ‖w₁‖ for the final weights w, and those of one worker."
)
MEASURED_WORDS = " Measured peak: of the whole process, with Python and torch; on a GPU, of its tensors."


class ShardedRow(NamedTuple):
    """The answers for the first seed of a row."""

    row: Row
    memory: float | None
    bubble: float | None
    sent: float | None
    distance: float | None

    @classmethod
    def of(cls, row: Row) -> "ShardedRow":
        run, baseline = row.series.runs[0], row.series.baselines[0]
        values = sharding.peak_memory(run), sharding.bubble(run), sharding.bytes_per_step(run)
        return cls(row, *values, sharding.distance(run, baseline))

    @property
    def run(self) -> RunView:
        return self.row.series.runs[0]

    @property
    def name(self) -> str:
        return self.row.series.subject.in_text


def sharded_rows(rows: Sequence[Row]) -> list[ShardedRow]:
    """The finished rows of one task, with one worker last; nothing unless some of them shard."""
    done = [row for row in rows if row.series.finished and sharding.peak_memory(row.series.runs[0])]
    if not any(sharding.is_sharded(row.series.runs[0]) and row.series.workers > 1 for row in done):
        return []
    return [ShardedRow.of(row) for row in sorted(done, key=lambda row: row.series.is_baseline)]


# ---- the sentences


def about_sharding(results: Sequence[ShardedRow]) -> list[Sentence]:
    """What your own method, or else the one with least memory, needs; then whether the methods are exact."""
    sharded = [result for result in results if sharding.is_sharded(result.run) and result.run.workers > 1]
    first = min(sharded, key=lambda result: (not has_own_strategy(result.run), result.memory))
    return [claim(_needs(first, results), first.row), _bubbles(sharded), _distances(sharded)]


def _needs(first: ShardedRow, results: Sequence[ShardedRow]) -> str:
    said = f"With {first.name}, a worker holds at most {numbers.size(first.memory)} in memory"
    plain = [one for one in results if one.row.series.is_plain_all_reduce and one.run.workers == first.run.workers]
    alone = [one for one in results if one.run is first.row.series.baselines[0]]
    if usual := next(iter(plain or alone), None):
        said += f", against {numbers.size(usual.memory)} {'with all-reduce' if plain else 'for one worker'}"
    sends = f"It sends {numbers.size(first.sent)} per step"
    return f"{said}. {sends}, against {numbers.size(plain[0].sent)}." if plain else f"{said}. {sends}."


def _bubbles(sharded: Sequence[ShardedRow]) -> Sentence:
    pipelines = [result for result in sharded if result.bubble is not None]
    if not pipelines:
        return claim("")
    best = min(pipelines, key=lambda result: result.bubble or 0.0)
    size = f"{numbers.percent(best.bubble, 0)} ({best.row.series.timing})"
    if all(isclose(result.bubble or 0.0, best.bubble or 0.0, rel_tol=ALIKE) for result in pipelines):
        return claim(f"The bubble is {'about ' if len(pipelines) > 1 else ''}{size}.", best.row)
    return claim(f"The smallest bubble is {size}, with {best.name}.", best.row)


def _distances(sharded: Sequence[ShardedRow]) -> Sentence:
    known = [result for result in sharded if result.distance is not None]
    if apart := [result for result in known if (result.distance or 0.0) > SAME]:
        worst = max(apart, key=lambda result: result.distance or 0.0)
        return claim(f"The weights of {worst.name} differ from one worker’s by {_distance(worst.distance)}.", worst.row)
    if len(known) == len(sharded):
        return claim("The weights are those of one worker, up to rounding.")
    run = next(result.run for result in sharded if result.distance is None)
    if run.specification.get("total_batch") or run.mesh[0] == 1:
        return remark("To compare the weights, add a run of single with the same batch and options.")
    total = batch_of_baseline(run) * (run.workers if run.mesh[0] == run.workers else 1)
    return remark(f"One worker has seen other batches: to compare the weights, use --total-batch {total:g}.")


# ---- the table


def sharding_table(results: Sequence[ShardedRow], *, is_narrow: bool) -> Table:
    """Each value beside its formula. A narrow view has no room for the symbols in a cell, so they follow the table."""
    runs = [result.run for result in results]
    clocks = numbers.listed(list(dict.fromkeys(result.row.series.timing for result in results)))
    has_bubble = any(result.bubble is not None for result in results)
    times = f"{'Bubbles and times' if has_bubble else 'Times'} are {clocks}"
    spare = Priority.OVERVIEW if has_bubble else Priority.SCREEN

    def formulas(
        predict: Callable[[RunView], sharding.TextbookValue | None], write: Callable[[float], str]
    ) -> list[str]:
        return [_formula(predict(run), write) for run in runs]

    def share(value: float | None) -> str:
        return numbers.percent(value, 1)

    formula = TableColumn(short="formula")
    columns: list[tuple[str, TableColumn, Sequence[str]]] = [
        ("Strategy", TableColumn(), [result.row.series.label for result in results]),
        ("Peak memory", TableColumn(short="peak\nmemory"), [numbers.size(result.memory) for result in results]),
        ("Memory by formula", formula, formulas(sharding.predicted_memory, numbers.size)),
        ("Bubble", TableColumn(), [share(result.bubble) for result in results]),
        ("Bubble by formula", formula, formulas(sharding.predicted_bubble, share)),
        ("Sent per step", TableColumn(short="sent per\nstep"), [numbers.size(result.sent) for result in results]),
        ("Sent by formula", formula, formulas(sharding.predicted_bytes, numbers.size)),
        ("Distance", TableColumn(), [_distance(result.distance) for result in results]),
        (
            "Time per step",
            TableColumn(short="time per\nstep", priority=spare),
            [_time(one.row.series) for one in results],
        ),
        (
            "Measured peak",
            TableColumn(priority=Priority.OVERVIEW),
            [numbers.size(sharding.measured_memory(run)) for run in runs],
        ),
    ]
    columns = [column for column in columns if column[0] == "Distance" or set(column[2]) != {numbers.NONE}]
    header, kinds, cells = zip(*columns, strict=True)
    caption = f"Memory and bytes are counted. {times}."
    return Table(
        key="sharding",
        title="Memory, bubble and bytes" if has_bubble else "Memory and bytes",
        words=f"{caption} {WORDS}{MEASURED_WORDS if 'Measured peak' in header else ''} {SYMBOLS}",
        caption=caption,
        header=header,
        columns=kinds,
        rows=list(zip(*cells, strict=True)),
        marks=[_marks(result, place, is_narrow=is_narrow) for place, result in enumerate(results)],
    )


def _marks(result: ShardedRow, place: int, *, is_narrow: bool) -> RowMarks:
    series, run = result.row.series, result.run
    predictions = {
        "memory": sharding.predicted_memory(run),
        "bubble": sharding.predicted_bubble(run),
        "sent": sharding.predicted_bytes(run),
    }
    written = ", ".join(f"{name} {prediction.formula}" for name, prediction in predictions.items() if prediction)
    name = series.variant.only(lambda part: part.key in ("", "strategy.stage"))
    return RowMarks(
        key=series.label,
        rank=place,
        colour=series.colour,
        is_own=has_own_strategy(run),
        footnote=f"{name}: {written}" if is_narrow and written and not series.is_baseline else "",
    )


def _formula(prediction: sharding.TextbookValue | None, write: Callable[[float], str]) -> str:
    if prediction is None:
        return numbers.NONE
    if prediction.value is None:
        return Cell(prediction.formula, brief="below")
    value = write(prediction.value)
    return Cell(
        f"{prediction.formula} = {value}", prediction.value, brief=value, lines=[prediction.formula, f"= {value}"]
    )


def _distance(value: float | None) -> str:
    return numbers.NONE if value is None else Cell(numbers.scientific(value), value)


def _time(series: Series) -> str:
    def per_step(run: RunView) -> float | None:
        seconds, steps = final(run, "seconds"), final(run, "step")
        return seconds / steps if seconds and steps else None

    return numbers.duration(numbers.mean(series.estimate(per_step)))
