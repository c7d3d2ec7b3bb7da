"""A wrapped model trains, is saved and loads like the model itself."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import save
from torch import nn

import manyhands as mh
from earlier import as_of_release
from manyhands import lab
from manyhands.runs.folder import RunFolder
from manyhands.tasks.shapes import copy_of
from manyhands.tasks.wrappers import unwrapped

pytestmark = pytest.mark.slow

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA: dict[str, Any] = dict.fromkeys(("train", "test"), (X, (X[:, 0] > 0).long()))
RUN = mh.Specification(strategy="all-reduce", workers=2, epochs=2, batch_size=8, kernels="torch")
compiled: Any = partial(torch.compile, backend="eager")


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 2))


def parallel_network() -> nn.Module:
    return nn.DataParallel(network())


def weights(task: mh.Task, out: Path, **options: Any) -> dict[str, torch.Tensor]:
    return RunFolder(lab.train(replace(RUN, **options), task=task, out=out, quiet=True)).read_model()


@pytest.mark.parametrize("wrap", [compiled, nn.DataParallel, lambda model: compiled(nn.DataParallel(model))])
def test_a_wrapped_model_and_its_optimizer_give_the_plain_weights(wrap: Any, tmp_path: Path) -> None:
    model = network()
    plain, wrapped = (
        mh.Task(model=one, optimizer=torch.optim.Adam(one.parameters()), **DATA) for one in (model, wrap(model))
    )
    expected = weights(plain, tmp_path / "plain")
    torch.testing.assert_close(weights(wrapped, tmp_path / "wrapped"), expected)
    loaded = mh.load_model(tmp_path / "wrapped", task=wrapped).module.state_dict()
    assert loaded.keys() == wrap(model).state_dict().keys()
    torch.testing.assert_close(list(loaded.values()), [expected[name] for name in model.state_dict()])
    assert model._compiled_call_impl is None


def test_copies_stay_compiled() -> None:
    graphs = []
    model = unwrapped(compiled(network(), backend=lambda graph, _: graphs.append(graph) or graph))
    twin = copy_of(model)
    nn.init.zeros_(twin[2].weight)
    assert twin(X).equal(twin[2].bias.expand(32, 2))
    assert graphs


def test_a_step_may_name_the_inner_model(tmp_path: Path) -> None:
    task = mh.Task(
        model=parallel_network, step=lambda net, batch: F.cross_entropy(net.module(batch[0]), batch[1]), **DATA
    )
    torch.testing.assert_close(weights(task, tmp_path / "a"), weights(mh.Task(model=network, **DATA), tmp_path / "b"))


def test_a_stored_run_with_prefixes_still_loads_and_grows(tmp_path: Path) -> None:
    task, compare = (
        mh.Task(model=parallel_network, **DATA),
        partial(mh.compare, [RUN], out=tmp_path / "study", quiet=True),
    )
    (stored,) = compare(task=task).runs
    as_of_release(stored.folder, "0.5.0", lambda record: record["source"].update(model="with the wrapper"))
    state = {f"module.{name}": tensor.clone() for name, tensor in RunFolder(stored.folder).read_model().items()}
    (stored.folder / "model.safetensors").write_bytes(save(state))
    assert lab.evaluate(stored.folder, task=task).loss == pytest.approx(stored.history[-1]["test_loss"])
    assert [run.folder for run in compare(task=task, unchanged=True).runs] != [stored.folder], (
        "a study does not mix both forms"
    )
    loaded = mh.load_model(stored.folder, task=task).module
    assert loaded.module(X).equal(loaded(X))  # type: ignore[operator]
    assert not hasattr(loaded.module, "module")
    assert F.cross_entropy(loaded(X), DATA["test"][1]).item() == pytest.approx(stored.history[-1]["test_loss"])
    assert "0.weight" in weights(task, tmp_path / "next", pretrained=str(stored.folder))
    assert "0.weight" in weights(task, stored.folder, epochs=3)
