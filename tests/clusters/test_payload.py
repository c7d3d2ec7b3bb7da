import importlib
import pickle
import sys
import threading
from functools import cache, cached_property
from multiprocessing import Pipe
from multiprocessing.reduction import ForkingPickler
from types import SimpleNamespace
from typing import Any

import cloudpickle
import pytest
import torch
from torch import nn

from manyhands.clusters.payload import MOST_SHARED, Payload
from manyhands.clusters.simulated.executors import helpers
from manyhands.utils.errors import UserError


def sent(value: Any) -> Any:
    return pickle.loads(ForkingPickler.dumps(Payload.of(value))).open()


@pytest.mark.slow
def test_large_tensors_are_shared_and_small_ones_copied() -> None:
    large, small = torch.zeros(1000, 100), torch.zeros(3)
    rows, closure, copy = sent((list(large), lambda: large, small))
    large += 1
    small += 1
    assert (float(rows[999][0]), float(closure()[0, 0]), float(copy[0])) == (1, 1, 0)
    assert len(Payload.of(list(large)).memory) == 1


def test_there_are_not_more_shared_tensors_than_a_process_can_be_given() -> None:
    tensors = [torch.zeros(2**14 + size) for size in range(300)]
    shared = [not isinstance(memory, bytes) for memory in Payload.of(tensors).memory]
    assert shared == [False] * (300 - MOST_SHARED) + [True] * MOST_SHARED


def test_tensors_of_all_kinds_arrive_as_they_are() -> None:
    base = torch.arange(12.0).view(3, 4)
    tensors = [base, base.T[1:], base.bfloat16(), base > 3, torch.empty(0, 2), base.to_sparse(), torch.tensor(7)]
    found = sent(tensors)
    torch.testing.assert_close(found, tensors, rtol=0, atol=0)
    found[0].zero_()
    assert not found[1].any(), "a view stays a view"
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2, device="meta"))
    model[0].bias = model[1].bias
    copy = sent(model)
    assert copy[0].bias is copy[1].bias
    assert [(p.requires_grad, p.device) for p in copy.parameters()] == [
        (p.requires_grad, p.device) for p in model.parameters()
    ]


def test_local_classes_and_cached_functions() -> None:
    @cache
    def factorial(number: int) -> int:
        return number * factorial(number - 1) if number else 1

    class Local:
        @cached_property
        def value(self) -> int:
            return factorial(4)

    assert sent(Local()).value == 24


@pytest.mark.slow
def test_what_cannot_be_sent_is_named() -> None:
    lock, model = threading.Lock(), nn.Linear(2, 2)
    model.extras = {"locks": [lock]}  # type: ignore[assignment]
    for value, name in (
        (model, "Linear.extras, an object of type lock,"),
        (lambda: lock, r"the variable lock of <lambda> \(.*test_payload.py, line \d+\), an object of type lock,"),
        (SimpleNamespace(items=(one for one in "ab")), "SimpleNamespace.items, an object of type generator,"),
        ([lock], "an object of type lock"),
    ):
        with pytest.raises(UserError, match=f"^{name} cannot be sent to other processes") as refusal:
            Payload.of(value)
        assert "\n" not in str(refusal.value)


def test_helpers_of_a_simulation_get_what_pickle_cannot_send() -> None:
    near, far = Pipe()
    with near, far:
        helpers._send(near, (lambda x: 2 * x, torch.ones(2, dtype=torch.bfloat16)))
        function, tensor = helpers._receive(far)
    assert torch.equal(function(tensor), torch.full((2,), 2, dtype=torch.bfloat16))


@pytest.mark.slow
def test_a_module_that_another_folder_hides_arrives_itself(tmp_path, monkeypatch):
    for folder in ("mine", "other"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "namesake.py").write_text(f"def whose():\n    return {folder!r}\n")
    monkeypatch.syspath_prepend(tmp_path / "mine")
    whose = importlib.import_module("namesake").whose
    monkeypatch.syspath_prepend(tmp_path / "other")  # as loading a task from there does
    payload = Payload.of(whose)
    cloudpickle.unregister_pickle_by_value(sys.modules.pop("namesake"))  # a new process has not imported it
    assert payload.open()() == "mine"
