"""Noise from the operating system. No test can seed it, so each bound fails by chance less than once in 10⁹ runs."""

import numpy as np
import pytest
import torch
from scipy import stats

from manyhands.updates import secret_noise
from manyhands.updates.secret_noise import PIECE, uniform, with_noise
from manyhands.utils import seeds


def test_the_noise_is_gaussian_around_the_vector() -> None:
    vector = torch.linspace(-5, 5, PIECE + 1000)
    noise = (with_noise(vector, 0.3) - vector).numpy()
    assert stats.kstest(noise, stats.norm(scale=0.3).cdf).statistic < 0.007
    assert abs(np.corrcoef(noise[:1000], noise[PIECE:])[0, 1]) < 0.25


def test_no_seed_repeats_it() -> None:
    def drawn() -> torch.Tensor:
        with seeds.seeded(0):
            return with_noise(torch.zeros(100), 1.0)

    assert (drawn() != drawn()).sum() > 90


def test_the_last_bits_say_nothing_about_the_vector() -> None:
    steps = with_noise(torch.full((10_000,), 1e-7), 1.0) * 2**12
    assert torch.equal(steps, steps.round())


@pytest.mark.parametrize("byte", [b"\x00", b"\xff"])
def test_the_most_extreme_draws_are_finite(monkeypatch: pytest.MonkeyPatch, byte: bytes) -> None:
    monkeypatch.setattr(secret_noise.secrets, "token_bytes", lambda size: byte * size)
    assert 0 < uniform(1)[0] < 1
    assert 8 < abs(with_noise(torch.zeros(1), 1.0).item()) < 9


def test_an_empty_vector_stays_empty() -> None:
    assert with_noise(torch.zeros(0), 1.0).shape == (0,)
