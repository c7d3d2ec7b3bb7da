"""With adapters, only these are trained and sent, and the run ends with a plain model."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from pool import ProcessPool
from table import Interrupt, Run, distance, specify, train
from torch import Tensor, nn
from toys import Plain, toy

from manyhands import StartingPoint, lab
from manyhands.learner.lora import Lora
from manyhands.nodes.message import Tensors
from manyhands.nodes.node import Node
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg, FedOpt
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow

TASK = toy(Plain)


def tuned(strategy: str, base: Path, exact: bool = False) -> Specification:
    """Three workers with different amounts of data fine-tune a trained model."""
    skewed = PARTITIONS.parse("portions:0.5,0.3,0.2")
    lora = Lora(rank=2, alpha=6, exact=exact)
    return specify(strategy, workers=3, partition=skewed, pretrained=str(base), lora=lora, lr=0.3)


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train(specify("single", workers=1), TASK, tmp_path_factory.mktemp("base") / "run").folder


def by_hand(specification: Specification) -> dict[str, Tensor]:
    """Hu et al. 2022 with McMahan et al. 2017, in float64: the client k trains only A and B, of which the mean counts.

    The layer is W x + b + α / r · B A x. FedEx-LoRA (https://arxiv.org/abs/2410.09432) also adds to W what the mean
    of the products B A has more than the product of the means.
    """
    start = StartingPoint(specification, TASK)
    layers = [layer for layer in start.model.double().modules() if isinstance(layer, nn.Linear)]
    frozen = [(layer.weight.detach().clone(), layer.bias.detach()) for layer in layers]
    factors = [parameter.detach() for parameter in start.model.parameters() if parameter.requires_grad]
    for number in range(specification.total):
        means = [torch.zeros_like(factor) for factor in factors]
        products = [torch.zeros_like(weight) for weight, _ in frozen]
        for client, samples in enumerate(start.samples):
            own = [factor.clone().requires_grad_() for factor in factors]
            for inputs, targets in start.one_pass(client):
                x = inputs.double()
                for place, (weight, bias) in enumerate(frozen):
                    x = x.tanh() if place else x
                    x = x @ weight.T + bias + 6 / 2 * (x @ own[2 * place].T) @ own[2 * place + 1].T
                gradients = torch.autograd.grad(F.cross_entropy(x, targets), own)
                with torch.no_grad():
                    for factor, gradient in zip(own, gradients, strict=True):
                        factor -= start.lr(number) * gradient
            share = samples / sum(start.samples)
            for mean, factor in zip(means, own, strict=True):
                mean += share * factor.detach()
            for product, a, b in zip(products, own[::2], own[1::2], strict=True):
                product += share * (b @ a).detach()
        factors = means
        if specification.lora and specification.lora.exact:
            for (weight, _), product, a, b in zip(frozen, products, factors[::2], factors[1::2], strict=True):
                weight += 6 / 2 * (product - b @ a)
    merged: dict[str, Tensor] = {}
    for place, (weight, bias) in enumerate(frozen):
        a, b = factors[2 * place : 2 * place + 2]
        merged |= {f"layers.{2 * place}.weight": weight + 6 / 2 * b @ a, f"layers.{2 * place}.bias": bias}
    return merged


@pytest.mark.parametrize("exact", [False, True])
def test_the_run_equals_a_loop_by_hand(exact: bool, base: Path, tmp_path: Path) -> None:
    specification = tuned("fedavg", base, exact)
    run = train(specification, TASK, tmp_path / "run")
    expected = by_hand(specification)
    assert run.tensors.keys() == expected.keys() == Run(base).tensors.keys()
    for name, tensor in run.tensors.items():
        assert distance(expected[name], tensor) <= 1e-6
    assert distance(Run(base).weights, run.weights) > 0.01


@pytest.mark.parametrize("exact", [False, True])
def test_only_the_adapters_are_sent(exact: bool, base: Path, tmp_path: Path) -> None:
    """They have 2 · (6 + 8) and 2 · (8 + 3) numbers. If the server corrects the weights, it also sends these."""
    specification, weights = tuned("fedavg", base, exact), 6 * 8 + 8 * 3
    run = train(specification, TASK, tmp_path / "run")
    moved = weights if exact else 0
    sizes = {"parameters": 50, "buffers": moved, "frozen": weights + 8 + 3 - moved}
    assert RunFolder(run.folder).read_run()["model"] == sizes
    clients, server = run.ledger["nodes"][:3], run.ledger["nodes"][3]
    assert [client["bytes_sent"] for client in clients] == [2 * 4 * 50] * 3
    assert server["bytes_sent"] == 2 * 3 * 4 * (50 + moved)
    assert clients[0]["memory"]["weights"] == 4 * sum(sizes.values())
    assert clients[0]["memory"]["gradients"] == 4 * 50
    predicted = lab.dry_run(specification, task=TASK)
    assert predicted.seconds == run.ledger["seconds"]
    assert [predicted.ledgers[rank].to_json()["memory"] for rank in range(4)] == [
        node["memory"] for node in run.ledger["nodes"]
    ]


def test_the_merged_model_does_the_same(base: Path, tmp_path: Path) -> None:
    """Any other run can start with it, and `evaluate` needs no adapters."""
    run = train(tuned("local-sgd", base), TASK, tmp_path / "run")
    assert lab.evaluate(run.folder, task=TASK).loss == pytest.approx(run.history[-1]["test_loss"], rel=1e-6)
    again = train(specify("single", 1, pretrained=str(run.folder)), TASK, tmp_path / "again")
    assert again.history[0]["test_loss"] == pytest.approx(run.history[-1]["test_loss"], rel=1e-6)


@pytest.mark.parametrize(("strategy", "exact"), [("fedavg", True), ("fedavg", False), ("all-reduce", False)])
def test_processes_and_resumed_runs_end_with_the_same_weights(
    strategy: str, exact: bool, base: Path, pool: Callable[[int], ProcessPool], tmp_path: Path
) -> None:
    specification = tuned(strategy, base, exact)
    whole = train(specification, TASK, tmp_path / "whole")
    real = pool(specification.nodes).train(specification, TASK, tmp_path / "real")
    assert distance(whole.weights, real.weights) <= 1e-6
    assert [node["bytes_sent"] for node in whole.ledger["nodes"]] == [
        node["bytes_sent"] for node in real.ledger["nodes"]
    ]
    with pytest.raises(KeyboardInterrupt):
        train(specification, TASK, tmp_path / "broken", observer=Interrupt(2))
    assert Run(lab.resume(tmp_path / "broken", task=TASK)).files() == whole.files()


@pytest.mark.parametrize(
    ("strategy", "lora", "words"),
    [
        ("ditto", Lora(rank=2, exact=True), "corrects only the shared model"),
        ("fedrep", Lora(rank=2, layers="*0"), "nothing of their own to train"),
    ],
)
def test_adapters_that_break_personal_models_are_refused(strategy: str, lora: Lora, words: str) -> None:
    with pytest.raises(UserError, match=words):
        lab.prepare(specify(strategy, workers=3, lora=lora), TASK)


class Counting(FedAvg):
    def update(self, node: Node, mean: Tensors, clients: Sequence[int]) -> None:
        node.count(updates=1)
        super().update(node, mean, clients)


class LaterSlower(FedAvg):
    def update(self, node: Node, mean: Tensors, clients: Sequence[int]) -> None:
        super().update(node, (mean[0].mul_(0.999 if node.completed else 1),), clients)


class OwnServer(LaterSlower):
    async def server(self, node: Node) -> None:
        raise NotImplementedError


def test_exact_adapters_depend_on_what_a_server_does(base: Path, tmp_path: Path) -> None:
    plain = tuned("fedavg", base, exact=True)
    ours = train(replace(plain, strategy=Counting()), TASK, tmp_path / "counting")
    assert ours.files()["model.safetensors"] == train(plain, TASK, tmp_path / "plain").files()["model.safetensors"]
    with pytest.raises(RunError, match="the update of later-slower does something else"):
        train(replace(plain, strategy=LaterSlower()), TASK, tmp_path / "slower")
    for strategy in (FedOpt(), OwnServer(), FedAvg(secure=True)):
        with pytest.raises(UserError, match="a server that adds the mean change"):
            lab.prepare(replace(plain, strategy=strategy), TASK)


class Awaited(FedAvg):
    async def update(self, node: Node, mean: Tensors, clients: Sequence[int]) -> None:
        super().update(node, mean, clients)


class AwaitedSlower(LaterSlower):
    async def update(self, node: Node, mean: Tensors, clients: Sequence[int]) -> None:
        super().update(node, mean, clients)


def test_exact_adapters_wait_for_an_update_that_is_a_coroutine(base: Path, tmp_path: Path) -> None:
    plain = tuned("fedavg", base, exact=True)
    ours = train(replace(plain, strategy=Awaited()), TASK, tmp_path / "awaited")
    assert ours.files()["model.safetensors"] == train(plain, TASK, tmp_path / "plain").files()["model.safetensors"]
    with pytest.raises(RunError, match="the update of awaited-slower does something else"):
        train(replace(plain, strategy=AwaitedSlower()), TASK, tmp_path / "slower")


def test_the_baseline_of_a_study_takes_exact_adapters(base: Path, tmp_path: Path) -> None:
    """One worker has no mean to correct."""
    plain = specify("single", workers=1, pretrained=str(base), lora=Lora(rank=2))
    exact = train(replace(plain, lora=Lora(rank=2, exact=True)), TASK, tmp_path / "exact")
    assert exact.files()["model.safetensors"] == train(plain, TASK, tmp_path / "plain").files()["model.safetensors"]
