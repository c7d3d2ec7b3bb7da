"""Gradients of the kernels for transformers compared with PyTorch's."""

import weakref
from collections.abc import Callable
from functools import partial
from math import inf, nan
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands import Specification, lab
from manyhands.kernels import native as kernels
from manyhands.kernels.learners import learner_for
from manyhands.learner.fallback import Unsupported
from manyhands.learner.inspection.profiling import profile_task
from manyhands.learner.learner import Learner
from manyhands.learner.loss import CrossEntropy, loss_of
from manyhands.learner.precision import FP32
from manyhands.plugins.zoo.models.text import gpt, lstm
from manyhands.tasks.next_token import next_character
from manyhands.tasks.sampler import Batch
from manyhands.tasks.task import Task
from manyhands.trainer.choices.kernel_choice import kernels_for
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.errors import RunError, UserError

CPU, TOKENS = torch.device("cpu"), 11


@pytest.fixture(autouse=True)
def compiled() -> None:
    try:
        kernels.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")


def make_task(model: Callable[[], nn.Module], context: int, loss: Any = next_character) -> Task:
    """Texts that begin with different numbers of targets that do not count."""
    text = torch.randint(TOKENS, (20, context + 1), generator=torch.Generator().manual_seed(1))
    ignored = torch.arange(context) < torch.arange(20)[:, None] % min(3, context)
    data = text[:, :-1].clone(), text[:, 1:].masked_fill(ignored, -1 if loss else -100)
    return Task(model=model, train=data, test=data, loss=loss)


def make_learner(task: Task, name: str = "native", smoothing: float = 0.0, micro_batch: int | None = None) -> Learner:
    loss = loss_of(task, CrossEntropy(label_smoothing=smoothing))
    return learner_for(name, task)(task, loss=loss, precision=FP32, device=CPU, seed=0, micro_batch=micro_batch)


def trained(learner: Learner) -> Tensor:
    """Weights that are so large that attention is not uniform, and activation functions are not linear."""
    noise = torch.randn(learner.parameters, generator=torch.Generator().manual_seed(2))
    return learner.initial_weights + 0.2 * noise


class Written(nn.Module):
    """As others write it: with biases, tied weights, three projections, and a norm after the sum."""

    def __init__(self, activate: Callable[[Tensor], Tensor] = F.relu, **attention: Any) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(TOKENS, 24), nn.Embedding(40, 24)
        self.query, self.key_value, self.up = nn.Linear(24, 24), nn.Linear(24, 48), nn.Linear(24, 24)
        self.norm, self.drop, self.head = nn.LayerNorm(24, eps=0.1), nn.Dropout(0.0), nn.Linear(24, TOKENS)
        self.head.weight = self.words.weight
        self.activate, self.attention = activate, {"is_causal": True, "scale": 0.3} | attention

    def forward(self, text: Tensor) -> Tensor:
        b, t = text.size()
        x = self.drop(self.words(text) + self.places(torch.arange(t, device=text.device)))
        query = self.query(x).view(b, t, 3, 8).transpose(1, 2)
        key, value = self.key_value(x).reshape(b, t, 2, 3, 8).permute(2, 0, 3, 1, 4).unbind()
        seen = F.scaled_dot_product_attention(query, key, value, **self.attention)
        x = self.norm(x + seen.transpose(1, 2).contiguous().view(b, t, -1))
        return self.head(x + self.activate(self.up(self.up(x))))  # type: ignore[no-any-return]


class Tangled(Written):
    """It uses some results twice and one not at all, and its heads share some of their inputs."""

    def forward(self, text: Tensor) -> Tensor:
        x = self.words(text) + self.places.weight[: text.shape[1]]
        mixed, hidden, _ = self.key_value(x), self.up(x), F.relu(x)
        heads = (mixed[..., first : first + 24].unflatten(2, (3, 8)).transpose(1, 2) for first in (0, 8, 16))
        seen = F.scaled_dot_product_attention(*heads, **self.attention).transpose(1, 2).flatten(2)
        x = self.norm(seen + self.query(self.norm(x)))
        return self.head(x + x + hidden + F.gelu(hidden))  # type: ignore[no-any-return]


