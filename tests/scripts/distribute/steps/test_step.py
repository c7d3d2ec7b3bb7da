"""The step of one rank, with a real model, optimizer, scaler and strategy. A script gives the other ranks' answers."""

from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from math import inf
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from manyhands import RunError, Strategy, UserError
from manyhands.scripts.distribute.equal_weights import ReplicaGuard
from manyhands.scripts.distribute.grid import RankGrid
from manyhands.scripts.distribute.start import checks, startup
from manyhands.scripts.distribute.steps import step as step_module
from manyhands.scripts.distribute.steps.ddp import GradientMean
from manyhands.scripts.distribute.steps.hooks import DistributedModel, LoopHooks
from manyhands.scripts.distribute.steps.overflows import Overflows
from manyhands.scripts.distribute.steps.states import StepEvent, StepState
from manyhands.scripts.distribute.steps.step import LoopStep, transitions
from manyhands.scripts.distribute.steps.weights import SharedWeights
from manyhands.scripts.distribute.watchers.probes import LoadWatcher
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepView, StepWatcher
from manyhands.strategies.helpers.capabilities import MEAN_OF_GRADIENTS, MEAN_OF_WEIGHTS

RATE = 0.25


@dataclass(frozen=True, kw_only=True)
class Local(Strategy):
    """Takes local steps."""

    capabilities = replace(MEAN_OF_WEIGHTS, initial_weights="unused")

    async def worker(self, node):
        async for batch in node.batches():
            await node.learn(batch)


@dataclass(frozen=True, kw_only=True)
class Doubling(Strategy):
    """Reads the gradient, steps with twice as much, and keeps the sum of all gradients."""

    capabilities = replace(MEAN_OF_GRADIENTS, steps_with_mean_gradient=False)

    async def worker(self, node):
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            node.kept("sum", node.zeros, role="other").add_(gradient)
            node.step(2 * gradient)


@dataclass(frozen=True, kw_only=True)
class Exact(Strategy):
    """Reads the gradient, and steps with it."""

    capabilities = MEAN_OF_GRADIENTS

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.gradient(batch))


@dataclass(frozen=True, kw_only=True)
class OneStep(Strategy):
    """Ends after one gradient, even if the script repeats that step."""

    capabilities = MEAN_OF_GRADIENTS

    async def worker(self, node):
        node.step(await node.gradient(node.next_batch()))


@dataclass(frozen=True, kw_only=True)
class WithoutOptimizer(Strategy):
    capabilities = MEAN_OF_GRADIENTS

    async def worker(self, node):
        async for batch in node.batches():
            gradient = await node.gradient(batch)
            node.weights = node.weights - RATE * gradient


class Others:
    """Stands for the job. ``go_on``: whether the other ranks take a step that this one gives up."""

    def __init__(self, *, go_on):
        self.go_on, self.calls, self.in_backward = go_on, [], False

    def begin_step(self):
        self.calls.append("begin")

    def hand_over_gradient(self):
        self.calls.append("hand over")

    def all_skip_step(self):
        self.calls.append("all skip?")
        return not self.go_on

    def all_stay_in_step(self):
        self.calls.append("all stay?")
        return not self.go_on

    def explain(self, error):
        pass

    def watch(self, thread, interrupt):
        pass

    explaining = nullcontext


class Views(StepWatcher):
    def __init__(self):
        self.seen = []

    def after_step(self, step):
        self.seen.append(step)


