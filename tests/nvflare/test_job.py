"""The job for NVFlare: its files, each participant's settings, and a run in NVFlare's simulator."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

import forked
from manyhands import RunView
from manyhands.cli.main import main
from manyhands.nvflare.job import JOB, SETTINGS, Settings, SubmittedJob
from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import UserError
from waiting import PATIENCE

TASKS = '''
import torch
from torch import nn
from manyhands import Task

def network():
    """With 1.2 MB, it travels in parts."""
    return nn.Sequential(nn.Linear(6, 30_000), nn.ReLU(), nn.Linear(30_000, 3))

def samples(count, seed):
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs[:, :3].argmax(1)

TRAIN, TEST = {"north": samples(8, 0), "south": samples(5, 1)}, {"north": samples(4, 2), "south": samples(4, 3)}
both = Task(model=network, train=TRAIN, test=TEST)
north, south = (Task(model=network, train=TRAIN[name], test=TEST[name], classes=3) for name in TRAIN)
model = Task(model=network)
'''


@pytest.fixture(scope="module")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("simulated")
    (folder / "tasks.py").write_text(TASKS, encoding="utf-8")
    options = "--strategy scaffold --workers 2 --rounds 2 --batch-size 4 --lr 0.0001 --device cpu --precision fp32"
    assert main(["train", "--task", f"{folder / 'tasks.py'}:both", *options.split(), "--out", str(folder / "run")]) == 0
    return folder / "run"


def write(file: Path, content: Any) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(content), encoding="utf-8")


def simulate(folder: Path, *sites: str) -> bytes:
    """The simulator listens on the loopback interface only, and NVFlare sends no telemetry."""
    command = [*forked.python(), "-m", "nvflare.private.fed.app.simulator.simulator", "trial", "-w", "workspace"]
    command += ["-c", ",".join(sites), "-t", str(len(sites))]
    ended = subprocess.run(command, cwd=folder, capture_output=True, timeout=PATIENCE, check=False)
    return ended.stdout + ended.stderr


CARELESS = """
import logging, sys, warnings
from manyhands.utils.errors import UserError

CELL = "marked-cell".upper()

def refused():
    print(CELL, "printed")
    warnings.simplefilter("always")
    warnings.warn(f"{CELL} warned")
    logging.getLogger("mine").error("%s logged", CELL, exc_info=ValueError(CELL))
    raise UserError(f"{CELL} refused")

def broken():
    def defect(*arguments):
        raise KeyError(f"{CELL} raised")
    sys.modules["manyhands.plugins.sites.at_site.joining"].Site.run = defect
    return south