MODELS: dict[str, tuple[Callable[[], nn.Module], int]] = {
    "small": (partial(gpt, 32, TOKENS, layers=2, heads=2, width=32), 32),
    "odd": (partial(gpt, 19, TOKENS, layers=1, heads=3, width=21), 19),
    "long": (partial(gpt, 130, TOKENS, layers=1, heads=1, width=8), 128),
    "one token": (partial(gpt, 1, TOKENS, layers=1, heads=2, width=8), 1),
    "wide": (partial(gpt, 40, TOKENS, layers=1, heads=2, width=136), 40),
    "relu": (Written, 35),
    "tangled": (Tangled, 33),
    "tanh": (partial(Written, nn.GELU("tanh")), 7),
}


@pytest.mark.parametrize(("loss", "smoothing", "texts"), [(next_character, 0, 9), (None, 0.1, 5), (None, 0, 1)])
@pytest.mark.parametrize("name", MODELS)
def test_gradients_are_those_of_exact_arithmetic(name: str, loss: Any, smoothing: float, texts: int) -> None:
    learner = make_learner(make_task(*MODELS[name], loss), smoothing=smoothing, micro_batch=4)
    weights, batch = trained(learner), Batch(np.arange(texts), 0)
    learner.gradient(-weights, Batch(np.arange(20), 0), 0)  # nothing is left of it
    gradient, found = learner.gradient(weights, batch, 0)

    module = MODELS[name][0]().double()
    module.load_state_dict(learner.state_dict(weights))
    tokens, targets = learner.loader.inputs(batch, 0)
    ignored = -1 if loss else -100
    each = F.cross_entropy(
        module(tokens).mT, targets, ignore_index=ignored, reduction="none", label_smoothing=smoothing
    )
    counts = (targets != ignored).sum(1)
    exact = (each.sum(1) / counts).mean() if loss else each.sum() / counts.sum()
    wanted = torch.cat([part.flatten() for part in torch.autograd.grad(exact, list(module.parameters()))])
    assert found.item() == pytest.approx(exact.item(), rel=1e-6)
    assert (gradient - wanted).abs().max() < 5e-6 * wanted.abs().max()


@pytest.mark.parametrize("name", MODELS)
def test_threads_and_micro_batches_change_no_bit(name: str) -> None:
    found = []
    for threads, micro_batch in ((1, None), (3, None), (2, 2)):
        learner = make_learner(make_task(*MODELS[name]), micro_batch=micro_batch)
        learner.team.threads = partial(int, threads)
        found.append(learner.gradient(trained(learner), Batch(np.arange(19), 0), 0))
    torch.testing.assert_close(found[1:], found[:1] * 2, rtol=0, atol=0)


@pytest.mark.slow
def test_micro_batches_in_which_no_target_counts_add_nothing() -> None:
    task = make_task(*MODELS["small"], None)
    task.train.targets[12:16] = -100
    learner = make_learner(profile_task(task), micro_batch=2)
    gradient, loss = learner.gradient(trained(learner), Batch(np.arange(12, 16), 0), 0)
    assert (loss.item(), gradient.abs().max().item()) == (0, 0)


@pytest.mark.parametrize("name", MODELS)
def test_avx2_gives_the_bits_of_avx512(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if torch.backends.cpu.get_cpu_capability() != "AVX512":
        pytest.skip("this processor has only one kind of kernels")
    task, batch = make_task(*MODELS[name]), Batch(np.arange(7), 0)
    wide = make_learner(task)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "AVX2")
    monkeypatch.setattr(kernels, "library", kernels.library.__wrapped__)
    found = [learner.gradient(trained(wide), batch, 0) for learner in (wide, make_learner(task))]
    torch.testing.assert_close(*found, rtol=0, atol=0)


@pytest.mark.parametrize("value", [nan, inf, -inf])
def test_numbers_that_are_not_finite_reach_the_loss_and_leave_nothing_behind(value: float) -> None:
    learner, batch = make_learner(make_task(*MODELS["odd"])), Batch(np.arange(20), 0)
    before, end = learner.gradient(trained(learner), batch, 0), 0
    for shape in learner.shapes:
        weights = trained(learner)
        weights[(end := end + int(np.prod(shape))) - 1] = value
        assert not learner.gradient(weights, batch, 0)[1].isfinite()
    torch.testing.assert_close(learner.gradient(trained(learner), batch, 0), before, rtol=0, atol=0)


@pytest.mark.parametrize(("part", "value"), [("inputs", TOKENS), ("inputs", -1), ("targets", TOKENS), ("targets", -2)])
def test_pytorch_reports_tokens_that_do_not_exist(part: str, value: int) -> None:
    task = make_task(*MODELS["odd"])
    learner = make_learner(task)
    getattr(task.train, part)[5, 9] = value
    with pytest.raises(RunError, match="IndexError"):
        learner.gradient(learner.initial_weights, Batch(np.arange(8), 0), 0)


