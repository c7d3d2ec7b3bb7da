"""Tries the backend that a script has chosen, in its own processes, before the script relies on it."""

import json
import os
import socket
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple, NoReturn, cast

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Store

from manyhands.learner.fallback import Unsupported
from manyhands.learner.safety_net import BACKEND, KnownFault
from manyhands.scripts.job.place import Place
from manyhands.utils.machine.plain import PLAIN, wants_plain
from manyhands.utils.processes import launcher
from manyhands.utils.processes.threads import alongside
from manyhands.utils.pytorch.device import CPU, gpu_count
from manyhands.utils.terminal.notices import notify

TIME_LIMIT, TIME_PER_RANK = 20, 4
"""seconds. The second counts if it gives more, because NCCL needs long to connect many GPUs"""
LIMIT_WITH_GPUS = 600
"""seconds, as PyTorch gives NCCL. Its start can be slow, so on a host with GPUs the usual limit only earns a warning"""
NUMBERS = 1024
"""enough for several packets"""
USE_GLOO = "give init_process_group the backend 'gloo'"
NCCL_REMEDY = f"Set NCCL_DEBUG=WARN to see why. NCCL_P2P_DISABLE=1 or NCCL_IB_DISABLE=1 may help, or else {USE_GLOO}"


class NcclBuild(NamedTuple):
    version: str
    pytorch: str

    @classmethod
    def of_this_host(cls) -> "NcclBuild | None":
        if not (gpu_count() and dist.is_nccl_available()):
            return None
        return cls(".".join(map(str, torch.cuda.nccl.version())), str(torch.__version__))  # type: ignore[no-untyped-call]

    def conflict_with(self, other: "NcclBuild", name: str, other_name: str) -> KnownFault | None:
        """Return why NCCL would refuse the two named owners of these builds."""
        if self.version == other.version:
            return None
        return KnownFault(
            f"NCCL refuses different versions, but {name} has {self.version} (PyTorch {self.pytorch}), and "
            f"{other_name} has {other.version} (PyTorch {other.pytorch})",
            f"Install the build of PyTorch for the oldest driver on all hosts, or {USE_GLOO}",
        )


