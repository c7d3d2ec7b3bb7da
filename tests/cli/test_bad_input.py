"""What a user can get wrong ends with one line that names it, exit status 2, and nothing half-written."""

import errno
import gzip
import json
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from briefed import without_summary
from manyhands.cli.main import main
from manyhands.plugins.zoo.datasets.formats import write_idx
from manyhands.plugins.zoo.datasets.registry import EMBEDDED
from manyhands.runs.folder import RunFolder

TINY = ["--task", "mnist-mini/logistic", "--batch-size", "100", "--epochs", "1", "--workers", "2", "--out", "out"]
Refused = Callable[..., None]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests' own; without a network."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MANYHANDS_DATA", raising=False)
    for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Refused:
    """Checks that a command line is refused in one line with these words; ``begun``: after its training has begun."""

    def check(argv: list[str], *words: str, begun: bool = False) -> None:
        capsys.readouterr()
        assert main(argv) == 2
        captured = capsys.readouterr()
        told = without_summary(captured.err) if begun else captured.err
        assert told.startswith("manyhands: error: ")
        assert told.count("\n") == 1
        for word in words:
            assert word in told

    return check


def nothing_written() -> bool:
    return not list(Path().iterdir())


UNKNOWN = {
    "--task mnist-mini/lenet6": "unknown task 'mnist-mini/lenet6': write DATASET/MODEL",
    "--task cifar10/resnet18:norm=layer": "norm",
    "--task mnist-mini/lenet5:width=3": "model 'lenet5' has no option 'width'",
    "--strategy gosip": "unknown --strategy 'gosip': choose from ad-psgd, all-reduce",
    "--cluster cloud": "unknown --cluster 'cloud': choose from simulated, processes",
    "--epoch 3": "unknown option '--epoch'; perhaps you meant --epochs",
    "--strategy gossip --strategy.topolgy ring": "perhaps you meant --strategy.topology",
    "--strategy.topology ring": "unknown option '--strategy.topology' for this strategy: use it with",
    "--cluster.timeout 3": "unknown option '--cluster.timeout' for this cluster: use it with --cluster processes",
    "--strategy gossip --strategy.topology stars": "unknown topology 'stars': choose from ring, torus, star, complete",
    "--strategy.compression zip": "unknown compression 'zip': choose from none, ",
    "--strategy.collective mesh": "unknown collective 'mesh': choose from native, ring, tree, halving-doubling, star",
    "--strategy parameter-server --strategy.consistency lazy": "unknown consistency 'lazy': choose from sync, async",
    "--partition thirds": "unknown partition 'thirds': choose from iid, dirichlet:ALPHA",
    "--schedule line": "unknown schedule 'line': choose from constant",
    "--precision fp8": "--precision must be fp32 or tf32 or bf16 or fp16 or auto, not 'fp8'",
    "--device tpu": "unknown --device 'tpu': choose from cpu, cuda, mps, auto",
    "--cluster.profile cray": "unknown device profile 'cray': choose from nominal, a100",
    f"--cluster.profile {'x' * 300}": "unknown device profile 'xxx",
    "--cluster.bandwidth 1Gb": "'1Gb' is not a rate",
    "--lr fast": "--lr must be a number, not 'fast'",
    "--lr": "--lr needs a value",
    "lenet5": "unknown option 'lenet5'",
}
OUT_OF_RANGE = {
    "--workers 0": "--workers must be at least 1",
    "--batch-size 0": "--batch-size must be at least 1",
    "--strategy fedavg --rounds 0": "--rounds must be at least 1",
    "--lora rank=0": "lora 'rank=0': rank must be at least 1, not 0; write rank=N,alpha=X,layers=NAMES,exact=true",
    "--lora alpha=1": "lora 'alpha=1': needs rank (a whole number): write rank=N,",
    "--lora rank=1,layers=dense": "--lora: the model has no dense layer called 'dense': choose from 1",
    "--lora rank=1,exact=true --strategy gossip": "--lora exact=true needs gradients that workers average, or a server",
    "--lora rank=1 --strategy tensor-parallel": "cannot split layers that have the adapters of --lora",
    "--pretrained nowhere": "run.json is missing: nowhere is not the folder of a run",
    "--epochs 1 --rounds 1": "use --epochs or --rounds, not both",
    "--rounds 1": "all-reduce has no rounds: use --epochs",
    "--lr nan": "--lr must be above 0, not nan",
    "--lr 1e39": "--lr must be at most 1e+38, not 1e+39",
    "--warm-up nan": "--warm-up must be at least 0, not nan",
    "--seed -1": "--seed must be at least 0, not -1",
    "--evaluate-every 0": "--evaluate-every must be a whole number from 1",
    "--samples 0": "--samples must be at least 1",
    "--samples 6001": "--samples 6001 is more than the 6000 training samples of mnist-mini/logistic",
    "--workers 6001": "--workers 6001 is more than the 6000 training samples of mnist-mini/logistic",
    "--samples 3 --workers 4": "--workers 4 is more than the 3 training samples",
    "--partition dirichlet:0": "alpha must be from 1e-09 to 1e+09",
    "--partition dirichlet:-0.5": "alpha must be from 1e-09 to 1e+09, not -0.5",
    "--partition dirichlet": "needs alpha (a number): write dirichlet:ALPHA",
    "--workers 2 --partition shards:3001": "2 workers with 3,001 shards each need 6,002 samples",
    "--workers 2 --partition labels:2": "2 workers with 2 classes each cannot share 10 classes: use labels:5",
    "--workers 2 --partition portions:0.99999,0.00001": "leaves worker 1 of 2 without samples: use fewer workers",
    "--workers 3 --partition portions:0.5,0.5": "is for 2 workers, not 3",
    "--workers 2 --partition portions:0.5,0.4": "fractions must add up to 1",
    "--strategy single --workers 2": "single trains on one worker: use --workers 1, not 2",
    "--strategy fedavg --strategy.fraction 0": "--strategy.fraction of fedavg must be above 0 and at most 1, not 0",
    "--strategy fedopt --strategy.server-optimizer adam:tau=1e30": "tau must be above 0 and at most 1e+18, not 1e+30",
    "--strategy local-sgd --strategy.period 0": "--strategy.period of local-sgd must be at least 1, not 0",
    "--strategy gossip --workers 4 --strategy.topology edges:0-1,2-3": "is disconnected: with 4 workers,",
    "--strategy gossip --workers 8 --strategy.topology torus:3": "torus:3",
    "--strategy gossip --workers 5 --strategy.topology random-regular:3": "random-regular:3",
    "--strategy gossip --workers 4 --strategy.topology edges:0-1,1-7": "7",
    "--strategy gossip --workers 4 --strategy.topology networkx:petersen_graph": "10",
    "--strategy gossip --workers 3 --strategy.topology edges:0-1,1>2,2>0": "use push-sum",
    "--strategy gossip --strategy.consensus-step 0": "gossip must be above 0 and at most 1, not 0",
    "--strategy parameter-server --strategy.consistency ssp:-1": "bound must be at least 0, not -1",
    "--strategy parameter-server --strategy.servers 0": "parameter-server must be at least 1, not 0",
    "--strategy parameter-server --strategy.servers 7851": "7851 is more than the 7,850 parameters",
    "--strategy parameter-server --strategy.servers 2 --optimizer.clip-norm 1": "use --strategy.servers 1",
    "--strategy.compression top-k:0": "top-k",
    "--strategy.compression top-k:1.5": "top-k",
    "--strategy.compression top-k:7851": "7,850",
    "--strategy.compression random-k:-1": "random-k",
    "--strategy.compression powersgd:0": "powersgd",
    "--strategy.compression powersgd:89": "has a rank of at most 88",
    "--strategy.compression qsgd:0": "qsgd",
    "--strategy single --strategy.compression int8": "single cannot use --strategy.compression, because it sends",
    "--strategy ad-psgd --strategy.compression top-k:9": "top-k:9, because the next message goes to another",
    "--strategy push-sum --strategy.compression sign": "sign, because the shares of all workers must",
    "--strategy elastic-averaging --strategy.compression random-k:9": "random-k:9, because worker and centre",
    "--strategy gossip --strategy.topology one-peer-exponential --strategy.compression sign": "gossip cannot use",
    "--strategy parameter-server --strategy.servers 2 --strategy.compression powersgd:1": "use --strategy.servers 1",
    "--strategy streaming-diloco --strategy.compression powersgd:1": "powersgd:1, because it sends parts",
    "--strategy streaming-diloco --strategy.fragments 9999": "--strategy.fragments 9999 is more than the 7,850 param",
    "--strategy noloco --strategy.compression sign": "sign, because its workers send their weights",
    "--strategy.combine adasum --workers 6": "--workers must be a power of two, not 6",
    "--strategy.combine adasum --strategy.collective ring": "do not use --strategy.collective or --strat",
    "--strategy post-local-sgd --strategy.switch 2": "--strategy.switch of post-local-sgd must be from 0 to 1",
    "--strategy slow-momentum --strategy.slow-momentum 1": "must be at least 0 and below 1, not 1",
    "--strategy elastic-averaging --strategy.pull 0": "--strategy.pull of elastic-averaging must be above 0",
    "--strategy data-parallel --partition dirichlet:1": "with data-parallel, the first worker holds all the data",
    "--optimizer.momentum 1": "--optimizer.momentum must be at least 0 and below 1, not 1",
    "--optimizer.nesterov": "nesterov needs a momentum above 0",
    "--loss.label-smoothing 2": "--loss.label-smoothing must be from 0 to 1, not 2",
    "--schedule step:1.5": "milestones must increase between 0 and 1",
    "--cluster.jitter nan": "--cluster.jitter must be from 0 to 10, not nan",
    "--cluster.latency 0s": "time '0s' must be positive and finite",
    "--cluster.slow 8:2": "--cluster.slow names node 8, but the nodes are 0 … 7",
    "--cluster.slow 1:inf": "--cluster.slow takes a rank from 0 and a positive factor, not '1:inf'",
    "--cluster.racks 0": "--cluster.racks must be at least 1, not 0",
    "--cluster.racks 9": "--cluster.racks 9 is more than the 8 nodes: use at most 8",
    "--cluster.uplink 1Gbit/s": "--cluster.uplink connects racks: add --cluster.racks 2 or more, or omit it",
    "--cluster.racks 2 --cluster.uplink 1Gb": "'1Gb' is not a rate",
    "--cluster.links lognormal:1000": "sigma must be above 0 and at most 10, not 1000",
    "--cluster.slow 0:2 0:3": "--cluster.slow names node 0 twice: give one factor for each node",
    "--task mnist-mini/resnet18:width=99999999": "width must be a whole number from 1 to 9,999",
    "--task mnist-mini/resnet18:width=9999": "weights. Training needs at least",
    "--cluster processes --cluster.interface nothere0": "--cluster.interface must be lo",
    "--cluster.threads 0": "--cluster.threads must be from 1 to 1024, not 0",
    "--cluster processes --cluster.port 70000": "--cluster.port must be from 0 to 65535, not 70000",
    "--cluster processes --cluster.timeout inf": "--cluster.timeout must be above 0 and at most 86400, not inf",
}


