"""What a run says about its hardware when it starts: options that would make it faster, or do not work as expected."""

from collections.abc import Iterator

import torch
from torch import nn

from manyhands.learner.precision import Precision
from manyhands.trainer.choices.precision_choice import has_bf16, why_no_loss_scaling
from manyhands.trainer.experiment import Experiment
from manyhands.utils.pytorch.device import GPU_HAS_FAILED, advice_for_unused_gpu


def hints_for(experiment: Experiment, device: torch.device, precision: Precision, why: str = "") -> Iterator[str]:
    """One line each. ``why``: the reason for the device."""
    if precision.name == "tf32" and not _has_tf32(device):
        yield "this device has no TF32, so --precision tf32 computes in fp32"
    if device.type != "cuda" and (algorithms := experiment.specification.gpu_algorithms) != "repeatable":
        yield f"--gpu-algorithms {algorithms} changes nothing, because the run does not use CUDA"
    if device.type == "cuda":
        yield from _on_cuda(experiment, device, precision)
    elif device.type == "cpu":
        if precision.name == "fp16":
            yield "most CPUs are much slower in fp16 than in fp32"
        if why.startswith(GPU_HAS_FAILED):  # it says what helps
            return
        if experiment.specification.device == "auto" and torch.cuda.is_available():
            yield "the run does not use this machine's GPU; --device cuda chooses it"
        elif experiment.specification.device == "auto" and torch.backends.mps.is_available():
            yield "--device mps uses this Mac's GPU, which suits larger models"
        elif experiment.specification.device == "auto" and (advice := advice_for_unused_gpu()):
            yield f"the run trains on the CPU, because {advice}"


def _on_cuda(experiment: Experiment, device: torch.device, precision: Precision) -> Iterator[str]:
    specification, architecture = experiment.specification, experiment.architecture
    if has_bf16(device):
        if specification.precision == "fp32":
            yield f"this GPU computes large layers faster with --precision {'tf32 or ' * _has_tf32(device)}bf16"
    elif precision.name != "fp16" and _has_tensor_cores(device) and not why_no_loss_scaling(experiment):
        yield "this GPU computes large layers faster with --precision fp16"
    if specification.gpu_algorithms == "repeatable":
        if any(isinstance(layer, nn.modules.conv._ConvNd) for layer in architecture.meta_module.modules()):
            yield "--gpu-algorithms autotuned lets cuDNN find faster convolutions, but results then vary between runs"
        if architecture.passes().typical.cost.work.attention:
            yield "attention may round differently in each run; --gpu-algorithms strict prevents that"


def _has_tf32(device: torch.device) -> bool:
    """NVIDIA introduced it together with bfloat16."""
    return device.type == "cuda" and not torch.version.hip and has_bf16(device)


def _has_tensor_cores(device: torch.device) -> bool:
    return torch.cuda.get_device_capability(device) >= (7, 0)
