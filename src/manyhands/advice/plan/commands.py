"""How to run a layout: with ``manyhands train``, `distribute`, Accelerate or torchtitan."""

from collections.abc import Iterator
from math import ceil
from typing import NamedTuple

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.memory import needs_of
from manyhands.advice.plan.software import LOSS_KEEPS
from manyhands.nodes.collectives import Native
from manyhands.optim.optimizers import FromTask, Optimizer
from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.zero import Zero
from manyhands.utils.config.options import options_of
from manyhands.utils.config.units import format_size
from manyhands.utils.processes import shell


def why_not_train(job: TrainingJob, layout: ParallelLayout, strategy: Strategy | None = None) -> str:
    """Why ``manyhands train`` cannot run a layout; empty if it can."""
    if job.software.weights == "nf4":
        return "it has no weights in nf4"
    if job.state_itemsize == 2:
        return "it trains weights in float32"
    if job.model.task and job.software.weights != job.model.in_train.weights:
        return f"the task has its weights in {job.model.in_train.weights}; hf:MODEL takes the option dtype"
    if job.model.lora and layout.tensor > 1:
        return "it has no tensor parallelism with --lora"
    if isinstance(job.optimizer, FromTask) and (layout.sharded or layout.tensor * layout.pipeline > 1):
        return "the task's own optimizer needs the whole model, unlike --optimizer adamw"
    sends_gradients = job.machines.size > 1 and (strategy is None or strategy.averages_gradients)
    if job.model.has_own_update and (sends_gradients or layout.accumulate(job.batch) > 1 or _in_float16(job, layout)):
        return "it cannot average, accumulate or scale the gradients of the task's update="
    if strategy and sends_gradients and layout.tensor * layout.pipeline > 1 and _in_float16(job, layout):
        return "it cannot compress the gradients of a divided model in float16"
    if job.batch % job.machines.size:
        return "it needs a batch that is a multiple of the number of GPUs"
    if layout.outer == "pipeline" and min(layout.data, layout.pipeline) > 1:
        return "it has no pipeline as the outer axis"
    if layout.chunks > 1 and layout.sharded:
        return "it has no interleaved pipeline with ZeRO"
    if job.model.why_whole and (layout.sharded or layout.tensor * layout.pipeline > 1):
        return job.model.why_whole
    if job.optimizer.layerwise and (layout.sharded or layout.tensor > 1):
        return f"{job.optimizer.name} needs whole layers"
    if job.model.task and needs_of(job, layout) <= job.machines.memory < needs_of(job.in_train, layout):
        return "it has eager kernels and weights in float32, and would not fit"
    return ""


def _in_float16(job: TrainingJob, layout: ParallelLayout) -> bool:
    gpu = job.machines.profile.gpu
    return bool(layout.precision == "mixed" and gpu and not gpu.bfloat16)


def uses_gloo(job: TrainingJob, layout: ParallelLayout, strategy: Strategy | None = None) -> bool:
    """Whether ``manyhands train`` sends tensors of GPUs through Gloo. Only its collective operations use NCCL."""
    collective = strategy is None or (
        strategy.name in ("all-reduce", "local-sgd", "post-local-sgd", "diloco")
        and isinstance(getattr(strategy, "collective", Native()), Native)
    )
    return bool(job.machines.profile.gpu) and (layout.pipeline > 1 or not collective)


def strategy_of(layout: ParallelLayout) -> Strategy:
    stage = layout.sharded
    if stage != 0:
        return Zero(stage=stage, overlap=stage > 1)
    return Pipeline(schedule=layout.schedule) if layout.chunks > 1 else AllReduce()


def batches_of(job: TrainingJob, layout: ParallelLayout) -> tuple[int, int]:
    """``--batch-size`` and ``--accumulate`` of ``manyhands train``."""
    if layout.tensor == layout.pipeline == 1:
        return layout.micro_batch, layout.accumulate(job.batch)
    return job.batch // job.machines.size, 1


def train_options(job: TrainingJob, layout: ParallelLayout, strategy: Strategy | None = None) -> list[str]:
    """All but the task and the number of workers. ``strategy``: one that changes what is learned, for the copies."""
    words, (size, accumulate) = _flags("strategy", strategy or strategy_of(layout)), batches_of(job, layout)
    divided = layout.tensor * layout.pipeline > 1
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
        words += ["--precision", "fp16" if _in_float16(job, layout) else "bf16"]
        words += ["--wire", "bf16"] if divided or not strategy else []
    elif layout.precision == "tf32":
        words += ["--precision", "tf32"]
    if job.model.lora:
        words += ["--lora", str(job.model.lora)]
    return words if job.optimizer == job.model.optimizer else words + _flags("optimizer", job.optimizer)