class Rank:
    """Rank 0. Its model is one weight that begins at 0, and each backward pass adds 1 to the gradient."""

    def __init__(self, strategy, *, workers=1, scales=False, others_go_on=True, steps=None):
        self.model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(self.model.weight)
        self.optimizer = optimizer = torch.optim.SGD(self.model.parameters(), RATE)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, enabled=scales)
        self.others, self.views, self.hooks = Others(go_on=others_go_on), Views(), ExitStack()

        ranks = SimpleNamespace(grid=RankGrid(rank=0, world=workers), links=None, any=bool)
        weights = SharedWeights(self.model, ranks, whole_layers=False, needs_master=False)
        options = startup.RunOptions(strategy=strategy, out=None, ranks_per_worker=1, weight=1, timeout=1)
        plan, warn = checks.read_plan(steps, None, None, RATE), RunWarnings(0)
        self.node = node = startup.make_node(self.others, strategy, weights, optimizer, plan, 1.0, options)
        overflows = Overflows(node, optimizer, self.scaler, warn)
        loads = LoadWatcher(node, optimizer, lambda call, own: [own] * workers, warn, self.hooks)
        watchers = [self.views]
        self.step = LoopStep(
            node,
            self.others,
            optimizer,
            mean=GradientMean(node),
            overflows=overflows,
            loads=loads,
            watchers=watchers,
            on_end=lambda: None,
        )
        parts = {"step": self.step, "node": node, "weights": weights, "optimizer": optimizer, "job": self.others}
        flags = {"scaler": overflows.scaler, "chooser": None, "is_paused": False, "is_averaged": False}
        parts["guard"] = ReplicaGuard(self.others, node, warn)
        self.wrapped = DistributedModel(self.model, LoopHooks(SimpleNamespace(hooks=self.hooks, **parts, **flags)))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.hooks.close()
        self.step.close()

    @property
    def weight(self):
        return self.model.weight.item()

    # ---- what a script does

    def forward(self):
        self._output = self.wrapped(torch.ones(1))

    def only_backward(self, factor=1.0):
        self.scaler.scale(self._output.sum() * factor).backward()

    def backward(self, factor=1.0):
        self.forward()
        self.only_backward(factor)

    def overflow(self):
        self.backward(inf)

    def no_sync(self, factor=1.0):
        with self.wrapped.no_sync():
            self.backward(factor)

    def no_sync_overflow(self):
        self.no_sync(inf)

    def bare_backward(self):
        self.scaler.scale(self.model(torch.ones(1)).sum()).backward()

    def clear(self):
        self.optimizer.zero_grad()

    def scaler_step(self):
        self.scaler.step(self.optimizer)

    def update(self):
        self.scaler_step()
        self.scaler.update()
        self.clear()

    def fused_step(self):
        """A scaler calls a fused optimizer even after an overflow, and that changes nothing."""
        self.clear()
        self.optimizer.step()

    def give_up(self):
        self.scaler.unscale_(self.optimizer)
        self.scaler.update()

    def meet(self):
        self.step.handle(StepEvent.MEETING)

    def step_with_two_passes(self):
        """As LBFGS, which calls its closure again after the step has begun."""
        self.step.handle(StepEvent.OPTIMIZER_STEP)
        self.backward()
        assert self.step.state is StepState.UPDATING
        self.optimizer.step()

    def resume(self):
        saved = self.step.saved_gradient()
        self.node.restore(self.node.saved_numbers() | {"sampler": {"passes": 0, "offset": 1, "drawn": 0}}, {})
        self.step.restore_gradient(saved)


