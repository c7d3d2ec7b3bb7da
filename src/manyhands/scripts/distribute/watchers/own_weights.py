"""Notices that a script evaluates or saves one worker's weights, as scripts for DDP do at any step."""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial

import torch
from torch import nn

from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.watchers.probes import LayerHook
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepView, StepWatcher
from manyhands.strategies.helpers.subclasses import is_symmetric
from manyhands.strategies.local_sgd import Periodic
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.attributes import overriding


class _StateHook(LayerHook):
    """Also reports pickles of its layer. A copy, as for a moving average, does not count."""

    def __init__(self, watcher: Callable[..., None], on_pickling: Callable[[], None]) -> None:
        super().__init__(watcher)
        self._on_pickling = on_pickling

    def __reduce__(self) -> tuple[object, ...]:
        self._on_pickling()
        return super().__reduce__()

    def __deepcopy__(self, memo: object) -> object:
        return "".__init__  # type: ignore[misc]


class _StateMark:
    """Reports the pickle of a ``state_dict`` that has it among its metadata. A file or a copy gets an empty dict."""

    def __init__(self, on_pickling: Callable[[], None]) -> None:
        self._on_pickling = on_pickling

    def __reduce__(self) -> tuple[object, ...]:
        self._on_pickling()
        return OrderedDict, ()

    def __deepcopy__(self, memo: object) -> dict[str, object]:
        return {}


class OwnWeightsWatcher(StepWatcher):
    """Speaks after the next step or at the end. Until then, the script may still call ``run.state_dict()``.

    A script that has pickled such weights is stopped. Otherwise it may only keep a moving average, and gets a warning.
    The model gets its hooks only when the workers' weights begin to differ, so earlier copies of it have none.
    ``seems_loaded``: whether the script has loaded weights since its last step. ``hooks``: closes with the run.
    """

    def __init__(self, node: ScriptNode, seems_loaded: Callable[[], bool], warn: RunWarnings, hooks: ExitStack) -> None:
        self._node, self._seems_loaded, self._warn, self._hooks = node, seems_loaded, warn, hooks
        self._is_watching = len(node.workers) > 1 and bool(node.hints.use_mean)
        self._has_hooks = False
        self._watches_evaluations = True
        self._evaluation_hooks = hooks.enter_context(ExitStack())
        self._has_evaluated = self._has_saved = self._has_pickled = False
        self._checkpointed_at: int | None = None
        """the step of the last call of `note_checkpoint`"""

    def follow_strategy(self) -> None:
        self.is_done = False

    def after_step(self, step: StepView) -> None:
        self.is_done = True  # until a hook reports something
        if self._has_pickled:
            self._warn.stop(self._describe("saves"))
        self.warn_if_noticed()
        if self._is_watching and not (self._has_hooks or self._node.capabilities.keeps_replicas_equal):
            self._add_hooks()

    def _add_hooks(self) -> None:
        self._has_hooks = True
        model, trained = self._node.shared.model, set(self._node.shared.parameters)
        called = model.children() if isinstance(model, nn.ModuleList | nn.ModuleDict) else [model]
        for module in called if self._watches_evaluations else ():
            hook = LayerHook(partial(self._note_pass, is_trained_in_eval_mode=not module.training))
            self._evaluation_hooks.enter_context(module.register_forward_pre_hook(hook))
        # A script may unwrap the model before it saves. The state of any wrapper includes that of this layer.
        layer = next(layer for layer in model.modules() if trained & set(layer.parameters(recurse=False)))
        hook = _StateHook(self._note_state, self._note_pickle)
        self._hooks.enter_context(layer.register_state_dict_post_hook(hook))  # type: ignore[no-untyped-call]

    def _note_pass(self, module: nn.Module, inputs: object, *, is_trained_in_eval_mode: bool) -> None:
        if module.training or torch.compiler.is_compiling():
            return
        if not (is_trained_in_eval_mode and torch.is_grad_enabled()):
            self.note_evaluation()

    def note_evaluation(self) -> None:
        """Note that the script evaluates the model's present weights."""
        if not self._has_evaluated and self._has_own_weights():
            self._has_evaluated, self.is_done = True, False

    def _note_state(self, layer: nn.Module, state: object, prefix: str, metadata: dict[str, object]) -> None:
        if self._would_save_own_weights():
            self._has_saved, self.is_done = True, False
            metadata["manyhands"] = _StateMark(self._note_pickle)

    def _note_pickle(self) -> None:
        if self._would_save_own_weights():
            self._has_saved, self._has_pickled, self.is_done = True, True, False

    def _would_save_own_weights(self) -> bool:
        return self._node.done != self._checkpointed_at and self._has_own_weights()

    def _has_own_weights(self) -> bool:
        node, strategy = self._node, self._node.strategy
        if not (self._is_watching and node.done) or node.capabilities.keeps_replicas_equal:
            return False
        ends_periods_alike = isinstance(strategy, Periodic) and is_symmetric(strategy)
        if node.done == node.last_step and (ends_periods_alike or node.capabilities.has_shared_weights):
            return False
        if ends_periods_alike and node.done in (traits_of(strategy).exchanges(node.plan) or ()):
            return False
        return not self._seems_loaded()

    def ignoring(self) -> AbstractContextManager[None]:
        """In this block, the model has the workers' mean, or the run itself reads it."""
        return overriding(self, _is_watching=False)

    def note_checkpoint(self) -> None:
        """Note that the script saves or has loaded the states of all workers, perhaps with that of its model."""
        self._has_saved, self._has_pickled, self._checkpointed_at = False, False, self._node.done

    def note_averaging(self) -> None:
        """Note that the script knows where to evaluate."""
        self._watches_evaluations = False
        self._evaluation_hooks.close()

    def warn_if_noticed(self) -> None:
        """Warn of what the script has done since its last step."""
        if self._has_evaluated or self._has_saved:
            self._warn.for_all(self._describe("evaluates" if self._has_evaluated else "saves"))

    def _describe(self, action: str) -> str:
        hints = self._node.hints
        return (
            f"the script {action} one worker's weights, not the workers' mean: {hints.use_mean}; to continue a "
            f"training later, {hints.resume}"
        )
