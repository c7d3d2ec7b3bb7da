"""The metrics of TRL's trainers. They gather them for every batch, but show them only every ``logging_steps``."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from accelerate.utils import gather, pad_across_processes
from torch import Tensor

from manyhands.integrations.deferred import DeferredGathers, known
from manyhands.integrations.private_names import INNER_LOSS, METRICS, TOKEN_COUNT
from manyhands.utils.attributes import overriding
from manyhands.utils.terminal.notices import notify

KNOWN_LOSSES = {
    "SFTTrainer.compute_loss": (METRICS, TOKEN_COUNT),
    "DPOTrainer.compute_loss": (METRICS, TOKEN_COUNT, INNER_LOSS),
}
"""which gather only what they log, and what we need of their trainers. KTO and GRPO gather values for the loss"""
LONGEST_WAIT = 500
"""the most steps whose metrics are kept, in a training that seldom logs"""


def is_of_trl(code: Callable[..., Any]) -> bool:
    return code.__module__.startswith("trl.")


def gathers_only_metrics(trainer: Any, compute_loss: Callable[..., Any]) -> bool:
    """Whether its ``compute_loss`` is one of TRL's that we know, without any code of a subclass inside."""
    if not is_of_trl(compute_loss) or compute_loss.__qualname__ not in KNOWN_LOSSES:
        return False
    for needed in KNOWN_LOSSES[compute_loss.__qualname__]:
        if not hasattr(trainer, needed.name):
            if trainer.is_world_process_zero():
                notify(f"the workers wait for each other in every batch, because {needed.describe_absence()}")
            return False
    return is_of_trl(getattr(trainer, INNER_LOSS.name, compute_loss))


class TrlMetrics:
    """Keeps the training's metrics at each rank until `publish`. They then have the values that TRL would log."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._gathers = DeferredGathers(self._exchange)
        self._unpublished = defaultdict[str, list[Any]](list)
        self._tokens: Any = TOKEN_COUNT.of(trainer)

    def _exchange(self, own: object) -> list[Any]:
        """Return the lists of numbers of all ranks. They travel as JSON, because a peer's pickle could run code."""
        text = torch.frombuffer(bytearray(json.dumps(own), "ascii"), dtype=torch.uint8)
        padded = pad_across_processes(text.to(self._trainer.accelerator.device), pad_index=ord(" "))
        return [json.loads(bytes(row)) for row in gather(padded[None]).tolist()]

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Around TRL's ``compute_loss`` of a training batch."""
        trainer = self._trainer
        self._gathers.begin_batch()
        with (
            overriding(trainer, **{METRICS.name: {"train": self._unpublished}, TOKEN_COUNT.name: self._tokens}),
            overriding(trainer.accelerator, gather=self._gathers.gather, gather_for_metrics=self._gather_for_metrics),
        ):
            yield
            self._tokens = TOKEN_COUNT.of(trainer)

    def _gather_for_metrics(self, tensor: Tensor) -> Any:
        """Like Accelerate's, it drops the samples that fill up the last batch of an epoch."""
        loader = self._trainer.accelerator.gradient_state
        is_filled_up = loader.end_of_dataloader and loader.remainder > 0
        return self._gathers.gather(tensor, loader.remainder if is_filled_up else None)

    def after_step(self, step: int, *, are_needed: bool) -> None:
        if are_needed or step % LONGEST_WAIT == 0:
            self.publish()

    def publish(self) -> None:
        """Hand the metrics to the trainer. All ranks must call this after the same step."""
        self._gathers.settle()
        metrics = METRICS.of(self._trainer)["train"]
        for name, values in self._unpublished.items():
            if name == "num_tokens":  # a total, and not a mean over the batches
                metrics[name].clear()
            metrics[name].extend(map(known, values))
        self._unpublished.clear()
        self._tokens = known(self._tokens)
        setattr(self._trainer, TOKEN_COUNT.name, self._tokens)
