"""How to run a layout: with ``manyhands train``, Accelerate or torchtitan."""

from manyhands.config.options import options_of
from manyhands.optim.optimizers import Optimizer
from manyhands.predict.plan.job import Job
from manyhands.predict.plan.layout import Layout
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.zero import Zero
from manyhands.system import shell


def why_not_train(job: Job, layout: Layout) -> str:
    """Why ``manyhands train`` cannot run a layout; empty if it can."""
    if job.batch % job.machines.size:
        return "it needs a batch that is a multiple of the number of GPUs"
    if layout.outer == "pipeline" and min(layout.data, layout.pipeline) > 1:
        return "it gives the stages of a pipeline consecutive ranks"
    if layout.chunks > 1 and layout.sharded:
        return "it has no interleaved pipeline with ZeRO"
    if job.model.why_whole and (layout.sharded or layout.tensor * layout.pipeline > 1):
        return job.model.why_whole
    if job.optimizer.layerwise and (layout.sharded or layout.tensor > 1):
        return f"{job.optimizer.name} needs whole layers"
    return ""


def strategy_of(layout: Layout) -> Strategy:
    stage = layout.sharded
    if stage != 0:
        return Zero(stage=stage, overlap=stage > 1)
    return Pipeline(schedule=layout.schedule) if layout.chunks > 1 else AllReduce()


def batches_of(job: Job, layout: Layout) -> tuple[int, int]:
    """``--batch-size`` and ``--accumulate`` of ``manyhands train``."""
    if layout.tensor == layout.pipeline == 1:
        return layout.micro_batch, layout.accumulate(job.batch)
    return job.batch // job.machines.size, 1


def train_options(job: Job, layout: Layout, strategy: Strategy | None = None) -> list[str]:
    """All but the task and the number of workers. ``strategy``: one that changes what is learned, for the copies."""
    words, (size, accumulate) = _flags("strategy", strategy or strategy_of(layout)), batches_of(job, layout)
    divided, gpu = layout.tensor * layout.pipeline > 1, job.machines.profile.gpu
    if divided:
        axes = {"data": layout.data, "pipeline": layout.pipeline, "tensor": layout.tensor}
        words += ["--mesh", ",".join(f"{axis}={count}" for axis, count in axes.items() if count > 1 or axis == "data")]
    words += ["--batch-size", str(size)]
    words += ["--micro-batch", str(layout.micro_batch)] if divided else ["--accumulate", str(accumulate)]
    if layout.tensor > 1 and job.model.divides_sequence(layout.tensor):
        words.append("--sequence-parallel")
    if layout.recompute != "none":
        words += ["--recompute", layout.recompute]
    if layout.precision == "mixed":
        words += ["--precision", "auto" if gpu and not gpu.bfloat16 else "bf16"]
        words += ["--wire", "bf16"] if divided or not strategy else []
    return words + _flags("optimizer", job.optimizer)


def train_command(job: Job, layout: Layout, strategy: Strategy | None = None) -> str | None:
    """None if there is no task for the model, or if ``manyhands train`` cannot run the layout."""
    if not job.model.task or why_not_train(job, layout):
        return None
    start = ["manyhands", "train", "--task", job.model.task, "--workers", str(job.machines.size)]
    return shell.join([*start, *train_options(job, layout, strategy)])


def _flags(axis: str, value: Strategy | Optimizer) -> list[str]:
    """The options of ``manyhands train`` that choose this value."""
    words = [f"--{axis}", value.name]
    for option in options_of(type(value), f"{axis}."):
        if (given := getattr(value, option.field.name)) != option.default:
            words += [option.flag] if isinstance(given, bool) else [option.flag, str(given)]
    return words


def accelerate_command(job: Job, layout: Layout) -> str | None:
    """For a script with the layout's micro-batch at each GPU. None for a divided model."""
    if layout.tensor * layout.pipeline > 1:
        return None
    machines, gpu = job.machines, job.machines.profile.gpu
    precision = "no" if layout.precision == "fp32" else "fp16" if gpu and not gpu.bfloat16 else "bf16"
    fsdp = "--use_fsdp --fsdp_version 2 --fsdp_auto_wrap_policy TRANSFORMER_BASED_WRAP --fsdp_reshard_after_forward"
    kind = ("--multi_gpu" * (layout.data > 1), "--use_deepspeed --zero_stage 1", f"{fsdp} false", f"{fsdp} true")
    words = [
        f"accelerate launch --num_machines {machines.hosts} --num_processes {machines.size}",
        f"--mixed_precision {precision} --gradient_accumulation_steps {layout.accumulate(job.batch)}",
        kind[layout.sharded],
        "--fsdp_activation_checkpointing true" * (layout.recompute == "full" and layout.sharded > 1),
    ]
    return " ".join(filter(None, words))


def torchtitan_options(job: Job, layout: Layout) -> str | None:
    """None unless the model is a language model. ZeRO 1 and 2 are FSDP that keeps the gathered weights."""
    if not job.model.tokens:
        return None
    parallelism: dict[str, object] = {
        "data_parallel_replicate_degree": 1 if layout.sharded else layout.data,
        "data_parallel_shard_degree": layout.data if layout.sharded else 1,
    }
    if layout.sharded in (1, 2):
        parallelism["fsdp_reshard_after_forward"] = "never"
    if layout.tensor > 1:
        parallelism["tensor_parallel_degree"] = layout.tensor
    if layout.pipeline > 1:
        parallelism |= {
            "pipeline_parallel_degree": layout.pipeline,
            "pipeline_parallel_microbatch_size": layout.micro_batch,
            "pipeline_parallel_schedule": "Interleaved1F1B" if layout.chunks > 1 else "1F1B",
        }
    if layout.chunks > 2:
        parallelism["pipeline_parallel_layers_per_stage"] = -(
            -len(job.model.blocks) // (layout.pipeline * layout.chunks)
        )
    training: dict[str, object] = {
        "seq_len": job.model.tokens,
        "global_batch_size": job.batch,
        "local_batch_size": job.batch // layout.data if layout.pipeline > 1 else layout.micro_batch,
    }
    if layout.precision == "fp32":
        training["mixed_precision_param"] = "float32"
    checkpoints: dict[str, object] = {"mode": layout.recompute}
    sections = {"parallelism": parallelism, "training": training, "activation_checkpoint": checkpoints}
    return " ".join(f"--{name}.{key} {value}" for name, own in sections.items() for key, value in own.items())
