"""What a device and its backend can do, measured by ``manyhands calibrate`` or shipped with round numbers."""

import hashlib
import json
import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, get_args

from manyhands.clusters.simulated.hardware.gpus import GPUS, LAG, LAUNCH_SECONDS, PAYLOAD, Gpu, gpu_named
from manyhands.nodes.accounts.ledger import ACKNOWLEDGED, SEGMENT
from manyhands.runs.migrations import migrated
from manyhands.tasks.cost import ForwardWork
from manyhands.trainer.options.cluster import PACKET_SECONDS
from manyhands.updates.compression import CompressionUse, UseKind
from manyhands.utils.bounds import NotNegative, Positive, Whole, check_bounds
from manyhands.utils.config.json_files import make, read_json
from manyhands.utils.errors import UserError

SIZES = (1_000, 10_000, 100_000, 1_000_000, 10_000_000)
"""lengths of the vectors with which compressions are measured"""
GPU_EDEN_NS = 0.04
"""the time to encode or decode a weight with Triton; an assumption, which is two copies of it at 400 GB/s"""


@cache
def _whole_compression() -> dict[str, Any]:
    """For profiles from before compressions were measured."""
    shipped = resources.files(__package__) / "whole_compression.json"
    times: dict[str, Any] = read_json(shipped)["compression"]
    return times


def _gpu_compression(gpu: Gpu) -> dict[str, Any]:
    """The compression times of a GPU: an A100's, with the time per number scaled by the memory's bandwidth."""
    times = read_json(resources.files(__package__) / "gpu_compression.json")["compression"]
    slower = GPUS["a100"].bandwidth / gpu.bandwidth
    return {
        name: {kind: [each[0] + (one - each[0]) * slower for one in each] for kind, each in uses.items()}
        for name, uses in times.items()
    }


