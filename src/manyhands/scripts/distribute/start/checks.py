"""What `distribute` takes, and what it says about the rest."""

import threading
from collections.abc import Mapping, Sequence
from itertools import chain, zip_longest
from math import inf
from numbers import Integral
from os import PathLike
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from manyhands.optim.schedule import Constant, TrainingPlan
from manyhands.scripts.distribute.hints import LIBRARIES, Hints
from manyhands.scripts.distribute.start.suitability import Length, Usage, check_usage
from manyhands.scripts.distribute.steps.shards import fsdp_layers, is_sharded, reshard
from manyhands.scripts.distribute.torch_private import has_step_hooks, local, original_name
from manyhands.strategies import Strategy, parse_strategy
from manyhands.strategies.auto import AutoStrategy
from manyhands.tasks.keras_models import WEIGHT_PATH, order_keras_weights, renumbered
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY
from manyhands.utils.pytorch.tensors import trainable

ENDLESS = 10**15
"""the steps of a run whose script has not said how many it takes"""
ORDINARY = (Tensor,)
"""the types of tensor whose memory a run can read and replace"""


def read_strategy(given: object, length: Length = "epochs") -> Strategy:
    """Return a strategy that is given as an object or a text. Raises UserError unless it can run in a script's loop.

    ``length``: the most that the script can say about the length of the training.
    """
    strategy = parse_strategy(given) if isinstance(given, str) else given
    if not isinstance(strategy, Strategy):
        raise UserError(
            f"`strategy` must be a text such as 'diloco:period=50', or a Strategy object, not {given!r:.60}"
        )
    if not isinstance(strategy, AutoStrategy):
        check_usage(strategy, Usage(length=length))
    return strategy


def read_plan(steps: object, epochs: object, steps_per_epoch: object, lr: float) -> TrainingPlan:
    """The length of the run. Without epochs, it has a single one."""
    if epochs is not None or steps_per_epoch is not None:
        if steps is not None or epochs is None or steps_per_epoch is None:
            raise UserError("give distribute either `steps`, or both `epochs` and `steps_per_epoch`")
        total, per_epoch = whole("epochs", epochs), whole("steps_per_epoch", steps_per_epoch)
        return TrainingPlan(total=total, steps_per_epoch=per_epoch, lr=lr, schedule=Constant())
    length = ENDLESS if steps is None else whole("steps", steps)
    return TrainingPlan(total=1, steps_per_epoch=length, lr=lr, schedule=Constant())


def meets_only_at_the_end(strategy: Strategy, plan: TrainingPlan) -> bool:
    """Whether the workers take several steps, and exchange nothing before the last."""
    exchanges = traits_of(strategy).exchanges(plan)
    return exchanges is not None and plan.steps > 1 and not (exchanges and exchanges[0] < plan.steps)


def whole(name: str, value: object, least: int = 1) -> int:
    """Return an argument as an int. Raises UserError unless it is a whole number from ``least``."""
    if not isinstance(value, Integral) or int(value) < least:
        raise UserError(f"`{name}` must be a whole number from {least}, not {value!r:.40}")
    return int(value)


def check_options(out: object, scaler: object, timeout: object, grace: object) -> None:
    """Raise UserError unless these arguments of `distribute` are of the right kind."""
    if not isinstance(out, str | PathLike | None):
        raise UserError(f"`out` must be the path of a folder, not {out!r:.40}")
    if not isinstance(scaler, GradScaler | None):
        raise UserError(f"`scaler` must be a torch.amp.GradScaler, not {scaler!r:.40}")
    _check_seconds("timeout", timeout)
    if grace is None:
        return
    _check_seconds("grace", grace)
    if threading.current_thread() is not threading.main_thread():
        raise UserError("only the main thread can catch SIGTERM: start the run there, or leave `grace` out")


