"""Times training steps, to choose the precision and the device of a run."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from time import perf_counter

import torch
from torch import Tensor, nn

from manyhands.learner.precision import Precision
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.record_privacy import record_privacy
from manyhands.updates.compression import Uncompressed
from manyhands.utils.errors import UserError, brief
from manyhands.utils.pytorch.device import synchronize
from manyhands.utils.pytorch.tensors import trainable

LEAST_GAIN = 1.1
"""``auto`` chooses bf16 only if it is at least this many times as fast as fp32"""
LAYER_TOLERANCE = 0.05
"""relative error allowed in a layer's output and gradients; rounding gave up to 0.007, wrong kernels 0.5 and more"""
LOSS_TOLERANCE = 0.1
"""relative error allowed in the loss; ResNet-18 differs by 0.0005, and ResNet-101 with two samples by 0.04"""
PROBE_SECONDS = 4.0
PROBE_STEPS = 10
STEP_SECONDS = 0.3
"""the time that may be spent to measure the steps of one device"""


def choose(
    name: str,
    build: Callable[[], nn.Module],
    batch: Sequence[Tensor],
    loss: Callable[[Tensor, Tensor], Tensor],
    device: torch.device,
) -> Precision:
    """The precision with this name; ``auto`` measures training steps of a new module on a prepared batch.

    ``batch`` is a typical one: the inputs [b, …], and last the targets [b, …]. Slow models are measured on its first
    samples. ``auto`` chooses bf16 if it is at least 1.1 times as fast as fp32 with the current number of threads, and
    if the loss and every convolution and dense layer agree with fp32. It does not compare the whole gradient, which is
    chaotic in a new, deep network with batch norm (Yang et al. 2019, https://arxiv.org/abs/1902.08129): correct
    rounding turned that of ResNet-50 by 77 degrees.

    torch's random state does not change.
    """
    if name in ("fp32", "tf32"):
        return Precision(name=name, why="asked for")
    slow = "" if has_bf16(device) else "this processor has no bfloat16 instructions"
    if name == "auto" and slow:
        return Precision(name="fp32", why=f"auto: {slow}")

    with _own_random_numbers(device):
        if name != "auto":
            why = f"asked for, though {slow} and will be slow" if slow and name == "bf16" else "asked for"
            return Precision(name=name, why=why, channels_last=_suits_channels_last(device, build))
        module = build().to(device)
        channels_last = _suits_channels_last(device, lambda: module)
        return _Probe(module, [tensor.to(device) for tensor in batch], loss, channels_last).choose()


def _suits_channels_last(device: torch.device, build: Callable[[], nn.Module]) -> bool:
    return device.type == "cuda" or (device.type == "cpu" and not meets_onednn_defect(build()))


def check_loss_scaling(experiment: Experiment) -> None:
    """Raise UserError if a run in fp16 could not scale its loss."""
    if experiment.specification.precision == "fp16" and (reason := why_no_loss_scaling(experiment)):
        raise UserError(f"--precision fp16 cannot scale the loss, because {reason}: use bf16 or fp32")


def why_no_loss_scaling(experiment: Experiment) -> str:
    """Why a run in fp16 could not scale its loss, as a clause; empty if it could."""
    specification, strategy = experiment.specification, experiment.specification.strategy
    compresses = strategy.averages_gradients and not isinstance(strategy.compression, Uncompressed)
    obstacles = {
        "your own code takes the steps": experiment.has_own_update,
        "DP-SGD may not skip a step because of a record": record_privacy(specification),
        "a divided model compresses its gradients": compresses and experiment.placement.divided,
    }
    return next((why for why, applies in obstacles.items() if applies), "")


def time_step(
    precision: Precision,
    build: Callable[[], nn.Module],
    batch: Sequence[Tensor],
    loss: Callable[[Tensor, Tensor], Tensor],
    device: torch.device,
) -> float:
    """Seconds of the forward and backward pass of a new module on a prepared batch; torch's random state stays.

    On a processor, the time of a slow model is estimated from the first samples. Raises RuntimeError if the device
    fails.
    """
    with _own_random_numbers(device):
        probe = _Probe(build().to(device), [tensor.to(device) for tensor in batch], loss, precision.channels_last)
        if device.type == "cpu":
            few = min(2, probe.samples)
            estimate = probe.seconds(few, 0.0, [precision])[0] * probe.samples / few
            if estimate > STEP_SECONDS:
                return estimate
        return probe.seconds(probe.samples, STEP_SECONDS, [precision])[0]


@contextmanager
def _own_random_numbers(device: torch.device) -> Iterator[None]:
    """Seed torch; afterwards, it goes on with the random numbers that it would have had."""
    with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
        torch.manual_seed(0)
        yield


def has_bf16(device: torch.device) -> bool:
    """Whether the hardware computes in bfloat16. If not, convolutions in bf16 are about 20 times slower."""
    if device.type == "cpu":
        supported = getattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", None)
        return supported is not None and bool(supported())
    return device.type != "cuda" or torch.cuda.is_bf16_supported(including_emulation=False)


def meets_onednn_defect(module: nn.Module) -> bool:
    """Whether channels_last would corrupt memory: https://github.com/uxlfoundation/oneDNN/issues/6035.

    The weight gradient of a strided 1 × 1 convolution writes past its buffer if there are fewer input channels than
    numbers in a vector register (8 with AVX2, 16 with AVX-512). The result is wrong gradients and crashes.
    """
    return any(
        isinstance(layer, nn.Conv2d)
        and layer.kernel_size == (1, 1)
        and layer.stride != (1, 1)
        and layer.in_channels // layer.groups < 16
        for layer in module.modules()
    )