@pytest.mark.parametrize(("flags", "message"), [*UNKNOWN.items(), *OUT_OF_RANGE.items()])
def test_train_refuses(flags: str, message: str, refused: Refused) -> None:
    refused(["train", "--task", "mnist-mini/logistic", *flags.split()], message)
    assert nothing_written()


@pytest.mark.fast_cases("--seed---seed needs at least one value")
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--strategy gossip gosip", "FILE.py:NAME; perhaps you meant gossip"),
        ("--strategy gossip:topology=stars", "unknown topology 'stars'"),
        ("--strategy fedavg:cohorts=3", "has no option 'cohorts'; it takes compression, fraction"),
        ("--strategy", "--strategy needs at least one value"),
        ("--alpha 0.5 -1", "--alpha must be above 0, not -1"),
        ("--alpha 1 --partition iid", "use --alpha or --partition, not both"),
        ("--partition iid dirichlet", "partition 'dirichlet': needs alpha"),
        ("--slow none fast", "--slow takes none or RANK:FACTOR, e.g. 0:4 or 0:4+3:2, not 'fast'"),
        ("--slow 0:4+0:2", "not '0:4+0:2'"),
        ("--slow 0:0", "not '0:0'"),
        ("--slow none 8:4", "--slow names worker 8, but the workers are 0 … 7"),
        ("--slow 0:4 --cluster processes", "--slow is only for simulated clusters"),
        ("--racks 2 --cluster processes", "--racks is only for simulated clusters"),
        ("--uplink 1Gbit/s", "add --cluster.racks 2 or more"),
        ("--target 95", "--target must be above 0 and at most 1, e.g. 0.95 for 95 %, not 95"),
        ("--target nan", "--target must be finite, not nan"),
        ("--workers 4 0", "--workers must be at least 1, not 0"),
        ("--workers 8 6001 --cluster simulated", "--workers 6001 is more than the 5376 training samples"),
        ("--batch-size 32 -1", "--batch-size must be at least 1, not -1"),
        ("--seed", "--seed needs at least one value"),
        ("--task mnist-mini/vgg", "unknown task 'mnist-mini/vgg'"),
    ],
)
def test_compare_refuses_before_the_first_run(flags: str, message: str, refused: Refused) -> None:
    refused(["compare", *flags.split()], message)
    assert nothing_written()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("advise --workers 0", "--workers must be at least 1, not 0"),
        ("calibrate --cpus -1", "--cpus must be at least 0, not -1"),
        ("validate --network x", "'x' is not a rate"),
        ("validate --workers 2 --strategy gossip:topology=stars", "unknown topology 'stars'"),
        ("compare --from leaves.py", "leaves.py, line 1: SystemExit"),
        pytest.param(
            "doctor --data-dir " + "x" * 300,
            "--data-dir cannot be a file or folder: File name too long",
            marks=pytest.mark.skipif(sys.platform == "win32", reason="Wine gives no error for a name that is too long"),
        ),
    ],
)
def test_other_commands_refuse_before_they_work(command: str, message: str, refused: Refused) -> None:
    Path("leaves.py").write_text("raise SystemExit\n")
    refused(command.split(), message)
    assert [path.name for path in Path().iterdir()] == ["leaves.py"]