def test_an_evaluation_frees_the_memory_of_the_gradients() -> None:
    learner, batch = make_learner(make_task(*MODELS["odd"])), Batch(np.arange(20), 0)
    before, memory = learner.gradient(trained(learner), batch, 0), weakref.ref(learner.team._memory)
    learner.evaluate(trained(learner), learner.task.test)
    assert memory() is None
    torch.testing.assert_close(learner.gradient(trained(learner), batch, 0), before, rtol=0, atol=0)


def test_pytorch_computes_texts_of_another_length() -> None:
    task = make_task(*MODELS["odd"])
    batch = Batch(np.arange(4), 0, tensors=tuple(part[:, :9] for part in task.example(4)))
    native, plain = (make_learner(task, name) for name in ("native", "torch"))
    found = [learner.gradient(trained(plain), batch, 0) for learner in (native, plain)]
    torch.testing.assert_close(*found, rtol=0, atol=0)


# ---- which models have kernels


def choice(model, wanted="auto", steps=200, context=24, workers=1, **options):
    specification = Specification(workers=workers, batch_size=20 // workers, epochs=steps, kernels=wanted, **options)
    return kernels_for(lab.prepare(specification, make_task(model, context)))


@pytest.mark.slow
def test_auto_uses_the_kernels_for_transformers_unless_the_run_is_short() -> None:
    assert choice(Written).name == choice(Written, "native", steps=1).name == "native"
    assert choice(Written, steps=199).why == "auto: native kernels gain little in fewer than 200 steps"
    assert choice(partial(gpt, 24, TOKENS), steps=20).name == "native"
    large = partial(gpt, 24, TOKENS, width=256)
    assert choice(large, steps=20).name == "native"
    assert choice(large, steps=19).name == "torch"
    assert choice(large, steps=20, workers=2, cluster=Processes()).name != "native"
    assert choice(partial(gpt, 300, TOKENS, width=8), context=300).name != "native"
    assert choice(partial(lstm, 24, TOKENS, width=256)).name == "torch"


class Reversal(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        return x

    @staticmethod
    def backward(context: Any, *slopes: Tensor) -> Tensor:
        return -slopes[0]


def padded() -> nn.Module:
    module = Written()
    module.words.padding_idx = 0
    return module


def dropping() -> nn.Module:
    module = Written()
    module.drop.p = 0.1
    return module


def frozen() -> nn.Module:
    module = Written()
    module.places.requires_grad_(False)
    return module


def masking() -> nn.Module:
    module = Written()
    module.up.weight.register_post_accumulate_grad_hook(lambda weight: None)  # type: ignore[no-untyped-call]
    return module


class Annealing(Written):
    steps = 0

    def forward(self, text: Tensor) -> Tensor:
        self.steps += 1
        self.attention["scale"] = 1 + self.steps // 1000
        return super().forward(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (partial(lstm, 24, TOKENS, width=8), "there is no kernel for"),
        (partial(Written, is_causal=False), "only for causal self-attention"),
        (partial(Written, dropout_p=0.1), "draws random numbers"),
        (partial(Written, lambda x: x.transpose(1, 2)), "only for layers on all numbers of each token"),
        (partial(Written, lambda x: x[:, :1]), "only for layers on all numbers of each token"),
        (partial(Written, lambda x: x.mT.contiguous()), "there is no kernel for __get__"),
        (partial(Written, lambda x: x.transpose(1, 2).contiguous()), "copies numbers into another order"),
        (partial(Written, lambda x: x.detach()), "does not use all parameters"),
        (partial(Written, lambda x: x[: 99 + int(x[0, 0, 0] > 9)]), "depends on the values"),
        (partial(Written, lambda x: x + 1), "some weights are fixed or computed"),
        (partial(Written, lambda x: torch.add(x, x, alpha=2)), "there is no kernel for add"),
        (partial(Written, nn.ReLU(inplace=True)), "there is no kernel for relu"),
        (partial(Written, Reversal.apply), "its own backward pass"),
        (padded, "only for embeddings without options"),
        (dropping, "draws random numbers"),
        (frozen, "some weights are fixed or computed"),
        (masking, "the model has hooks"),
        (Annealing, "remembers something from each step"),
    ],
)
def test_pytorch_computes_what_has_no_kernel(model: Callable[[], nn.Module], reason: str) -> None:
    assert choice(model).name == "torch"
    with pytest.raises(UserError, match=reason):
        choice(model, "native")
