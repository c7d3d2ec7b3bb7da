"""Whole commands on Windows. Linux pretends to be it, see ``pretend/``; macOS and Windows run them as they are."""

import json
import os
import re
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch

from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder
from waiting import until

pytestmark = pytest.mark.slow

MANYHANDS = [sys.executable, "-m", "manyhands"]


def environment() -> dict[str, str]:
    own = {name: value for name, value in os.environ.items() if name not in ("PYTHONUTF8", "PYTHONIOENCODING")}
    if sys.platform != "linux":
        return own
    paths = os.pathsep.join(filter(None, [str(Path(__file__).with_name("pretend")), own.get("PYTHONPATH")]))
    return own | {"PYTHONPATH": paths, "PRETEND": "win32", "PYTHONWARNDEFAULTENCODING": "1"}


def run(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([*MANYHANDS, *words], cwd=folder, env=environment(), capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    return done


def test_the_first_command_gives_a_table_and_a_report(tmp_path: Path) -> None:
    strategies = "all-reduce", "gossip:topology=random-regular:3"
    small = "--samples", "256", "--test-samples", "50", "--epochs", "1", "--seed", "0", "--strategy", *strategies
    done = run(tmp_path, "compare", *small, "--jobs", "2", "--out", "Zoë's ε")
    assert "--jobs 2 has no effect, because only Linux copies processes safely" in done.stderr
    assert "Zoë's ε" in done.stdout
    runs = [RunFolder(file.parent) for file in (tmp_path / "Zoë's ε").glob("*/run.json")]
    assert [one.is_finished() for one in runs] == [True] * 3
    assert "gossip" in (tmp_path / "Zoë's ε" / "report.html").read_text(encoding="utf-8")


def test_real_processes_give_the_weights_of_the_simulation(tmp_path: Path) -> None:
    words = ["train", "--task", "mnist-mini/logistic", "--strategy", "gossip", "--workers", "2", "--samples", "256"]
    words += ["--epochs", "2", "--quiet"]
    run(tmp_path, *words, "--cluster", "processes", "--out", "real")
    assert main([*words, "--out", str(tmp_path / "simulated")]) == 0
    real, simulated = (RunFolder(tmp_path / name).read_model() for name in ("real", "simulated"))
    torch.testing.assert_close(real, simulated)


def test_the_live_page_starts_and_stops_a_run(tmp_path: Path) -> None:
    words = [*MANYHANDS, "ui", "--allow-launch", "--port", "0"]
    with subprocess.Popen(words, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, encoding="utf-8") as server:
        try:
            assert server.stdout
            found = re.fullmatch(r"(http://127\.0\.0\.1:\d+)/(\?token=.*)\n", server.stdout.readline())
            assert found

            def ask(route: str, **body: Any) -> Any:
                headers = {"Content-Type": "application/json", "Origin": found[1]}
                content = json.dumps(body).encode() if body else None
                with urllib.request.urlopen(
                    urllib.request.Request(f"{found[1]}/api/{route}{found[2]}", content, headers)
                ) as answer:
                    return json.load(answer)

            given = {"--task": "mnist-mini/logistic", "--workers": "2", "--epochs": "100000", "--samples": "400"}
            id_ = ask("launch", form="train", given=given)["id"]
            assert until(RunFolder(tmp_path / "runs" / id_).checkpoints)
            ask("stop", id=id_)
            assert until(lambda: ask("runs")["jobs"][0]["state"] == "ended")
            listed = ask("runs")
        finally:
            for process in [*psutil.Process(server.pid).children(recursive=True), server]:
                with suppress(psutil.Error):
                    process.kill()
    assert [one["status"] for one in listed["runs"]] == ["stopped"]
    assert listed["jobs"][0]["status"] == 130
    assert "continue with: manyhands train --resume" in listed["jobs"][0]["said"]
