"""Which tensors of a model travel exactly, and that buckets do not matter."""

import random
from math import prod

import pytest
import torch

from manyhands.updates import chunks
from manyhands.updates.codes.eden_coder import EdenCoder


def gradient_of(shapes, seed=0):
    return torch.randn(sum(map(prod, shapes)), generator=torch.Generator().manual_seed(seed))


def round_trip(gradient, shapes, **options):
    coder = EdenCoder(shapes=shapes, bits=2, **options)
    return coder.mean_of([coder.encode(gradient, step=0)])


@pytest.mark.parametrize("seed", range(4))
def test_any_buckets_give_the_bits_and_the_bytes_of_the_whole_model(seed, monkeypatch):
    monkeypatch.setattr(chunks, "GPU_CHUNK", 1000)  # so that the large tensors are cut
    draw, shapes = random.Random(seed), ((), (7,), (40, 70), (9, 5, 3, 3), (3000,), (4, 90), (130, 129), (16, 16))
    coders = [EdenCoder(shapes=shapes, bits=2, seed=seed, worker=one, masked=frozenset({2})) for one in range(3)]
    gradients = [gradient_of(shapes, worker).clamp(min=0) for worker in range(3)]
    whole = coders[0].mean_of([coder.encode(one, step=5) for coder, one in zip(coders, gradients, strict=True)])
    order, cut, sent = draw.sample(range(len(shapes)), len(shapes)), draw.randrange(1, len(shapes)), 0

    def bucket_of(vector, numbers):
        return torch.cat([vector.split(list(map(prod, shapes)))[number] for number in numbers])

    for numbers in (order[:cut], order[cut:]):
        buckets, notes = [bucket_of(one, numbers) for one in gradients], torch.zeros(len(numbers))
        for part in coders[0].parts(numbers):
            messages = torch.empty(3, part.message_bytes, dtype=torch.uint8)
            for coder, bucket, message in zip(coders, buckets, messages, strict=True):
                part.encode(bucket, notes, coder.seed_of(5), message)
            part.decode_mean(messages, buckets[0], notes)
            sent += part.message_bytes - 4
        assert buckets[0].equal(bucket_of(whole, numbers))
    assert sent == coders[0].payload_bytes


def test_vectors_and_small_or_narrow_matrices_travel_exactly():
    shapes = ((64, 64), (64,), (15, 15), (3, 200), (), (8, 32))
    gradient, sizes = gradient_of(shapes), list(map(prod, shapes))
    are_exact = list(map(torch.equal, round_trip(gradient, shapes).split(sizes), gradient.split(sizes)))
    assert are_exact == [False, True, True, True, True, False]


@pytest.mark.parametrize(
    ("shapes", "most_bits"),
    [
        (((4, 768), (768, 4)) * 48, 6.5),
        (((10**5,),), 3.2),
        (((512, 512), (512,)) * 8, 2.3),
        (((16, 16), (16,)) * 500, 6.1),
    ],
    ids=["adapters of rank 4", "one vector", "layers", "many small layers"],
)
def test_exact_tensors_cost_few_bytes(shapes, most_bits):
    assert 8 * EdenCoder(shapes=shapes, bits=2).payload_bytes / sum(map(prod, shapes)) < most_bits


@pytest.mark.parametrize("shapes", [((5000,),), ((5000,), (5000, 16))])
def test_a_long_vector_keeps_its_zeros_and_beside_a_matrix_its_small_numbers(shapes):
    gradient = gradient_of(shapes)
    gradient[:5000:2] = 0
    gradient[1:5000:4] *= 1e-4
    mean = round_trip(gradient, shapes)[:5000]
    assert not mean[::2].any()
    assert 0 < mean[3::4].dist(gradient[3:5000:4]) < 0.5 * gradient[3:5000:4].norm()
    if len(shapes) > 1:
        assert mean[1::4].dist(gradient[1:5000:4]) < 0.5 * gradient[1:5000:4].norm()


def test_each_step_and_worker_has_other_rotations():
    shapes = ((64, 64),)
    coders = [EdenCoder(shapes=shapes, bits=2, seed=seed, worker=worker) for seed in (0, 1) for worker in (0, 1)]
    messages = {bytes(coder.encode(gradient_of(shapes), step).tolist()) for coder in coders for step in (0, 1)}
    assert len(messages) == 8
