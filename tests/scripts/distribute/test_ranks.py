"""Scripts under the real torchrun, compared with DistributedDataParallel and with the simulation."""

import os
import subprocess
from functools import cache
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch.testing import assert_close

import forked
from manyhands import RunView, Specification, Task, lab, load_task
from manyhands.runs.folder import RunFolder
from manyhands.scripts.distribute.start.suitability import obstacle
from manyhands.strategies import STRATEGIES
from manyhands.tasks.sampler import Sampler
from manyhands.utils.machine.network import loopback_interface
from ports import free_port
from shared_folders import once, shared_folder

from . import loops
from .loops import BESIDE_DDP, CASES, EPOCHS, STEPS

pytestmark = [pytest.mark.slow, pytest.mark.unix]


def variables_of_ranks():
    return {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": loopback_interface()} | forked.on_one_core()


def launch(ranks, *arguments, script=loops.__file__):
    options = f"--nproc-per-node={ranks}", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    command = [*forked.python(), "-m", "torch.distributed.run", *options, script, *arguments]
    return subprocess.run(command, env=os.environ | variables_of_ranks(), capture_output=True, text=True)


def torchrun(ranks, folder, *names, script=loops.__file__):
    """The results of each rank."""

    def run():
        done = launch(ranks, folder, *names, script=script)
        assert done.returncode == 0, done.stderr

    once(folder, "-".join(names), run)
    return [torch.load(folder / f"{rank}.pt") for rank in range(ranks)]


def training_set(workers):
    return tuple(map(torch.cat, zip(*map(loops.batch, range(workers * STEPS)), strict=True)))


def task_for(workers):
    return Task(model=loops.normed(), train=training_set(workers), test=loops.batch(999), optimizer=loops.sgd)


def exchanged_bytes(row):
    return row["bytes"] - row["overhead_bytes"]


def simulated(strategy, workers):
    return Specification(strategy=strategy, workers=workers, epochs=EPOCHS, batch_size=8, kernels="torch", device="cpu")


@pytest.fixture(scope="module")
def as_simulated(tmp_path_factory):
    """Gives the folder and the results of so many ranks, which have no process group of their own."""

    def save_batches(folder, workers):
        shares = lab.prepare(simulated(CASES["all-reduce"], workers), task_for(workers)).split.train
        samplers, (x, y) = [Sampler(shares[rank], 8, 0, rank) for rank in range(workers)], training_set(workers)
        drawn = [[sampler.next_batch() for _ in range(EPOCHS * STEPS)] for sampler in samplers]
        torch.save([[(x[one], y[one]) for one in own] for own in drawn], folder / "batches.pt")

    @cache
    def train(workers):
        folder = shared_folder(tmp_path_factory, f"simulated-by-{workers}")
        once(folder, "batches", lambda: save_batches(folder, workers))
        return folder, torchrun(workers, folder, "as_simulated")

    return train


@pytest.fixture(scope="module")
def resumed_folder(tmp_path_factory):
    return shared_folder(tmp_path_factory, "resumed")


@pytest.fixture(scope="module")
def resumed(resumed_folder, tmp_path_factory):
    """The results of each rank, by the number of ranks."""
    folders = {2: shared_folder(tmp_path_factory, "resumed-by-two"), 4: resumed_folder}
    return {ranks: torchrun(ranks, folder, "resumed") for ranks, folder in folders.items()}


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    names = "own_group", "mistakes", "beside_ddp", "local_overflow", "gan", "stopped_early", "warned"
    more = "with_aliases", "file_per_rank", "under_other_defaults"
    return torchrun(2, shared_folder(tmp_path_factory, "two"), *names, *more)


def test_the_cases_have_every_strategy_that_is_taken():
    taken = {name for name, kind in STRATEGIES.items() if not obstacle(kind())}
    assert taken - {strategy.name for strategy in CASES.values()} == {"single"}


@pytest.mark.parametrize("name", CASES)
def test_a_strategy_equals_its_simulation(name, as_simulated, tmp_path):
    folder, ranks = as_simulated(workers := loops.ranks_for(name))
    simulation = RunFolder(lab.train(simulated(CASES[name], workers), task=task_for(workers), out=tmp_path, quiet=True))
    expected = {key: value for key, value in simulation.read_model().items() if value.is_floating_point()}
    for rank in ranks:
        assert_close({key: rank["as_simulated"][name][key] for key in expected}, expected, atol=1e-6, rtol=0)

    run = RunView.read(folder / "runs" / str(list(CASES).index(name)))
    assert (run.status, run.problems, sorted(run.spans)) == ("finished", (), list(range(workers)))
    for ours, theirs in zip(run.history[1::2], simulation.read_history()[1:], strict=True):
        # A simulation waits for a travelling mean after each epoch, and a script does not.
        is_ahead = name.startswith(("eager", "streaming")) and ours["epoch"] < EPOCHS
        assert is_ahead or exchanged_bytes(ours) == theirs["bytes"]
        for key in ("epoch", "samples", "test_loss", "consensus", "exchange", "unpaid"):
            assert ours.get(key) == pytest.approx(theirs.get(key), abs=1e-5), key
    losses = [row["train_loss"] for row in run.history[-2:]]
    assert sum(losses) / 2 == pytest.approx(simulation.read_last_row()["train_loss"], abs=1e-5)


@pytest.mark.parametrize("name", loops.RESUMED)
def test_a_resumed_script_ends_with_the_same_bits(name, resumed):
    for rank in resumed[loops.ranks_for(name)]:
        assert_close(*rank["resumed"][name], atol=0, rtol=0)


def test_a_resumed_script_continues_its_folder(resumed, resumed_folder):
    run = RunView.read(resumed_folder / "resumed")
    assert run.record["resumed"]
    assert [exchanged_bytes(row) / exchanged_bytes(run.history[0]) for row in run.history] == [1, 2, 3]
    assert run.history == sorted(run.history, key=lambda row: row["seconds"])
    assert run.history[-1]["figures"] == {"overflows": 2}


def test_one_rank_equals_the_script_alone(tmp_path):
    assert_close(*torchrun(1, tmp_path, "one_rank")[0]["one_rank"], atol=1e-7, rtol=0)


@pytest.mark.parametrize("name", BESIDE_DDP)
def test_averaged_gradients_equal_ddp(name, two):
    assert_close(*two[0]["beside_ddp"][name], atol=1e-12 if name == "float64" else 1e-6, rtol=0)


@pytest.mark.parametrize("name", loops.UNDER_OTHER_DEFAULTS)
def test_the_defaults_of_the_script_change_no_bit(name, two):
    for rank in two:
        assert_close(*rank["under_other_defaults"][name], atol=0, rtol=0)


def test_with_local_steps_only_the_rank_that_overflows_skips(two):
    assert_close(*two[1]["local_overflow"], atol=1e-6, rtol=0)


def test_a_gan_equals_ddp(two):
    for weights in two[1]["gan"].values():
        assert_close(weights, two[0]["gan"]["ddp"], atol=1e-6, rtol=0)


def test_a_script_that_stops_early_gets_the_mean(two):
    for (first, mean), (second, _) in zip(*(rank["stopped_early"].values() for rank in two), strict=True):
        assert not first.equal(second)
        assert mean.equal((first + second) / 2)


def test_tensors_that_the_script_holds_follow_the_model(two):
    for name, (aliases, expected) in two[1]["with_aliases"].items():
        assert_close({name: aliases}, {name: expected}, atol=1e-6, rtol=0)


def test_each_rank_can_resume_from_its_own_file(two):
    for rank in two:
        assert_close(*rank["file_per_rank"], atol=0, rtol=0)


def test_data_that_are_not_sharded_get_a_warning(two):
    for (_, sharded), printed in two[0]["warned"].items():
        assert ("all ranks have the same gradient" in printed) != sharded


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("wrapped", "wrapped in DistributedDataParallel already"),
        ("models", "rank 0 has trainable 'weight', float32 [3, 6], but rank 1 trainable 'weight', float32 [4, 6]"),
        ("plans", "rank 0 has steps_per_epoch=4, but rank 1 has steps_per_epoch=5"),
        ("single", "single trains on one worker"),
        ("folder", "choose another `out`"),
        ("calls", "rank 0 is in run.state_dict() after 0 steps, but rank 1 is in run.finish()"),
    ],
)
def test_all_ranks_hear_of_a_mistake(name, words, two):
    for rank in two:
        assert words in rank["mistakes"][name]


