import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention as attend
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from manyhands.learner.adapters import adapt
from manyhands.learner.counting import uncompiled
from manyhands.learner.parallel.passes import flops_of
from manyhands.plugins.zoo.models import build
from manyhands.tasks.cost import Cost, buckets
from measured import measure_cost

MIB = 2**20


def test_a_dense_layer_multiplies_and_adds_each_weight_once() -> None:
    cost = measure_cost(nn.Linear(10, 3), torch.zeros(1, 10))
    assert cost.forward_flops == 2 * 10 * 3
    assert cost.ready == ((3, 1.0), (30, 1.0))


def test_lenet5_by_hand() -> None:
    """conv 28² x 6 x 25, conv 10² x 16 x 150, then 400 x 120, 120 x 84 and 84 x 10."""
    cost = measure_cost(build("lenet5", (1, 28, 28), 10), torch.zeros(1, 1, 28, 28))
    layers = [28 * 28 * 6 * 25, 100 * 16 * 150, 400 * 120, 120 * 84, 84 * 10]
    assert cost.forward_flops == 2 * sum(layers)
    assert [numbers for numbers, _ in cost.ready] == [10, 840, 84, 10080, 120, 48000, 16, 2400, 6, 150]
    done = [2 * sum(layers[i:]) / cost.forward_flops for i in (4, 3, 2, 1, 0)]
    assert [share for _, share in cost.ready[1::2]] == pytest.approx(done)


@pytest.mark.fast_cases("logistic", "mlp")
@pytest.mark.parametrize("model", ["logistic", "mlp", "cnn", "lenet5", "resnet18", "resnet50"])
def test_it_counts_what_torch_counts(model: str) -> None:
    example = torch.zeros(1, 3, 32, 32)
    module = build(model, (3, 32, 32), 10)
    with FlopCounterMode(display=False) as counter, torch.no_grad():
        module(example)
    assert measure_cost(module, example).forward_flops == counter.get_total_flops()


@pytest.mark.slow
def test_every_trainable_number_is_ready_at_the_end_and_none_before_its_layer() -> None:
    module = build("resnet18", (3, 32, 32), 10)
    cost = measure_cost(module, torch.zeros(1, 3, 32, 32))
    assert sum(numbers for numbers, _ in cost.ready) == sum(p.numel() for p in module.parameters())
    shares = [share for _, share in cost.ready]
    assert shares == sorted(shares)
    assert shares[-1] == 1.0


def test_frozen_parameters_cost_time_but_have_no_gradient() -> None:
    module = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    module[1].requires_grad_(False)
    cost = measure_cost(module, torch.zeros(1, 4))
    assert cost.forward_flops == 64
    assert cost.ready == ((4, 1.0), (16, 1.0))
    assert cost.backward == 1


def test_layers_before_the_first_trainable_one_have_no_backward_pass() -> None:
    module = nn.Sequential(nn.Linear(4, 12), nn.Linear(12, 4))
    module[0].requires_grad_(False)
    cost = measure_cost(module, torch.zeros(1, 4))
    assert cost.ready == ((4, 1.0), (48, 1.0))
    assert cost.backward == 0.5


def test_a_layer_used_twice_counts_twice() -> None:
    layer = nn.Linear(4, 4)
    assert measure_cost(nn.Sequential(layer, nn.ReLU(), layer), torch.zeros(1, 4)).forward_flops == 64


class Calling(nn.Module):
    """A function of some layers and the inputs."""

    def __init__(self, function: Callable[..., Any], *layers: nn.Module) -> None:
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, *inputs: Any) -> Any:
        return self.function(*self.layers, *inputs)


T, D = 7, 8
"""tokens and their width"""
ATTENTION = 4 * T * T * D
ENCODER = 2 * T * (4 * D * D + 2 * D * 32) + ATTENTION


def encoder() -> nn.Module:
    return nn.TransformerEncoder(nn.TransformerEncoderLayer(D, 2, 32, batch_first=True), 2)


class Vit(nn.Module):
    """Six patches of 4 × 4 pixels and a class token, with a weight for each position."""

    def __init__(self) -> None:
        super().__init__()
        self.token, self.places = nn.Parameter(torch.zeros(1, 1, D)), nn.Parameter(torch.zeros(1, T, D))
        self.patches, self.encoder, self.head = nn.Conv2d(3, D, 4, stride=4), encoder(), nn.Linear(D, 5)

    def forward(self, images: Tensor) -> Any:
        tokens = torch.cat([self.token.expand(len(images), -1, -1), self.patches(images).flatten(2).mT], dim=1)
        return self.head(self.encoder(tokens + self.places)[:, 0])


