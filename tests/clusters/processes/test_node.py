"""What a node on processes does in each call, with a clock that the test sets and a cluster that only takes time."""

from collections.abc import Awaitable, Callable
from functools import partial
from inspect import isfunction
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

from manyhands import lab
from manyhands.clusters.processes import account as module
from manyhands.clusters.processes import connected_node as node_module
from manyhands.clusters.processes.account import Stopwatch
from manyhands.clusters.processes.node import ProcessNode
from manyhands.clusters.processes.wire import Kind, MessageHeader
from manyhands.learner.loss import Objective
from manyhands.nodes.cluster_calls import ClusterCalls
from manyhands.strategies import LocalSGD
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime

CALLS: dict[str, Callable[[ProcessNode], Awaitable[Any]]] = {
    "_gradient": lambda node: node.gradient(node.next_batch()),
    "_overlapped_mean_gradient": lambda node: node._overlapped_mean_gradient(node.next_batch()),
    "_load": lambda node: node.load(node.next_batch()),
    "_train": lambda node: node._train([node.next_batch()], Objective(), None),
    "halt": lambda node: node.halt([1], job=0),
    "send": lambda node: node.send(1, torch.ones(2)),
    "ask": lambda node: node.ask([1]),
    "_next_message": lambda node: node._next_message(1),
    "poll": lambda node: node.poll(),
    "next_number": lambda node: node.next_number(0, 1),
    "all_reduce": lambda node: node.all_reduce(torch.ones(2)),
    "now": lambda node: node.now(),
    "sleep": lambda node: node.sleep(1.0),
    "_end_round": lambda node: node._end_round(),
}


class Clock:
    now = 0

    def perf_counter_ns(self) -> int:
        return self.now

    def work(self, *_: Any, result: Any = None, **__: Any) -> Any:
        """Stands for something that takes 10 ns."""
        self.now += 10
        return result


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(node_module, "time", SimpleNamespace(sleep=clock.work))
    monkeypatch.setattr(dist, "all_reduce", clock.work)
    return clock


@pytest.fixture
def node(clock: Clock) -> ProcessNode:
    """One of two workers. Its peer has sent a message."""
    specification = Specification(
        task="mnist-mini/logistic", strategy=LocalSGD(), workers=2, samples=64, cluster=Processes()
    )
    runtime = Runtime(lab.prepare(specification))

    def takes_time(**results: Any) -> SimpleNamespace:
        return SimpleNamespace(**{name: partial(clock.work, result=result) for name, result in results.items()})

    learner = takes_time(gradient=(torch.ones(2), 1.0), train=[1.0])
    learner.device, learner.loader = runtime.device, takes_time(tensors=())
    header = MessageHeader(Kind.DATA, 1, 0.0, 0, ())
    links = SimpleNamespace(
        channel=takes_time(halt=None, announced=1, next_number=0, until_halted=[]),
        wire=takes_time(send=8, receive_header=header, receive_tensors=(), ask=None, arriving=None),
        group_for=lambda ranks, tensor: None,
    )
    kind = partial(
        ProcessNode,
        learner=learner,
        links=links,
        watch=Stopwatch(SimpleNamespace()),
        # These two book their own time.
        ddp=SimpleNamespace(mean_gradient=lambda batch: torch.ones(2)),
        rounds_end=SimpleNamespace(end_round=lambda: None, leave_notice=lambda: None),
    )
    return runtime.make_nodes(runtime.make_learner(), kind)(0)


def carry_out(call: Any) -> None:
    with pytest.raises(StopIteration):
        call.send(None)


def test_the_table_has_every_call_that_a_cluster_must_implement() -> None:
    methods = {name: method for name, method in vars(ClusterCalls).items() if isfunction(method)}
    assert {name for name, own in methods.items() if "NotImplementedError" in own.__code__.co_names} <= CALLS.keys()


@pytest.mark.parametrize("name", CALLS)
def test_a_call_books_the_strategys_arithmetic_and_then_its_own_time(
    name: str, node: ProcessNode, clock: Clock
) -> None:
    clock.now += 100
    carry_out(CALLS[name](node))
    account = node.timer
    span = node.account.trace.spans[0]
    assert (span.kind, span.name, span.start, span.end) == ("compute", "vector arithmetic", 0, 100)
    assert account.booked == clock.now, "the rest would count as arithmetic in the next call"


def test_halting_nobody_does_nothing(node: ProcessNode, clock: Clock) -> None:
    clock.now += 100
    carry_out(node.halt([], job=0))
    assert clock.now == 100
    assert not node.account.trace.spans