class BackendCheck:
    """The check of one rank. Making it waits for all ranks, and then the time limit runs."""

    def __init__(self, place: Place, store: Store, rank: int, world: int) -> None:
        self._place, self._store, self._rank, self._world = place, store, rank, world
        self._timer = ExitStack()
        self._known_fault: KnownFault | None = None
        self._uses_nccl = False
        self._meet("arrival", None)

    def cancel(self) -> None:
        self._timer.close()

    def run(self) -> None:
        """Add up and gather some numbers in the default group. If that fails, stop the script."""
        try:
            BACKEND.passes(self._try_backends, say=self._stop)
        finally:
            self.cancel()

    def _meet(self, topic: str, value: Any) -> list[Any]:
        """Return the value of each rank, and start the time limit anew."""
        self.cancel()
        self._store.set(f"launch/{topic}/{self._rank}", json.dumps(value))
        values = self._store.multi_get([f"launch/{topic}/{rank}" for rank in range(self._world)])
        if not wants_plain():
            self._timer.enter_context(alongside(self._watch_time))
        return list(map(json.loads, values))

    def _try_backends(self) -> None:
        backends = "cuda:nccl" if dist.get_backend() == "nccl" else str(dist.get_backend_config())
        if "cpu:gloo" in backends:
            self._try_collectives(CPU)
        if "cuda:nccl" in backends:
            self._try_nccl(is_needed="cpu:gloo" not in backends)

    def _try_nccl(self, *, is_needed: bool) -> None:
        """If the script may choose other GPUs later, use a group of our own.

        Otherwise a rank that changes its GPU would wait for a new communicator, while the others use the old one.
        """
        self.cancel()  # CUDA may take long to start
        count, local_rank = gpu_count(), int(os.environ["LOCAL_RANK"])
        chosen = _chosen_gpu() if count else None
        counts, choices, lacks_gpu = zip(*self._meet("choice", (count, chosen, local_rank >= count)), strict=True)
        self.cancel()
        if not all(counts):
            return
        is_guess = max(counts) > 1 and all(choice is None for choice in choices)
        device = _start_gpu(local_rank % count if is_guess else chosen or 0)
        told = self._meet("gpu", device and (NcclBuild.of_this_host(), _identity_of(device)))
        if not (device and all(told)):
            return
        if is_guess and not any(lacks_gpu) and len({gpu for _, gpu in told}) < len(told):
            return  # several hosts are one machine, and only the script knows how they divide its GPUs
        self._known_fault = _conflict_among(told)
        if self._known_fault and not is_needed:
            return
        self._uses_nccl = True
        try:
            with torch.cuda.device(device):
                group = cast(dist.ProcessGroup, dist.new_group(backend="nccl")) if is_guess else None
                self._try_collectives(device, group)
                if group:
                    dist.destroy_process_group(group)
        except RuntimeError as error:
            raise self._known_fault or KnownFault(str(error).partition("\n")[0], NCCL_REMEDY) from None

    def _try_collectives(self, device: torch.device, group: dist.ProcessGroup | None = None) -> None:
        ranks, numbers = (torch.arange(size, dtype=torch.float32, device=CPU) for size in (self._world, NUMBERS))
        expected = ranks[:, None] + numbers
        total, own = (expected[self._rank].to(device, copy=True) for _ in range(2))
        gathered = [torch.zeros_like(own) for _ in range(self._world)]
        dist.all_reduce(total, group=group, async_op=True).wait()
        dist.all_gather(gathered, own, group=group, async_op=True).wait()
        if not (total.cpu().equal(expected.sum(0)) and torch.stack(gathered).cpu().equal(expected)):
            raise Unsupported(f"rank {self._rank} has got wrong numbers")

    def _watch_time(self, is_over: threading.Event) -> None:
        seconds = max(TIME_LIMIT, TIME_PER_RANK * self._world)
        if _ends_within(is_over, seconds):
            return
        if gpu_count() and not self._known_fault:
            notify(
                f"rank {self._rank} has had no answer for {seconds} s, and waits {LIMIT_WITH_GPUS} s more, because "
                f"NCCL can be slow to start. If none comes: {self._remedy}"
            )
            if _ends_within(is_over, LIMIT_WITH_GPUS):
                return
            seconds += LIMIT_WITH_GPUS

        def time_out() -> None:
            cause = f"rank {self._rank} has had no answer for {seconds} s"
            raise self._known_fault or KnownFault(cause, f"{self._remedy}. With {PLAIN}=1, it waits longer")

        BACKEND.passes(time_out, say=self._stop)

    @property
    def _remedy(self) -> str:
        return NCCL_REMEDY if self._uses_nccl else BACKEND.remedy

    def _stop(self, line: str) -> NoReturn:
        if launcher.ARRIVAL not in os.environ:
            self._place.stop_script(line)
        notify(f"the script {line}")  # in an elastic job, a host may just have left, so the agent must try again
        os._exit(1)


def _ends_within(is_over: threading.Event, seconds: int) -> bool:
    """Count single seconds, so that the time of a suspended process does not run."""
    return any(is_over.wait(1) for _ in range(seconds))


def _chosen_gpu() -> int | None:
    """Return the GPU that the script has chosen. None may also mean ``set_device(0)``, which leaves no sign."""
    assert dist.group.WORLD
    bound = dist.group.WORLD.bound_device_id
    return bound.index if bound else torch.cuda.current_device() or None


def _start_gpu(index: int) -> torch.device | None:
    """Return this GPU, or None if it cannot be used."""
    device = torch.device("cuda", index)
    try:
        torch.zeros(1, dtype=torch.float32, device=device)
    except RuntimeError:  # the script may want another one
        return None
    return device


def _identity_of(device: torch.device) -> str:
    return f"{socket.gethostname()} {torch.cuda.get_device_properties(device).uuid}"


def _conflict_among(told: Sequence[Any]) -> KnownFault | None:
    """Return why NCCL would refuse ranks with these builds and GPUs."""
    builds, gpus = [NcclBuild(*build) for build, _ in told], [gpu for _, gpu in told]
    for rank, (build, gpu) in enumerate(zip(builds, gpus, strict=True)):
        if conflict := builds[0].conflict_with(build, "rank 0", f"rank {rank}"):
            return conflict
        if (first := gpus.index(gpu)) != rank:
            cause = f"NCCL refuses two processes on one GPU, but ranks {first} and {rank} share one"
            return KnownFault(cause, f"Lower --per-host to the number of GPUs, or {USE_GLOO}")
    return None