def heads(x: Tensor, count: int = 2) -> Tensor:
    return x.unflatten(2, (2, -1)).transpose(1, 2)[:, :count]


FORMULAS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...], int]] = {
    "vit": (Vit, (3, 8, 12), 2 * 6 * 48 * D + 2 * ENCODER + 2 * D * 5),
    "encoder": (encoder, (T, D), 2 * ENCODER),
    "frozen encoder": (lambda: encoder().requires_grad_(False), (T, D), 2 * ENCODER),
    "frozen multi-head": (
        lambda: Calling(lambda m, x: m(x, x, x), nn.MultiheadAttention(D, 2, batch_first=True).requires_grad_(False)),
        (T, D),
        8 * T * D * D + ATTENTION,
    ),
    "attention": (lambda: Calling(lambda x: attend(*[heads(x)] * 3, is_causal=True)), (T, D), ATTENTION),
    "grouped queries": (
        lambda: Calling(lambda x: attend(heads(x), heads(x, 1), heads(x, 1), enable_gqa=True)),
        (T, D),
        ATTENTION,
    ),
    "attention by hand": (lambda: Calling(lambda x: (x @ x.mT).softmax(2) @ x), (T, D), ATTENTION),
    "lstm": (lambda: nn.LSTM(D, 5, 2, batch_first=True), (T, D), 2 * T * 4 * 5 * (D + 5 + 5 + 5)),
    "both ways": (lambda: nn.LSTM(D, 5, bidirectional=True, batch_first=True), (T, D), 4 * T * 4 * 5 * (D + 5)),
    "gru": (lambda: nn.GRU(D, 5, batch_first=True), (T, D), 2 * T * 3 * 5 * (D + 5)),
    "rnn": (lambda: nn.RNN(D, 5, batch_first=True), (T, D), 2 * T * 5 * (D + 5)),
    "cell": (lambda: nn.LSTMCell(D, 5), (D,), 2 * 4 * 5 * (D + 5)),
    "transposed": (lambda: nn.ConvTranspose2d(3, 5, 4, stride=2), (3, 6, 6), 2 * 36 * 3 * 5 * 16),
    "depthwise": (lambda: nn.Conv1d(4, 4, 3, groups=4), (4, 9), 2 * 7 * 4 * 3),
    "bilinear": (lambda: Calling(lambda m, x: m(x, x), nn.Bilinear(D, D, 3)), (D,), 2 * 3 * D * D),
    "vector": (lambda: Calling(lambda x: x @ x.new_ones(D)), (D,), 2 * D),
}


@pytest.mark.fast_cases("vit-1-cpu", "vit-1-meta")
@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize("samples", [1, 3])
@pytest.mark.parametrize("name", FORMULAS)
def test_layers_cost_what_their_formulas_say(name: str, samples: int, device: str) -> None:
    make, shape, flops = FORMULAS[name]
    module = make().to(device)
    cost = measure_cost(module, torch.zeros(samples, *shape, device=device))
    assert cost.forward_flops == flops
    assert sum(numbers for numbers, _ in cost.ready) == sum(p.numel() for p in module.parameters() if p.requires_grad)


def test_packed_sequences_cost_only_their_steps() -> None:
    module = Calling(lambda m, x: m(nn.utils.rnn.pack_padded_sequence(x, [7, 3], batch_first=True)), nn.GRU(D, 5))
    assert measure_cost(module, torch.zeros(2, T, D)).forward_flops == 2 * 5 * 3 * 5 * (D + 5)


def test_a_sparse_matrix_costs_only_its_entries() -> None:
    edges = torch.eye(T).to_sparse()
    for product in (torch.sparse.mm, torch.mm):
        assert measure_cost(Calling(product), edges, torch.zeros(T, D), samples=1).forward_flops == 2 * T * D


def test_a_tied_weight_counts_once_and_is_ready_last() -> None:
    module = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4, bias=False), nn.Linear(4, 5, bias=False))
    module[2].weight = module[0].weight
    cost = measure_cost(module, torch.zeros(1, 3, dtype=torch.int64))
    assert (cost.forward_flops, cost.ready) == (2 * 3 * (16 + 20), ((16, 1.0), (20, 1.0)))


def test_inputs_and_outputs_can_be_anything() -> None:
    for result in (lambda y: y.sum(), lambda y: {"logits": y}, lambda y: None):
        module = Calling(lambda m, batch, result=result: result(m(batch["x"])), nn.Linear(4, 3))
        assert measure_cost(module, {"name": "a", "x": torch.zeros(5, 4)}) == Cost(24, ((3, 1.0), (12, 1.0)))


