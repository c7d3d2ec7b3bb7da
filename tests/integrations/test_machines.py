"""The libraries on unequal hosts, with FSDP2 within each host, and with "auto"."""

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from hosts import LIBRARIES, on_hosts

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]


def scenario(name, *arguments):
    from integrations import machines  # only the ranks import the libraries

    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo")
    return getattr(machines, name)(*arguments)


def results_of(folder, *call, **options):
    return [rank.result for rank in on_hosts(folder, scenario, *call, imported=LIBRARIES, **options)]


@pytest.mark.parametrize("options", [{}, {"group_by_length": True}], ids=["random", "grouped"])
def test_weight_divides_each_step_and_each_sample_is_seen_once(options, at_two_hosts):
    """An epoch has 41 samples in steps of 8. The last sample is too few for two ranks, and joins the fifth step."""
    (fast, weights, accumulation), (slow, _, _) = at_two_hosts(scenario, "unequal", options)
    assert [list(map(len, passes[0])) for passes in (fast, slow)] == [[2, 2, 2], [2]]
    epochs = [
        [number for step in steps for passes in (fast, slow) for batch in passes[step] for number in batch]
        for steps in (range(5), range(5, 10))
    ]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(41))
    assert epochs[0] != epochs[1]
    assert accumulation == 2
    whole, resumed, _ = weights
    assert_close(resumed, whole, atol=0, rtol=0)


def test_unequal_hosts_take_the_steps_of_one_process_with_the_total_batch(at_two_hosts):
    for _, (whole, _, by_hand), _ in at_two_hosts(scenario, "unequal", {"dataloader_drop_last": True}):
        assert_close(whole, by_hand, atol=1e-6, rtol=0)


def test_a_loader_of_the_script_keeps_its_batches_and_accumulation(at_two_hosts):
    assert at_two_hosts(scenario, "own_loader") == [[6, 6], [2, 2]]


def test_weight_says_when_it_cannot_divide_the_batches(at_two_hosts):
    for words, message in at_two_hosts(scenario, "what_cannot_be_divided")[0].items():
        assert words in message


@pytest.mark.parametrize(
    ("lora", "own_optimizer", "options", "tolerance", "disks"),
    [
        pytest.param(False, False, {}, 1e-4, "a", id="full"),
        pytest.param(True, False, {"gradient_checkpointing": True}, 1e-4, "ab", id="lora"),
        pytest.param(False, True, {"bf16": True}, 0.05, "a", id="own optimizer, bf16"),
    ],
)
def test_a_sharded_model_trains_resumes_and_saves_like_a_whole_one(
    lora, own_optimizer, options, tolerance, disks, tmp_path
):
    for results, share in results_of(tmp_path, "sharded", lora, own_optimizer, options, disks=disks, per_host=2):
        assert share == pytest.approx(0.5, abs=0.02)
        assert_close(results["sharded"], results["whole"], atol=tolerance, rtol=tolerance)
        assert results["resumed"]["final loss"] == results["sharded"]["final loss"]
    file = "adapter_model.safetensors" if lora else "model.safetensors"
    for folder in ("a/{}/final", *(disk + "/{}/checkpoint-6" for disk in disks)):
        sharded, resumed, whole = (
            load_file(tmp_path / folder.format(name) / file) for name in ("sharded", "resumed", "whole")
        )
        assert_close(sharded, whole, atol=tolerance, rtol=0)
        assert_close(resumed, sharded, atol=0, rtol=0)
    assert_close(*(load_file(tmp_path / "a/sharded" / name / file) for name in ("final", "checkpoint-3")))


def test_sharding_rounds_no_label_and_saves_frozen_embeddings(tmp_path):
    for label, logits in results_of(tmp_path, "unusual_sharded_models", disks="a", per_host=2):
        assert label == 1001.5
        assert_close(*logits)


@pytest.mark.parametrize(("is_fast", "name"), [(True, "all-reduce"), (False, "diloco")])
def test_auto_in_trainer_equals_its_choice(is_fast, name, at_two_hosts):
    for choice, intervals, collectives, weights in at_two_hosts(scenario, "auto_in_trainer", is_fast):
        assert (choice.partition(":")[0], intervals) == (name, (30,))
        assert collectives == is_fast  # with equal weights, the ranks count their tokens together
        assert_close(*weights, atol=0, rtol=0)


def test_auto_in_lightning_and_accelerate_knows_their_intervals_and_callbacks(at_two_hosts):
    strategies, intervals = at_two_hosts(scenario, "auto_in_lightning_and_accelerate")[0]
    assert strategies == ["diloco", "diloco", "all-reduce"]
    assert intervals == [(6,), (12,), (12,)]