def train_command(job: TrainingJob, layout: ParallelLayout, strategy: Strategy | None = None) -> str | None:
    """None if there is no task for the model, or if ``manyhands train`` cannot run the layout."""
    if not job.model.task or why_not_train(job, layout, strategy):
        return None
    start = ["manyhands", "train", "--task", job.model.task, "--workers", str(job.machines.size)]
    words = [*start, *train_options(job, layout, strategy)]
    if job.machines.profile.gpu:
        words += ["--gpu-algorithms", "autotuned"]  # as in the published runs
        if not layout.sharded and layout.tensor * layout.pipeline == 1:
            words += ["--kernels", "torch"]  # a CUDA graph holds more, and sends nothing during the backward pass
    return shell.join(words)


def _flags(axis: str, value: Strategy | Optimizer) -> list[str]:
    """The options of ``manyhands train`` that choose this value."""
    words = [f"--{axis}", value.name]
    for option in options_of(type(value), f"{axis}."):
        if (given := getattr(value, option.field.name)) != option.default:
            words += [option.flag] if isinstance(given, bool) else [option.flag, str(given)]
    return words


class ProgramSettings(NamedTuple):
    """The command or options with which another program, such as Accelerate, runs a plan."""

    words: str
    remarks: list[str]
    """what else the user must do to get the plan, and where the program differs from it"""


def _for_script(job: TrainingJob, layout: ParallelLayout, fusing: str = "compile the model") -> Iterator[str]:
    """What a script must do to compute and store the model as planned. ``fusing``: how it gets fused kernels."""
    software, lora = job.software, job.model.lora
    if lora:  # by default, peft adapts only some layers of the attention
        layers = 'and target_modules="all-linear"' if lora.layers == "*" else f"to the layers {lora.layers}"
        yield f"add peft's adapters with r={lora.rank} {layers}"
    if software.weights == "nf4":
        yield "load the model with load_in_4bit, nf4 and double quantization"
    elif software.weights == "bf16":
        yield "load the model in 16 bits"
    if software.kernels == "fused":
        yield fusing
    if job.model.work.images and job.memory_format(layout.precision) == "channels-last":
        yield "use channels_last"
    if layout.precision == "tf32":
        yield "allow TF32"
    more = (LOSS_KEEPS["plain"] - LOSS_KEEPS[software.loss]) * job.model.logits * layout.micro_batch * layout.itemsize
    if software.loss == "chunked":
        yield f"use a chunked cross-entropy, or it needs up to {format_size(more)} more"
    elif more and needs_of(job, layout) + more > job.machines.memory:
        yield "use a chunked or fused cross-entropy, or it needs more memory"


def remarks_for(job: TrainingJob, layout: ParallelLayout, ranks_per_worker: int = 1) -> list[str]:
    """What a script must do besides calling `distribute`. With ZeRO, the layout is sharded within each worker."""
    remarks = [f"use a batch size of {layout.micro_batch}"]
    if (parts := layout.accumulate(job.batch)) > 1:
        is_ddp = layout.data > 1 and not layout.sharded  # it would exchange the gradients of each batch
        how = "with run.no_sync()" if is_ddp else "for a step"
        remarks.append(f"accumulate {parts} batches {how}")
    if layout.sharded:
        ranks = ranks_per_worker if ranks_per_worker > 1 else layout.data
        remarks.append(f"shard the model over {ranks} consecutive ranks with fully_shard")
    if layout.itemsize < job.state_itemsize:
        remarks.append(f"compute in {'float16' if _in_float16(job, layout) else 'bfloat16'}")
    if layout.recompute == "full":
        remarks.append("turn on gradient checkpointing")
    return [*remarks, *_for_script(job, layout)]


def trainer_flags(job: TrainingJob, layout: ParallelLayout) -> list[str]:
    """The TrainingArguments that must be true."""
    flags = {
        "fp16" if _in_float16(job, layout) else "bf16": layout.itemsize < job.state_itemsize,
        "gradient_checkpointing": layout.recompute == "full",
    }
    return [name for name, is_set in flags.items() if is_set]


def remarks_beyond_arguments(job: TrainingJob, layout: ParallelLayout) -> list[str]:
    """What a script must do that TrainingArguments do not say. Our Trainer refuses ``torch_compile``."""
    return list(_for_script(job, layout, "use fused kernels such as Liger's"))


