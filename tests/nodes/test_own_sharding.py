"""Strategies of your own that compute block by block, start operations early, or only answer requests."""

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import manyhands as mh
from manyhands.learner.parallel.share_trial import try_own_shares
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.strategies import DividedModel
from own_methods.sharding.buckets import Buckets
from own_methods.sharding.combined import Combined
from own_methods.sharding.pipeline import OneFOneB
from own_methods.sharding.split import Split
from own_methods.sharding.zero1 import Zero1
from own_methods.sharding.zero3 import Zero3

pytestmark = pytest.mark.slow

INPUTS, TARGETS = torch.randn(24, 5, generator=torch.Generator().manual_seed(0)), torch.arange(24) % 3
STEPS, LR = 2, 0.3


def dense_layers(widths: tuple[int, ...] = (5, 7, 6, 9, 6, 3)) -> nn.Sequential:
    torch.manual_seed(1)
    layers = [(nn.Tanh(), nn.Linear(*pair)) for pair in pairwise(widths)]
    return nn.Sequential(*[layer for pair in layers for layer in pair])


def train(strategy: Any, folder: Path, model: nn.Module | None = None, loss: Any = None, **options: Any) -> Any:
    """Train with all samples in each step."""
    task = mh.Task(model=model or dense_layers(), train=(INPUTS, TARGETS), test=(INPUTS, TARGETS), loss=loss)
    usual = {"workers": 2, "total_batch": 24, "epochs": STEPS, "lr": LR, "optimizer": SGD(), "kernels": "torch"}
    specification = mh.Specification(strategy=strategy, schedule="constant", **usual | options)
    run = mh.train(specification, task=task, out=folder, quiet=True)
    return run, mh.load_model(run, task=task).module.state_dict()


def plain_loop(model: nn.Module, clip: float = 1e9, loss: Any = F.cross_entropy) -> dict[str, Tensor]:
    optimizer = torch.optim.SGD(model.parameters(), LR)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(model(INPUTS), TARGETS).backward()
        nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
    return model.state_dict()


class Prefetching(DividedModel):
    """Keeps all operations under way at once, changes what it has sent, and waits in another order."""

    shards_weights = True

    async def worker(self, node: Any) -> None:
        model = node.model_part
        async for batch in node.batches():
            shards = [node.parameters[model.shard(block)] for block in model.blocks]
            gathers = [await node.start_all_gather(shards[block], model.shard_sizes(block)) for block in model.blocks]
            for block in reversed(model.blocks):
                model.hold_weights(block, await gathers[block].wait())
            for part in model.micro_batches(batch, 2):
                values, targets = await model.load(part)
                for block in model.blocks:
                    values = await model.forward(block, part, values)
                gradient = model.loss_gradient(part, values, targets)
                for block in reversed(model.blocks):
                    gradient = await model.backward(block, part, gradient)
            whole = await model.take_gradient()
            started = [await node.start_reduce_scatter(piece) for piece in whole.split(model.sizes)]
            whole.zero_()
            node.step(await model.clip(torch.cat([await pending.wait() for pending in started])))


class ByHand(DividedModel):
    """Changes its shards without ``node.step``, which would free the gathered weights."""

    shards_weights = True

    async def worker(self, node: Any) -> None:
        model = node.model_part
        async for batch in node.batches():
            values, targets = await model.load(batch)
            for block in model.blocks:
                await model.gather_weights(block)
                values = await model.forward(block, batch, values)
            gradient = model.loss_gradient(batch, values, targets)
            for block in reversed(model.blocks):
                gradient = await model.backward(block, batch, gradient)
            shards = [await node.reduce_scatter(await model.take_gradient(block)) for block in model.blocks]
            node.parameters.sub_(await model.clip(torch.cat(shards)), alpha=node.lr)
            node.applied("optimizer")


class ChangingResults(mh.Strategy):
    """Changes in place what each collective operation returns, as it may on real processes."""

    async def worker(self, node: Any) -> None:
        async for batch in node.batches():
            one, started = torch.ones(1), await node.start_all_gather(torch.ones(1))
            results = [await node.all_reduce(one), await node.mean(one), (await node.all_gather(one)).pop()]
            results += [(await started.wait()).pop(), await (await node.start_all_reduce(one)).wait()]
            assert [float(result.mul_(2)) for result in results] == [2] * 5
            assert not any(map(len, await node.all_gather(one[:0])))
            node.step((await node.mean_gradient(batch)).mul_(2) / 2)


