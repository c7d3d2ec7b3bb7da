"""The settings for other programs, against the rules of those programs, and what ``manyhands train`` cannot hold."""

from dataclasses import replace

import pytest
from tests.advice.plan.jobs import job_of

from manyhands.advice.plan.commands import accelerate_settings, torchtitan_settings, why_not_train
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.search import PredictedPlan
from manyhands.advice.plan.transformer import SHAPES
from manyhands.learner.lora import Lora


@pytest.mark.parametrize(
    ("zero", "words", "remark"),
    [
        (0, "--multi_gpu", "comm_hook=DDPCommunicationHookType.BF16"),
        (2, "--gradient_accumulation_steps 32 --deepspeed_multinode_launcher standard", "gradient checkpointing"),
        (3, "--fsdp_activation_checkpointing true", "sync_each_batch=True"),
    ],
)
def test_accelerate_on_several_hosts(zero: int, words: str, remark: str) -> None:
    settings = accelerate_settings(job_of(), ParallelLayout(data=8, zero=zero, recompute="full"))
    assert settings
    assert "--machine_rank RANK --main_process_ip FIRST_HOST" in settings.words
    assert words in settings.words
    assert remark in "; ".join(settings.remarks)


@pytest.mark.parametrize("zero", [0, 3])
def test_without_deepspeed_the_script_must_accumulate(zero: int) -> None:
    """``accelerate launch`` would accept the option and ignore it, and the batch would be too small."""
    settings = accelerate_settings(job_of(), ParallelLayout(data=8, zero=zero, micro_batch=8))
    assert settings
    assert "accumulation" not in settings.words
    assert "set gradient_accumulation_steps=4" in settings.remarks


def test_torchtitan_has_mixed_precision_only_in_bfloat16_and_with_copies() -> None:
    alone = torchtitan_settings(job_of(), ParallelLayout(tensor=4, pipeline=2))
    old = torchtitan_settings(job_of(gpu="v100"), ParallelLayout(data=8))
    assert alone
    assert old
    assert "it computes in float32" in alone.remarks[0]
    assert old.remarks == ["it has no float16"]


def test_torchtitan_gets_no_sizes_that_it_refuses() -> None:
    assert not torchtitan_settings(job_of(batch=4), ParallelLayout(pipeline=8))
    assert not torchtitan_settings(job_of(SHAPES["llama-2-7b"].model("llama", 1000)), ParallelLayout(tensor=8))


def test_torchtitan_has_ddp_only_for_whole_models() -> None:
    whole, divided = (
        torchtitan_settings(job_of(), one) for one in (ParallelLayout(data=8), ParallelLayout(data=2, tensor=4))
    )
    assert whole
    assert divided
    assert "replicate_degree 8" in whole.words
    assert "replicate_degree 1 --parallelism.data_parallel_shard_degree 2" in divided.words
    assert "it sends gradients in float32" in divided.remarks


@pytest.mark.parametrize(("chunks", "given"), [(3, True), (4, False)])
def test_torchtitan_gets_only_chunks_that_it_can_form(chunks: int, given: bool) -> None:
    """It cuts 18 blocks into 6 chunks of 3, but no number of layers gives 8."""
    settings = torchtitan_settings(job_of(hosts=1, per_host=2), ParallelLayout(pipeline=2, chunks=chunks))
    assert settings
    assert ("layers_per_stage 3" in settings.words) == given != ("chunks" in settings.remarks[-1])


def test_train_needs_room_for_whole_weights_in_float32() -> None:
    job = job_of(SHAPES["llama-3.1-8b"].model("llama", 8192), hosts=4, per_host=8, batch=32)
    layout = ParallelLayout(data=32, zero=2)
    assert PredictedPlan.of(job, layout).fits
    assert "would not fit" in why_not_train(job, layout)
    assert not why_not_train(job, replace(layout, recompute="full"))


@pytest.mark.parametrize(("layers", "words"), [("*", 'target_modules="all-linear"'), ("*[qv]_proj", "*[qv]_proj")])
def test_a_script_is_told_which_layers_have_adapters(layers: str, words: str) -> None:
    model = SHAPES["llama-3.2-1b"].model("llama", 2048, Lora(rank=8, layers=layers))
    settings = accelerate_settings(job_of(model), ParallelLayout(data=8))
    assert settings
    assert any("r=8" in remark and words in remark for remark in settings.remarks)
