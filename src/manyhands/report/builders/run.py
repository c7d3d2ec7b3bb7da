"""The short document of one run, for a notebook."""

from manyhands.report import numbers
from manyhands.report.charts.axes import thinned
from manyhands.report.charts.learning import ROUND, TIME, curves, in_rounds, tested, training
from manyhands.report.document import Document, Figures, Sentence, Table, each_as
from manyhands.report.findings.doubts import doubts_about
from manyhands.report.results.series import collect_series
from manyhands.runs.reading import RunView, kept_row

MOST_ROWS = 11
"""of a run's history"""


def run_sentence(run: RunView) -> str:
    """What a run has reached with the weights that it has saved, or how far it is."""
    who = f"{run.strategy} with {numbers.count(run.workers, 'worker')}"
    states = {"finished": "", "running": " It has not finished.", "stopped": " It was stopped, and can continue."}
    state = states.get(run.status, f" It has failed: {run.record.get('error')}")
    if not run.history:
        return f"{who} has no results.{state}"
    row, headline = kept_row(run.record, run.history), run.headline
    amount, unit = (row["round"], "round") if row.get("round") else (row["epoch"] or 0, "epoch")
    units = unit if amount == 1 else f"{unit}s"
    length = f"{amount:.4g} {units} and {numbers.timed(row['seconds'], run.clock)}"
    if (score := row.get(headline.key)) is None or run.status == "failed":
        return f"{who} has trained for {length}.{state}"
    whose = " on the clients’ own models" if run.has_own_models else ""
    result = f"{who} has a test {headline.name} of {numbers.measured(headline, score)}{whose} after {length}.{state}"
    return " ".join([result, *doubts_about([run])])


def run_document(run: RunView) -> Document:
    """The sentence, some rows of the history, and the learning curve."""
    series = collect_series([run])
    progress, loss = training(series)
    along = ROUND if in_rounds(series) else progress
    axes, rows = [along, *tested(series), loss], thinned(run.history, MOST_ROWS)
    table = Table(
        key="history",
        title=series[0].data_and_model,
        words=f"These are {len(rows)} of {len(run.history)} evaluations." if len(rows) < len(run.history) else "",
        header=[*(axis.title.capitalize() for axis in axes), f"{series[0].timing.capitalize()} time"],
        rows=[[axis.write(row.get(axis.key)) for axis in (*axes, TIME)] for row in rows],
    )
    charts = curves(series, axes[1], along) or curves(series, loss, along)
    notes = [*run.warnings, *run.ignored, f"The run is in {run.folder}."]
    return Document(blocks=[Sentence(run_sentence(run), "headline"), table, Figures(charts), *each_as("note", notes)])
