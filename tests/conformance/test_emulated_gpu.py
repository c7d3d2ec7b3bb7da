"""Simulations on an emulated GPU: nothing that a GPU refuses, and the same weights as on the processor."""

import re
from collections import ChainMap
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

import pytest
import torch
from scenarios import SCENARIOS, prepare
from table import Interrupt, Run, distance, specify, train
from toys import toy

from emulated_gpu import Graph, Kind, emulated_gpu
from manyhands import lab
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.runs.folder import RunFolder

ON_MPS = [
    *(("push-sum",), ("adasum",), ("secure aggregation",), ("clients with a proximal term",), ("fedavg privacy dp",)),
    *(("fedavg aggregation krum", "optimizer lamb"), ("fedavg aggregation clipped", "fedavg compression powersgd")),
    ("fedavg aggregation geometric-median",),
]
"""whatever uses float64, which MPS does not have, and some more"""
REPEATED = [
    *("all-reduce", "fedavg", "fedopt", "fedprox", "parameter-server", "all-reduce collective native"),
    *("all-reduce compression none", "fedavg compression none", "fedavg privacy none"),
    *(f"all-reduce compression {name}" for name in ("e3m0", "qsgd", "sign", "block-top-k")),
    *("push-sum", "adasum", "secure aggregation", "fedavg privacy dp", "fedper", "single", "local-sgd", "alone"),
]
"""other scenarios run all their code, or MPS does, which refuses more"""
FEW = {"workers": 3, "samples": 72}
"""for scenarios that need no majority against an attacker"""


def together(*patterns: str) -> list[tuple[str, ...]]:
    """Groups of scenarios, with one of each pattern. They set different options, so one run can try them all."""
    kinds = [[name for name in SCENARIOS if re.fullmatch(one, name) and name not in REPEATED] for one in patterns]
    return [tuple(filter(None, names)) for names in zip_longest(*kinds)]


ON_CUDA = [
    *together("fedavg aggregation .*", r"optimizer \S+", "partition .*"),
    *together("fedopt server_optimizer .*", "optimizer .*, dense"),
    *together("fedavg compression .*", "fault (?!crash).*"),
]
ON_CUDA += [(name,) for name in SCENARIOS if name not in REPEATED and not any(name in names for names in ON_CUDA)]


@pytest.mark.slow
@pytest.mark.usefixtures("examined_once")  # the tests below also examine their task while a GPU is there
@pytest.mark.parametrize(
    ("kind", "names"),
    [*(("cuda", names) for names in ON_CUDA), *(("mps", names) for names in ON_MPS)],
    ids=lambda value: value if isinstance(value, str) else " + ".join(value),
)
def test_a_gpu_gives_the_processors_weights(kind: Kind, names: tuple[str, ...], tmp_path: Path) -> None:
    is_robust = any(name.startswith(("fedavg aggregation", "fault", "buckets")) for name in names)
    specification, task = prepare(dict(ChainMap(*(SCENARIOS[name] for name in names), {} if is_robust else FEW)))
    expected = train(replace(specification, device="cpu"), task, tmp_path / "cpu")
    with emulated_gpu(kind) as gpu:
        found = train(replace(specification, device=kind), task, tmp_path / "gpu")
    assert not gpu.faults
    assert distance(expected.weights, found.weights) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "kind"),
    [("push-sum:compression=int8", "mps"), ("fedavg:compression=top-k:0.3", "cuda"), ("fedper", "cuda")],
)
def test_a_resumed_run_goes_on_on_the_gpu(strategy: str, kind: Kind, tmp_path: Path) -> None:
    """What strategies keep is back where it was: vectors on the GPU, and numbers on the processor."""
    options = {"strategy": strategy, "optimizer": OPTIMIZERS["adamw"](), "evaluate_every": 1}
    specification, task = prepare(options | FEW)
    expected = train(replace(specification, device="cpu"), task, tmp_path / "cpu")
    with emulated_gpu(kind) as gpu:
        with pytest.raises(KeyboardInterrupt):
            train(replace(specification, device=kind), task, tmp_path / "gpu", observer=Interrupt(2))
        found = Run(lab.resume(tmp_path / "gpu", task=task))
    assert not gpu.faults
    assert distance(expected.weights, found.weights) < 1e-5


@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_a_run_goes_on_without_its_gpu_and_says_so(tmp_path: Path) -> None:
    specification, task = prepare({"evaluate_every": 1})
    expected = train(replace(specification, device="cpu"), task, tmp_path / "cpu")
    with emulated_gpu(), pytest.raises(KeyboardInterrupt):
        train(replace(specification, device="cuda"), task, tmp_path / "gpu", observer=Interrupt(2))
    found = Run(lab.resume(tmp_path / "gpu", task=task))
    record = RunFolder(found.folder).read_run()
    assert record["device"]["chosen"] == "cpu"
    assert record["kernels"]["chosen"] != "cuda-graph"
    assert distance(expected.weights, found.weights) < 1e-5


@pytest.mark.slow
@pytest.mark.fails_a_trial
def test_the_record_says_that_a_run_has_given_up_its_graphs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Graph, "replay", lambda graph: None)
    specification, task = specify("all-reduce", 2, epochs=1, kernels="cuda-graph", device="cuda"), toy(samples=64)
    with emulated_gpu():
        kernels = RunFolder(train(specification, task, tmp_path).folder).read_run()["kernels"]
    assert kernels["chosen"] == "torch"
    assert kernels["why"].startswith("training steps are not recorded for the GPU")


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["auto", "bf16"])
def test_other_precisions_work_on_a_gpu(precision: str, tmp_path: Path) -> None:
    specification, task = prepare({"precision": precision})
    with emulated_gpu() as gpu:
        run = train(replace(specification, device="cuda"), task, tmp_path / "gpu")
        assert 0 <= lab.evaluate(run.folder, task=task).accuracy <= 1
    assert not gpu.faults


def test_the_emulation_notes_what_a_gpu_refuses() -> None:
    with emulated_gpu("mps") as gpu:
        there, here = torch.ones(3, device="mps"), torch.ones(3)
        assert (there + torch.tensor(1.0)).cpu().numpy().tolist() == [2, 2, 2]
        torch.rand(3, device="mps", generator=torch.Generator("mps").manual_seed(4))
        assert not gpu.faults
        assert (there.device.type, there.is_mps, there.is_cuda, there.is_meta) == ("mps", True, False, False)
        refused = (
            *(lambda: there.numpy(), lambda: there + here, lambda: there.double()),
            lambda: torch.rand(3, device="mps", generator=torch.Generator().manual_seed(5)),
            lambda: torch.rand(3, generator=torch.Generator("mps").manual_seed(6)),
            lambda: here.to("mps", non_blocking=True),
        )
        for number, action in enumerate(refused, 1):
            action()
            assert gpu.faults.total() == number


def test_the_emulation_leaves_nothing_behind() -> None:
    def world() -> tuple[object, ...]:
        return (
            *(torch.cuda.is_available(), torch.accelerator.is_available(), torch.accelerator.current_accelerator()),
            *(torch.backends.mps.is_available(), torch.Generator, type(torch.ones(1)), len(vars(torch.mps))),
            torch.overrides._get_current_function_mode_stack(),
            torch.utils._python_dispatch._get_current_dispatch_mode_stack(),
        )

    before = world()
    with emulated_gpu():
        assert world() != before
    assert world() == before