@pytest.mark.slow
def test_replay_refuses_what_it_cannot_repeat(refused: Refused) -> None:
    simulated = [*TINY[:-1], "simulated", "--quiet"]
    assert main(["train", *simulated]) == 0
    refused(
        ["train", "--replay", "simulated", "--out", "out"], "simulated has no order.jsonl: only runs of asynchronous"
    )
    refused(["train", "--replay", "nowhere", "--out", "out"], "run.json is missing")
    (Path("simulated") / "order.jsonl").write_text('{"completed": 0, "nodes": {"0": [1]}}\n')
    refused(
        ["train", "--replay", "simulated", "--task", "mnist-mini/mlp", "--out", "out"],
        "simulated is a run of mnist-mini/logistic, so it cannot be replayed with mnist-mini/mlp",
    )
    refused(["train", "--replay", "simulated", "--workers", "3", "--out", "out"], "remove the options of a new run")
    record = Path("simulated") / "run.json"
    record.write_text(record.read_text().replace('"parameters": 7850', '"parameters": 7840'))
    refused(["train", "--replay", "simulated", "--out", "out"], "has a different model from mnist-mini/logistic")
    assert not Path("out").exists()


def test_unknown_command(refused: Refused) -> None:
    refused(["trian"], "unknown command 'trian': choose from compare, train")