@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        (ByHand(), {}),
        (ChangingResults(), {}),
        (Buckets(bucket_bytes=300), {"workers": 3}),
        (Zero1(), {"workers": 3}),
        (Zero3(), {"workers": 3}),
        (Zero3(), {"workers": 1}),
        (Prefetching(), {"workers": 3}),
        (Prefetching(), {"cluster": "processes"}),
        (OneFOneB(), {"workers": 3}),
        (Split(), {"workers": 3}),
        (Combined(), {"workers": 4, "mesh": "data=2,tensor=2"}),
    ],
    ids=str,
)
def test_own_sharding_trains_as_a_plain_loop(strategy: Any, options: dict[str, Any], tmp_path: Path) -> None:
    _, weights = train(strategy, tmp_path, optimizer=SGD(clip_norm=0.05), **options)
    torch.testing.assert_close(weights, plain_loop(dense_layers(), clip=0.05))


def test_micro_batches_count_by_their_class_weights(tmp_path: Path) -> None:
    loss = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0, 9.0]))
    _, weights = train(OneFOneB(), tmp_path, loss=loss, total_batch=24, seed=2)
    torch.testing.assert_close(weights, plain_loop(dense_layers(), loss=loss))


def test_buckets_overlap_and_their_size_has_an_optimum(tmp_path: Path) -> None:
    """Small buckets pay a latency each, and a single one waits for the whole backward pass."""
    model, cluster = dense_layers((5, *[48] * 16, 3)), "simulated:bandwidth=2Gbit/s,latency=20us"
    runs = [
        train(Buckets(bucket_bytes=size), tmp_path / str(size), model, cluster=cluster, epochs=1)[0]
        for size in (1, 40_000, 10**9)
    ]
    each_block, middle, single = (RunFolder(run).read_history()[-1]["seconds"] for run in runs)
    assert middle < 0.95 * min(each_block, single)


# ---- Mistakes


async def passes(model: Any, batch: Any, backward: bool = True) -> Any:
    values, targets = await model.load(batch)
    for block in model.blocks:
        await model.gather_weights(block)
        values = await model.forward(block, batch, values)
    gradient = model.loss_gradient(batch, values, targets)
    for block in reversed(model.blocks if backward else ()):
        gradient = await model.backward(block, batch, gradient)
    return gradient


async def freed_block(node: Any, model: Any, batch: Any) -> None:
    gradient = await passes(model, batch, backward=False)
    model.free_weights(4)
    await model.backward(4, batch, gradient)


async def weights_from_before_the_step(node: Any, model: Any, batch: Any) -> None:
    await passes(model, batch)
    node.step(await model.clip(model.no_gradient()))
    await model.forward(0, batch, INPUTS)


async def never_waits(node: Any, model: Any, batch: Any) -> None:
    await node.start_all_reduce(torch.ones(3))


async def steps_with_the_handle(node: Any, model: Any, batch: Any) -> None:
    node.step(await node.start_all_reduce(torch.ones(3)))


async def lacks_await(node: Any, model: Any, batch: Any) -> None:
    model.gather_weights(0)
    await model.load(batch)


async def steps_with_whole_gradient(node: Any, model: Any, batch: Any) -> None:
    await passes(model, batch)
    node.step(await model.take_gradient())


async def wrong_shape(node: Any, model: Any, batch: Any) -> None:
    await model.backward(4, batch, (await passes(model, batch, backward=False))[:1])


async def backward_from_the_first(node: Any, model: Any, batch: Any) -> None:
    await model.backward(0, batch, await passes(model, batch, backward=False))


async def backward_twice(node: Any, model: Any, batch: Any) -> None:
    await model.backward(4, batch, await passes(model, batch))


async def steps_too_early(node: Any, model: Any, batch: Any) -> None:
    await passes(model, batch, backward=False)
    node.step(await model.clip(model.no_gradient()))


