"""A site states its number of records with noise, and its account pays for that once."""

import json

import numpy as np
import pytest

from manyhands.plugins.sites.at_site.account import Account
from manyhands.updates.dp_sgd import NoisySteps, RecordPrivacy, StatedSize

pytestmark = [pytest.mark.slow, pytest.mark.needs("opacus")]

STEPS = NoisySteps(2.0, 0.1, 10)


def stated(folder, run, samples, noise=7.0, steps=0):
    account = Account(folder, run)
    size = account.stated_size(samples, noise)
    account.plan(STEPS, rounds=1)
    account.spend(steps)
    return size.samples


def sizes(folder):
    return json.loads((folder / "account.json").read_text())["sizes"]


def test_the_size_has_the_noise_that_is_charged(tmp_path):
    drawn = [Account(tmp_path, "1").stated_size(1000, 7.0).samples for _ in range(2000)]
    assert (np.mean(drawn), np.std(drawn)) == (pytest.approx(1000, abs=1), pytest.approx(7, abs=0.7))
    assert not list(tmp_path.iterdir())


def test_a_size_is_drawn_again_only_for_other_noise_or_far_more_records(tmp_path):
    assert len({stated(tmp_path, "1", 1000), stated(tmp_path, "2", 1000), stated(tmp_path, "3", 1001)}) == 1
    assert abs(stated(tmp_path, "4", 5000) - 5000) < 50
    stated(tmp_path, "5", 5000, noise=20.0)
    assert [size["noise"] for size in sizes(tmp_path)] == [7, 7, 20]


def test_a_run_that_has_begun_keeps_its_size(tmp_path):
    first = stated(tmp_path, "1", 1000, steps=3)
    stated(tmp_path, "2", 5000)
    assert stated(tmp_path, "1", 5000) == first


def test_a_run_that_has_sent_its_exact_size_goes_on(tmp_path):
    (tmp_path / "account.json").write_text(json.dumps({"runs": {"1": {"noise": 2.0, "rate": 0.1, "steps": 5}}}))
    assert stated(tmp_path, "1", 1234, steps=5) == 1234
    assert sizes(tmp_path) == []


@pytest.mark.parametrize(("epsilon", "rate", "steps"), [(0.3, 1.0, 5), (3, 0.1, 100), (50, 0.2, 20)])
def test_the_size_and_the_steps_together_stay_within_epsilon(epsilon, rate, steps, tmp_path):
    privacy, account = RecordPrivacy(epsilon), Account(tmp_path, "1")
    planned = privacy.calibrated(rate, steps, account.stated_size(500, privacy.noise_of_size))
    account.plan(planned, rounds=1)
    assert 0.97 * epsilon < account.at_the_end(1e-5) <= epsilon
    assert 1 < planned.noise / privacy.calibrated(rate, steps, StatedSize(500, 0)).noise < 1.05