def _check_seconds(name: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < inf:
        raise UserError(f"`{name}` must be a number of seconds above 0, not {value!r:.40}")


def flag(name: str, value: object) -> bool:
    """Return an argument that must be True or False, or raise UserError."""
    if not isinstance(value, bool):
        raise UserError(f"`{name}` must be True or False, not {value!r:.40}")
    return value


def read_intervals(given: object) -> tuple[int, ...]:
    """Return one number of steps, or several, as a tuple. Raises UserError for anything else."""
    return tuple(whole("intervals", steps) for steps in (given if isinstance(given, list | tuple) else [given]))


def folder_of(call: str, folder: object) -> Path:
    """Return the absolute path of the folder that a ``call`` has got. Raises UserError unless it is a path."""
    if not isinstance(folder, str | PathLike):
        raise UserError(f"{call} takes the path of a folder first, not {folder!r:.40}")
    return Path(folder).expanduser().absolute()


def logged_number(name: str, value: Any) -> float:
    """Return a value of ``run.log`` as a float. Raises UserError if the history cannot have it."""
    try:
        number = float(value.detach() if isinstance(value, Tensor) else value)
    except TypeError, ValueError, RuntimeError:
        raise UserError(f"run.log({name}=…) takes one number, not this {type(value).__name__}") from None
    if name in (ACCURACY.key, ACCURACY.validation_key) and (number < 0 or number > 1):
        raise UserError(f"run.log({name}=…) takes a share from 0 to 1, e.g. 0.95 for 95 %, not {number:g}")
    return number


def check_model(model: object, optimizer: object, hints: Hints) -> None:
    """Raise UserError unless the model is ready, and the optimizer trains nothing else.

    Afterwards, the parameters are sharded and ordered as `describe_tensors` needs them.
    """
    if not isinstance(model, nn.Module) or not isinstance(optimizer, Optimizer):
        given = f"{type(model).__name__} and {type(optimizer).__name__}"
        raise UserError(f"distribute takes one torch.nn.Module and one torch.optim.Optimizer, not {given}")
    if not has_step_hooks(optimizer):
        raise UserError(
            f"{type(optimizer).__name__} has no step hooks: give distribute the optimizer that it wraps; {LIBRARIES}; "
            "with Fabric, leave out fabric.setup()"
        )
    if any(isinstance(layer, DistributedDataParallel) for layer in model.modules()):
        raise UserError(f"the model is wrapped in DistributedDataParallel already: {hints.remove_ddp}")
    reshard(fsdp_layers(model))
    if any(is_lazy(one) or one.is_meta for one in chain(model.parameters(), model.buffers())):
        raise UserError("some weights of the model have no values yet: load them, or run a batch through lazy layers")
    if not (parameters := trainable(model)):
        raise UserError("the model has nothing to train: all its parameters are frozen")
    if len({one.device for one in parameters}) > 1 or any(type(local(one).data) not in ORDINARY for one in parameters):
        raise UserError("distribute needs the model on one device at each rank, with ordinary tensors")
    if any(map(is_sharded, parameters)):
        _check_shards(model)
    if any(one.is_complex() for one in parameters):
        raise UserError("workers cannot exchange complex parameters: store them with torch.view_as_real")
    _check_optimized(model, optimizer)
    order_keras_weights(model, optimizer)


def _check_optimized(model: nn.Module, optimizer: Optimizer) -> None:
    optimized = {parameter for parameter in parameters_of(optimizer) if parameter.requires_grad}
    if optimized <= set(model.parameters()):
        return
    if optimized.isdisjoint(model.parameters()):
        raise UserError(
            "the optimizer has none of the model's parameters: make it from model.parameters(), after fully_shard or "
            "whatever else replaces them"
        )
    owner = "model"
    while isinstance(model, nn.Sequential) and len(model):  # it would call the module as a further layer
        model, owner = model[0], f"{owner}[0]"
    raise UserError(
        "the optimizer has parameters that the model lacks, so workers would not exchange them: make their "
        f"module a part of the model, as in `{owner}.criterion = criterion`"
    )


def _check_shards(model: nn.Module) -> None:
    trained: dict[str, Any] = {name: one for name, one in model.named_parameters() if one.requires_grad}
    if not fsdp_layers(model):
        raise UserError("the model has DTensors, as for tensor parallelism: shard it only with fully_shard")
    if whole := [name for name, parameter in trained.items() if not is_sharded(parameter)]:
        raise UserError(
            f"fully_shard has left out the parameter '{whole[0]}', so nothing averages its gradient: call it on the "
            "whole model too, without ignored_params"
        )
    meshes = {parameter.device_mesh for parameter in trained.values()}
    if len(meshes) > 1 or meshes.pop().ndim > 1:
        raise UserError(
            "the model is sharded over several meshes or dimensions, as with HSDP or tensor parallelism: give "
            "fully_shard one mesh of one dimension, with the ranks of a worker"
        )


def is_zero_redundancy(optimizer: Optimizer) -> bool:
    """Whether it is a ZeroRedundancyOptimizer. Only the name is compared, because importing that class is slow."""
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def not_optimized(model: nn.Module, optimizer: Optimizer) -> list[str]:
    """The names of the trainable parameters that the optimizer lacks."""
    optimized = set(parameters_of(optimizer))
    return [name for name, one in model.named_parameters() if one.requires_grad and one not in optimized]


def describe_tensors(model: nn.Module) -> list[str]:
    """Describe the name, type and shape of each of the model's tensors, which must be the same at all ranks."""
    extras = extra_entries(model)
    return [
        f"{'trainable' if one.requires_grad else 'untrained'} '{original_name(name)}', "
        f"{str(one.dtype).removeprefix('torch.')} {list(one.shape)}"
        for name, one in model.state_dict(keep_vars=True).items()
        if isinstance(one, Tensor) and original_name(name) not in extras
    ]


def extra_entries(model: nn.Module) -> set[str]:
    """The names in the ``state_dict`` that are neither parameters nor buffers.

    Their shapes may differ between equal models: bitsandbytes stores numbers there as text.
    """
    tensors = dict(chain(model.named_parameters(), model.named_buffers()))
    known, entries = set(map(id, tensors.values())), model.state_dict(keep_vars=True)
    return {original_name(name) for name, entry in entries.items() if name not in tensors and id(entry) not in known}


def check_alike(settings: Sequence[Mapping[str, Any]], names: Sequence[str], advice: str) -> None:
    """Raise UserError if any settings differ from the first. ``names``: whose they are."""
    for name, other in zip(names[1:], settings[1:], strict=True):
        for key, value in settings[0].items():
            if key == "model":
                tensors = map(_without_keras_numbers, (value, other[key]))
                for first, second in zip_longest(*tensors, fillvalue="no more tensors"):
                    if first != second:
                        raise UserError(f"the models differ: {names[0]} has {first}, but {name} {second}; {advice}")
            elif other[key] != value:
                raise UserError(f"{names[0]} has {key}={value}, but {name} has {key}={other[key]}: {advice}")


def _without_keras_numbers(descriptions: Sequence[str]) -> list[str]:
    """The result of `describe_tensors`, with the names that Keras gives to the first model in a process."""
    first_paths = renumbered(path for text in descriptions for path in WEIGHT_PATH.findall(text))
    return [WEIGHT_PATH.sub(lambda match: first_paths[match[0]], text) for text in descriptions]


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def rate_of(optimizer: Optimizer) -> float:
    """The largest learning rate of its groups."""
    return max(float(group.get("lr") or 0.0) for group in optimizer.param_groups)


def initial_rate_of(optimizer: Optimizer) -> float:
    """The largest learning rate of its groups, before a scheduler has changed them."""
    return max(float(group.get("initial_lr", group.get("lr")) or 0) for group in optimizer.param_groups)
