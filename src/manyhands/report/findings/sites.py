"""The sites of a real federation: their states, their own test results, and what has happened to them.

Names and reasons come from other machines. They are only ever the text of a cell.
"""

from collections import Counter
from datetime import UTC, datetime

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.runs.reading import RunView
from manyhands.utils.config.json_files import Json
from manyhands.utils.measures import LOSS, Measure

MOST_EVENTS = 12
WORDS = (
    "Results are those of each site’s last test on its own data, unless it keeps them to itself. Missed: the requests "
    "that it did not answer, or whose answer the server refused."
)


def site_tables(run: RunView, key: str = "") -> list[Table]:
    """The state of each site, and the latest events; nothing for a run on another cluster."""
    if run.sites is None:
        return []
    events = [_events(run.sites["events"], f"{key}site_events")] if run.sites["events"] else []
    return [_states(run, run.sites, f"{key}sites"), *events]


def untested(run: RunView) -> str:
    """A sentence if the run's last result lacks the test data of some sites."""
    sites = [site for site in run.sites["sites"] if site["state"] != "open"] if run.sites else []
    completed = [site["test"]["completed"] for site in sites if "test" in site]
    tested = completed.count(max(completed, default=0))
    some = f"The last test of {run.name} has the data of only {tested:,} of {numbers.count(len(sites), 'site')}."
    return some if 0 < tested < len(sites) else ""


def _differences(site: Json) -> str:
    """How the task of a site is not that of the server; empty if it is."""
    parts = site.get("differences")
    return f"differs from the server in its {' and '.join(parts)}" if parts else ""


def _states(run: RunView, record: Json, key: str) -> Table:
    sites = record["sites"]
    measures = [measure for measure in map(Measure.from_json, run.record.get("metrics", [])) if measure != LOSS]
    unit = "round" if run.specification.get("rounds") else "epoch"
    results = [f"Tested after {unit}", *(f"Test {measure.name}" for measure in measures), "Test loss"]
    header = ["Site", "State", "Samples", "Test samples", *results, "Answered", "Missed", "Remark"]
    states = Counter(site["state"] for site in sites)
    counts = ", ".join(f"{count:,} {state}" for state, count in states.items())
    words = f"As of {_time(record['updated'])}: {counts}." if "updated" in record else f"{counts}."
    rows = [_row(site, measures) for site in sites]
    return Table(key=key, title="Sites", words=f"{words} {WORDS}", header=header, rows=rows)


def _row(site: Json, measures: list[Measure]) -> list[str]:
    test = site.get("test", {"completed": None, "metrics": {}, "loss": None})
    return [
        site["name"],
        site["state"],
        *map(numbers.exact, (site["samples"], site["test_samples"], test["completed"])),
        *(numbers.measured(measure, test["metrics"].get(measure.name)) for measure in measures),
        numbers.plain(test["loss"]),
        *map(numbers.exact, (site["answered"], site["missed"])),
        "; ".join(filter(None, [site["why"], _differences(site)])),
    ]


def _events(events: list[Json], key: str) -> Table:
    rows = [(_time(event["time"]), event["text"]) for event in reversed(events[-MOST_EVENTS:])]
    return Table(key=key, title="Events", words="The latest events, newest first.", header=("Time", "Event"), rows=rows)


def _time(text: str) -> str:
    try:
        return f"{datetime.fromisoformat(text).astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
    except ValueError, OverflowError:
        return text
