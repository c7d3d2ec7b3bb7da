"""Members that `Node`, `Strategy` and `Federated` had in earlier releases work, also in overrides."""

from abc import ABC
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import pytest
import torch

from manyhands import Node, Specification, Strategy, lab
from manyhands.strategies import AllReduce, DataParallel, FedAvg, FedBuff, FedSGD, LocalSGD, Zero
from manyhands.strategies.federated import Federated
from manyhands.strategies.impala import Impala
from manyhands.tasks.sampler import Batch
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.traits import traits_of

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated in manyhands")


def make(kind: type[Node] = Node, **options: Any) -> Any:
    runtime = Runtime(lab.prepare(Specification(task="mnist-mini/logistic", workers=2, samples=64, **options)))
    return runtime.make_nodes(runtime.make_learner(), kind)(0)


@pytest.mark.parametrize(("kind", "name"), [(Node, "spill"), (Strategy, "conductors"), (Federated, "first_replies")])
def test_old_members_warn_and_are_not_listed(kind: type, name: str) -> None:
    assert name not in dir(kind)
    with pytest.warns(DeprecationWarning, match=name):
        getattr(kind, name)


def test_old_attributes_of_a_node_are_those_of_its_parts() -> None:
    node = make()
    node.job, node.mean_factor = 7, 0.5
    node.optimizer_state = {"momentum": torch.ones(1)}
    assert (node.timeline.job, node.weighting.factor, list(node.storage.optimizer_state)) == (7, 0.5, ["momentum"])
    assert (node.everybody, node.ties, node.correction, node.mean_started) == (2, (), 1.0, False)
    node.note_loss(2.0, samples=4, step=0)
    Node.note_loss(node, 4.0, 4, 1)
    assert node.account.mean_loss == 3.0


def test_the_parts_of_a_node_use_what_a_cluster_overrides_in_the_old_place() -> None:
    @dataclass(eq=False, kw_only=True)
    class Mine(Node):
        def note_loss(self, loss: Any, samples: int, step: int) -> None:
            super().note_loss(2 * loss, samples, step)

        @property
        def model_bytes(self) -> int:
            return super().model_bytes + 1

    node = make(Mine)
    node.meter.note_loss(2.0, 4, 0)
    assert node.account.mean_loss == 4.0
    assert node.storage.model_bytes == node.weights.nbytes + 1


@pytest.mark.filterwarnings("error::UserWarning")
def test_the_parts_use_overrides_of_helpers_and_of_mixins() -> None:
    class Halving:
        def batch_of(self: Any, tensors: Any, number: int) -> Any:
            return Node.batch_of(self, tensors, number // 2)

    @dataclass(eq=False, kw_only=True)
    class Mine(Halving, Node):
        async def clip(self, gradient: torch.Tensor) -> Any:
            return 2 * await super().clip(gradient)

        @property
        def correction(self) -> float:
            return 3 * super().correction

    node = make(Mine, strategy="zero")
    assert node.batch_source.batch_of([torch.ones(1)], 6).number == 3
    assert node.model_part.correction == 3
    with pytest.raises(StopIteration) as end:
        node.model_part.clip(torch.ones(1)).send(None)
    assert end.value.value == 2


def test_local_steps_draw_their_batches_with_the_method_of_the_node() -> None:
    class Mine(Node):
        def next_batch(self, step: int | None = None) -> Batch:
            return replace(super().next_batch(step), number=7)

    assert [(batch.number, batch.place) for batch in make(Mine).local_batches(1, 2)] == [(7, 0), (7, 1)]


@pytest.mark.parametrize(
    ("base", "name", "member"),
    [
        (Node, "forget", cache(lambda self, completed=None: None)),
        (Node, "setup", lambda self: None),
        (FedAvg, "own_step", lambda self, model, optimizer, batch, local: None),
        (LocalSGD, "cycle", cache(lambda self, workers: 2)),
    ],
)
def test_a_member_that_cannot_take_effect_is_named(base: type, name: str, member: object) -> None:
    with pytest.warns(UserWarning, match=f"Mine.{name} "):
        type("Mine", (base,), {name: member})


def test_assignments_reach_the_parts_of_a_node() -> None:
    node = make(strategy="zero")
    node.workers, node.seed, node.recomputed_bytes = [0], 5, 9
    assert (node.workers, node.compressor.workers, node.model_part.workers) == ([0], [0], [0])
    assert (node.compressor.seed, node.model_part.recomputed_bytes) == (5, 9)
    note_loss = node.note_loss
    node.note_loss = lambda loss, samples, step: note_loss(2 * loss, samples, step)
    node.meter.note_loss(2.0, 4, 0)
    assert node.account.mean_loss == 4.0


def test_a_node_with_the_whole_model_has_no_stage() -> None:
    node = make()
    assert (node.held, node.chunks, node.part_gradient) == (None, (), None)


@pytest.mark.parametrize("base", [AllReduce, DataParallel, Zero])
def test_a_variant_that_is_not_exact_still_sends_gradients(base: type) -> None:
    assert type("Mine", (base,), {"averages_gradients": False})().sends_gradients


@pytest.mark.parametrize("base", [FedBuff, Impala])
def test_a_variant_that_pauses_still_depends_on_the_order(base: type) -> None:
    assert type("Mine", (base,), {"evaluates_while_training": False})().order_matters


def test_a_class_with_a_required_option_has_its_flags() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Mine(Strategy):
        radius: int

    assert (Mine.order_matters, Mine.sends_gradients) == (False, False)


def test_local_steps_of_a_variant_are_not_joint() -> None:
    assert not type("Mine", (FedSGD,), {"steps_locally": True})().joint_steps


def test_strategies_and_their_classes_answer_old_questions() -> None:
    assert (LocalSGD(period=5).cycle(4), FedAvg(fraction=0.5).rounds(3)) == (5, 6)
    assert (Zero.shares_weights, DataParallel.pools_data, Strategy.pools_data) == (True, True, False)


def test_the_trainer_gets_the_answers_of_a_subclass() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Mine(FedAvg, ABC):
        steps_locally = False

        def epochs_per_round(self) -> float:
            return 2 * super().epochs_per_round()

    class Later(Mine):
        def epochs_per_round(self) -> float:
            return 3 * super().epochs_per_round()

    strategy = Mine(fraction=0.25)
    assert not traits_of(strategy).steps_locally
    assert strategy.joint_steps
    assert traits_of(replace(strategy, local_epochs=2)).rounds(3) == 3
    assert traits_of(Later(fraction=0.25)).epochs_per_round() == 1.5


def test_a_federated_method_overrides_steps_that_have_become_private() -> None:
    class Mine(FedAvg):
        def deadline_seconds(self) -> float:
            return 2 * super().deadline_seconds()

    assert Mine(deadline="3s")._deadline_seconds() == 6


@pytest.mark.filterwarnings("error")
def test_an_option_may_have_the_name_of_an_old_flag() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Mine(LocalSGD):
        pools_data: bool = False
        sharded: bool = True
        cycle: int = 3

    traits = traits_of(Mine(pools_data=True, period=2))
    assert (traits.pools_data, traits.sharded, traits.cycle(4)) == (False, False, 2)


@pytest.mark.filterwarnings("error::UserWarning")
def test_an_option_may_have_the_name_of_an_old_method() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Mine(FedAvg):
        move: float = 0.5

    assert Mine(move=2.0).move == 2.0
