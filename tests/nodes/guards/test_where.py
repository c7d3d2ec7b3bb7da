"""Error messages name the line at which a strategy waits."""

from contextlib import closing
from pathlib import Path
from types import coroutine

import pytest
import torch

from manyhands import strategies
from manyhands.nodes import collectives
from manyhands.nodes.guards.where import waits_at


class Silent:
    """A node whose peers send nothing."""

    rank, workers = 1, range(2)

    async def send(self, to, tensor):
        pass

    @coroutine
    def receive(self, source):
        yield

    async def rounds(self):
        await self.receive(0)
        yield 0


async def directly(node):
    await node.receive(0)  # directly


async def in_a_helper(node):
    await directly(node)


async def in_the_package(node):
    await collectives.all_gather(node, torch.zeros(1))  # in the package


async def in_a_loop(node):
    async for _ in node.rounds():  # in a loop
        pass


async def in_torch(node):
    torch.nn.Linear(2, 2)(torch.zeros(3))  # in torch


async def in_a_context(node):
    with closing(None):  # in a context
        pass


def line(mark):
    """The line of this file that ends with a mark."""
    lines = Path(__file__).read_text().splitlines()
    (number,) = [number for number, text in enumerate(lines, 1) if text.endswith(f"  # {mark}")]
    return f"test_where.py:{number}"


@pytest.mark.parametrize(
    ("strategy", "mark"),
    [
        (directly, "directly"),
        (in_a_helper, "directly"),
        (in_the_package, "in the package"),
        (in_a_loop, "in a loop"),
    ],
)
def test_a_suspended_strategy_waits_at_its_own_innermost_line(strategy, mark):
    process = strategy(Silent())
    process.send(None)
    assert waits_at(process) == line(mark)
    process.close()


@pytest.mark.parametrize(
    ("strategy", "mark"),
    [(in_the_package, "in the package"), (in_torch, "in torch"), (in_a_context, "in a context")],
)
def test_an_error_names_the_line_of_the_strategy_that_led_to_it(strategy, mark):
    with pytest.raises((AttributeError, RuntimeError)) as raised:
        strategy(None).send(None)
    assert waits_at(raised.value) == line(mark)


def test_a_strategy_of_the_package_is_named_too():
    file = Path(strategies.__file__).with_name("gossip.py")
    names = {}
    exec(compile("async def worker(node):\n    await node.receive(0)", str(file), "exec"), names)
    process = names["worker"](Silent())
    process.send(None)
    assert waits_at(process) == "gossip.py:2"
    process.close()
