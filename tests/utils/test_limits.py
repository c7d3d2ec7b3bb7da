"""Jobs that are too large are refused at once, in one line, before anything is built."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import forked
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg, Gossip
from manyhands.strategies.topology import Complete, OnePeerExponential, Star, Topology
from manyhands.trainer.options.specification import Specification
from manyhands.utils import limits
from manyhands.utils.errors import UserError
from manyhands.utils.machine import capacity, machine_memory

TASK = "--task mnist-mini/logistic"
GOSSIP = f"train {TASK} --strategy gossip --strategy.topology"
HUNDRED = " ".join(map(str, range(1, 101)))
WORKERS = "the limit is 1,000,000 workers"
PROCESSES = "the limit is 64 processes per core"
EDGES = "the limit is 5,000,000 edges"
TOO_LARGE = {
    f"{GOSSIP} networkx:complete_graph,100000 --workers 4": "does not fit 4 workers",
    f"{GOSSIP} networkx:complete_graph,9000 --workers 4": "has at least 9,000 nodes",
    f"{GOSSIP} networkx:complete_graph,n --workers 5000": EDGES,
    f"{GOSSIP} networkx:complete_graph,n --workers 1000000000": WORKERS,
    f"{GOSSIP} networkx:hypercube_graph,n --workers 64": "has more than 1,000,000 nodes",
    f"{GOSSIP} networkx:kneser_graph,100,50 --workers 4": "has more than 1,000,000 nodes",
    f"{GOSSIP} networkx:duplication_divergence_graph,n,0 --workers 4": "found no graph for 4 workers in time",
    f"{GOSSIP} random-regular:4 --workers 1000000000": WORKERS,
    f"{GOSSIP} random-regular:4 --workers 1000000": "the limit is 100,000 workers",
    f"{GOSSIP} random-regular:3000 --workers 6000": EDGES,
    f"{GOSSIP} complete --workers 6000": EDGES,
    f"{GOSSIP} one-peer-exponential --workers 1000000": "more than the 6000 training samples",
    f"train {TASK} --strategy parameter-server --strategy.servers 1000000000": "the limit is 100,000 servers",
    f"train {TASK} --cluster processes --workers 500000": PROCESSES,
    f"train {TASK} --strategy fedavg --strategy.local-epochs 1000000000000": "must be from 1 to 100,000",
    f"train {TASK} --strategy fedavg --rounds 1 --strategy.local-steps 1000000000000": "from 0 to 10,000,000",
    f"train {TASK} --strategy fedrep --strategy.head-epochs 1000000000000": "must be from 0 to 100,000",
    f"train {TASK} --strategy fedavg --strategy.aggregation geometric-median:iterations=1000000000000": "to 1,000,000",
    f"train {TASK} --strategy.compression int8:bucket=1000000000000": "bucket must be from 1 to 1,000,000,000",
    f"compare {TASK} --strategy gossip:topology=networkx:complete_graph,100000": "does not fit",
    f"compare {TASK} --workers 2 1000000000": WORKERS,
    f"compare {TASK} --cluster processes --workers 500000": PROCESSES,
    f"compare {TASK} --workers {HUNDRED} --seed {HUNDRED} --lr {HUNDRED}": "1,000,000 combinations",
    f"predict {TASK} --workers 1000000000": WORKERS,
    f"predict {TASK} --strategy gossip:topology=networkx:complete_graph,n --workers 5000": EDGES,
    f"advise {TASK} --workers 1000000000": WORKERS,
    "plan --model llama-3.2-1b --hosts 1000000000": "must be from 1 to 100,000",
    "plan --model llama-3.2-1b --batch 1000000000000": "must be from 1 to 100,000,000",
    "bench communication --workers 500000": PROCESSES,
    "bench communication --largest 1000000GiB": "use a smaller --largest",
    f"bench scaling {TASK} --workers 2000000 --batch-size 2000000": "more than the 6000 training samples",
    f"bench large-batch {TASK} --total-batch-size 32000000000": WORKERS,
    f"validate {TASK} --batch-size 8 --workers 1000000000": "must be between 1 and 250",
    f"calibrate {TASK} --batch-size 8 1000000000": "it has only 6,000 samples",
    "report huge": "history.jsonl has 8,192.0 GiB, but the limit is",
    "export huge": "history.jsonl has 8,192.0 GiB, but the limit is",
}
CAPPED = """
import contextlib, io, json, resource, sys
import networkx
import manyhands.lab
from manyhands.cli.main import main