def test_the_example_learns_and_continues(tmp_path):
    example = Path(__file__).parents[3] / "examples" / "own_loop.py"
    for epochs in "12":
        done = launch(2, "--epochs", epochs, "--out", tmp_path, "--checkpoint", tmp_path / "saved", script=example)
        assert done.returncode == 0, done.stderr
        assert done.stdout.startswith(f"epoch {epochs}")
    test, weights = load_task("mnist-mini/mlp").test, list(torch.load(tmp_path / "model.pt").values())
    outputs = F.linear(F.linear(test.inputs.flatten(1) / 255, *weights[:2]).relu(), *weights[2:])
    _, last = RunView.read(tmp_path).history
    assert 0.85 < last["test_accuracy"] == pytest.approx(float(outputs.argmax(1).eq(test.targets).float().mean()))


def test_a_rank_in_a_barrier_of_the_script_does_not_hang_the_job(tmp_path):
    done = launch(2, tmp_path, "saves_alone")
    assert done.returncode
    assert "at run.state_dict(); node 1 waits in dist.barrier() at loops.py:" in done.stderr
    assert 'loops.py", line' not in done.stderr


def test_ranks_with_different_numbers_of_steps_end(tmp_path):
    done = launch(2, tmp_path, "fewer_steps")
    assert done.returncode
    assert "error: rank 0 waits in run.finish() after 2 steps, but rank 1 goes on training" in done.stderr
    assert 'loops.py", line' not in done.stderr


@pytest.mark.parametrize(
    ("name", "words"),
    [("dies", "node 1 died"), ("raises", "node 1 died (ZeroDivisionError"), ("leaves", "rank 1 has ended")],
)
def test_a_rank_that_is_gone_ends_the_other(name, words, tmp_path):
    """With the variables of srun, which does not end the other as torchrun would."""
    shared = variables_of_ranks() | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    shared["SLURM_STEP_NUM_TASKS"] = "2"
    command = [*forked.python(), loops.__file__, str(tmp_path), name]
    ranks = [
        subprocess.Popen(command, env=os.environ | shared | {"SLURM_PROCID": rank}, stderr=subprocess.PIPE, text=True)
        for rank in "01"
    ]
    printed, _ = (rank.communicate()[1] for rank in ranks)
    assert ranks[0].returncode in (1, 2), printed
    lines = [line for line in printed.splitlines() if "warning" not in line and "[c10d]" not in line]
    assert len(lines) == 1, printed
    record = RunFolder(tmp_path / "run").read_run()
    assert record["status"] == "failed"
    assert words in record["error"] in lines[0]