ALONE = {"strategy": Local(), "scales": True}
ONE_OF_TWO = ALONE | {"workers": 2}
ALL_ALIKE = ONE_OF_TWO | {"others_go_on": False}
DOUBLING = {"strategy": Doubling()}
SCRIPTS = {
    # The rank; its calls, each with the state after it; the steps that count; the gradients in the weight.
    "an ordinary step": (ALONE, "no_sync ACCUMULATING, backward COMPLETE, update IDLE", 1, 2),
    "passes after the last one": (ONE_OF_TWO, "backward COMPLETE, no_sync COMPLETE, update IDLE", 1, 2),
    "a closure that is called again": ({"strategy": Local()}, "backward COMPLETE, step_with_two_passes IDLE", 1, 2),
    "an exchange": (DOUBLING, "no_sync ACCUMULATING, backward EXCHANGED, update IDLE", 1, 4),
    "a strategy that steps": ({"strategy": WithoutOptimizer()}, "backward SKIPPED, update IDLE", 1, 1),
    "a skipped batch": (DOUBLING, "forward IDLE, update IDLE", 0, 0),
    "a pass after the last step": (ALONE | {"steps": 1}, "backward COMPLETE, update IDLE, backward COMPLETE", 1, 1),
    "a strategy that ends too early": ({"strategy": OneStep(), "steps": 3}, "backward EXCHANGED, backward IDLE", 0, 0),
    "a step too many": (DOUBLING | {"steps": 1}, ", ".join(["backward EXCHANGED, update IDLE"] * 2), 2, 4),
    "an overflow everywhere": (ALONE, "overflow SKIPPED, update SKIPPED, backward COMPLETE, update IDLE", 2, 1),
    "an overflow before an exchange": (DOUBLING | {"scales": True}, "overflow SKIPPED, update SKIPPED", 1, 0),
    "an overflow that grows": (ALONE, "overflow SKIPPED, backward SKIPPED, fused_step IDLE", 1, 0),
    "an unfollowed pass after an overflow": (
        ALONE,
        "overflow SKIPPED, fused_step IDLE, bare_backward IDLE, update IDLE",
        2,
        1,
    ),
    "an overflow here": (ONE_OF_TWO, "overflow OVERFLOWED, scaler_step SKIPPED", 1, 0),
    "an overflow here in no_sync": (ONE_OF_TWO, "no_sync_overflow ACCUMULATING, scaler_step SKIPPED", 1, 0),
    "an overflow here that is cleared late": (
        ALL_ALIKE,
        "overflow OVERFLOWED, forward OVERFLOWED, clear OVERFLOWED, only_backward COMPLETE, update IDLE",
        1,
        1,
    ),
    "the others step without this rank": (ONE_OF_TWO, "overflow OVERFLOWED, forward SKIPPED", 1, 0),
    "the others step before a meeting": (ONE_OF_TWO, "overflow OVERFLOWED, meet SKIPPED", 1, 0),
    "all meet within the step": (ALL_ALIKE, "overflow OVERFLOWED, meet OVERFLOWED, update SKIPPED", 1, 0),
    "only this rank gives up": (ONE_OF_TWO, "overflow OVERFLOWED, give_up SKIPPED", 1, 0),
    "all give up": (ALL_ALIKE, "overflow OVERFLOWED, give_up ACCUMULATING", 0, 0),
    "all drop a gradient": (ALL_ALIKE, "backward COMPLETE, clear COMPLETE, forward ACCUMULATING", 0, 0),
    "only this rank drops it": (ONE_OF_TWO, "backward COMPLETE, clear COMPLETE, backward COMPLETE, update IDLE", 1, 1),
    "a dropped exchange": (DOUBLING, "backward EXCHANGED, clear EXCHANGED, backward EXCHANGED, update IDLE", 1, 2),
    "a pass after an exact mean": ({"strategy": Exact()}, "backward EXCHANGED, backward EXCHANGED, update IDLE", 1, 2),
    "a restored exchange is repeated": (
        DOUBLING,
        "backward EXCHANGED, resume RESTORED, clear RESTORED, backward EXCHANGED, update IDLE",
        1,
        2,
    ),
    "a restored exchange is dropped": (
        DOUBLING,
        "backward EXCHANGED, resume RESTORED, clear RESTORED, update IDLE",
        0,
        0,
    ),
}


def play(rank, script):
    for call, state in map(str.split, script.split(",")):
        getattr(rank, call)()
        assert (call, rank.step.state.name) == (call, state)


def new_gradient_after_a_skip():
    """The run does not follow a pass of the bare model after optimizer.step(), which the scaler has not called here."""
    with Rank(**ALONE) as rank:
        play(rank, "overflow SKIPPED, update SKIPPED")
        rank.wrapped._hooks.before_forward()
        play(rank, "bare_backward SKIPPED, update IDLE")
        return rank.node.done, rank.weight


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_goes_through_these_states(name):
    options, script, steps, gradients = SCRIPTS[name]
    with Rank(**options) as rank:
        play(rank, script)
        assert (rank.node.done, rank.weight) == (steps, -RATE * gradients)
        assert [view.number for view in rank.views.seen] == list(range(1, steps + 1))