async def takes_no_gradient(node: Any, model: Any, batch: Any) -> None:
    await model.take_gradient(1)


async def forgets_to_clip(node: Any, model: Any, batch: Any) -> None:
    node.step(model.no_gradient())


async def prefetches_across_the_step(node: Any, model: Any, batch: Any) -> None:
    await model.prefetch_weights(0)
    node.step(await model.clip(model.no_gradient()))


async def holds_only_its_shard(node: Any, model: Any, batch: Any) -> None:
    model.hold_weights(0, [node.parameters[model.shard(0)]])


async def other_order_at_each_worker(node: Any, model: Any, batch: Any) -> None:
    await (await node.start_all_reduce(torch.ones(3 + node.rank))).wait()


MISTAKES: dict[Callable[..., Any], str] = {
    freed_block: r"model_part.backward at test_own_sharding.py:\d+ needs the weights of block 4, which are not here",
    weights_from_before_the_step: "needs the weights of block 0.* again after free_weights or a step",
    never_waits: r"node.start_all_reduce at test_own_sharding.py:\d+ has no wait before the epoch ends",
    steps_with_the_handle: r"an operation that is under way: await its wait\(\)",
    lacks_await: r"model_part.gather_weights at \S+ has never run: write await",
    steps_with_whole_gradient: r"each of the 118 parameters that this worker owns, but it got .* \[234\]",
    wrong_shape: r"outputs of block 4, of the shape \[12, 3\], but it got a tensor of the shape \[1, 3\]",
    backward_from_the_first: "computes block 0 before block 1: go from last to first",
    backward_twice: "finds no forward pass of micro-batch 0 in block 4",
    steps_too_early: "comes before the backward pass of micro-batch 0 in block 0",
    takes_no_gradient: "finds no gradient of block 1",
    forgets_to_clip: "needs the norm of the whole model's gradient",
    prefetches_across_the_step: r"changes the weights that prefetch_weights\(0\) has sent",
    holds_only_its_shard: "the 42 weights of block 0, but it got 21",
    other_order_at_each_worker: r"worker 0 calls an all-reduce of the shape \[3\], but worker 1 .* \[4\]",
}


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_gets_one_line(mistake: Callable[..., Any], tmp_path: Path) -> None:
    class Mistaken(DividedModel):
        shards_weights = True

        async def worker(self, node: Any) -> None:
            async for batch in node.batches():
                await mistake(node, node.model_part, batch)

    with pytest.raises(mh.RunError, match=MISTAKES[mistake]) as caught:
        train(Mistaken(), tmp_path, optimizer=SGD(clip_norm=1))
    assert "\n" not in str(caught.value)


# ---- Shares of your own


class Pair(nn.Module):
    """``bias`` makes a part's last bias from the whole one, the part's place and the number of parts."""

    def __init__(self, bias: Callable[[Tensor, int, int], Tensor | None], hidden: int = 8) -> None:
        super().__init__()
        self.up, self.down, self.part_bias = nn.Linear(5, hidden), nn.Linear(hidden, 3), bias
        nn.init.zeros_(self.down.bias)  # so that the first outputs hide a mistake

    def forward(self, inputs: Tensor) -> Tensor:
        return self.down(self.up(inputs).tanh())

    def share(self, place: int, ways: int) -> nn.Module:
        part, bias = Pair(self.part_bias), self.part_bias(self.down.bias, place, ways)
        part.up.weight = nn.Parameter(self.up.weight.tensor_split(ways)[place])
        part.up.bias = nn.Parameter(self.up.bias.tensor_split(ways)[place])
        part.down.weight = nn.Parameter(self.down.weight.tensor_split(ways, 1)[place])
        part.down.bias = None if bias is None else nn.Parameter(bias)
        return part


def only_first(bias: Tensor, place: int, ways: int) -> Tensor | None:
    return None if place else bias


def test_a_right_share_trains_as_a_plain_loop(tmp_path: Path) -> None:
    model = nn.Sequential(Pair(only_first))
    _, weights = train("tensor-parallel", tmp_path, model, workers=3)
    torch.testing.assert_close(weights, plain_loop(model))


