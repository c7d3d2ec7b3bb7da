"""Trainer, Lightning and Accelerate under the real torchrun, compared with their own DDP and with a loop by hand."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

import forked
import hosts
from manyhands import RunView
from manyhands.utils.machine.network import loopback_interface
from ports import free_port
from shared_folders import once, shared_folder

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]
LIBRARIES = ("trainer", "lightning", "accelerate")
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "GLOO_SOCKET_IFNAME": loopback_interface(),
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "offline",
}


def warnings_of(run):
    """Without two that these trainings deserve: they are too short for DiLoCo's defaults, and save within a period."""
    expected = ("diloco's default outer step", "each evaluation or save between two exchanges")
    return [warning for warning in run.warnings if not warning.startswith(expected)]


def torchrun(folder, part):
    """The results of each rank."""
    options = "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"
    program = Path(__file__).with_name("programs.py")
    command = [*forked.python(*hosts.LIBRARIES), "-m", "torch.distributed.run", *options, program, folder, part]

    def run():
        done = subprocess.run(command, env=os.environ | ENVIRONMENT, capture_output=True, text=True)
        assert "SIGKILL" in done.stderr if part == "first" else done.returncode == 0, done.stderr

    once(folder, part, run)
    return [torch.load(folder / f"{part}-{rank}.pt") for rank in range(2)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return shared_folder(tmp_path_factory, "libraries")


@pytest.fixture(scope="module")
def first(folder):
    return torchrun(folder, "first")


@pytest.fixture(scope="module")
def second(folder, first):
    return torchrun(folder, "second")


@pytest.mark.parametrize("library", LIBRARIES)
def test_all_reduce_equals_the_ddp_of_the_library_in_mixed_precision(library, first):
    for rank in first:
        assert_close(*rank[library, "all-reduce"], atol=1e-6, rtol=0)


@pytest.mark.parametrize("strategy", ["local-sgd:period=2", "diloco:period=2", "gossip", "one worker"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_weights_checkpoints_and_evaluations_equal_a_loop_by_hand(library, strategy, first):
    for rank in first:
        assert_close(*rank[library, strategy], atol=1e-5, rtol=0)


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_killed_job_resumes_to_the_same_weights(library, first, second):
    for whole, resumed in zip(first, second, strict=True):
        assert resumed[library].equal(whole[library, "diloco:period=2"][0]["end"])


@pytest.mark.linux
@pytest.mark.parametrize("library", ["lightning", "accelerate"])
def test_the_job_was_killed(library, second):
    """The other rank may notice that before its own signal."""
    assert any(-signal.SIGKILL in rank["exit codes"][library] for rank in second)


@pytest.mark.linux
@pytest.mark.parametrize("strategy", ["all-reduce", "all-reduce:compression=eden:2", "diloco:period=2"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_unequal_workers_of_two_ranks_equal_a_loop_by_hand(library, strategy, second, folder):
    for rank in range(4):
        assert_close(*torch.load(folder / f"four-{rank}.pt")[library, strategy], atol=1e-5, rtol=0)


@pytest.mark.linux
@pytest.mark.parametrize(("library", "last_step"), [("trainer", 4), ("lightning", 5), ("accelerate", 5)])
def test_a_job_resumes_with_another_number_of_workers(library, last_step, second, folder):
    """Three ranks take two steps in an epoch, and Trainer counts all epochs again."""
    run = RunView.read(folder / f"{library}-of-three" / "manyhands-run")
    assert (run.status, [row["step"] for row in run.history]) == ("finished", [3, last_step])
    assert "after step 3: 2 continuing, 0 lost, 1 new" in warnings_of(run)[0]
    first, *others = (torch.load(folder / f"three-{rank}.pt")[library] for rank in range(3))
    assert all(first.equal(other) for other in others)


def test_a_trainer_that_stops_early_ends_with_the_best_model(first, folder):
    for rank in first:
        end, best, step = rank["best"]
        assert end.equal(best)
        assert step == 3
    assert not RunView.read(folder / "best" / "manyhands-run").warnings


@pytest.mark.parametrize("method", ["evaluate", "create_optimizer"])
def test_a_trainer_may_have_its_own(method, first):
    for rank in first:
        assert_close(rank[f"own {method}"], rank["trainer", "diloco:period=2"][1], atol=1e-5, rtol=0)


@pytest.mark.parametrize("hook", ["on_save", "on_train_end", "on_train_end of lightning"])
def test_callbacks_see_the_mean(hook, first):
    for rank in first:
        assert_close(*rank[hook], atol=1e-6, rtol=0)


def test_accelerate_warns_of_own_weights_with_advice_that_works(first, folder):
    (warning,) = warnings_of(RunView.read(folder / "careless" / "manyhands-run"))
    assert "evaluates one worker's weights" in warning
    assert "`with accelerator.run.averaged():`" in warning
    for name in ("careful", "equal"):
        assert not warnings_of(RunView.read(folder / name / "manyhands-run"))
    for rank in first:
        assert_close(*rank["get_state_dict"], atol=0, rtol=0)


@pytest.mark.parametrize("case", ["saved after fit", "learning rate finder", "growing loader"])
def test_lightning_goes_on_as_with_ddp(case, first):
    for rank in first:
        assert_close(rank[case, "ours"], rank[case, "ddp"], atol=1e-6, rtol=0)
        assert rank[case, "ours"][1] >= 6


def test_max_steps_tells_a_strategy_the_length_in_lightning(first):
    assert_close(*(rank["max_steps"] for rank in first), atol=0, rtol=0)
    assert first[0]["max_steps"][1] == 7


def test_a_new_training_starts_from_the_weights_of_a_checkpoint_of_ddp(first):
    for rank in first:
        assert_close(*rank["weights of ddp"], atol=1e-5, rtol=0)


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_run_folder_has_losses_and_bytes(library, first, folder):
    run = RunView.read(folder / library / "diloco" / "manyhands-run")
    assert (run.status, run.strategy, run.problems, warnings_of(run)) == ("finished", "diloco", (), [])
    row = next(row for row in run.history if row["step"] == 3)
    assert row["train_loss"] > 0 < row["bytes"]
    if library != "accelerate":  # whose script logs its scores itself
        assert row["test_loss"] == pytest.approx(first[0][library, "diloco:period=2"][1]["score"], abs=1e-5)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("epoch", "give the period in steps"),
        ("batch size", "cannot train with `auto_find_batch_size`"),
        ("manual", "cannot train with manual optimization"),
        ("careless", "evaluate and export the model in `with accelerator.run.averaged():`"),
        ("optim", "use another `optim`"),
        ("modes", "cannot train with ScheduleFree, an optimizer with train() or eval()"),
        ("length", "give Trainer `max_steps`"),
        ("ema", "cannot train with EMAWeightAveraging"),
        ("swa", "cannot train with StochasticWeightAveraging"),
        ("of ddp", "lacks the workers' own states"),
        ("early", "give accelerator.prepare() the optimizer"),
        ("late", "must come before accelerator.run.finish()"),
        ("cpu", "on CPUs, give Accelerator `cpu=True`"),
        ("use_cpu", "on CPUs, give TrainingArguments `use_cpu=True`"),
    ],
)
def test_what_cannot_work_is_named(name, words, first):
    assert words in first[0]["said"][name]
