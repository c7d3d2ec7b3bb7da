"""The simulation hides communication only where real workers on several machines do."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from earlier import as_of_release
from manyhands import RunView, Specification, Task, lab, train
from manyhands.clusters.simulated.dry_run import dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.kernels import native
from manyhands.runs.folder import OPERATIONS, RunFolder
from manyhands.trainer.callback import Callback
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.trainer.options.cluster import Processes, Simulated

RUN = Specification(strategy="all-reduce", workers=2, batch_size=8, epochs=2, device="cpu", evaluate_early=False)


def task_of(width=600, activation=nn.ReLU):
    """With 600, the model has 420,000 weights, and the first of two buckets is ready early."""
    generator = torch.Generator().manual_seed(0)
    data = torch.randn(32, 90, generator=generator), torch.arange(32) % 4

    def model():
        return nn.Sequential(
            nn.Linear(90, width), activation(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 4)
        )

    return Task(model=model, train=data, test=data)


def hidden(specification, task):
    return lab.dry_run(specification, task=task).ledgers[0].hidden


def hidden_in(folder):
    return RunView.read(folder).ledger["nodes"][0]["seconds"]["hidden_communication"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "options", "hides"),
    [
        (task_of(), {}, False),
        (task_of(), {"strategy": "all-reduce:compression=eden:2"}, False),
        (task_of(), {"kernels": "torch"}, True),
        (task_of(), {"precision": "bf16"}, True),
        (task_of(activation=nn.Softsign), {}, True),
        (task_of(width=800), {}, True),
        (task_of(width=800), {"kernels": "native"}, False),
    ],
    ids=["small", "eden", "torch", "bf16", "no kernel", "large", "native"],
)
def test_a_prediction_hides_communication_if_the_kernels_of_real_workers_can(task, options, hides):
    try:
        native.library()
    except Exception:
        pytest.skip("the native kernels are not built")
    specification = replace(RUN, **options)
    real = lab.prepare(replace(specification, cluster=Processes()), task)
    kernels = "torch" if "precision" in options else kernels_for(real).name
    assert (kernels == "torch") == hides
    assert (hidden(specification, task) > 0) == hides


@pytest.mark.slow
def test_without_overlap_a_step_is_its_computing_and_the_whole_transfer():
    task = task_of()
    plain, behind = (lab.dry_run(replace(RUN, kernels=kernels), task=task) for kernels in ("auto", "torch"))
    ledger = plain.ledgers[0]
    assert ledger.exposed / 1e9 == pytest.approx(ledger.bytes_sent / 125e6, rel=0.02)
    assert ledger.compute == behind.ledgers[0].compute
    assert plain.seconds == pytest.approx((ledger.compute + ledger.exposed) / 1e9)
    assert plain.seconds > behind.seconds


@pytest.mark.slow
def test_a_gpu_and_a_measured_profile_have_their_own_kernels():
    task = task_of()
    assert hidden(replace(RUN, cluster=Simulated(profile="a100")), task) > 0
    assert hidden(replace(RUN, cluster=Simulated(profile="a100"), kernels="cuda-graph"), task) == 0
    measured = replace(DeviceProfile.load("nominal"), task="mine")
    assert dry_run(lab.outline(RUN, task), measured).ledgers[0].hidden > 0


class Stop(Callback):
    def on_evaluation(self, row):
        if row["completed"] == 1:
            raise KeyboardInterrupt


def stopped(task, out):
    with pytest.raises(KeyboardInterrupt):
        train(RUN, task=task, out=out, observer=Stop())
    return RunFolder(out)


@pytest.mark.slow
def test_the_times_do_not_depend_on_what_this_machine_computes_with(tmp_path, monkeypatch, operations):
    task = task_of()
    usual = RunFolder(train(RUN, task=task, out=tmp_path / "usual", quiet=True))
    assert hidden_in(usual.path) == 0
    means = [one for one in usual.read_json(OPERATIONS)["workers"]["2"]["operations"] if one[0] == "mean"]
    assert {lead for mean in means for _, lead in mean[2]} == {0}

    monkeypatch.setenv("MANYHANDS_PLAIN", "1")
    plain = stopped(task, tmp_path / "plain")
    train(RUN, task=task, out=plain.path, quiet=True)
    assert plain.read_run()["kernels"]["chosen"] == "torch"
    seconds = lab.dry_run(RUN, task=task).seconds
    assert plain.read_history()[-1]["seconds"] == usual.read_history()[-1]["seconds"] == seconds


@pytest.mark.slow
def test_a_run_from_before_the_correction_goes_on_with_a_warning(tmp_path, capsys):
    task = task_of()
    run = stopped(task, tmp_path / "run")
    as_of_release(run.path, "0.6.0")
    train(RUN, task=task, out=run.path, quiet=True)
    assert "now hides simulated communication only if" in capsys.readouterr().err
    assert hidden_in(run.path) == 0
