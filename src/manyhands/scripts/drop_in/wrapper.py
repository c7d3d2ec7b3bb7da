"""A class with the interface and the contract of PyTorch's DistributedDataParallel, and with a strategy."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.join import JoinHook

from manyhands.utils.errors import UserError
from manyhands.utils.terminal.notices import inform_on_host

if TYPE_CHECKING:  # see `replacement`, for why the class imports what it needs so late
    from manyhands.clusters.processes.means.ddp import GradientHook
    from manyhands.scripts.distribute.steps.shared_reducer import SharedProcessGroup
    from manyhands.scripts.drop_in.balance.balancer import Balancer
    from manyhands.scripts.drop_in.training import DropInTraining
    from manyhands.strategies import Strategy

TorchDataParallel = torch.nn.parallel.DistributedDataParallel
OWN_HOOK = "the script has a communication hook of its own"


class DistributedDataParallel(TorchDataParallel):
    """A replacement for PyTorch's DistributedDataParallel that also works on slow links.

    It has the same methods, and takes the same arguments, plus ``strategy="auto"`` and ``out=None``.

    Outside of a training step, all ranks have the same weights, so any rank may save at any time. Unless you name
    ``"all-reduce"``, they also have the same batch statistics, and any rank may evaluate alone. Rank 0 writes a run
    folder to ``out``. The ``strategy`` is one of these:

    - ``"all-reduce"``: PyTorch averages the gradients as usual, through shared memory if all ranks are CPU processes of
      one machine. It also sends the buffers, so if your model has some, all ranks must evaluate together, or through
      ``module``.
    - ``"all-reduce:compression=eden:2"``: a communication hook sends them between hosts with two bits per number.
    - ``"streaming-sgd"``: each host keeps its own gradients, and its progress travels while it computes.
    - ``"auto"`` chooses between the first two, sets the bits, and follows the link. It may recommend the third.

    A communication hook of your script takes the place of the strategy, and you get a message. So does ``join()``,
    except with eden. Raises UserError if you use either after streaming-sgd has begun, if the strategy is none of the
    above, or if the ranks have different models.
    """

    launch_options: ClassVar[tuple[Strategy | str, str | None] | None] = None
    """the ``--strategy`` and ``--out`` of ``manyhands launch``, which apply where the script has not chosen"""
    get_balancer: ClassVar[staticmethod[[], Balancer | None]] = staticmethod(lambda: None)
    """returns one under ``manyhands launch --balance``"""
    until_made: ClassVar[ExitStack] = ExitStack()
    """closes when the script makes its first model of this class"""
    _training: DropInTraining | None = None
    _hook: GradientHook | None = None
    _balancer: Balancer | None = None
    _shared: SharedProcessGroup | None = None
    """if the gradients and buffers go through shared memory"""
    _leaves_buffers = False
    """whether PyTorch alone decides when they travel"""

    def __init__(
        self,
        module: nn.Module,
        *args: Any,
        strategy: Strategy | str = "auto",
        out: Path | str | None = None,
        **kwargs: Any,
    ) -> None:
        from manyhands.scripts.distribute.job import watch_exit
        from manyhands.scripts.drop_in.start import can_take_over, start_training
        from manyhands.scripts.drop_in.supported import choose_ddp_strategy

        watch_exit()
        self.until_made.close()
        launched_strategy, launched_out = self.launch_options or (strategy, None)
        chosen = choose_ddp_strategy(strategy, launched_strategy)
        given = inspect.signature(TorchDataParallel).bind(module, *args, **kwargs).arguments
        balancer = self.get_balancer() if torch.distributed.is_initialized() else None
        if can_take_over(module, given, chosen):
            self._leaves_buffers = str(chosen) == "all-reduce"
            self._init_with(start_training(given, chosen, out or launched_out, self._share_buffers, balancer), given)
        else:
            super().__init__(**given)
        if balancer:
            self._balancer = balancer
            balancer.add_model(self, self._training.worker if self._training else None)

    def _init_with(self, training: DropInTraining, given: dict[str, Any]) -> None:
        states_buckets = given.get("bucket_cap_mb") is not None or given.get("bucket_cap_mb_list")
        if bucket_bytes := None if states_buckets else training.bucket_bytes:
            given["bucket_cap_mb"] = bucket_bytes / 2**20
        arguments: dict[str, Any] = given | {"init_sync": False}  # the run has sent only the tensors that differed
        try:
            super().__init__(**arguments)
        except Exception:
            training.end()
            raise
        if bucket_bytes:  # torch.compile cuts its graphs by this, and refuses less. The reducer has its own copy
            self.bucket_bytes_cap = max(self.bucket_bytes_cap, 2**20)
        self._training, self._hook = training, training.hook
        self._shared = training.share_memory(self)
        self._has_statistics, self._has_other_buffers = training.kinds_of_buffers()
        if self._leaves_buffers:  # statistics are then buffers like any other
            self._has_statistics, self._has_other_buffers = False, True
        if self._has_statistics and self.broadcast_buffers:
            training.send_statistics_early(self.process_group)
        self.require_forward_param_sync = self._has_other_buffers

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Call the model. A pass with gradients is a part of a training step."""
        if self._training and torch.is_grad_enabled():
            self._training.call_uncompiled(self._step_aside_for_graph)
        if not (self._balancer and torch.is_grad_enabled()):
            return self._forward_in_run(inputs, kwargs)
        self._balancer.before_forward(self, dict(enumerate(inputs)) | kwargs)
        outputs = self._forward_in_run(inputs, kwargs)
        self._balancer.after_forward(outputs)
        return outputs

    def _forward_in_run(self, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        training = self._training
        if not (training and training.follows_forward()):
            return super().forward(*inputs, **kwargs)  # type: ignore[no-untyped-call]
        is_local = training.enter_forward((inputs, kwargs), is_synced=self.require_backward_grad_sync)
        if is_local and self._leaves_buffers:
            is_local = False
            if self.will_sync_module_buffers():  # type: ignore[no-untyped-call]
                training.warn_of_sent_buffers()
        if not is_local:
            training.call_uncompiled(self._register_hook)
        outputs = None
        try:
            outputs = self._forward_locally(inputs, kwargs) if is_local else super().forward(*inputs, **kwargs)  # type: ignore[no-untyped-call]
        finally:
            training.leave_forward(outputs)
        return outputs

    def _forward_locally(self, inputs: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call the model so that PyTorch sends neither buffers nor gradients."""
        if self.device_ids:
            all_inputs, all_kwargs = self.to_kwargs(inputs, kwargs, self.device_ids[0])  # type: ignore[no-untyped-call]
            inputs, kwargs = (all_inputs[0], all_kwargs[0]) if all_inputs else ((), {})
        with self.no_sync():  # Lightning's manual optimization starts the reducer from within the model
            return self.module(*inputs, **kwargs)

    def _share_buffers(self) -> None:
        """Give all ranks the batch statistics of rank 0 after the backward pass, so that they evaluate the same model.

        PyTorch waits for the next training pass. It still does so for other buffers, which rank 0 may set until then.
        """
        training = self._training
        if training and training.reads_statistics:  # then a pass needs those that rank 0 has just before it
            self._has_other_buffers = True
        if training and training.statistics and training.compresses:
            with training.broadcasting(training.statistics.buffers()):
                training.statistics.finish()
            if training.buffers_have_differed:
                self._sync_buffers()  # type: ignore[no-untyped-call]
            self.require_forward_param_sync = self._has_other_buffers
        elif self._has_statistics and self.will_sync_module_buffers():  # type: ignore[no-untyped-call]
            self._sync_buffers()  # type: ignore[no-untyped-call]
            self.require_forward_param_sync = self._has_other_buffers

    def _distributed_broadcast_coalesced(self, tensors: list[Tensor], *args: Any, **kwargs: Any) -> None:
        """PyTorch calls this to send the buffers."""
        broadcast = super()._distributed_broadcast_coalesced

        def send() -> None:
            from manyhands.scripts.drop_in.buffers import without_equal

            needed = tensors
            if self._compresses:
                if self._training and self._training.worker.is_running:
                    needed = self._training.awaited_buffers(tensors)
                needed = without_equal(needed, self.process_group)
            if not needed:
                return
            with self._training.broadcasting(needed) if self._training else nullcontext():
                if self._shared and self._shared.own is self.process_group:
                    self._shared.broadcast_coalesced(needed, *args, **kwargs)
                else:
                    broadcast(needed, *args, **kwargs)  # type: ignore[no-untyped-call]

        if self._training:
            self._training.call_uncompiled(send)
        else:
            send()

    @property
    def _compresses(self) -> bool:
        return bool(self._hook and self._hook.is_coded)

    @property
    def _is_hook_registered(self) -> bool:
        return bool(self._hook and self._hook.is_attached)

    def _register_hook(self) -> None:
        """As late as possible, because PyTorch can never remove a hook."""
        if self._training and self._hook and self._compresses and not self._is_hook_registered:
            self._hook.attach(self, self._training.worker.weights.parameters)

    def register_comm_hook(self, state: object, hook: Callable[..., Any]) -> None:
        """Let the script's hook average the gradients, in the place of the strategy."""
        self._step_aside(OWN_HOOK)
        if self._hook and self._hook.is_attached:
            self._hook.replacement = partial(hook, state)
        else:
            super().register_comm_hook(state, hook)

    def _register_builtin_comm_hook(self, comm_hook_type: object) -> None:
        self._require_no_hook(OWN_HOOK)
        self._step_aside(OWN_HOOK)
        super()._register_builtin_comm_hook(comm_hook_type)  # type: ignore[no-untyped-call]

    def join_hook(self, **kwargs: Any) -> JoinHook:
        """Let PyTorch handle uneven inputs. Only compressed gradients go on, if their mean is over all ranks."""
        is_over_all_ranks = kwargs.get("divide_by_initial_world_size", True)
        if not is_over_all_ranks:
            self._require_no_hook("its join() divides by the ranks that are left")
        if self._compresses and is_over_all_ranks:
            self._register_hook()
            self._end_accounts("with join(), the gradients travel compressed, but steps and bytes are not counted")
        else:
            self._step_aside("the script uses join() for uneven inputs")
        hook: JoinHook = super().join_hook(**kwargs)  # type: ignore[no-untyped-call]
        return hook

    def _require_no_hook(self, reason: str) -> None:
        if self._is_hook_registered:
            raise UserError(f"eden has begun, and cannot go on, because {reason}: use all-reduce without compression")

    def _step_aside(self, reason: str) -> None:
        if self._training:
            self._training.step_aside(reason)
            self._leave_run()

    def _leave_run(self) -> None:
        if self._shared:
            self._shared.leave(self)
        self._training, self._shared, self.require_forward_param_sync = None, None, True

    def _step_aside_for_graph(self) -> None:
        """A replay runs no Python, so it could neither count its step nor draw new rotations."""
        if self._training and self._training.is_recorded:
            self._step_aside("the script records its step as a CUDA graph")

    def _end_accounts(self, line: str) -> None:
        if self._training:
            inform_on_host(line)
            if self._balancer:
                self._balancer.lose_run("it uses join()")
            self._training.end()
            self._leave_run()

    def __getstate__(self) -> dict[str, Any]:
        """A copy, such as one for a moving average, is no part of the run."""
        state = {**super().__getstate__(), "_training": None, "_hook": None, "_balancer": None, "_shared": None}  # type: ignore[no-untyped-call]
        if self._is_hook_registered:
            state["_comm_hooks"] = []  # our hook has process groups, which cannot be copied
        return state
