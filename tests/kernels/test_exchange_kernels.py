"""The kernels of an exchange give the bits of PyTorch."""

import asyncio
from collections import Counter
from math import inf, nan

import pytest
import torch
from torch import Tensor

from manyhands.kernels import exchange as kernels
from manyhands.updates import chunks, exchange
from manyhands.updates.compression import COMPRESSIONS, Coder
from manyhands.updates.exchange import ChunkedMean, SoleCarrier, Update
from manyhands.updates.nesterov import nesterov_step

pytestmark = pytest.mark.usefixtures("native_kernels")


def normal(size: int, seed: int) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def coder(text: str, size: int, state: dict[str, Tensor], decay: float = 1.0) -> Coder:
    return Coder(COMPRESSIONS.parse(text), ((size,),), state, "update", seed=3, rank=0, decay=decay)


def assert_same_bits_without_kernels(compute) -> None:
    fast = compute()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "_functions", lambda: None)
        plain = compute()
    for ours, right in zip(fast, plain, strict=True):
        assert ours.isnan().equal(right.isnan())
        assert ours[~ours.isnan()].numpy().tobytes() == right[~right.isnan()].numpy().tobytes()


class ThreeWorkers(SoleCarrier):
    """The two others send fixed vectors."""

    def __init__(self, text: str) -> None:
        self.text, self.sent = text, []

    async def start_all_combine(self, message, combine, size):
        self.sent.append(message)
        others = [coder(self.text, size, {}).encode(normal(size, seed)) for seed in (7, 8)]
        return await super().start_all_combine(message, lambda own: combine([*own, *others]), size)


@pytest.mark.parametrize("size", [3, 17, 32, 521, 4099])
@pytest.mark.parametrize("text", ["int8", "int8:96", "e3m0", "e3m0:32"])
def test_means_with_error_feedback(text: str, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK", 1024)
    monkeypatch.setattr(exchange, "PART_PER_WORKER", 1024)

    async def two_means() -> list[Tensor]:
        state, carrier, means = {}, ThreeWorkers(text), []
        for update in (Update(normal(2 * size, 0)[::2]), Update(normal(size, 1), normal(size, 2), factor=0.7)):
            mean = ChunkedMean(update, coder(text, size, state, decay=0.5), carrier, 0, Counter())
            means.append(torch.cat([numbers async for _, numbers in mean.pieces()]))
        return [*means, *carrier.sent, *state.values()]

    assert COMPRESSIONS.parse(text).kernels(torch.ones(size))
    assert_same_bits_without_kernels(lambda: asyncio.run(two_means()))


@pytest.mark.parametrize("feedback", [True, False])
@pytest.mark.parametrize("text", ["int8:64", "e3m0:64"])
def test_numbers_at_the_limits_of_codes_and_of_floats(text: str, feedback: bool) -> None:
    limits = torch.tensor([share * 2.0**-exponent for share in (0.75, 0.5) for exponent in range(10)])
    bucket = torch.cat(
        [limits, limits.nextafter(0 * limits), limits.nextafter(2 * limits), torch.tensor([1, -1, 0, -0.0])]
    )
    buckets = [bucket * scale for scale in (1, -1, 127, 0.3, 0, 1e-37, 1e-42, 3e38)]
    vector = torch.cat(buckets + [torch.cat([bucket[1:], torch.tensor([last])]) for last in (nan, inf, -inf)])

    def there_and_back() -> list[Tensor]:
        own, sent = coder(text, len(vector), state := {}), vector.clone()
        decoded = own.decode(own.encode(sent, feedback=feedback))
        return [sent, decoded, *state.values()]

    assert_same_bits_without_kernels(there_and_back)


@pytest.mark.parametrize("text", ["int8", "e3m0"])
def test_a_message_of_another_length_or_type_is_not_read(text: str) -> None:
    message = coder(text, 100, {}).encode(normal(100, 0))
    for wrong in (message[:-1], message.repeat(2), message.float(), message[None]):
        with pytest.raises(RuntimeError, match="expected a contiguous"):
            coder(text, 100, {}).decode(wrong)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_outer_step_is_that_of_torchs_sgd(dtype: torch.dtype) -> None:
    start, *gradients = (normal(37, seed).to(dtype) for seed in range(3))

    def steps() -> list[Tensor]:
        weights, velocity = start.clone(), torch.zeros_like(start)
        for gradient in gradients:
            nesterov_step(weights, gradient, velocity, lr=0.7, momentum=0.9)
        return [weights, velocity]

    assert_same_bits_without_kernels(steps)
    optimizer = torch.optim.SGD([right := start.clone()], lr=0.7, momentum=0.9, nesterov=True)
    for gradient in gradients:
        right.grad = gradient
        optimizer.step()
    torch.testing.assert_close(steps()[0], right)


def test_the_outer_step_takes_a_layer_in_its_own_shape():
    weights = torch.ones(4, 3)
    nesterov_step(weights, torch.ones(4, 3), torch.zeros(4, 3), lr=0.7, momentum=0.9)
    torch.testing.assert_close(weights, torch.full((4, 3), 1 - 0.7 * 1.9))


def test_torch_knows_which_tensors_the_kernels_have_changed() -> None:
    weights, gradient, velocity, residual = vectors = [normal(8, seed) for seed in range(4)]
    nesterov_step(weights, gradient, velocity, lr=0.7, momentum=0.9)
    coder("e3m0", 8, {}).take(residual)
    assert [vector._version > 0 for vector in vectors] == [True, False, True, True]