class Unusual(nn.Module):
    """It has no biases, and its parts have a layer that they never use. ``always``: dropout also in evaluations."""

    def __init__(self, always: bool) -> None:
        super().__init__()
        self.up, self.down, self.always = nn.Linear(5, 8, bias=False), nn.Linear(8, 3, bias=False), always
        self.unused = nn.Linear(2, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.down(F.dropout(self.up(inputs).relu(), 0.5, self.always or self.training))

    def share(self, place: int, ways: int) -> nn.Module:
        part = Unusual(self.always)
        part.up.weight = nn.Parameter(self.up.weight.tensor_split(ways)[place])
        part.down.weight = nn.Parameter(self.down.weight.tensor_split(ways, 1)[place])
        return part


@pytest.mark.parametrize("always", [False, True])
def test_an_unusual_share_is_not_refused(always: bool) -> None:
    model = nn.Sequential(Unusual(always))
    try_own_shares(mh.Task(model=model, train=(INPUTS, TARGETS), test=(INPUTS, TARGETS)), model, 3)


@pytest.mark.parametrize(
    ("bias", "problem"),
    [
        (lambda bias, place, ways: bias, "the outputs of its parts do not add up"),
        (lambda bias, place, ways: bias / ways, "after one step, 'down.bias' of part 0 differs"),
        (lambda bias, place, ways: bias * (place == 0), "after one step, 'down.bias' of part 1 differs"),
    ],
    ids=["whole at each", "divided", "zeros that learn"],
)
def test_a_wrong_share_is_refused(bias: Any, problem: str, tmp_path: Path) -> None:
    with pytest.raises(mh.UserError, match=f"Pair.share is wrong for 2 workers: {problem}"):
        train("tensor-parallel", tmp_path, nn.Sequential(Pair(bias)))


# ---- A server that only answers


class PullAndPush(mh.Strategy):
    """A worker that has pushed gets its next weights only after the step."""

    servers = 1

    async def worker(self, node: Any) -> None:
        async for batch in node.batches():
            await node.send(node.server)
            (node.weights,) = await node.receive(node.server)
            await node.send(node.server, await node.gradient(batch))

    async def server(self, node: Any) -> None:
        gradients, waiting = {}, []
        async for message in self.requests(node):
            if message.tensors:
                (gradients[message.source],) = message
            else:
                waiting.append(message.source)
            if len(gradients) == len(node.workers):
                node.step(node.average([gradients.pop(worker) for worker in node.workers]))
            await node.broadcast([worker for worker in waiting if worker not in gradients], node.weights)
            waiting = [worker for worker in waiting if worker in gradients]

    def requests(self, node: Any) -> Any:
        return node.incoming()


class Endless(PullAndPush):
    async def requests(self, node: Any) -> Any:
        while True:
            yield await node.receive_any()


class InTurn(PullAndPush):
    async def answer(self, node: Any) -> None:
        await node.gather(node.workers)
        await node.broadcast(node.workers, node.weights)
        node.step(node.average([gradient for (gradient,) in await node.gather(node.workers)]))

    async def server(self, node: Any) -> None:
        while True:
            await self.answer(node)


class AllLoop(InTurn):
    """The server receives before its own loop, which must not start one for it."""

    async def worker(self, node: Any) -> None:
        await node.send(node.server)
        await super().worker(node)

    async def server(self, node: Any) -> None:
        for _ in node.workers:
            await node.receive_any()
        async for _ in node.steps():
            await self.answer(node)


@pytest.mark.parametrize("kind", [PullAndPush, Endless, InTurn, AllLoop])
def test_a_server_that_only_answers_trains_as_a_plain_loop(kind: type[PullAndPush], tmp_path: Path) -> None:
    _, weights = train(kind(), tmp_path, total_batch=None, batch_size=12)
    torch.testing.assert_close(weights, plain_loop(dense_layers()))


def test_a_server_that_only_answers_resumes_and_runs_on_processes() -> None:
    checked = mh.check_strategy(Endless, same_as="all-reduce", task="mnist-mini/logistic", workers=2, quiet=True)
    assert {checked.verdicts[name].status for name in ("resumed", "real processes")} == {"passed"}