def packets(size: float, bandwidth: float) -> float:
    """In how many packets the kernel handles some bytes. On faster links (bytes/s), a packet has more TCP segments."""
    return size / min(max(1, bandwidth * PACKET_SECONDS // SEGMENT) * SEGMENT, ACKNOWLEDGED)


@dataclass(frozen=True, kw_only=True)
class TransferCosts:
    """The processor time that the kernel and the backend's threads need at each end while tensors travel.

    They need it also if the node computes meanwhile: hidden communication is not free.
    """

    byte_seconds: NotNegative = 0.0
    """per byte, for copies"""
    packet_seconds: NotNegative = 0.0
    """per packet, for timers and for waking a thread; see `packets`"""
    small_bytes: Whole = 0
    """the size up to which tensors travel with their header"""
    request_seconds: NotNegative = 0.0
    """per larger message, whose receiver reads the header and then requests the tensors"""
    thread_seconds: NotNegative = 0.0
    """per larger message, for the thread that receives it if the node has asked for it and gone on"""
    collective_seconds: NotNegative = 0.0
    """per all-reduce, besides its steps: the call, and that the first step finds cold caches"""
    notice_seconds: NotNegative = 0.0
    """per wait of a worker with asynchronous servers, before which it says how far it is"""
    slice_seconds: NotNegative = 0.0
    """how long a node goes on computing before its core turns to a thread that a header or a request has woken"""

    def __post_init__(self) -> None:
        check_bounds(self, "backend.transfer.")

    def __bool__(self) -> bool:
        """Whether they were measured."""
        return self != _FREE

    def wire_ns(self, size: float, bandwidth: float) -> int:
        """The processor time (ns) to send or to receive some bytes over a link (bytes/s)."""
        return round((size * self.byte_seconds + packets(size, bandwidth) * self.packet_seconds) * 1e9)

    def scaled(self, factor: float) -> "TransferCosts":
        """A copy in which work takes this many times as long."""
        return replace(
            self,
            byte_seconds=self.byte_seconds * factor,
            packet_seconds=self.packet_seconds * factor,
            request_seconds=self.request_seconds * factor,
            thread_seconds=self.thread_seconds * factor,
            collective_seconds=self.collective_seconds * factor,
            notice_seconds=self.notice_seconds * factor,
        )


_FREE = TransferCosts()


@dataclass(frozen=True, kw_only=True)
class BackendCosts:
    """What communication costs besides the time on the wire, in the terms of LogGP (Alexandrov et al. 1995,
    https://doi.org/10.1145/215399.215427): o is a node's processor time for a message, L the delay of a message."""

    send_seconds: NotNegative = 0.0
    """o of the sender, per message"""
    receive_seconds: NotNegative = 0.0
    """o of the receiver, per message"""
    transfer: TransferCosts = _FREE
    transfer_share: NotNegative = 0.0
    """in profiles without ``transfer``: the share of a core that each end needs while it waits for a message"""
    latency_seconds: NotNegative = 0.0
    """delay of a message in addition to the network's own L: threads wake up, and the receiver agrees"""
    collective_seconds: NotNegative = 0.0
    """delay of each step of the backend's own all-reduce, in addition to the network's"""
    collective_processor_seconds: NotNegative = 0.0
    """processor time of each worker for such a step, whatever its size"""
    collective_share: NotNegative = 0.0
    """in profiles without ``transfer``: the share of a core that each worker needs during such an all-reduce"""
    collective_slowdown: Positive = 1.0
    """λ: the factor by which it is slower while its workers compute and leave it only a part of their cores"""
    wrapper_seconds: NotNegative = 0.0
    """processor time per gradient of the code that averages it during the backward pass (DistributedDataParallel)"""
    efficiency: Positive = 1.0
    """payload per byte on the wire; the network's bandwidth includes headers"""
    rendezvous: bool = False
    """whether a message travels only when its receiver asks for it, as with Gloo and NCCL"""

    def __post_init__(self) -> None:
        check_bounds(self, "backend.")

    @property
    def message_seconds(self) -> float:
        """What a message takes besides the network, if both nodes do nothing else."""
        return self.latency_seconds + self.send_seconds + self.receive_seconds


@dataclass(frozen=True, kw_only=True)
class DeviceProfile:
    """A step takes a + b · batch seconds on a whole core: a is the overhead, b follows from FLOPs and their rate."""

    name: str
    flops_per_second: Positive
    overhead_seconds: NotNegative
    memory_bytes_per_second: Positive
    backward_to_forward: NotNegative = 2.0
    """how many times as long the backward pass takes as the forward pass"""
    overlap_slowdown: Positive = 1.0
    """κ: the factor by which the backward pass is slower while gradients are sent"""
    overlaps: bool = True
    """whether gradients can be sent during the backward pass; the run's kernels may prevent it too, see `overlaps`"""
    backend: BackendCosts = field(default_factory=BackendCosts)
    quota_slowdown: Positive = 1.0
    """the factor by which computing is slower on a share of a core, with its pauses, than on a whole core"""
    warm_up_seconds: NotNegative = 0.0
    """processor time that is also lost when a node with a quota begins to compute in a period"""
    jitter_spread: NotNegative = 0.0
    """σ of the logarithm of a step's duration, from one step to the next"""
    speed_spread: NotNegative = 0.0
    """σ of the logarithm of a core's speed compared with other cores. It changes about every half second, because of
    other work on the same machine; nodes that wait for each other are as slow as the slowest."""
    compute_spread: NotNegative = 0.0
    """uncertainty of the measured computing times: half the width of a 95 % interval, as a share"""
    link_spread: NotNegative = 0.0
    """the same for communication"""
    compression: Mapping[str, Any] = field(default_factory=_whole_compression)
    """processor seconds of each `CompressionUse`, by the name of the compression, for vectors of the lengths `SIZES`"""
    compression_overlaps: bool = False
    """whether the first parts of a long mean travel while the others are compressed"""
    task: str = ""
    """the task that was measured"""
    hardware: Mapping[str, Any] = field(default_factory=dict)
    network: Mapping[str, Any] = field(default_factory=dict)
    """the network that was measured"""
    measured: Mapping[str, Any] = field(default_factory=dict)
    """the measurements behind the other fields"""
    gpu: Gpu | None = None
    """if it is one: then a and b also depend on the kernels of the model, see `for_model`"""
    description: str
    source: str

    def __post_init__(self) -> None:
        check_bounds(self)
        _check_compression(self.compression)

    @classmethod
    def load(cls, name: str) -> "DeviceProfile":
        """Read a shipped profile (``nominal``, ``h100``) or a JSON file with this class's fields (``my/laptop.json``).

        Raises UserError if there is none, or if it is damaged, has other fields or a newer format.
        """
        if gpu := gpu_named(name):
            return cls.of_gpu(gpu, GPUS[gpu])
        file: Traversable = Path(name)
        if not name.lower().endswith(".json"):
            profiles = (resources.files(__package__) / "profiles").iterdir()
            shipped = {file.name.removesuffix(".json"): file for file in profiles}
            if name not in shipped:
                names = ", ".join([*sorted(shipped), *GPUS])
                raise UserError(f"unknown device profile '{name}': choose from {names}, or name a .json file")
            file = shipped[name]
        content = migrated("profile", read_json(file), name)
        del content["format"]
        if "links" in content:
            raise UserError(f"{name} describes a network, not a device: use --network {name}")
        try:
            return make(cls, content, "the profile")
        except UserError as error:
            raise UserError(f"device profile '{name}': {error}") from None

    @classmethod
    def of_gpu(cls, name: str, gpu: Gpu) -> "DeviceProfile":
        """A GPU that computes with numbers of 16 bits."""
        return cls(
            name=name,
            flops_per_second=gpu.peak * gpu.efficiency.products,
            overhead_seconds=0.0,
            memory_bytes_per_second=gpu.bandwidth * gpu.efficiency.memory,
            backend=BackendCosts(efficiency=PAYLOAD),
            compression=_gpu_compression(gpu),
            gpu=gpu,
            description=f"NVIDIA {gpu.title}, in mixed precision",
            source=f"its data sheet and {gpu.checked or 'assumptions'}",
        )

    def to_json(self) -> dict[str, Any]:
        """Leaves out what earlier profiles lack and this one does not use, so that their digests stay the same."""
        content = asdict(self)
        if not self.gpu:
            del content["gpu"]
        if self.overlaps:
            del content["overlaps"]
        if not self.compression_overlaps:
            del content["compression_overlaps"]
        if not self.backend.transfer:
            del content["backend"]["transfer"]
        return content

    @property
    def digest(self) -> str:
        """The first 12 digits of the SHA-256 of its content: it differs if anything in two profiles differs."""
        return hashlib.sha256(json.dumps(self.to_json(), sort_keys=True).encode()).hexdigest()[:12]

    def scaled(self, compute: float = 1.0, link: float = 1.0) -> "DeviceProfile":
        """A copy in which computing and communication take this many times as long."""
        backend = self.backend
        return replace(
            self,
            flops_per_second=self.flops_per_second / compute,
            overhead_seconds=self.overhead_seconds * compute,
            memory_bytes_per_second=self.memory_bytes_per_second / compute,
            compression={
                name: {kind: [each * compute for each in seconds] for kind, seconds in uses.items()}
                for name, uses in self.compression.items()
            },
            backend=replace(
                backend,
                send_seconds=backend.send_seconds * link,
                receive_seconds=backend.receive_seconds * link,
                transfer=backend.transfer.scaled(link),
                latency_seconds=backend.latency_seconds * link,
                collective_seconds=backend.collective_seconds * link,
                collective_processor_seconds=backend.collective_processor_seconds * link,
                wrapper_seconds=backend.wrapper_seconds * compute,
                efficiency=backend.efficiency / link,
            ),
        )

    def in_float32(self) -> "DeviceProfile":
        """A copy without mixed precision. That makes a difference only for a GPU."""
        if not self.gpu:
            return self
        rate = self.flops_per_second * self.gpu.peak_float32 / self.gpu.peak
        return replace(self, flops_per_second=rate, gpu=replace(self.gpu, peak=self.gpu.peak_float32, itemsize=4))

    def in_precision(self, name: str) -> "DeviceProfile":
        """A copy that computes in ``fp32`` or ``tf32``; any other precision has 16 bits.

        The GPUs that have bfloat16 also have TF32, at half its rate. The others compute in float32.
        """
        if name == "tf32" and self.gpu and self.gpu.bfloat16 and self.gpu.itemsize == 2:
            gpu = replace(self.gpu, peak=self.gpu.peak / 2, itemsize=4)
            return replace(self, flops_per_second=self.flops_per_second / 2, gpu=gpu)
        return self.in_float32() if name in ("fp32", "tf32") else self

    def kernel_seconds(self, work: ForwardWork, samples: int) -> float:
        """How long a GPU is busy with a forward pass: it computes, and it reads and writes its memory.

        The smaller the matrices of a product, the more the second part counts.
        """
        assert self.gpu
        traffic = self.gpu.itemsize * work.traffic(samples)
        return samples * self.gpu.as_products(work) / self.flops_per_second + traffic / self.memory_bytes_per_second

    def frozen_seconds(self, work: ForwardWork, samples: int) -> float:
        """What a backward pass saves because frozen weights need no gradients."""
        return samples * work.frozen / self.flops_per_second

    def among(self, workers: int) -> "DeviceProfile":
        """A GPU as one of so many that train together: see `LAG`."""
        if not self.gpu:
            return self
        slower = 1 + LAG * math.log2(workers)
        return replace(
            self,
            flops_per_second=self.flops_per_second / slower,
            memory_bytes_per_second=self.memory_bytes_per_second / slower,
        )

    def launch_seconds(self, work: ForwardWork) -> float:
        """How long the processor needs to start the kernels of a forward pass on a GPU."""
        return work.calls * LAUNCH_SECONDS

    def for_model(self, work: ForwardWork, flops: int, samples: int) -> "DeviceProfile":
        """The profile whose a and b are those of a model with this work and these FLOPs, near this batch size."""
        if not (self.gpu and flops):
            return self
        busy = self.kernel_seconds(work, samples) - self.frozen_seconds(work, samples) / (1 + self.backward_to_forward)
        each = (busy - self.kernel_seconds(work, 0)) / samples
        overhead = (1 + self.backward_to_forward) * (max(busy, self.launch_seconds(work)) - each * samples)
        return replace(self, flops_per_second=flops / each, overhead_seconds=self.overhead_seconds + overhead)

    @property
    def backward_share(self) -> float:
        """The backward pass's share of a step's time."""
        return self.backward_to_forward / (1 + self.backward_to_forward)

    def step_ns(self, flops_forward_per_sample: float, batch: int) -> int:
        """The time (ns) of the forward and backward pass of a batch.

        a + b · batch, with b = (1 + backward_to_forward) · FLOPs of the forward pass of a sample / rate.
        """
        flops = (1 + self.backward_to_forward) * flops_forward_per_sample * batch
        return round((self.overhead_seconds + flops / self.flops_per_second) * 1e9)

    def vector_ns(self, size_bytes: float, flops: int = 0) -> int:
        """The time (ns) of arithmetic that reads and writes this many bytes, with ``flops`` in matrix products."""
        return round((size_bytes / self.memory_bytes_per_second + flops / self.flops_per_second) * 1e9)

    def compression_ns(self, name: str, use: CompressionUse) -> int:
        """The time (ns) of a use of a compression: linear between the lengths that were measured.

        A compression that was not measured takes as long as QSGD, which is the slowest. EDEN takes as long as e3m0,
        whose kernels are about as fast.
        """
        if name == "eden" and name not in self.compression:
            name = "e3m0"
        seconds: Sequence[float] = self.compression.get(name, self.compression["qsgd"])[use.kind]
        place = min(bisect_left(SIZES, use.size, lo=1), len(SIZES) - 1)
        (low, high), (start, end) = SIZES[place - 1 : place + 1], seconds[place - 1 : place + 1]
        slope = max(0.0, end - start) / (high - low)
        return round((start + slope * max(0, use.size - low)) * 1e9)

    def eden_ns(self, size: int, workers: int) -> int:
        """Return the time (ns) to encode a gradient of so many numbers, and to decode those of all workers."""
        if self.gpu and "eden" not in self.compression:
            return self.compression_ns("eden", CompressionUse("mean", 0)) + round(GPU_EDEN_NS * (1 + workers) * size)
        own, other = (
            self.compression_ns("eden", use) for use in (CompressionUse("mean", size), CompressionUse("add", size))
        )
        return own + (workers - 1) * other


def _check_compression(times: Mapping[str, Any]) -> None:
    """Raise UserError if a compression lacks a time."""
    for name in {"qsgd", *times}:
        for kind in get_args(UseKind):
            try:
                seconds = list(map(float, times[name][kind]))
            except KeyError, TypeError, ValueError:
                seconds = []
            if len(seconds) != len(SIZES) or not all(0 <= each < math.inf for each in seconds):
                raise UserError(f"compression.{name}.{kind} must be {len(SIZES)} numbers, each zero or positive")
