"""The tensors that a node keeps from step to step, and saves in checkpoints."""

from collections import ChainMap
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor

from manyhands.nodes.accounts.meter import WorkMeter
from manyhands.nodes.kept_objects import KeptObjects
from manyhands.nodes.layout import Layout
from manyhands.nodes.pending import PendingCollective
from manyhands.nodes.streams.pending_all_reduce import PendingAllReduce
from manyhands.nodes.streams.pending_swap import PendingSwap
from manyhands.optim.loss_scaling import LossScaler
from manyhands.updates.chunks import Sliced
from manyhands.updates.compression import is_residual
from manyhands.utils.errors import RunError
from manyhands.utils.pytorch.spill import NO_SPILL, Spill, release_pages

StateRole = Literal["anchor", "residual", "other"]
EVERYTHING = slice(None)
SHARED_WEIGHTS = "shared weights"
"""the name under which a strategy keeps `Storage.shared_weights`"""


@dataclass(eq=False, kw_only=True)
class Storage:
    """A node's weights, its kept tensors, its optimizer's state, and its messages in flight."""

    meter: WorkMeter
    layout: Layout
    initial_weights: Tensor
    kept: dict[str, Tensor] = field(default_factory=dict)
    """the tensors of `Node.kept` and of the compression, by name"""
    objects: KeptObjects | None = None
    """the modules and optimizers of `Node.kept`, once there are any"""
    received: tuple[Tensor, ...] = ()
    """what the server has sent, while a client of your own method trains"""
    residuals: frozenset[str] = frozenset()
    """the names that `Node.kept` has got with that role"""
    optimizer_state: dict[str, Tensor] = field(default_factory=dict)
    """the optimizer's state in `Node.step` and `Node.learn`, such as the momentum; assign {} to begin anew"""
    pending_mean: PendingAllReduce | None = None
    """the mean that `Node.start_mean` has started, until `Node.finish_mean` takes it"""
    posted: list[PendingSwap] = field(default_factory=list)
    """the messages to all workers that have left, the oldest first, until the strategy removes them"""
    started: list[PendingCollective[Any]] = field(default_factory=list)
    """the collective operations that have started and that the strategy has not waited for, the oldest first"""

    shard: slice = field(default_factory=lambda: EVERYTHING)
    """the parameters that this node is responsible for: a part if several servers share them, otherwise all"""
    keeps_weights: bool = True
    """whether the weights belong to this node and go into checkpoints; a client that only answers a server has none"""
    keeps_weights_if_read: bool = False
    """whether a client begins to keep its weights when it reads them before it assigns any, as your own code may"""
    takes_outer_steps: bool = True
    """false for a simulated worker of DiLoCo that shares the first worker's anchor and velocity"""
    scales_loss: bool = False
    """whether the run computes in fp16"""
    activations: int = 0
    """the bytes that a forward pass of the whole model keeps for the backward pass; 0 for nodes that compute none"""
    offloads: bool = False
    """whether the kept tensors are in the host's memory"""
    spill: Spill = NO_SPILL
    """the keeper of the vectors, in memory or on disk"""
    _weights: Tensor | None = None
    _has_forgotten: bool = False
    """whether `forget` has freed weights, or a checkpoint has left them out"""

    # ---- The weights

    @property
    def weights(self) -> Tensor:
        if self._weights is None:
            if self.keeps_weights_if_read and not self.keeps_weights:
                self._keep_weights()
            self._weights = self.spill.hold(self.initial_weights.clone())
        return self._weights

    @weights.setter
    def weights(self, value: Tensor) -> None:
        if self._weights is None:
            self._weights = self.spill.hold(torch.empty_like(self.initial_weights).copy_(value))
        elif value is not self._weights:
            self._weights.copy_(value)

    def _keep_weights(self) -> None:
        if self._has_forgotten:
            raise RunError(
                f"worker {self.meter.rank} reads node.weights, but they were freed after its last round: assign them "
                "first, store a copy with node.kept, or set workers_keep_weights = True in your class"
            )
        self.keeps_weights = True

    def adopt(self, weights: Tensor | None) -> None:
        """Use the vector ``weights`` itself, and not a copy. With None, the next assignment makes a new vector."""
        self._weights = weights

    @property
    def holds_weights(self) -> bool:
        """Whether the node has weights now. A client has none before its first round, or after `forget`."""
        return self._weights is not None

    def forget(self, completed: int | None = None) -> None:
        """Free a client's weights: it gets new ones when it is chosen again.

        They stay if an evaluation follows after ``completed`` epochs or rounds, because that looks at clients' weights.
        """
        if not self.keeps_weights and (completed is None or not self.meter.timeline.evaluates_after(completed)):
            self._has_forgotten |= self.holds_weights
            self._weights = None

    @property
    def parameters(self) -> Tensor:
        parameters = self.weights[: self.layout.parameters]
        return parameters if self.shard is EVERYTHING else parameters[self.shard]

    @parameters.setter
    def parameters(self, value: Tensor) -> None:
        self.parameters.copy_(value)

    @property
    def buffers(self) -> Tensor:
        return self.weights[self.layout.parameters :]

    @buffers.setter
    def buffers(self, value: Tensor) -> None:
        self.buffers.copy_(value)

    @property
    def zeros(self) -> Tensor:
        return self.initial_weights.new_zeros(()).expand(self.layout.parameters)

    # ---- The weights for code that only reads and assigns slices. In a script, that saves a copy of the model

    @property
    def works_in_chunks(self) -> bool:
        """Whether the strategy should avoid `weights`, which would be such a copy."""
        return False

    @property
    def sliced_weights(self) -> Tensor | Sliced:
        return self.weights

    @property
    def sliced_parameters(self) -> Tensor | Sliced:
        return self.parameters

    def exact_parameters(self) -> Tensor | Sliced:
        """Return `sliced_parameters` that keep what assignments lose by rounding, if a script's model has 16 bits."""
        return self.sliced_parameters

    # ---- Kept tensors

    def kept_object(self, name: str, initial: object, seed: int, device: torch.device) -> Any:
        """Return the module or optimizer of this ``name``. The first call makes it from ``initial``."""
        if isinstance(initial, Tensor | None):
            raise RunError(f"node.kept({name!r}, …) needs its function in each call, because a resumed run calls it")
        objects = self.objects = self.objects or KeptObjects()
        if name not in objects.by_name:
            objects.add(name, initial, self.kept, seed, device)
            if self.meter.loaded and isinstance(made := objects.by_name[name], torch.nn.Module):
                self.meter.loaded.watch(made)
        return objects.by_name[name]

    @property
    def kept_with_objects(self) -> MutableMapping[str, Any]:
        """All that `Node.kept` has made, by name. Assignments go to the tensors."""
        return ChainMap[str, Any](self.kept, self.objects.by_name) if self.objects else self.kept

    def kept_as_tensors(self) -> dict[str, Tensor]:
        """Return the kept tensors, and those of the kept objects."""
        for name, value in self.kept.items():
            if not isinstance(value, Tensor):
                raise RunError(
                    f"checkpoints cannot hold {name!r}, which has the type {type(value).__name__}: keep a tensor, or "
                    f"make a module or an optimizer with node.kept({name!r}, make)"
                )
        return self.kept | self.objects.tensors() if self.objects else self.kept

    @property
    def state_device(self) -> torch.device:
        return torch.device("cpu") if self.offloads else self.initial_weights.device

    @property
    def shared_weights(self) -> Tensor | None:
        """The weights that all workers have besides their own, float32 [P], if the strategy keeps such.

        They are the weights of the run, in the place of the workers' mean.
        """
        return self.kept.get(SHARED_WEIGHTS)

    @property
    def scaler(self) -> LossScaler | None:
        """The loss scaler of a run in fp16; otherwise None."""
        if not self.scales_loss:
            return None
        if "loss scale" not in self.kept:
            self.kept["loss scale"] = LossScaler.initial_state()
        return LossScaler(self.kept["loss scale"], partial(self.meter.count, overflows=1))

    # ---- Memory

    @property
    def model_bytes(self) -> int:
        """The memory for the weights, also for those that are frozen."""
        return self.weights.nbytes + self.weights.element_size() * self.layout.frozen

    def note_memory(self, optimizer: Mapping[str, Tensor] | None = None) -> None:
        """Record the memory that the training needs, with the state of an ``optimizer``. The amounts never change."""
        ledger = self.meter.account.ledger
        if optimizer is None and "gradients" in ledger.memory:
            return
        if optimizer is not None:
            ledger.hold("optimizer", sum([state.nbytes for state in optimizer.values()]))
        for what, size in {"weights": self.model_bytes, "gradients": self.parameters.nbytes}.items():
            if what not in ledger.memory:
                ledger.hold(what, size)
        if self.activations:
            ledger.hold("activations", self.activations)

    def note_kept(self) -> None:
        """Record the memory of the `kept` tensors."""
        if size := sum([tensor.nbytes for tensor in self.kept.values() if isinstance(tensor, Tensor)]):
            self.meter.account.ledger.hold("kept", size)

    # ---- Messages in flight, and checkpoints

    @property
    def mean_started(self) -> bool:
        """Whether there is a mean for `Node.finish_mean`."""
        return self.pending_mean is not None

    async def await_messages(self) -> None:
        """Wait for a mean that has left, and for all that is `posted`, so that no message is on its way."""
        if self.started:
            raise RunError(f"{self.started[0].name} has no wait before the epoch ends: write await pending.wait()")
        if self.pending_mean and self.pending_mean.has_left:
            await self.pending_mean.result()
        for swap in self.posted:
            await swap.result()

    def saved_numbers(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the tensors, for JSON."""
        numbers: dict[str, Any] = {}
        if self.residuals:
            numbers["residuals"] = sorted(self.residuals)
        if self.keeps_weights_if_read and not self.keeps_weights and (self._has_forgotten or self.holds_weights):
            numbers["forgotten"] = True
        return numbers

    def saved_tensors(self) -> dict[str, Tensor]:
        """Return the tensors for a checkpoint, by name."""
        saved = {f"state/{key}": value for key, value in self.kept_as_tensors().items()}
        saved |= {f"optimizer/{key}": value for key, value in self.optimizer_state.items()}
        if self.pending_mean:
            saved |= {f"state/{key}": value for key, value in self.pending_mean.state().items()}
        for swap in self.posted:
            saved |= {f"state/{key}": value for key, value in swap.state().items()}
        if self.keeps_weights:
            saved["weights"] = self.weights
        return saved

    def restore(self, numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> None:
        """Take copies of a checkpoint's ``tensors``. A mean in flight stays among the `kept` ones."""
        self.residuals = frozenset(numbers.get("residuals", ()))
        self._has_forgotten = numbers.get("forgotten", False)
        self.keeps_weights |= self.keeps_weights_if_read and "weights" in tensors
        for key, value in tensors.items():
            kind, _, name = key.partition("/")
            if kind == "weights":
                self.weights = value
            elif kind == "optimizer":
                self.optimizer_state[name] = self.spill.hold(value.to(self.initial_weights.device, copy=True))
            elif kind != "actor":
                # Vectors belong on the device. Counts and single numbers are of other types, and stay on the processor.
                device = self.state_device if value.dtype == torch.float32 else "cpu"
                self.kept[name] = self.spill.hold(value.to(device, copy=True))
            release_pages()
        self.posted = PendingSwap.take_from(self.kept, self.initial_weights.device)


def without_residuals(numbers: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the saved ``tensors`` of a node that another node may copy. Only one worker may send a residual."""
    declared = {f"state/{name}" for name in numbers.get("residuals", ())}
    return {name: tensor for name, tensor in tensors.items() if not (name in declared or is_residual(name))}
