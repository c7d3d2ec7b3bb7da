"""A script on the emulated GPU. It is the second of its machine, and the script does not select it."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close

from allocations import counting_on_gpu
from emulated_gpu import emulated_gpu, old_driver
from manyhands import RunView, distribute

from .loops import batch, normed, sgd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_stays")]
STRATEGIES = ["diloco:period=3", "gossip", "all-reduce", "all-reduce:compression=top-k:0.1"]


def train(strategy, device, folder, gpu=None):
    """It loads other weights, saves and resumes. Returns the weights, and where each step has waited for the GPU."""
    model, other = normed().to(device), normed().to(device)
    optimizer, batches = sgd(model), [[part.to(device) for part in batch(number)] for number in range(8)]
    run, waits = distribute(model, optimizer, strategy, out=folder / "run"), []
    for number, (x, y) in enumerate(batches):
        before = gpu and gpu.waits.copy()
        optimizer.zero_grad()
        run.backward(F.cross_entropy(run.model(x), y))
        optimizer.step()
        waits.append(gpu and gpu.waits - before)
        if number == 3:
            model[0].weight.data.copy_(-other[0].weight)
        if number == 5:
            run.save(folder / "saved")
            run.load(folder / "saved")
    run.finish()
    return {name: tensor.cpu() for name, tensor in model.state_dict().items()}, waits


@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_gpu_gives_the_weights_of_the_processor_and_a_step_waits_for_it_once(strategy, index, tmp_path):
    expected, _ = train(strategy, "cpu", tmp_path / "cpu")
    with emulated_gpu("cuda", index) as gpu:
        weights, waits = train(strategy, gpu.device, tmp_path / "gpu", gpu)
    assert not gpu.faults
    assert_close(weights, expected, atol=1e-6, rtol=0)
    for step in (1, 2, 3, 7):  # DiLoCo exchanges in the second of these
        assert waits[step].total() <= (strategy != "all-reduce"), waits[step]
    losses = [RunView.read(tmp_path / name / "run").history[-1]["train_loss"] for name in ("cpu", "gpu")]
    assert losses[1] == pytest.approx(losses[0])


@pytest.mark.parametrize(
    "strategy", ["diloco:period=2,compression=e3m0", "diloco:period=2", "local-sgd:period=2,compression=int8"]
)
def test_offloaded_state_only_passes_through_the_gpu_in_chunks(strategy, tmp_path, monkeypatch):
    """Also when it is saved and loaded. The results have the same bits."""
    for path in (
        "updates.chunks.CHUNK",
        "updates.chunks.GPU_CHUNK",
        "updates.exchange.LONGEST_PART",
        "updates.exchange.PART_PER_WORKER",
        "scripts.distribute.steps.flat.GPU_PIECE",
        "scripts.distribute.steps.node.PIECE",
    ):
        monkeypatch.setattr(f"manyhands.{path}", 512)

    def peak_and_weights(name, strategy, **options):
        with counting_on_gpu() as (gpu, memory):
            torch.manual_seed(0)
            model = nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(4))).bfloat16().to(gpu.device)
            optimizer = sgd(model)
            with distribute(model, optimizer, strategy, **options) as run:
                for step in range(4):
                    optimizer.zero_grad()
                    run.backward(run.model(torch.ones(1, 128).bfloat16().to(gpu.device)).sum())
                    optimizer.step()
                    if step == 2 and strategy != "single":
                        run.save(tmp_path / name)
                        run.load(tmp_path / name)
            assert not gpu.faults
            return memory.peak / 2**16, [parameter.detach().cpu() for parameter in model.parameters()]

    least, _ = peak_and_weights("single", "single")
    most, expected = peak_and_weights("on the GPU", strategy)
    peak, weights = peak_and_weights("offloaded", strategy, offload=True)
    assert peak - least < 1 < 7.5 < most - least
    assert_close(weights, expected, atol=0, rtol=0)


def test_a_script_that_an_old_driver_leaves_on_the_cpu_is_told(caplog):
    with old_driver():
        model = normed().to("cuda" if torch.cuda.is_available() else "cpu")
        distribute(model, sgd(model), "all-reduce").finish()
    (warning,) = [line for line in caplog.messages if "driver" in line]
    assert warning.startswith("this machine can only train on the CPU, because the NVIDIA driver cannot start CUDA 13")
    assert "+cu126" in warning
