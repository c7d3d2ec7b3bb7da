"""Keeps a compression from giving a gradient to parameters that no worker has used. As with DDP, they get none."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from itertools import compress

import numpy as np
import torch

from manyhands.clusters.processes.channel import Channel
from manyhands.clusters.processes.exchanges import expecting
from manyhands.clusters.processes.heartbeat import waiting
from manyhands.scripts.distribute.steps.node import ScriptNode

RESIDUAL = "update/residual"
"""the kept tensor with what the messages have not carried of the gradients so far"""


class UnusedParameters:
    """Sends one bit for each parameter beside the gradient, because a compression loses the sign of -0.0."""

    def __init__(self, node: ScriptNode) -> None:
        self._node, self._weights = node, node.shared

    @cached_property
    def _channel(self) -> Channel:
        group = self._node.links.groups[self._node.workers]
        assert group
        return Channel(group, [(len(self._weights.parameters) + 7) // 8] * len(self._node.workers))

    @contextmanager
    def staying_unused(self) -> Iterator[None]:
        """Undo what the exchange in this block gives to such parameters. All workers must call this together."""
        node, parameters = self._node, self._weights.parameters
        shares_gradient = node.capabilities.steps_with_mean_gradient or node.capabilities.keeps_replicas_equal
        if node.compressor.is_exact or not shares_gradient or len(node.workers) == 1:
            yield
            return
        own = torch.from_numpy(np.packbits([parameter.grad is None for parameter in parameters]))
        with expecting():
            turn = self._channel.begin_turn()
            turn.send([own] * len(node.workers))
        yield
        with expecting(), waiting(group=node.links.groups[node.workers]):
            by_worker = turn.result().view(len(node.workers), -1).numpy()
        is_unused = np.unpackbits(np.bitwise_and.reduce(by_worker))
        for parameter, place in compress(zip(parameters, self._weights.places(), strict=True), is_unused):
            parameter.grad = None
            if (
                node.request.kind == "step" and RESIDUAL in node.state
            ):  # it belongs to earlier steps, and must not be lost
                node.state[RESIDUAL][place] += node.request.gradient[place]
