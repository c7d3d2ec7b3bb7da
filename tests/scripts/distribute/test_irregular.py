"""Loops that skip, drop, load and save at any time, under the real torchrun."""

from pathlib import Path

import pytest
from torch.testing import assert_close

from shared_folders import shared_folder

from .test_ranks import torchrun

pytestmark = [pytest.mark.slow, pytest.mark.unix]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = shared_folder(tmp_path_factory, "irregular")
    names = "habits", "lbfgs", "constant_loss", "resumed", "interrupted_save", "small_moves", "remarks"
    names += ("late_partner", "with_epochs", "dropped_spike", "saved_overflow")
    return torchrun(2, folder, *names, script=Path(__file__).with_name("irregular.py"))


def test_a_loop_gives_what_it_gives_by_hand(ranks):
    for rank in ranks:
        ours, by_hand = ({case: both[side] for case, both in rank["habits"].items()} for side in (0, 1))
        assert_close(ours, by_hand, atol=1e-6, rtol=0)


@pytest.mark.parametrize("name", ["lbfgs", "constant_loss"])
def test_all_reduce_averages_every_gradient(name, ranks):
    for rank in ranks:
        assert_close(*rank[name], atol=1e-6, rtol=0)


@pytest.mark.parametrize("way", [1, 2], ids=["saved within a step", "loaded within a step"])
def test_loading_gives_the_same_bits(way, ranks):
    for rank in ranks:
        whole, loaded = ({name: ends[place] for name, ends in rank["resumed"].items()} for place in (0, way))
        assert_close(loaded, whole, atol=0, rtol=0)


def test_ranks_load_the_newest_checkpoint_that_all_have(ranks):
    for rank in ranks:
        assert rank["interrupted_save"] == (2, 3)  # the second time, rank 1 has no file at all


def test_an_overlapped_exchange_does_not_wait_at_the_end_of_an_epoch(ranks):
    assert ranks[0]["late_partner"] == "finished"


def test_compressed_gossip_mixes_weights_of_16_bits(ranks):
    assert ranks[0]["small_moves"] < 0.2


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("ddp before", "still trains through DistributedDataParallel"),
        ("ddp after", "still trains through DistributedDataParallel"),
        ("sharded", "ZeroRedundancyOptimizer, which gives all ranks the same weights"),
        ("one epoch", "give a shorter period, as in 'diloco:period=50'"),
        ("moving average", "such as a moving average"),
        ("metrics", "20 collective operations of its own in 20 steps"),
        ("scaler", "give it to distribute as `scaler`"),
    ],
)
def test_what_would_spoil_a_run_is_named(name, words, ranks):
    assert words in ranks[0]["remarks"][name]


def test_what_does_no_harm_is_not(ranks):
    remarks = ranks[0]["remarks"]
    assert remarks["all-reduce"] == remarks["not reentrant"] == remarks["reentrant with messages"] == ""
    assert remarks["sharded with all-reduce"] == remarks["reentrant"] == ""
    assert "collective" not in remarks["moving average"]


def test_passes_count_alike_with_epochs_and_with_steps(ranks):
    for rank in ranks:
        assert_close(*rank["with_epochs"], atol=0, rtol=0)


def test_compression_forgets_a_dropped_gradient(ranks):
    for rank in ranks:
        without, dropped, resumed = rank["dropped_spike"]
        assert_close([dropped, resumed], [without, without], atol=0, rtol=0)


def test_an_overflow_within_an_accumulation_is_saved_or_refused(ranks):
    for rank in ranks:
        ends, refusal = rank["saved_overflow"]
        assert_close(*ends, atol=0, rtol=0)
        assert "save after scaler.update()" in refusal
