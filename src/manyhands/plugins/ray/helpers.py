"""Actors on a Ray cluster that compute for a simulation: one for each core, on any number of machines.

The results are those of a simulation on one machine. An actor keeps nothing from one computation to the next. If its
machine is lost, another machine gets one more actor, which repeats the computation.
"""

import warnings
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import ray
import torch
from ray.exceptions import RayActorError, RayError, RayTaskError
from torch import Tensor

from manyhands.clusters.payload import check_sendable
from manyhands.clusters.simulated.executors.helpers import (
    ByProducts,
    HelperPool,
    LearnerProxy,
    by_products_of,
    set_by_products,
)
from manyhands.learner.learner import ClientSteps
from manyhands.optim.optimizers import Optimizer
from manyhands.plugins.ray.connection import connected
from manyhands.tasks.sampler import Batch
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import RunError, brief
from manyhands.utils.pytorch.defaults import ScriptDefaults
from manyhands.utils.user_code.own_files import own_modules


class RayCluster(HelperPool):
    """The cores of a cluster, each with the experiment."""

    def __init__(self, runtime: Runtime) -> None:
        self._connection = ExitStack()
        self._connection.enter_context(connected())
        for module in own_modules():  # other machines lack these files
            ray.cloudpickle.register_pickle_by_value(module)  # type: ignore[no-untyped-call]
        ray.util.register_serializer(Tensor, serializer=_to_numpy, deserializer=_from_numpy)
        try:
            self._runtime = ray.put(runtime)
        except Exception:
            self.close()
            check_sendable(runtime)
            raise
        self.cores = int(ray.cluster_resources().get("CPU", 1))

    def helper(self) -> "RayHelper":
        return RayHelper(self._runtime)

    def close(self) -> None:
        self._connection.close()


class RayHelper(LearnerProxy):
    """A learner in an actor somewhere in the cluster."""

    def __init__(self, runtime: "ray.ObjectRef[Runtime]") -> None:
        self._arguments = runtime, ScriptDefaults.current()
        self._actor = _Computer.remote(*self._arguments)  # type: ignore[attr-defined]

    def _ask(self, method: str, *arguments: Any) -> Any:
        while True:
            try:
                return ray.get(getattr(self._actor, method).remote(*arguments))
            except RayTaskError as error:  # of the computation itself
                cause = error.cause or error
                cause.add_note(f"on the Ray cluster:\n{error.traceback_str}")
                raise cause from None
            except RayActorError as error:
                if error.actor_init_failed:
                    raise RunError(f"the Ray cluster cannot compute: {str(error).strip().splitlines()[-1]}") from None
                # Its core is lost, too, so the new actor shares one with another.
                self._actor = _Computer.options(num_cpus=0).remote(*self._arguments)  # type: ignore[attr-defined]
            except RayError as error:
                raise RunError(f"the Ray cluster failed: {brief(error)}") from None

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor]:
        gradient, loss, statistics, batch.weight = self._ask("gradient", weights, batch, rank)
        weights[len(gradient) :] = statistics
        return gradient.clone(), loss

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> list[list[float]]:
        weights, losses, by_products = self._ask("train_many", list(clients), optimizer, mask)
        set_by_products(clients, by_products)
        for client, trained in zip(clients, weights, strict=True):
            client.weights.copy_(trained)
        return losses  # type: ignore[no-any-return]

    def close(self) -> None:
        ray.kill(self._actor)


@ray.remote(num_cpus=1)
class _Computer:
    """What runs on the machines of the cluster."""

    def __init__(self, runtime: Runtime, defaults: ScriptDefaults) -> None:
        torch.set_num_threads(1)
        defaults.adopt()
        self._learner = runtime.make_learner()

    def gradient(self, weights: Tensor, batch: Batch, rank: int) -> tuple[Tensor, Tensor, Tensor, float | None]:
        weights = weights.clone()  # what Ray delivers cannot be changed
        gradient, loss = self._learner.gradient(weights, batch, rank)
        return gradient, loss, weights[len(gradient) :], batch.weight

    def train_many(
        self, clients: Sequence[ClientSteps], optimizer: Optimizer, mask: Tensor | None
    ) -> tuple[list[Tensor], list[list[float]], list[ByProducts]]:
        copies = [_writable(client) for client in clients]
        losses = self._learner.train_many(copies, optimizer, mask)
        return [client.weights for client in copies], losses, by_products_of(copies)


def _writable(client: ClientSteps) -> ClientSteps:
    """Copy the tensors that a client's steps change, because those that Ray delivers are read-only."""
    objective = client.objective
    if objective.mean_gradient is not None:
        objective = replace(objective, mean_gradient=objective.mean_gradient.clone())
    return replace(client, weights=client.weights.clone(), objective=objective)


def _to_numpy(tensor: Tensor) -> Any:
    numbers = tensor.view(torch.int16) if tensor.dtype == torch.bfloat16 else tensor  # numpy lacks this type
    return numbers.detach().numpy(), tensor.dtype


def _from_numpy(sent: tuple[Any, torch.dtype]) -> Tensor:
    """A tensor in the memory that all actors of a machine share."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # it cannot be written to
        return torch.from_numpy(sent[0]).view(sent[1])
