"""Checkpoints of a single worker: damaged files, and the advice that test_advice.py does not follow."""

import shutil
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import nn

from manyhands import Strategy, UserError
from manyhands.runs import migrations

from ..loops import batch, start, step

pytestmark = pytest.mark.usefixtures("nothing_stays")
DILOCO = "diloco:period=3"


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 6).requires_grad_(False), nn.Linear(6, 3))


def train(run, optimizer, numbers):
    for number in numbers:
        step(run, optimizer, *batch(number))


def finished(run, optimizer, first):
    train(run, optimizer, range(first, 4))
    run.finish()
    return nn.utils.parameters_to_vector(run.model.parameters())


def save(folder, state=None):
    """After the first and the second step; returns the two files."""
    run, optimizer = start(DILOCO, network())
    try:
        for number in range(2):
            train(run, optimizer, [number])
            run.save(folder, state)
    finally:
        run.finish()
    return sorted(folder.iterdir())


def assert_continues(folder, first=2, state=None):
    """From this step to the weights of a script without checkpoints."""
    run, optimizer = start(DILOCO, network())
    assert run.load(folder, state) == first
    assert finished(run, optimizer, first).equal(finished(*start(DILOCO, network()), 0))


def refusal(call, *arguments):
    with pytest.raises(UserError) as raised:
        call(*arguments)
    return str(raised.value)


def load(folder, strategy=DILOCO, seed=0):
    run, _ = start(strategy, network(seed))
    try:
        run.load(folder)
    finally:
        run.finish()


def flip_a_bit_of_the_weights(file):
    weights = torch.load(file)["run"]["workers"][0]["weights"][0].numpy().tobytes()
    file.write_bytes(file.read_bytes().replace(weights, bytes([weights[0] ^ 1]) + weights[1:]))


@pytest.mark.parametrize("damage", [flip_a_bit_of_the_weights, partial(torch.save, {})], ids=["bit", "other content"])
def test_a_file_that_torch_would_load_may_be_damaged(damage, tmp_path, capsys):
    damage(save(tmp_path)[1])
    assert_continues(tmp_path, first=1)
    assert "continues from the checkpoint before it" in capsys.readouterr().err


def test_files_without_checksums_are_not_damaged(tmp_path):
    torch.serialization.set_crc32_options(False)
    try:
        save(tmp_path)
    finally:
        torch.serialization.set_crc32_options(True)
    assert_continues(tmp_path)


def test_a_save_into_an_emptied_folder_stays(tmp_path):
    run, optimizer = start(DILOCO, network())
    train(run, optimizer, range(2))
    for _ in range(2):  # the numbers get ahead of the steps
        run.save(tmp_path)
    shutil.rmtree(tmp_path)
    run.save(tmp_path)
    run.finish()
    assert_continues(tmp_path)


# ---- formats


def raise_the_format(monkeypatch, steps):
    monkeypatch.setitem(migrations.STEPS, migrations.FORMAT, steps)
    monkeypatch.setattr(migrations, "FORMAT", migrations.FORMAT + 1)


def renaming(old, new):
    return lambda content: {new if key == old else key: value for key, value in content.items()}


def test_a_file_and_the_state_in_it_are_migrated(tmp_path, monkeypatch):
    file = save(tmp_path)[1]
    content = renaming("objects", "extras")(torch.load(file))
    torch.save(content | {"run": renaming("workers", "ranks")(content["run"])}, file)
    steps = {"rank file": [renaming("extras", "objects")], "script state": [renaming("ranks", "workers")]}
    raise_the_format(monkeypatch, steps)
    assert_continues(tmp_path)


def test_a_state_dict_is_migrated(monkeypatch):
    def rename_in_worker(old, new, state):
        return state | {"workers": {0: renaming(old, new)(state["workers"][0])}}

    run, optimizer = start(DILOCO, network())
    train(run, optimizer, range(2))
    state = rename_in_worker("weights", "vectors", run.state_dict())
    expected = finished(run, optimizer, 2)
    raise_the_format(monkeypatch, {"script state": [partial(rename_in_worker, "vectors", "weights")]})
    run, optimizer = start(DILOCO, network())
    run.load_state_dict(state)
    assert finished(run, optimizer, 2).equal(expected)


def test_a_newer_file_with_other_fields_does_not_count_as_damaged(tmp_path):
    files = save(tmp_path)
    torch.save({"format": migrations.FORMAT + 1}, files[1])
    assert "update manyhands" in refusal(load, tmp_path)
    assert sorted(tmp_path.iterdir()) == files


# ---- advice


def test_use_the_same_strategy_and_frozen_weights_or_start_anew(tmp_path):
    _, newer = save(tmp_path)
    assert f"use the same, or start a new training without {newer}" in refusal(load, tmp_path, "gossip")
    assert "make the model with the same seed" in refusal(load, tmp_path, DILOCO, 1)
    assert_continues(tmp_path)


def test_update_for_a_newer_checkpoint(tmp_path, monkeypatch):
    save(tmp_path)
    with monkeypatch.context() as older_version:
        older_version.setattr(migrations, "FORMAT", migrations.FORMAT - 1)
        assert "update manyhands" in refusal(load, tmp_path)
    assert_continues(tmp_path)


def test_convert_a_tensor_to_a_number(tmp_path):
    best = torch.tensor(0.5)
    assert "convert it to a number" in refusal(save, tmp_path, {"best": best})
    save(tmp_path, {"best": float(best)})
    assert_continues(tmp_path, state=(state := {"best": 0}))
    assert state == {"best": 0.5}


def test_load_only_the_model_and_the_optimizer_for_another_strategy():
    run, optimizer = start(DILOCO, model := network())
    train(run, optimizer, range(2))
    other, other_optimizer = start("all-reduce", other_model := network())
    assert "load only your model and optimizer" in refusal(other.load_state_dict, run.state_dict())
    other_model.load_state_dict(model.state_dict())
    other_optimizer.load_state_dict(optimizer.state_dict())
    assert finished(other, other_optimizer, 2).equal(finished(*start("all-reduce", network()), 0))


@dataclass(frozen=True, kw_only=True)
class ShrinksOnce(Strategy):
    """Changes its state at the start of its second step, so the first has not shown that it needs a copy."""

    async def worker(self, node):
        factor = node.kept("factor", torch.ones(1))
        async for samples in node.batches():
            if samples.step == 1:
                node.parameters.mul_(factor.mul_(0.5))
            await node.learn(samples)


def test_save_right_after_a_step_that_cannot_be_repeated(tmp_path):
    run, optimizer = start(ShrinksOnce(), network())
    train(run, optimizer, [0])
    optimizer.zero_grad()
    x, y = batch(1)
    nn.functional.cross_entropy(run.model(x), y).backward()
    assert "save right after optimizer.step()" in refusal(run.save, tmp_path)
    optimizer.step()
    run.save(tmp_path)
    expected = finished(run, optimizer, 2)
    run, optimizer = start(ShrinksOnce(), network())
    assert finished(run, optimizer, run.load(tmp_path)).equal(expected)
