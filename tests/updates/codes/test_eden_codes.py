"""The block code of eden: its scales, its independence of messages, and its compiled code against PyTorch."""

import random
from itertools import accumulate
from math import inf, nan, prod

import pytest
import torch

from manyhands.kernels import exchange, native
from manyhands.updates.codes import eden_codes, eden_scales
from manyhands.updates.codes.eden import VARIANCES
from manyhands.updates.codes.eden_layout import CodedTensor
from manyhands.utils import seeds

each_width = pytest.mark.parametrize("bits", [1, 2, 4])


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def messages_of(vectors, layout, encode=eden_codes.encode, step=0):
    """Return columns of a wider array, as a coder does that appends bytes of its own."""
    messages = torch.randint(256, (len(vectors), layout.message_bytes + 5), dtype=torch.uint8)[:, :-5]
    for worker, vector in enumerate(vectors):
        encode(vector, layout, seeds.entropy(step, worker) % 2**31, messages[worker])
    return messages


def rounded(tensor, bits, step=0):
    layout = eden_codes.layout_of((tuple(tensor.shape),), bits)
    out = torch.empty_like(tensor)
    eden_codes.decode_mean(messages_of([tensor.flatten()], layout, step=step), layout, out.view(-1))
    return out


def draw_scales(draw, count, decades):
    """Return equal scales, one or some that stand out, or scales of all sizes. A few may be zero."""
    kinds = [
        torch.zeros(count),
        torch.arange(count) == draw.randrange(count),
        torch.rand(count) < 0.2,
        torch.rand(count),
    ]
    return 10 ** (draw.choice([decades, -decades]) * draw.choice(kinds).float()) * (
        torch.rand(count) >= draw.choice([0, 0.3])
    )


@pytest.mark.parametrize("seed", range(60))
def test_no_row_or_column_drowns_in_the_noise_of_others(seed):
    draw = random.Random(seed)
    bits, dtype = draw.choice([1, 2, 4]), draw.choice([torch.float32, torch.float64, torch.bfloat16, torch.float16])
    shape = draw.randint(24, 300), *draw.choice([(draw.randint(24, 300),), (128,), (draw.randint(4, 40), 3, 3)])
    decades = 1.5 if dtype == torch.float16 else 6
    scales = draw_scales(draw, shape[0], decades)[:, None] * draw_scales(draw, prod(shape[1:]), decades)
    gradient = (torch.randn_like(scales) * scales).to(dtype)
    errors = rounded(gradient.view(shape), bits).flatten(1).double() - gradient
    for dim in (0, 1):
        assert (errors.square().sum(dim) <= 20 * VARIANCES[bits] * gradient.double().square().sum(dim)).all()
        relative = (errors / scales).square().nanmean(dim).nan_to_num()  # as Adam sees them
        assert relative.max() < 12 * VARIANCES[bits]


@each_width
@pytest.mark.parametrize("pattern", ["diagonal", "spike", "triangle", "quarters", "heavy tails"])
def test_the_largest_number_of_each_row_and_column_bounds_its_noise_in_any_matrix(bits, pattern):
    rows, columns = torch.meshgrid(torch.arange(200.0), torch.arange(200.0), indexing="ij")
    scales = {
        "diagonal": (rows == columns) * 1.1**rows,
        "spike": 1 + 1e6 * (rows == 3) * (columns == 4),
        "triangle": (rows < columns) * 1.1**columns,
        "quarters": 1 + 1e6 * (rows % 2) * (columns % 2),
        "heavy tails": torch.randn(200, 200) ** -2,
    }
    gradient = torch.randn(200, 200) * scales[pattern]
    errors = rounded(gradient, bits) - gradient
    for dim in (0, 1):
        assert (errors.square().mean(dim) <= VARIANCES[bits] * gradient.square().amax(dim)).all()


@pytest.mark.parametrize("shape", [(512, 512), (160, 40), (40, 1000)])
@pytest.mark.parametrize("size", [1, 1.2, 1.4, 1.7])
def test_scales_add_hardly_any_noise_to_an_even_matrix(shape, size):
    gradient = size * torch.randn(shape)
    assert (rounded(gradient, 2) - gradient).square().sum() < 1.1 * VARIANCES[2] * gradient.square().sum()


def test_errors_cancel_out_with_scales():
    scales = torch.logspace(-3, 3, 30)[:, None] * torch.logspace(3, -3, 50)
    gradient = torch.randn(30, 50) * scales
    mean = torch.stack([rounded(gradient, 2, step) for step in range(400)]).mean(0)
    assert ((mean - gradient) / scales).square().mean() < 2 * VARIANCES[2] / 400


@pytest.mark.parametrize("power", [1, 3, -1])
def test_an_error_that_is_fed_back_stays_small_even_with_one_bit(power):
    residual, largest = torch.zeros(64, 200), 0
    for step in range(60):
        update = torch.randn(64, 200) ** power * torch.logspace(0, 3, 200)
        residual += update
        residual -= rounded(residual, 1, step)
        largest = max(largest, update.norm())
        assert residual.norm() < 3 * largest


