"""Workers that each average a slice: their noise, their bytes, and that buckets do not matter."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import prod
from threading import Barrier

import pytest
import torch

from manyhands.nodes.accounts.coded_traffic import as_collective
from manyhands.strategies import parse_strategy
from manyhands.updates import chunks
from manyhands.updates.codes import eden_coder
from manyhands.updates.codes.eden import VARIANCES, Eden
from manyhands.updates.compression import COMPRESSIONS, Coder
from manyhands.utils.errors import UserError


def coders_of(shapes, workers, text="eden:2,reduce=slices", **options):
    first = COMPRESSIONS.parse(text).coder(shapes, workers)
    return [replace(first, worker=worker, **options) for worker in range(workers)]


def gradients_of(shapes, workers):
    return torch.randn(workers, sum(map(prod, shapes)), generator=torch.Generator().manual_seed(0))


def mean_of(coders, gradients, step=5):
    return coders[0].mean_of([coder.encode(one, step) for coder, one in zip(coders, gradients, strict=True)], step)


def exchange(coders, buckets, numbers, strides, step=5):
    """What real hosts do. Returns the first one's bucket and notes."""
    notes = torch.arange(len(coders) * len(numbers), dtype=torch.float32).view(len(coders), -1)
    for part in coders[0].parts(numbers, strides):
        sent = torch.empty(len(coders), part.message_bytes, dtype=torch.uint8)
        for coder, bucket, own_notes, messages in zip(coders, buckets, notes, sent, strict=True):
            part.encode(bucket, own_notes, coder.seed_of(step), messages)
        answers = torch.empty(sum(part.bytes_back), dtype=torch.uint8)
        for coder, received, answer in zip(
            coders, sent.split(part.bytes_there, dim=1), answers.split(part.bytes_back), strict=True
        ):
            part.average(coder.worker, received, coder.seed_of_means(step), answer)
        part.decode(answers, buckets[0], notes[0])
    return buckets[0], notes[0]


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(chunks, "GPU_CHUNK", 9000)
    yield
    for cached in (eden_coder._tiles, eden_coder._sliced_parts):
        cached.cache_clear()


@pytest.mark.parametrize("workers", [2, 3, 5, 12, 40])
def test_any_buckets_and_layouts_give_the_bits_and_the_traffic_of_the_whole_model(workers, small_chunks):
    shapes = ((), (7,), (40, 70), (9, 50, 3, 3), (3000,), (4, 90), (130, 129), (16, 16))
    draw, sizes = random.Random(workers), list(map(prod, shapes))
    coders = coders_of(shapes, workers, "eden:2,reduce=slices,back=4", masked=frozenset({2}))
    gradients = gradients_of(shapes, workers).clamp(min=0)
    whole = mean_of(coders, gradients)
    order, cut = draw.sample(range(len(shapes)), len(shapes)), draw.randrange(1, len(shapes))
    permuted, parts = {3: (450, 1, 150, 50), 6: (1, 130)}, []

    def bucket_of(vector, numbers):
        tensors = [vector.split(sizes)[number].clone() for number in numbers]
        for number, tensor in zip(numbers, tensors, strict=True):
            if number in permuted:
                tensor.as_strided(shapes[number], permuted[number]).copy_(tensor.clone().view(shapes[number]))
        return torch.cat([torch.zeros(3), *tensors])[3:]

    for numbers in (order[:cut], order[cut:]):
        strides = list(map(permuted.get, numbers))
        bucket, notes = exchange(coders, [bucket_of(one, numbers) for one in gradients], numbers, strides)
        assert bucket.equal(bucket_of(whole, numbers))
        torch.testing.assert_close(notes, torch.arange(len(numbers)) + len(numbers) * (workers - 1) / 2)
        parts += coders[0].parts(numbers, strides)
    assert as_collective(parts, workers) == as_collective(coders[0].whole, workers)


@pytest.mark.parametrize(("bits", "back"), [(1, 2), (2, 2), (2, 4), (4, 4)])
def test_only_the_noise_of_the_way_there_averages_out(bits, back):
    shapes, workers = ((300, 200),), 8
    gradient = gradients_of(shapes, 1)[0]
    mean = mean_of(coders_of(shapes, workers, f"eden:{bits},back={back}"), [gradient] * workers)
    expected = (1 + VARIANCES[bits] / workers) * (1 + VARIANCES[back]) - 1
    assert (mean.dist(gradient) / gradient.norm()) ** 2 == pytest.approx(expected, rel=0.15)
    assert mean.dot(gradient) / gradient.dot(gradient) == pytest.approx(1, abs=0.01)


