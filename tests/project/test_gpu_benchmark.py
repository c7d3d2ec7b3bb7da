"""The command that proves the package on a machine with GPUs still works, and its notebook; here, on the processor."""

import importlib
import json
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import forked

ROOT = Path(__file__).parents[2]
BENCHMARKS = ROOT / "benchmarks"


def run_notebook(source: str, *options: str) -> None:
    """Run its cells with these settings, except the one that installs the package."""
    names: dict[str, Any] = {}
    for cell in json.loads((BENCHMARKS / "gpu.ipynb").read_text(encoding="utf-8"))["cells"]:
        if cell["cell_type"] == "code" and cell["id"] != "install":
            exec("".join(cell["source"]), names)
            names |= {"SOURCE": source, "OPTIONS": options}


@pytest.fixture
def python() -> str:
    """Ask for it before `elsewhere`: the server outlives the test, so its socket must not be in the test's folder."""
    return forked.python("copied_workers")[0]


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))


@pytest.mark.slow
def test_checks_pass_on_the_processor(python, elsewhere, capsys, monkeypatch):
    """In simulation, on processes, and resumed."""
    monkeypatch.setattr(sys, "executable", python)
    for folder in ("benchmarks", "tests/conformance"):
        shutil.copytree(ROOT / folder, Path("upload", "manyhands-main", folder))
    with Path("upload", "manyhands-main", "benchmarks", "gpu_checks.py").open("a") as checks:
        print('CLOCK = float("inf")', file=checks)  # a busy machine delays a node; test_traces.py checks its time
    run_notebook(shutil.make_archive("manyhands", "zip", "upload"), "--device", "cpu", "--only", "gossip")
    printed = capsys.readouterr().out
    results = json.loads(Path("gpu.json").read_text())["results"]
    passing = ("machine", "simulation: gossip", "processes: gossip", "resume: gossip in simulation")
    expected = dict.fromkeys(passing, "passes") | {"own loop: waits with gossip": "skipped"}
    assert {result["name"]: result["word"] for result in results} == expected, printed
    table = Path("gpu.md").read_text()
    assert "| simulation | 1 |" in table
    assert printed.endswith(table + "\n")


@pytest.mark.slow
def test_the_checks_of_codes_pass_on_the_processor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(BENCHMARKS)
    codes = importlib.import_module("gpu_codes")
    monkeypatch.setattr(codes, "SHAPES", ((30, 40), (7,)))
    assert ["the CPU's bits" in check.act("cpu").text for check in codes.checks().values()] == [True] * 4


@pytest.mark.slow
@pytest.mark.usefixtures("elsewhere")
@pytest.mark.parametrize("strategy", ["pipeline", "tensor-parallel"])
def test_a_strategy_that_divides_gets_a_model_that_it_can_divide(strategy, monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    check = importlib.import_module("gpu_checks").essentials()[f"simulation: {strategy}"]
    assert check.act("cpu").figures == {"apart": 0}


@pytest.mark.usefixtures("elsewhere")
def test_the_notebook_says_if_the_project_was_not_uploaded() -> None:
    with pytest.raises(SystemExit, match=r"^The project is not in manyhands\.zip\. Upload it"):
        run_notebook("manyhands.zip")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the script ends groups of processes")
@pytest.mark.usefixtures("elsewhere")
def test_the_table_shows_that_a_run_fell_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its results are right, so its check passes."""
    monkeypatch.syspath_prepend(BENCHMARKS)
    gpu = importlib.import_module("gpu")
    line = "clients are computed one after another, which is slower: they differ"
    (worker := tmp_path / "worker.py").write_text(
        f"print('manyhands: warning: {line}', flush=True)\n"
        """open('answers', 'a').write('{"word": "passes", "text": ""}\\n')"""
    )
    monkeypatch.setattr(gpu, "__file__", str(worker))
    results = list(gpu.run(["simulation: fedavg"], "cpu", time.monotonic() + 500))
    assert f"- simulation: fedavg warns: {line}\n" in gpu.markdown(results, "cpu")
