"""`ClusterCalls`: all that a cluster must write. ``examples/own_cluster.py`` shows how."""

from abc import abstractmethod
from collections.abc import Callable, Sequence

from torch import Tensor, nn

from manyhands.learner.loss import Contrast, Objective
from manyhands.learner.mesh import Axis
from manyhands.nodes.calls import missing
from manyhands.nodes.message import Message, Tensors
from manyhands.tasks.rollouts import Actor
from manyhands.tasks.sampler import Batch


class ClusterCalls:
    """The calls that a cluster implements in its subclass of `Node`, which builds all others from them.

    Strategies call the public ones directly. Only the node and its parts call the others.
    """

    # ---- Every cluster

    @abstractmethod
    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        """Send ``tensors`` and the number ``tag`` to the node ``to``, without waiting. Messages keep their order."""
        raise NotImplementedError

    @abstractmethod
    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        """Wait for a message from the node ``source``, or from any node if that is None.

        Return None if the clock reaches ``until`` first, or if the coordinators have finished.
        """
        raise NotImplementedError

    @abstractmethod
    async def _gradient(self, batch: Batch) -> Tensor:
        """Compute the gradient of the whole model on a ``batch``, and record its loss with `WorkMeter.note_loss`."""
        raise NotImplementedError

    @abstractmethod
    async def _train(self, batches: Sequence[Batch], objective: Objective, contrast: Contrast | None) -> bool:
        """Take a local step on each of the ``batches``, with the extra terms of ``objective`` and ``contrast``.

        Return False if `Timeline.job` was halted before the last step.
        """
        raise NotImplementedError

    @abstractmethod
    async def _load(self, batch: Batch) -> Tensors:
        """Read the samples of a ``batch``, and prepare them for the model: the inputs, and last the targets."""
        raise NotImplementedError

    @abstractmethod
    async def _end_round(self) -> None:
        """Wait, off the clock, until the run is evaluated and saved. Coordinators call it after each epoch or round."""
        raise NotImplementedError

    @abstractmethod
    async def now(self) -> float:
        """Return the time on the cluster's clock, in seconds."""
        raise NotImplementedError

    @abstractmethod
    async def sleep(self, seconds: float) -> None:
        """Do nothing for this many ``seconds``."""
        raise NotImplementedError

    # ---- A cluster that lists them in `Backend.offers`

    async def poll(self) -> Message | None:
        """Return the next message from any node, or None if none has arrived yet. This call does not wait."""
        raise missing("poll")

    async def halt(self, ranks: Sequence[int], job: int) -> None:
        """Tell the nodes ``ranks`` to stop the local steps of a ``job`` after their current batch, or not to start.

        This call does not wait. Messages on their way still arrive. The command takes one latency and no bytes.
        """
        raise missing("halt")

    async def next_number(self, pool: int, limit: int) -> int | None:
        """Take the next of the numbers below ``limit`` that all workers share in a ``pool``; None if none is left."""
        raise missing("next_number")

    async def _add_up(self, tensor: Tensor, axis: Axis) -> Tensor:
        """Sum a ``tensor`` over the workers along an ``axis`` of the mesh. All of them call this."""
        raise missing("forward")

    async def _pass(
        self, kind: str, layer: nn.Module, part: Batch, compute: Callable[[], Tensor | None], half: bool = False
    ) -> Tensor | None:
        """Call ``compute``, which passes the micro-batch ``part`` through a ``layer``, and account for its time.

        ``kind`` is "F" (forward), "B" (backward) or "W" (for the weights). ``half`` marks half of a backward pass.
        """
        raise missing("forward")

    async def _act(self, actor: Actor, number: int, pieces: int) -> int:
        """Let an ``actor`` collect ``pieces`` samples in each environment, for the batches from ``number`` on.

        Return how many it has collected: fewer, but at least one, if `Timeline.job` was halted.
        """
        raise missing("act")

    async def _outputs(self, inputs: Tensor, weights: Tensor) -> Tensor:
        """Compute the model's outputs for ``inputs`` [b, …] with these ``weights``, without gradients."""
        raise missing("outputs")

    async def _stop_for_change(self) -> None:
        """Wait until all coordinators are here. Then workers crash or return, and the strategy starts again."""
        raise missing("crash")

    # ---- A cluster with a simulated clock

    async def _take_time_for(self, batch: Batch) -> None:
        """Wait for as long as the gradient of a ``batch`` takes. The node calls this if it computes that itself."""

    async def _take_time_for_forward(self, samples: int) -> None:
        """Wait for as long as the forward pass of so many ``samples`` takes."""