class _Probe:
    """Compares training steps of one module in both precisions."""

    def __init__(
        self, module: nn.Module, batch: Sequence[Tensor], loss: Callable[[Tensor, Tensor], Tensor], channels_last: bool
    ) -> None:
        self.module, self.batch, self.samples, self.loss = module, batch, len(batch[-1]), loss
        self.fp32 = Precision(name="fp32", why="")
        self.bf16 = Precision(name="bf16", why="", channels_last=channels_last)

    def choose(self) -> Precision:
        few = min(2, self.samples)
        fp32, bf16 = self.fp32, self.bf16
        self.step(fp32, few)  # an error here has nothing to do with precision
        try:
            self.step(bf16, few)
        except RuntimeError as error:  # an operation without a bf16 kernel
            return replace(fp32, why=f"auto: bf16 fails with {brief(error)}")
        pilot = sum(self.seconds(few, 0.0, [fp32, bf16]))
        size = max(few, min(self.samples, int(few * PROBE_SECONDS / pilot / 3)))
        ratio, timed = self.gain(size, is_slow=pilot * size / few > PROBE_SECONDS / PROBE_STEPS)
        measured = f"auto: bf16 is {ratio:.2f} times as fast as fp32 ({timed} samples a step)"
        if ratio < LEAST_GAIN:
            return replace(fp32, why=measured)
        if disagreement := self.disagreement(size):
            return replace(fp32, why=f"{measured}, but {disagreement}")
        return replace(bf16, why=measured)

    def gain(self, size: int, *, is_slow: bool) -> tuple[float, int]:
        """How many times as fast bf16 is, and with how many samples that was measured: at most ``size``.

        bf16 must round the weights in each step. So if it wins with few samples, it also wins with more.
        """
        if is_slow and (quarter := size // 4) >= 2:
            in_fp32, in_bf16 = self.seconds(quarter, 0.0, [self.fp32, self.bf16])
            if in_fp32 >= LEAST_GAIN * in_bf16:
                return in_fp32 / in_bf16, quarter
        in_fp32, in_bf16 = self.seconds(size, PROBE_SECONDS, [self.fp32, self.bf16])
        return in_fp32 / in_bf16, size

    def step(self, precision: Precision, size: int) -> float:
        """Forward and backward pass on the first samples; returns the loss."""
        *inputs, targets = (tensor[:size] for tensor in self.batch)
        with precision.autocast(targets.device):
            loss = self.loss(self.module(*map(precision.layout, inputs)), targets)
        loss.backward()  # type: ignore[no-untyped-call]
        self.module.zero_grad()
        synchronize(targets.device)
        return float(loss.detach())

    def seconds(self, size: int, budget: float, precisions: Sequence[Precision]) -> list[float]:
        """The shortest time of a step in each precision, measured in turns so that other load affects all of them."""
        start = perf_counter()
        least = [inf] * len(precisions)
        for repeat in range(1 + PROBE_STEPS):
            if repeat > 2 and perf_counter() - start > budget:
                break
            for mode, precision in enumerate(precisions):
                begin = perf_counter()
                self.step(precision, size)
                if repeat:  # the first step also prepares the kernels
                    least[mode] = min(least[mode], perf_counter() - begin)
        return least

    def disagreement(self, size: int) -> str:
        """What bf16 computes wrongly, in words; empty if nothing."""
        wrong: list[str] = []
        names = {layer: name for name, layer in self.module.named_modules()}
        cotangents: dict[torch.Size, Tensor] = {}

        def compare(layer: nn.Module, arguments: tuple[Tensor, ...], output: Tensor) -> None:
            if not arguments:  # the input is a keyword argument
                return
            if (cotangent := cotangents.get(output.shape)) is None:
                cotangent = cotangents[output.shape] = torch.randn_like(output)
            exact = _layer(layer, arguments[0], cotangent, self.fp32)
            rounded = _layer(layer, arguments[0], cotangent, self.bf16)
            for a, b in zip(exact, rounded, strict=True):
                if not (b - a).norm() <= LAYER_TOLERANCE * a.norm():
                    wrong.append(f"layer '{names[layer]}' gives another result")
                    return

        layers = [layer for layer in self.module.modules() if isinstance(layer, nn.Linear | nn.modules.conv._ConvNd)]
        hooks = [layer.register_forward_hook(compare) for layer in layers]
        *inputs, targets = (tensor[:size] for tensor in self.batch)
        with torch.no_grad():
            exact = float(self.loss(self.module(*map(self.bf16.layout, inputs)), targets))
        for hook in hooks:
            hook.remove()
        rounded = self.step(self.bf16, size)
        if not abs(rounded - exact) <= LOSS_TOLERANCE * abs(exact):
            wrong.append(f"the loss is {rounded:.4g} instead of {exact:.4g}")
        return wrong[0] if wrong else ""


def _layer(layer: nn.Module, inputs: Tensor, cotangent: Tensor, precision: Precision) -> list[Tensor]:
    """A layer's output, and the gradients of its inputs and parameters given that of its output."""
    inputs = precision.layout(inputs.contiguous()).detach().requires_grad_()
    with torch.enable_grad(), precision.autocast(inputs.device):
        output = layer.forward(inputs)  # not layer(inputs), which would run the hook again
    parameters = trainable(layer)
    gradients = torch.autograd.grad(output, [inputs, *parameters], cotangent.to(output.dtype))
    return [tensor.detach().float() for tensor in (output, *gradients)]