with open("/proc/self/statm") as file:
    memory = int(file.read().split()[0]) * resource.getpagesize() + 2**30
resource.setrlimit(resource.RLIMIT_AS, (memory, memory))
resource.setrlimit(resource.RLIMIT_CPU, (200, 200))
for command in json.load(sys.stdin):
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        status = main(command.split())
    print(json.dumps([status, errors.getvalue()]), flush=True)
"""


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("limits") / "run"
    assert main([*f"train {TASK} --samples 64 --epochs 1 --workers 2 --quiet --out".split(), str(folder)]) == 0
    return folder


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces a limit on memory")
def test_every_command_refuses_within_a_gigabyte(stored: Path, tmp_path: Path) -> None:
    """And within 200 s of processor time for all, of which they need about five."""
    shutil.copytree(stored, tmp_path / "huge")
    os.truncate(tmp_path / "huge" / "history.jsonl", 2**43)  # sparse: it takes no space
    commands = json.dumps(list(TOO_LARGE))
    done = subprocess.run(
        [*forked.python(), "-c", CAPPED], input=commands, cwd=tmp_path, capture_output=True, text=True
    )
    (tmp_path / "huge" / "history.jsonl").unlink()
    results = dict(zip(TOO_LARGE, map(json.loads, done.stdout.splitlines()), strict=False))
    assert len(results) == len(TOO_LARGE), f"{list(TOO_LARGE)[len(results)]}: {done.stderr}"
    for command, (status, errors) in results.items():
        assert (status, errors.count("\n")) == (2, 1), command
        assert TOO_LARGE[command] in errors, command
    assert [path.name for path in tmp_path.iterdir()] == ["huge"]


def test_the_manual_states_the_limits_that_users_plan_for() -> None:
    page = (Path(__file__).parents[2] / "docs" / "reference" / "limits.md").read_text(encoding="utf-8")
    stated = (limits.WORKERS, limits.PROCESSES, limits.FILE_SIZE, limits.SITE_MESSAGE, limits.SITE_CONNECTIONS)
    assert [str(limit) for limit in stated if str(limit) not in page] == []


def test_jobs_at_the_limits_are_accepted() -> None:
    Specification(workers=1_000_000, strategy=FedAvg(local_epochs=100_000))
    Specification(workers=1_000_000, strategy=Gossip(topology=OnePeerExponential()))
    Specification(workers=3162, strategy=Gossip(topology=Complete()))
    with pytest.raises(UserError, match="complete has 5,000,703 edges with 3,163 workers, but the limit is 5,000,000"):
        Specification(workers=3163, strategy=Gossip(topology=Complete()))


def test_processes_need_cores_and_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "available_cores", lambda: 2)
    monkeypatch.setattr(machine_memory, "memory_gib", lambda: 16.0)
    capacity.check_processes(128)
    with pytest.raises(UserError, match="this needs 5,000 processes on 2 cores, but the limit is 64 processes per"):
        capacity.check_processes(5000)
    monkeypatch.setattr(machine_memory, "memory_gib", lambda: 1.0)
    with pytest.raises(UserError, match="128 processes need at least 2 GiB of memory, but this machine has 1 GiB"):
        capacity.check_processes(128)


def test_a_mixing_matrix_must_fit_into_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_memory, "memory_gib", lambda: 16.0)
    with pytest.raises(UserError, match="the eigenvalues of topology star with 60,000 workers need 54 GiB"):
        Topology.spectral_gap(Star(), 60_000)


@pytest.mark.slow
def test_rows_must_fit_into_memory(stored: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "memory_gib", lambda: 3.9 * (stored / "history.jsonl").stat().st_size / 2**30)
    with pytest.raises(UserError, match=r"history\.jsonl has .* but the limit is"):
        RunFolder(stored).read_history()


def test_memory_that_runs_out_gives_a_line(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("manyhands.cli.report.run", lambda argv: bytes(2**62))
    assert main(["report"]) == 2
    assert capsys.readouterr().err == "manyhands: error: there is not enough memory: use a smaller job or file\n"


@pytest.mark.parametrize("word", ["x" * 100_000, "x " * 100_000, "\x1b[2J\n" * 3], ids=["word", "words", "control"])
def test_an_error_is_one_short_line_with_its_advice(word: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([word]) == 2
    line = capsys.readouterr().err.removesuffix("\n")
    assert len(line) <= 1000
    assert line.isprintable()
    assert line.startswith("manyhands: error: unknown command '")
    assert "choose from compare, train" in line
