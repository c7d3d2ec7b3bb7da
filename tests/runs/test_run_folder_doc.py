"""docs/reference/run-folder.md and runs/fields.md describe the files and fields that runs really write."""

import json
import re
from pathlib import Path

import pytest

from manyhands import lab
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.task import acting_task
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.tasks.partition import Dirichlet
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[2] / "docs"
DOCUMENT = (DOCS / "reference/run-folder.md").read_text() + (DOCS.parent / "src/manyhands/runs/fields.md").read_text()
OF_SOME_RUNS = {
    *("clients", "schema.json", "model.json", "shorter", "recognised.json", "inputs.jsonl"),
    *("order.jsonl", "report.html", "report.pdf", "figures", "tables", "events.out.tfevents.manyhands"),
    *("config.json", "adapter_config.json", "sites.json", "releases.json", "step.json", "report.cover.json"),
}
"""of which the runs below have none"""


def first_column(section: str) -> set[str]:
    """All that stands in backticks in the first column of a section's table."""
    text = DOCUMENT.partition(f"{section}\n")[2].partition("\n##")[0]
    rows = [line.split("|")[1] for line in text.splitlines() if line.startswith("| `")]
    return {name.rstrip("/") for row in rows for name in re.findall("`([^`]+)`", row)}


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """One that has epochs, one that has rounds and a deadline, and one whose workers act in environments."""
    folder = tmp_path_factory.mktemp("runs")
    made = []
    for name in ("parameter-server:consistency=async", "fedavg:fraction=0.5,deadline=1s"):
        specification = Specification(
            task="mnist-mini/logistic", strategy=parse_strategy(name), workers=4, epochs=1, samples=200,
            partition=Dirichlet(1.0), validation=0.1, until=0.99, evaluate_train=not made,
        )  # fmt: skip
        made.append(lab.train(specification, out=folder / str(len(made))))
    task = acting_task(CartPole(), steps=200)
    return [*made, lab.train(Specification(workers=2, epochs=1, until=500), task=task, out=folder / "acting")]


def test_every_file_is_documented(runs: list[Path]) -> None:
    here = {path.name for run in runs for path in run.iterdir()}
    assert first_column("# The run folder") == here | OF_SOME_RUNS


def test_rows_of_the_history_are_flat_and_have_the_documented_fields(runs: list[Path]) -> None:
    rows = [json.loads(line) for run in runs for line in (run / "history.jsonl").read_text().splitlines()]
    of_your_code = {"test_NAME", "validation_NAME", "logged", "overhead_bytes"}
    of_local_steps = {"exchange", "unpaid"}
    assert {name for row in rows for name in row} == first_column("## `history.jsonl`") - of_your_code - of_local_steps
    for row in rows:
        figures = row.pop("figures", {})
        assert all(value is None or type(value) in (int, float) for value in (*row.values(), *figures.values()))


@pytest.mark.parametrize(("file", "pick"), [("run.json", None), ("ledger.json", "nodes")])
def test_fields_of_files(file: str, pick: str | None, runs: list[Path]) -> None:
    contents = [json.loads((run / file).read_text()) for run in runs]
    found = [node for content in contents for node in content[pick]] if pick else contents
    names = {name for content in found for name in content}
    of_other_runs = {"hints", "peak_memory", "overheads", "passed"}
    assert first_column(f"## `{file}`") - of_other_runs == names - of_other_runs - ({"rank", "role"} if pick else set())


def test_clients_have_the_documented_fields(runs: list[Path]) -> None:
    section = DOCUMENT.partition("## `clients.jsonl`")[2].partition("\n## ")[0]
    row = json.loads((runs[1] / "clients.jsonl").read_text().splitlines()[-1])
    assert set(re.findall("`([a-z_]+)`", section)) == set(row)


@pytest.mark.parametrize("package", ["pandas", "polars"])
def test_the_documented_line_reads_a_history(package: str, runs: list[Path], monkeypatch: pytest.MonkeyPatch) -> None:
    module = pytest.importorskip(package)
    [line] = [line for line in DOCUMENT.splitlines() if line.startswith(f"{package}.read") and "runs/x" in line]
    for run in runs:
        frame = eval(line.replace("runs/x", str(run)), {package: module})
        assert set(frame.columns) <= first_column("## `history.jsonl`")
        assert len(frame) == len((run / "history.jsonl").read_text().splitlines())


def test_strategies_that_do_not_resume_exactly_are_named() -> None:
    page = (DOCS / "how-to/resume.md").read_text()
    named = re.search(r"Asynchronous servers are an exception:\s(.*?)\.", page, re.DOTALL)
    assert named
    exceptions = {name for name in STRATEGIES if parse_strategy(name).evaluates_while_training} | {"parameter-server"}
    assert exceptions == set(re.findall("`([^`]+)`", named[1])) - {"async", "ssp"}