@pytest.mark.parametrize("without", [torch.no_grad, torch.inference_mode])
def test_a_teacher_has_no_backward_pass_but_a_checkpoint_has(without: Any) -> None:
    def step(first: nn.Module, student: nn.Module, teacher: nn.Module, x: Tensor) -> Any:
        with without():
            teacher(x)
        return checkpoint(student, first(x), use_reentrant=True)

    cost = measure_cost(Calling(step, nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 8)), torch.zeros(1, 4))
    assert (cost.forward_flops, cost.backward) == (128, 0.5)


@pytest.mark.slow
def test_a_compiled_model_costs_the_same_and_is_still_compiled_afterwards() -> None:
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    plain, images = Vit(), torch.zeros(1, 3, 8, 12)
    compiled: Any = torch.compile(plain, backend=backend, fullgraph=True)
    assert measure_cost(compiled, images) == measure_cost(plain, images)
    first, second = uncompiled(), uncompiled()  # as two threads that overlap
    first.__enter__(), second.__enter__(), first.__exit__(None, None, None)
    compiled(images)
    second.__exit__(None, None, None)
    assert not graphs
    compiled(images)
    assert graphs


@pytest.mark.slow
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
def test_gpt2_of_transformers(attention: str) -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"n_layer": 2, "n_head": 2, "n_embd": D, "n_positions": T, "vocab_size": 11}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, attn_implementation=attention))
    cost = measure_cost(model, torch.zeros(2, T, dtype=torch.int64))
    assert cost.forward_flops == 2 * (2 * T * 12 * D * D + ATTENTION) + 2 * T * D * 11
    assert sum(numbers for numbers, _ in cost.ready) == model.num_parameters()


@pytest.mark.slow
def test_counting_does_not_import_the_compiler() -> None:
    program = """
import sys, torch
from manyhands.plugins.zoo.models import build
from manyhands.tasks.task import Task
from manyhands.learner.inspection.profiling import profile_task
images, texts = torch.zeros(4, 1, 28, 28), torch.zeros(4, 8, dtype=torch.int64)
for name, data in {"lenet5": (images, texts[:, 0]), "gpt": (texts, texts)}.items():
    task = profile_task(Task(model=lambda: build(name, data[0].shape[1:], 10), train=data, test=data))
    assert task.profile.passes.typical.cost.forward_flops
assert "torch._dynamo" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_module_is_left_as_it_was() -> None:
    module = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.BatchNorm1d(4))
    module[2].eval()  # frozen for good
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    assert flops_of(module, torch.ones(2, 4)) == 32
    assert [part.training for part in module] == [True, True, False]
    assert all(torch.equal(before[name], tensor) for name, tensor in module.state_dict().items())
    assert not any(part._forward_hooks for part in module.modules())


def test_a_model_without_operations_is_ready_at_the_end() -> None:
    cost = measure_cost(nn.BatchNorm1d(4), torch.zeros(2, 4))
    assert cost.forward_flops == 0
    assert {share for _, share in cost.ready} == {1.0}


def test_the_first_bucket_is_small_and_closed_when_full() -> None:
    quarter = MIB // 16  # numbers of a quarter of a MiB
    ready = tuple((quarter, (i + 1) / 10) for i in range(10))
    assert buckets(ready) == [(MIB, 0.4), (6 * MIB // 4, 1.0)]


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.lists(st.integers(1, 10_000), min_size=1, max_size=50))
def test_buckets_hold_all_gradients_in_order(sizes: list[int]) -> None:
    ready = tuple((size, (i + 1) / len(sizes)) for i, size in enumerate(sizes))
    packed = buckets(ready, first=4_000, size=20_000)
    assert sum(size for size, _ in packed) == 4 * sum(sizes)
    assert [share for _, share in packed] == sorted({share for _, share in packed})
    assert packed[-1][1] == 1.0
    assert all(size >= (20_000 if place else 4_000) for place, (size, _) in enumerate(packed[:-1]))


@pytest.mark.parametrize("exact", [False, True])
def test_adapters_cost_time_in_addition_to_their_layers(exact: bool) -> None:
    module = adapt(nn.Sequential(nn.Linear(6, 5, bias=False), nn.Linear(5, 4)), rank=2, scale=1.0, exact=exact)
    cost = measure_cost(module, torch.zeros(1, 6))
    assert cost.forward_flops == 2 * (6 * 5 + 2 * (6 + 5) + 5 * 4 + 2 * (5 + 4))
    assert [numbers for numbers, _ in cost.ready] == [2 * 4, 2 * 5, 2 * 5, 2 * 6]