def test_a_new_gradient_after_a_skip_is_a_new_step():
    assert new_gradient_after_a_skip() == (2, -RATE)


def test_these_tests_use_every_transition(monkeypatch):
    used = set()

    class Recording(dict):
        def get(self, key):
            return self[key] if key in self else None

        def __getitem__(self, key):
            used.add(id(transition := super().__getitem__(key)))
            return transition

    monkeypatch.setattr(step_module, "_TABLE", table := Recording(step_module._TABLE))
    new_gradient_after_a_skip()
    for name in SCRIPTS:
        test_a_script_goes_through_these_states(name)
    assert [key for key, transition in table.items() if id(transition) not in used] == []


def test_the_table_has_one_row_for_a_state_and_an_event():
    pairs = [(state, row.event) for row in transitions() for state in row.states]
    assert len(pairs) == len(set(pairs))
    assert {event for _, event in pairs} == set(StepEvent)


def test_after_an_overflow_here_the_strategy_goes_on_without_asking_the_others():
    with Rank(**ONE_OF_TWO) as rank:
        rank.overflow()
        assert rank.others.calls == ["begin"]
        rank.update()
        assert rank.others.calls == ["begin", "hand over"]
        assert rank.views.seen == [StepView(1, has_overflowed=True, has_exchanged=False)]
        assert (rank.node.account.figures, rank.scaler.get_scale()) == ({"overflows": 1}, 2)


@pytest.mark.parametrize("script", ["overflow SKIPPED, update SKIPPED", "backward EXCHANGED, clear EXCHANGED"])
def test_the_strategy_keeps_nothing_of_a_gradient_that_has_no_step(script):
    with Rank(**DOUBLING, scales=True) as rank:
        play(rank, f"{script}, backward EXCHANGED, update IDLE")
        assert rank.node.state["sum"].item() == 1


@pytest.mark.parametrize(
    ("script", "mistake", "words"),
    [
        ("no_sync ACCUMULATING", "update", "must exchange the gradients"),
        ("backward EXCHANGED", "backward", "has exchanged this step's gradient already"),
        ("backward EXCHANGED, resume RESTORED", "update", "must repeat that step"),
        ("backward EXCHANGED, resume RESTORED", "backward", "must repeat that step"),
    ],
)
def test_a_refusal_keeps_the_state_and_the_script_can_go_on(script, mistake, words):
    with Rank(**DOUBLING) as rank:
        play(rank, script)
        state = rank.step.state
        with pytest.raises(UserError, match=words):
            getattr(rank, mistake)()
        assert rank.step.state is state
        rank.clear()
        play(rank, "backward EXCHANGED, update IDLE")
        assert (rank.node.done, rank.weight) == (1, -2 * RATE)


def test_a_strategy_that_ends_instead_of_repeating_a_step_gets_one_line():
    with Rank(OneStep(), steps=3) as rank:
        play(rank, "backward EXCHANGED, backward IDLE")
        with pytest.raises(RunError, match="has ended after 0 of 3 steps"):
            rank.update()


def test_the_other_ranks_do_not_hear_of_a_step_that_is_refused():
    with Rank(Local()) as rank:
        rank.optimizer.add_param_group({"params": [late := nn.Parameter(torch.ones(1))]})
        late.sum().backward()
        with pytest.raises(UserError, match="frozen or missing"):
            rank.update()
        rank.clear()
        play(rank, "backward COMPLETE, update IDLE")
        assert rank.others.calls == ["begin", "hand over"]


def test_a_watcher_that_is_done_hears_of_no_more_steps():
    with Rank(Local()) as rank:
        for _ in range(3):
            play(rank, "backward COMPLETE, update IDLE")
            rank.views.is_done = rank.node.done == 2
        assert [view.number for view in rank.views.seen] == [1, 2]