def accelerate_settings(job: TrainingJob, layout: ParallelLayout) -> ProgramSettings | None:
    """The command that starts a script. None for a divided model."""
    if layout.tensor * layout.pipeline > 1:
        return None
    machines, zero, parts = job.machines, layout.sharded, layout.accumulate(job.batch)
    mixes = layout.itemsize < job.state_itemsize
    precision = "no"
    if mixes:
        precision = "fp16" if _in_float16(job, layout) else "bf16"
    words = [f"accelerate launch --num_machines {machines.hosts} --num_processes {machines.size}"]
    remarks = [f"use a batch size of {layout.micro_batch}", *_for_script(job, layout)]
    if machines.hosts > 1:
        words.append("--machine_rank RANK --main_process_ip FIRST_HOST --main_process_port 29500")
    words.append(f"--mixed_precision {precision}")
    if parts > 1 and zero in (0, 3):  # the launcher passes its option for this to DeepSpeed only
        remarks.append(f"set gradient_accumulation_steps={parts}")
    if zero == 3:
        policy = "TRANSFORMER_BASED_WRAP" if job.model.tokens else "SIZE_BASED_WRAP --fsdp_min_num_params 1000000"
        words.append(f"--use_fsdp --fsdp_version 2 --fsdp_auto_wrap_policy {policy} --fsdp_reshard_after_forward true")
        if parts > 1:
            remarks.append("set sync_each_batch=True, or each GPU keeps all gradients")
    elif zero:
        words.append(f"--use_deepspeed --zero_stage {zero} --gradient_accumulation_steps {parts}")
        if machines.hosts > 1:
            words.append("--deepspeed_multinode_launcher standard")
    elif layout.data > 1:
        words.append("--multi_gpu")
        if mixes:
            remarks.append(f"set comm_hook=DDPCommunicationHookType.{precision.upper()}, or it sends twice the bytes")
    if layout.recompute == "full" and zero == 3:
        words.append("--fsdp_activation_checkpointing true")
    elif layout.recompute == "full":
        remarks.append("turn on gradient checkpointing")
    return ProgramSettings(" ".join([*words, "SCRIPT.py"]), remarks)


def torchtitan_settings(job: TrainingJob, layout: ParallelLayout) -> ProgramSettings | None:
    """The options of its version 0.2. None unless it is a language model, and torchtitan accepts the sizes.

    ZeRO 1 and 2 are FSDP that keeps the gathered weights. So is DDP with a divided model, which torchtitan refuses.
    """
    if job.model.has_adapters or not job.model.tokens or job.model.tokens % (2 * layout.tensor):
        return None
    if layout.chunks == 1 and layout.accumulate(job.batch) < layout.pipeline:  # PyTorch's 1F1B refuses that
        return None
    whole = not layout.sharded and layout.tensor * layout.pipeline == 1
    parallelism: dict[str, object] = {
        "data_parallel_replicate_degree": layout.data if whole else 1,
        "data_parallel_shard_degree": 1 if whole else layout.data,
    }
    remarks = _float32_in_torchtitan(job, layout)
    if layout.data > 1 and not whole and layout.sharded < 3:
        parallelism["fsdp_reshard_after_forward"] = "never"
        if layout.pipeline == 1 and layout.accumulate(job.batch) > 1:
            remarks.append("it exchanges weights and gradients for every micro-batch")
    if layout.tensor > 1:
        parallelism["tensor_parallel_degree"] = layout.tensor
    if layout.pipeline > 1:
        parallelism |= {
            "pipeline_parallel_degree": layout.pipeline,
            "pipeline_parallel_microbatch_size": layout.micro_batch,
            "pipeline_parallel_schedule": "Interleaved1F1B" if layout.chunks > 1 else "1F1B",
        }
        if layout.outer == "data" and min(layout.data, job.machines.hosts) > 1:
            remarks.append("its stages are farthest apart, as with outer=pipeline")
    if layout.chunks > 2:  # it takes the layers of a chunk, and has two chunks by default
        blocks, chunks = len(job.model.blocks), layout.pipeline * layout.chunks
        if ceil(blocks / (layers := ceil(blocks / chunks))) == chunks:
            parallelism["pipeline_parallel_layers_per_stage"] = layers
        else:
            remarks.append(f"it has 2 chunks for each stage, not {layout.chunks}")
    training: dict[str, object] = {
        "seq_len": job.model.tokens,
        "global_batch_size": job.batch,
        "local_batch_size": job.batch // layout.data if layout.pipeline > 1 else layout.micro_batch,
    }
    if layout.precision != "mixed":
        training["mixed_precision_param"] = "float32"
    if job.state_itemsize == 2:
        training["dtype"] = "bfloat16"
    checkpoints: dict[str, object] = {"mode": layout.recompute}
    sections = {"parallelism": parallelism, "training": training, "activation_checkpoint": checkpoints}
    words = [f"--{name}.{key} {value}" for name, own in sections.items() for key, value in own.items()]
    return ProgramSettings(" ".join(words), remarks)


def _float32_in_torchtitan(job: TrainingJob, layout: ParallelLayout) -> list[str]:
    """Where torchtitan has wider numbers than the plan. A divided model gets mixed precision only from FSDP."""
    gpu = job.machines.profile.gpu
    if layout.precision != "mixed":
        return []
    if gpu and not gpu.bfloat16:
        return ["it has no float16"]
    if layout.data > 1:
        return ["it sends gradients in float32"]
    if layout.tensor * layout.pipeline > 1 and job.state_itemsize == 4:
        return [
            "without data parallelism, it computes in float32; --training.dtype bfloat16 has 16 bits for everything"
        ]
    return []