"""


@pytest.mark.slow
@pytest.mark.needs("nvflare")
@pytest.mark.unix
def test_no_log_of_nvflare_has_a_cell(simulated, tmp_path):
    """A provisioned NVFlare streams the logs of the sites to the server, so those count too."""
    job = ["--sites", "north", "south", "--quorum", "1", "--out", str(tmp_path / "trial")]
    assert main(["nvflare", str(simulated), *job]) == 0
    local = tmp_path / "workspace" / "local"
    tasks = {"server": "model", "north": "refused", "south": "broken"}
    write(local / SETTINGS, {name: {"task": f"tasks.py:{task}"} for name, task in tasks.items()})
    write(local / "resources.json", {"class_allow_list": ["manyhands.nvflare."]})
    (local / "tasks.py").write_text(TASKS + CARELESS, encoding="utf-8")

    output = simulate(tmp_path, "north", "south")

    assert b"site.out says why" in output
    assert b"MARKED" not in output
    marked = sorted(file for file in tmp_path.rglob("*") if file.is_file() and b"MARKED" in file.read_bytes())
    assert marked == [local.parent / site / "manyhands" / "trial" / "site.out" for site in ("north", "south")]
    kept = "".join(file.read_text(encoding="utf-8") for file in marked)
    assert all(f"MARKED-CELL {way}" in kept for way in ("printed", "warned", "logged", "refused", "raised"))
    assert "Traceback" in kept


@pytest.mark.slow
@pytest.mark.needs("nvflare")
@pytest.mark.unix
def test_nvflare_gives_the_weights_of_the_simulation(simulated: Path, tmp_path: Path) -> None:
    assert main(["nvflare", str(simulated), "--sites", "North", "south", "--out", str(tmp_path / "trial")]) == 0
    local = tmp_path / "workspace" / "local"
    tasks = {"server": "model", "North": "north", "south": "south"}
    write(local / SETTINGS, {name: {"task": f"tasks.py:{task}", "device": "cpu"} for name, task in tasks.items()})
    write(local / "resources.json", {"class_allow_list": ["manyhands.nvflare."]})
    (local / "tasks.py").write_text(TASKS, encoding="utf-8")

    output = simulate(tmp_path, "North", "south")

    result = tmp_path / "workspace" / "server" / "simulate_job" / "trial"
    assert (result / "model.safetensors").exists(), output.decode()
    (at_site,) = (tmp_path / "workspace" / "south" / "manyhands" / "trial").glob("*/model.safetensors")
    for folder in (result, at_site.parent):
        weights = RunFolder(folder).read_model()
        assert all(tensor.equal(weights[name]) for name, tensor in RunFolder(simulated).read_model().items())
    assert [(site["name"], site["state"]) for site in RunView.read(result).sites["sites"]] == [
        ("north", "finished"),
        ("south", "finished"),
    ]


@pytest.mark.slow
def test_a_job_has_no_code_and_cannot_name_any(simulated: Path, tmp_path: Path) -> None:
    assert main(["nvflare", str(simulated), "--sites", "north", "south", "--out", str(tmp_path / "job")]) == 0
    files = [file for file in (tmp_path / "job").rglob("*") if file.is_file()]
    assert all(file.suffix == ".json" and ".py" not in file.read_text() for file in files)
    config = tmp_path / "job" / "app" / "config"
    assert SubmittedJob.read(config).specification().strategy.name == "scaffold"

    job = json.loads((config / JOB).read_text())
    write(config / JOB, job | {"options": job["options"] | {"task": "mine.py:task"}})
    with pytest.raises(UserError, match="a job cannot name a file or code"):
        SubmittedJob.read(config).specification()
    write(config / JOB, job | {"name": "../elsewhere"})
    with pytest.raises(UserError, match="cannot be a name"):
        SubmittedJob.read(config)


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ([], "name NVFlare's clients with --sites"),
        (["--sites", "north"], "the run has 2 workers"),
        (["--sites", "north", "North"], "need different names"),
        (["--sites", "north", "server"], "none can be 'server'"),
        (["--sites", "north", "<b>"], "cannot be a name"),
        (["--sites", "north", "south", "--quorum", "3"], "more than the 2 sites"),
    ],
)
def test_an_impossible_job_is_not_written(
    simulated: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], words: list[str], complaint: str
) -> None:
    assert main(["nvflare", str(simulated), *words, "--out", str(tmp_path / "job")]) == 2
    assert complaint in capsys.readouterr().err
    assert not (tmp_path / "job").exists()


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (None, 'write {"north": {"task": "mine.py:task"}} into it'),
        ({"south": {"task": "a.py:b"}}, "has nothing for north"),
        ({"north": {}}, "needs task"),
        ({"north": {"task": "a.py:b", "metric": "none"}}, "unknown field 'metric'"),
        ({"north": {"task": "a.py:b", "metrics": "all"}}, "metrics"),
        ({"north": {"task": "a.py:b", "code": ["os"]}}, "code takes FILE.py:NAME"),
    ],
)
def test_wrong_settings_get_one_line(tmp_path: Path, content: Any, complaint: str) -> None:
    if content:
        write(tmp_path / SETTINGS, content)
    with pytest.raises(UserError) as refusal:
        Settings.load(tmp_path, "north")
    assert complaint in str(refusal.value)