# ---- data


def damage(how: str, file: Path) -> None:
    data = file.read_bytes()
    match how:
        case "truncated":
            file.write_bytes(data[: len(data) // 2])
        case "corrupt":
            file.write_bytes(data[:5000] + bytes(byte ^ 0xFF for byte in data[5000:5100]) + data[5100:])
        case "no gzip":
            file.write_bytes(b"<html>not found</html>")
        case "empty":
            file.write_bytes(b"")
        case "other format":
            file.write_bytes(gzip.compress(b"\x00\x00\x0d\x03" + bytes(100)))
        case "wrong size":
            write_idx(file, np.zeros((10, 28, 28), np.uint8))


@pytest.mark.parametrize("how", ["truncated", "corrupt", "no gzip", "empty", "other format", "wrong size"])
def test_damaged_data(how: str, refused: Refused, tmp_path: Path) -> None:
    shutil.copytree(EMBEDDED / "mnist-mini", tmp_path / "data" / "mnist")
    file = tmp_path / "data" / "mnist" / "train-images-idx3-ubyte.gz"
    damage(how, file)
    argv = ["train", "--task", "mnist/logistic", "--data-dir", "data", "--out", "out"]
    refused(argv, "train-images-idx3-ubyte.gz", "run `manyhands data fetch mnist --data-dir data` to replace it")
    assert not Path("out").exists()


def test_no_data_and_no_network(refused: Refused) -> None:
    argv = ["train", "--task", "mnist/logistic", "--data-dir", "data", "--out", "out"]
    refused(argv, "data has no complete mnist, and the download", "no connection", "--data-dir data`")
    assert not Path("out").exists()
    refused(["data", "fetch", "cifar10", "--data-dir", "data"], "through the proxy", "cifar-10-binary.tar.gz")
    assert not list(Path("data").iterdir())


# ---- folders that cannot be written


@pytest.mark.slow
def test_out_below_a_file(refused: Refused) -> None:
    Path("file").write_text("")
    for out in ("file", "file/run"):
        refused(["train", *TINY, "--out", out], f"cannot write to {out}", "choose a writeable folder for --out")
        refused(["compare", *TINY[:-2], "--out", out], f"cannot write to {out}")


@pytest.fixture
def full_after(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """A disk on which so many more files can be written whole."""
    left = [10**9]

    def fsync(handle: int) -> None:
        left[0] -= 1
        if left[0] < 0:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.fsync", fsync)
    return lambda files: left.__setitem__(0, files)


@pytest.mark.fast_cases("train-0", "train-1")
@pytest.mark.parametrize("files", [0, 1])
@pytest.mark.parametrize("command", ["train", "compare"])
def test_a_disk_that_is_full_from_the_start(
    command: str, files: int, refused: Refused, full_after: Callable[[int], None]
) -> None:
    if command == "compare" and files:
        pytest.skip("then the study has begun")
    full_after(files)
    refused([command, *TINY], "No space left on device", "free some space or choose another folder for --out")
    assert nothing_written()


@pytest.mark.slow
def test_a_disk_that_fills_up_leaves_the_last_checkpoint(
    refused: Refused, full_after: Callable[[int], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    full_after(7)  # run.json, partition.json, the first two checkpoints' two files each, and trace.json between them
    refused(["train", *TINY, "--epochs", "3"], "No space left on device", begun=True)
    run = RunFolder(Path("out"))
    assert [path.name for path in run.checkpoints()] == ["000000", "000001"]
    assert not list(run.path.rglob("*.new"))
    full_after(10**9)
    assert main(["train", "--resume", "out"]) == 0
    assert len(run.read_history()) == 4


# ---- run folders


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("finished")
    with chdir(folder):
        assert main(["train", *TINY, "--quiet"]) == 0
    return folder / "out"


@pytest.fixture
def stopped(finished: Path) -> RunFolder:
    """A run that could go on."""
    run = RunFolder(shutil.copytree(finished, Path("out")))
    run.update_run(status="stopped", error="interrupted")
    return run


def edit(run: RunFolder, **changes: Any) -> None:
    run.write_json("run.json", run.read_json("run.json") | changes)


USES = (["train", "--resume", "out"], ["train", "--from", "out/run.json", "--out", "new"], ["evaluate", "out"])


@pytest.mark.slow
@pytest.mark.parametrize("argv", [*USES, ["report", "out"]], ids=" ".join)
def test_a_run_of_a_newer_format(argv: list[str], stopped: RunFolder, refused: Refused) -> None:
    edit(stopped, format=99)
    before = tree(Path("out"))
    refused(argv, "format 99", "up to 3")
    assert tree(Path("out")) == before
    assert not Path("new").exists()


@pytest.mark.slow
@pytest.mark.parametrize("content", ["", "{", "[]", "{}", '{"format": "1"}', '{"format": 1}', "\x00\xff"])
@pytest.mark.parametrize("argv", [*USES, ["report", "out"]], ids=" ".join)
def test_a_damaged_run_json(argv: list[str], content: str, stopped: RunFolder, refused: Refused) -> None:
    (stopped.path / "run.json").write_text(content)
    refused(argv, str(Path("out/run.json")))
    assert not Path("new").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("lr", "high", "lr in the specification must be a number, not 'high'"),
        ("workers", [2], "expected `int`, got `array` - at `$.specification.workers`"),
        ("partition", 3, "expected `str`, got `int` - at `$.specification.partition`"),
        ("partition", "thirds", "unknown partition 'thirds'"),
        ("strategy", {"name": "magic"}, "unknown strategy 'magic': choose from ad-psgd"),
        ("strategy", "gossip", "expected `object`, got `str` - at `$.specification.strategy`"),
        ("colour", "red", "unknown field 'colour'"),
        ("batch_size", -1, "--batch-size must be at least 1"),
        ("precision", "fp8", "precision in the specification must be"),
    ],
)
def test_a_damaged_specification(key: str, value: Any, message: str, stopped: RunFolder, refused: Refused) -> None:
    specification = stopped.read_run()["specification"]
    edit(stopped, specification=specification | {key: value})
    for argv in USES[:2]:  # an evaluation reads only what the model needs
        refused(argv, "run.json ", message)


def test_a_folder_that_is_no_run(refused: Refused) -> None:
    Path("empty").mkdir()
    for argv in (["train", "--resume", "empty"], ["train", "--from", "empty"], ["evaluate", "empty"]):
        refused(argv, "empty is not the folder of a run")
    refused(["report", "empty"], "there is no run in empty: the folder of a run contains run.json")
    refused(["report", "nowhere"], "nowhere is not a folder")
    assert not list(Path("empty").iterdir())


@pytest.mark.slow
def test_a_finished_run_is_left_as_it_is(stopped: RunFolder, capsys: pytest.CaptureFixture[str]) -> None:
    edit(stopped, status="finished")
    before = tree(stopped.path)
    capsys.readouterr()
    for argv in (["train", "--resume", "out"], ["train", *TINY]):
        assert main(argv) == 0
        assert capsys.readouterr().out.startswith("out is finished already\ntest accuracy ")
    assert tree(stopped.path) == before


@pytest.mark.slow
def test_a_run_of_another_model(stopped: RunFolder, refused: Refused) -> None:
    edit(stopped, specification=stopped.read_run()["specification"] | {"task": "mnist-mini/mlp"})
    refused(["train", "--resume", "out"], "out cannot continue, because the model changed")
    assert stopped.read_run()["status"] == "stopped"


@pytest.mark.slow
def test_a_run_with_other_options(stopped: RunFolder, refused: Refused) -> None:
    refused(["train", *TINY, "--lr", "0.3"], "out has a run with other options (--lr): choose another --out")
    refused(["train", *TINY, "--strategy", "gossip"], "out has a run with other options (--strategy")
    assert stopped.read_run()["status"] == "stopped"


@pytest.mark.slow
def test_a_checkpoint_of_another_number_of_nodes(stopped: RunFolder, refused: Refused) -> None:
    edit(stopped, specification=stopped.read_run()["specification"] | {"workers": 3})
    refused(["train", "--resume", "out"], "the division of its data among the workers changed")


@pytest.mark.slow
@pytest.mark.parametrize("file", ["state.json", "tensors.safetensors"])
@pytest.mark.parametrize("content", [None, b"", b"{}", b"[1]", b"\xff\x00" * 50])
def test_a_damaged_checkpoint(
    file: str, content: bytes | None, stopped: RunFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    """The run goes on from the one before, and keeps the damaged one."""
    path = stopped.path / "checkpoints" / "000001" / file
    path.unlink() if content is None else path.write_bytes(content)
    damaged = {file.name: file.read_bytes() for file in path.parent.iterdir()}
    assert goes_on(stopped)
    assert "000001 is damaged" in capsys.readouterr().err
    assert {file.name: file.read_bytes() for file in stopped.path.glob("checkpoints/damaged-000001/*")} == damaged


def goes_on(run: RunFolder) -> bool:
    """Whether the run ends as it did before."""
    results = [run.path / name for name in ("model.safetensors", "ledger.json")]
    before = [file.read_bytes() for file in results]
    for file in results:
        file.unlink()
    assert main(["train", "--resume", "out"]) == 0
    assert [row["completed"] for row in run.read_history()] == [0, 1]
    return [file.read_bytes() for file in results] == before


@pytest.mark.slow
def test_a_run_that_was_killed_before_its_first_checkpoint(stopped: RunFolder) -> None:
    """It begins anew, and your own files stay."""
    shutil.rmtree(stopped.path / "checkpoints")
    stopped.cut_rows("history.jsonl", 1)
    (stopped.path / "notes.txt").write_text("mine")
    assert goes_on(stopped)
    assert (stopped.path / "notes.txt").read_text() == "mine"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "content", "words"),
    [
        ("checkpoints/*/tensors.safetensors", "", "its checkpoints are damaged"),
        ("checkpoints/*/state.json", '{"format": 99}', "update manyhands"),
        ("checkpoints/000001/state.json", '{"format": 99}', "update manyhands"),
        ("checkpoints", None, "it has no checkpoint"),
        ("history.jsonl", '{"completed": 0\n', "history.jsonl is damaged"),
        ("history.jsonl", "", "its history.jsonl is incomplete"),
    ],
)
def test_a_run_that_cannot_continue_is_left_as_it_is(
    pattern: str, content: str | None, words: str, stopped: RunFolder, refused: Refused
) -> None:
    for path in stopped.path.glob(pattern):
        shutil.rmtree(path) if content is None else path.write_text(content)
    before = tree(stopped.path)
    refused(["train", "--resume", "out"], words)
    refused(["train", "--from", "out", "--out", "out"], words)
    assert tree(stopped.path) == before


@pytest.mark.slow
def test_a_run_without_its_history(stopped: RunFolder, refused: Refused) -> None:
    (stopped.path / "history.jsonl").unlink()
    edit(stopped, status="finished")
    refused(["retime", "out", "--network", "10G"], "history.jsonl has no row")


@pytest.mark.slow
def test_values_of_the_wrong_type(stopped: RunFolder, refused: Refused) -> None:
    edit(stopped, specification=stopped.read_run()["specification"] | {"cluster": None})
    for argv in (*USES[:2], ["report", "out"]):
        refused(argv, "expected `object`, got `null` - at `$.specification.cluster`")
    Path("study").mkdir()
    Path("study/study.json").write_text(json.dumps({"format": 1, "runs": [], "factors": 3}))
    refused(["report", "study"], "expected `array`, got `int` - at `$.factors`")


@pytest.mark.slow
@pytest.mark.parametrize("argv", [*USES, ["report", "out"], ["retime", "out"]], ids=" ".join)
def test_json_that_is_nested_too_deeply(argv: list[str], stopped: RunFolder, refused: Refused) -> None:
    (stopped.path / "run.json").write_text("[" * 100_000)
    refused(argv, "run.json is damaged: it must hold one JSON object")


def tree(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


# ---- what goes wrong on the way


@pytest.mark.slow
def test_a_loss_that_is_no_number_stops_the_run_at_its_step(refused: Refused) -> None:
    refused(
        ["train", *TINY, "--lr", "9e18", "--optimizer.weight-decay", "9e18"],
        "loss is inf at step 1 of worker 0",
        "a smaller --lr (now 9e+18)",
        begun=True,
    )
    run = RunFolder(Path("out"))
    assert run.read_run()["status"] == "failed"
    assert "at step 1" in run.read_run()["error"]
    assert len(run.read_history()) == 1


@pytest.mark.slow
def test_the_last_good_checkpoint_is_kept(refused: Refused, monkeypatch: pytest.MonkeyPatch) -> None:
    from manyhands.learner.learner import Learner

    whole = Learner.gradient

    def broken(self: Learner, weights: Any, batch: Any, rank: int) -> Any:
        gradient, loss = whole(self, weights, batch, rank)
        return gradient, loss if batch.number < 70 else float("inf")  # 60 steps are an epoch

    with monkeypatch.context() as patch:
        patch.setattr(Learner, "gradient", broken)
        refused(
            ["train", *TINY, "--epochs", "2", "--workers", "1", "--kernels", "torch"],
            "loss is inf at step 70 of worker 0",
            begun=True,
        )
    run = RunFolder(Path("out"))
    assert [path.name for path in run.checkpoints()] == ["000000", "000001"]
    assert run.read_history()[-1]["completed"] == 1
    assert main(["train", "--resume", "out", "--quiet"]) == 0


@pytest.mark.slow
def test_a_port_in_use(refused: Refused) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        argv = ["train", *TINY, "--cluster", "processes", "--cluster.port", str(port)]
        with pytest.raises(OSError) as in_use, socket.socket() as second:  # noqa: PT011 - each system has its own words
            second.bind(("127.0.0.1", port))
        refused(argv, f"--cluster.port {port} cannot be used ({in_use.value.strerror}): choose another, or 0")
    assert nothing_written()


@pytest.mark.slow
def test_workers_unlike_the_world_of_torchrun(refused: Refused, monkeypatch: pytest.MonkeyPatch) -> None:
    world = {"TORCHELASTIC_RUN_ID": "x", "RANK": "0", "WORLD_SIZE": "4", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "4"}
    for name, value in world.items():
        monkeypatch.setenv(name, value)
    refused(["train", *TINY, "--cluster", "processes"], "torchrun started 4 processes, but --workers 2 need 2")
    server = ["--strategy", "parameter-server", "--workers", "4"]
    refused(["train", *TINY, *server, "--cluster", "processes"], "--workers 4 and 1 server need 5")
    assert nothing_written()


@pytest.mark.slow
def test_nothing_but_the_line_comes_from_a_real_process() -> None:
    argv = [sys.executable, "-m", "manyhands", "train", *TINY, "--partition", "portions:0.5,0.4"]
    done = subprocess.run(argv, capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stdout == ""
    assert done.stderr.startswith("manyhands: error: partition 'portions:0.5,0.4': fractions must add up to 1")
    assert done.stderr.count("\n") == 1
    assert nothing_written()
