"""Each check of `check_strategy` fails for a strategy with its fault."""

import random
from dataclasses import dataclass
from importlib import import_module

import pytest

from manyhands import Strategy, UserError, check_strategy
from manyhands.strategies import FedAvg
from own_methods import students

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early")]
SMALL = {"task": "mnist-mini/logistic", "processes": False}
BOARD = {}


class Unseeded(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch), random.SystemRandom().random() if batch.step > 1 else 1)


class LocalMomentum(Strategy):
    async def worker(self, node):
        velocity = 0
        async for batch in node.batches():
            velocity = 0.5 * velocity + await node.mean_gradient(batch)
            node.step(velocity)


class SharedMemory(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            BOARD[node.rank] = True
            node.step(await node.mean_gradient(batch), len(BOARD))
        BOARD.clear()


class ByTheClock(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            await node.sleep(node.rank)
            await node.learn(batch, 1 / (1 + await node.now()))


@dataclass(frozen=True, kw_only=True)
class OnePass(FedAvg):
    def batches(self, node):
        return node.local_batches(1)


def failures(strategy, **options):
    with pytest.raises(AssertionError) as raised:
        check_strategy(strategy, **(SMALL | options))
    return {name: verdict.detail for name, verdict in raised.value.checked.having("failed").items()}


@pytest.mark.parametrize(
    ("strategy", "check", "words"),
    [
        (Unseeded, "same seed", ["step 3,", "random numbers"]),
        (LocalMomentum, "resumed", ["step 5,", "node.kept"]),
        (ByTheClock, "fewer evaluations", ["step 8,", "clock"]),
        (SharedMemory, "real processes", ["step 1,", "global variable"]),
    ],
)
def test_a_fault_fails_only_its_own_check(strategy, check, words):
    found = failures(strategy, workers=2, processes=strategy is SharedMemory)
    assert list(found) == [check]
    assert all(word in found[check] for word in words), found


def test_other_numbers_of_workers_are_tried():
    assert list(failures(students.DividesByFour, same_as="all-reduce")) == ["3 workers", "8 workers"]


def test_a_strategy_may_refuse_a_number_of_workers():
    class Even(students.CallsBothHalves):
        def check(self, workers):
            if workers % 2:
                raise UserError("it needs pairs")

    verdicts = check_strategy(Even, **SMALL).verdicts
    assert (verdicts["3 workers"].status, verdicts["8 workers"].status) == ("skipped", "passed")
    assert verdicts["collectives"].detail == "it calls node.all_gather and node.reduce_scatter"


def test_rounding_at_a_relu_is_no_failure():
    checked = check_strategy(students.AveragesWeights, same_as="all-reduce", workers=4, processes=False)
    assert checked.verdicts["same as all-reduce"].status == "passed"


def test_an_own_init_keeps_its_arguments_when_options_are_tried():
    class Scaled(Strategy):
        def __init__(self, scale):
            self.scale, self.steps = scale, 0

        async def worker(self, node):
            async for batch in node.batches():
                self.steps += 1
                node.step(await node.mean_gradient(batch), self.scale)

    verdicts = check_strategy(Scaled(0.5), workers=2, **SMALL).verdicts
    assert verdicts["compression=int8"].detail == "has an effect"
    assert verdicts["state on self"].detail.startswith("a run changes self.steps. That did no harm")


def test_ignored_options_are_named():
    assert list(failures(OnePass, workers=4, rounds=2)) == ["local_epochs=2", "local_steps=1"]


def test_an_asynchronous_strategy_is_replayed_and_says_why_it_is_not_resumed():
    checked = check_strategy("parameter-server:consistency=async", task=SMALL["task"], workers=2)
    assert checked.verdicts["real processes"].status == "passed"
    assert "never pause" in checked.having("skipped")["resumed"].detail


@pytest.mark.parametrize("options", [{"same_as": "al-reduce"}, {"worker": 2}, {"cluster": "processes"}, {"task": 3}])
def test_a_wrong_argument_is_no_failure_of_the_strategy(options):
    with pytest.raises(UserError):
        check_strategy(Unseeded, **options)


def test_a_run_without_an_exchange_is_named():
    class Rare(Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                await node.learn(batch)
                if batch.step == 100:
                    node.weights = await node.all_reduce(node.weights)

    assert "shorter period" in check_strategy(Rare, workers=2, **SMALL).having("skipped")["communication"].detail


def test_noise_that_never_reaches_the_weights_fails():
    class Noiseless(FedAvg):
        def aggregate(self, node, replies):
            mean = super().aggregate(node, replies)
            return self.decode(node, replies[0]) if self.privacy.private else mean

    pytest.importorskip("dp_accounting")
    assert list(failures(Noiseless, workers=4, rounds=2, samples=48)) == ["privacy=dp:1,0.001"]


def test_real_processes_find_a_module_after_a_notebook_has_changed_its_folder(tmp_path, monkeypatch):
    (tmp_path / "in_new_folder.py").write_text("from manyhands.strategies import Gossip\nclass Mine(Gossip): pass")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend("")
    checked = check_strategy(import_module("in_new_folder").Mine, task=SMALL["task"], workers=2)
    assert checked.verdicts["real processes"].status == "passed"