def test_both_trips_keep_scales_zeros_and_masks():
    shapes, workers = ((256, 256), (128, 128), (64, 64), (20,)), 5
    gradients, sizes = gradients_of(shapes, workers), list(map(prod, shapes))
    scales = torch.logspace(-4, 2, 256).outer(torch.logspace(0, -3, 256))
    scales[7], scales[:, 100] = 0, 0
    scaled, masked, unused, _ = gradients.split(sizes, dim=1)
    scaled *= scales.flatten()
    masked[:, ::3] = 0
    unused.fill_(-0.0)
    means = mean_of(coders_of(shapes, workers, masked=frozenset({1})), gradients).split(sizes)
    assert not means[0][scales.flatten() == 0].any()
    errors = ((means[0] - scaled.mean(0)).view(256, 256) / scales).nan_to_num().square() * workers
    assert max(errors.mean(0).max(), errors.mean(1).max()) < 1
    assert not means[1][::3].any()
    assert means[2].signbit().all()
    assert not means[2].any()
    torch.testing.assert_close(means[3], gradients[:, -20:].mean(0))


@pytest.mark.parametrize("place", [0, 40_000, -1])
@pytest.mark.parametrize("value", [torch.inf, torch.nan])
def test_an_overflow_at_one_worker_comes_back(place, value):
    shapes = ((256, 256), (20,))
    gradients = gradients_of(shapes, 4)
    gradients[2, place] = value
    assert not mean_of(coders_of(shapes, 4), gradients)[place].isfinite()


@pytest.mark.parametrize("workers", [3, 8, 16, 64])
@pytest.mark.parametrize("shapes", [((352, 352), (352,)) * 8, ((16, 100_000),), ((64, 64, 3, 3),) * 30])
def test_no_worker_sends_much_more_than_two_gradients(shapes, workers):
    collective, size = as_collective(coders_of(shapes, workers)[0].whole, workers)
    busiest = max(sum(traffic.in_bytes(range(workers), 1).to.values()) for traffic in collective.traffic(workers, size))
    assert 8 * busiest / sum(map(prod, shapes)) < (7 if workers == 64 else 6.2)


@pytest.mark.parametrize(
    ("text", "fewest"), [("eden:2", 3), ("eden:2,back=4", 4), ("eden:1,back=4", 6), ("eden:4,reduce=slices", 2)]
)
def test_a_named_eden_takes_slices_where_they_send_less(text, fewest):
    strategy = parse_strategy(f"all-reduce:compression={text}")
    assert str(strategy) == f"all-reduce:compression={text}"
    assert [bool(strategy.compression.bits_back(workers)) for workers in (fewest - 1, fewest, 99)] == [0, 1, 1]
    assert not Eden(reduce="gather").bits_back(99)


@pytest.mark.parametrize(("options", "line"), [("back=3", "1, 2 or 4"), ("reduce=gather,back=4", "nothing goes back")])
def test_wrong_options_get_one_line(options, line):
    with pytest.raises(UserError, match=line):
        COMPRESSIONS.parse(f"eden:2,{options}")


@pytest.mark.parametrize("decay", [1, 0.5])
def test_other_updates_take_slices_too(decay):
    shapes, workers = ((100, 90), (3000,)), 3
    vectors, states, barrier, posted = gradients_of(shapes, workers), [{}, {}, {}], Barrier(workers, timeout=60), {}

    def mean_at(place):
        async def gather(tensor):
            posted[place] = tensor
            barrier.wait()
            tensors = [posted[worker] for worker in range(workers)]
            barrier.wait()
            return tensors

        async def all_to_all(rows):
            return [matrix[place] for matrix in await gather(rows)]

        async def all_combine(tensor, combine):
            return combine(await gather(tensor))

        coder = Coder(Eden(4), shapes, states[place], "update", seed=0, rank=place, workers=workers, decay=decay)
        return asyncio.run(Eden(4).mean_by_slices(vectors[place], coder, place, all_to_all, all_combine))

    first, *others = ThreadPoolExecutor(workers).map(mean_at, range(workers))
    assert all(map(first.equal, others))
    assert first.dist(vectors.mean(0)) < 0.2 * first.norm()
    assert ("update/residual" in states[0]) == (decay < 1)
    if decay < 1:
        assert 0 < states[0]["update/residual"].norm() < 0.15 * vectors[0].norm()


def test_no_worker_of_a_small_model_sends_much_more_than_the_others():
    layer = ((64,), (192, 64), (64, 64), (64,), (256, 64), (256,), (64, 256), (64,))
    (part,) = coders_of(((65, 64), (32, 64), *layer, *layer, (65, 64)), 8, "eden:2")[0].whole
    assert max(part.bytes_back) < 1.2 * sum(part.bytes_back) / 8