@each_width
@pytest.mark.parametrize("overflow", [inf, -inf, nan])
def test_an_overflow_in_an_unused_row_and_column_is_seen(bits, overflow):
    gradient = torch.randn(20, 50)
    gradient[7], gradient[:, 9], gradient[7, 9] = 0, 0, overflow
    assert rounded(gradient, bits)[7, 9].isnan()


@pytest.mark.parametrize(
    ("shape", "matrix"),
    [
        ((), (0, 0)),
        ((500,), (0, 0)),
        ((0, 3), (0, 0)),
        ((500, 1), (500, 1)),
        ((16, 8, 3, 3), (16, 72)),
        ((512, 2048, 3, 3), (512, 18432)),
        ((1, 197, 768), (197, 768)),
        ((8, 1024, 4096), (8192, 4096)),
    ],
)
def test_the_rows_are_the_first_dimension_unless_that_is_dear(shape, matrix):
    assert eden_scales.matrix_shape(shape) == matrix
    assert eden_codes.layout_of((shape,), 2).message_bytes == eden_codes.SEED_BYTES + eden_codes.code_bytes(shape, 2)


@each_width
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_groups_order_and_strides_do_not_change_a_tensors_mean(bits, dtype):
    shapes = ((12, 5, 3, 3), (200,), (), (33, 70), (2, 3, 50))
    orders = ((0, 2, 3, 1), (0,), (), (1, 0), (0, 1, 2))
    places = list(accumulate(map(prod, shapes), initial=0))
    model, whole = torch.randn(3, places[-1], dtype=dtype), eden_codes.layout_of(shapes, bits)
    expected = torch.empty_like(model[0])
    eden_codes.decode_mean(messages_of(model, whole), whole, expected)

    for group in ([3, 0], [4, 2, 1]):
        buckets, tensors = torch.randn(3, 9000, dtype=dtype), []
        for slot, index in enumerate(group):
            strides = torch.empty_permuted(shapes[index], orders[index]).stride()
            tensors.append(CodedTensor(shapes[index], 7 + 2900 * slot, places[index], strides))
        wanted = buckets[0].clone()
        for tensor in tensors:
            in_model = CodedTensor(tensor.shape, tensor.place, tensor.place)
            for bucket, vector in zip([*buckets, wanted], [*model, expected], strict=True):
                tensor.view_in(bucket).copy_(in_model.view_in(vector))
        layout, given = eden_codes.layout_at(tuple(tensors), bits), buckets.clone()
        messages = messages_of(buckets, layout)
        assert buckets.equal(given)
        eden_codes.decode_mean(messages, layout, buckets[0])
        assert buckets[0].equal(wanted)


def test_a_vector_that_is_too_short_is_refused():
    layout = eden_codes.layout_of(((10, 10),), 2)
    with pytest.raises(RuntimeError, match="exceeds"):
        messages_of([torch.ones(99)], layout)
    with pytest.raises(RuntimeError, match="exceeds"):
        eden_codes.decode_mean(messages_of([torch.ones(100)], layout), layout, torch.ones(99))


@pytest.fixture(params=["best", "AVX2"])
def each_library(request, monkeypatch, native_kernels):
    if request.param == "AVX2":
        if torch.backends.cpu.get_cpu_capability() != "AVX512":
            pytest.skip("this processor has only one kind of kernels")
        monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: "AVX2")
        monkeypatch.setattr(exchange, "library", native.library.__wrapped__)
        monkeypatch.setattr(exchange, "_load_functions", exchange._load_functions.__wrapped__)


def awkward_tensor(draw, shape):
    numbers = torch.randn(shape)
    for dim, length in enumerate(shape):
        scales = draw_scales(draw, length, draw.choice([1, 12]))
        numbers *= scales.view(-1, *[1] * (len(shape) - dim - 1))
    numbers, start = numbers.flatten(), draw.randrange(numbers.numel())
    numbers[start : start + 300] = draw.choice([0.0, -0.0, 1e-40, 1e-29])
    numbers[draw.randrange(len(numbers))] = draw.choice([0, 0, 0, 0, 1, 3e38, inf, nan])
    return numbers


@pytest.mark.usefixtures("each_library")
@each_width
@pytest.mark.parametrize("seed", range(8))
def test_the_compiled_code_has_the_bits_of_pytorch(bits, seed):
    draw = random.Random(seed)
    lengths = [1, 2, 15, 16, 17, 32, 33, 64, 128, 129, 200]
    shapes = [tuple(draw.choices(lengths, k=draw.randint(0, 2))) for _ in range(4)] + [(3, draw.randint(1000, 5000))]
    draw.shuffle(shapes)
    starts = accumulate(map(prod, shapes), initial=0)
    layout = eden_codes.layout_at(tuple(map(CodedTensor, shapes, starts, draw.sample(range(2**35), 5))), bits)
    vectors = [torch.cat([awkward_tensor(draw, shape) for shape in shapes]) for _ in range(3)]
    messages = messages_of(vectors, layout)
    assert messages.equal(messages_of(vectors, layout, eden_codes.encode_in_pytorch))
    means = torch.empty(2, layout.size)
    eden_codes.decode_mean(messages, layout, means[0])
    eden_codes.decode_in_pytorch(messages, layout, means[1])
    assert torch.equal(*means.nan_to_num(7).view(torch.int32))
