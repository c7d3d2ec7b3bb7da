"""What a Keras model consists of. The plug-in uses private names of Keras only here."""

from collections.abc import Callable, Iterator, Mapping
from types import FunctionType
from typing import Any

import keras
from keras.src.models import Functional
from keras.src.utils.naming import to_snake_case
from torch import Tensor

from manyhands.tasks.keras_models import is_of_keras
from manyhands.utils.user_code.own_code import is_yours


def layers_of(model: Any) -> list[Any]:
    """The model and all layers in it, each once."""
    return list(model._flatten_layers())


def own_weights(layer: Any) -> list[Any]:
    """The weights of a layer, without those of the layers in it."""
    return [*layer._trainable_variables, *layer._non_trainable_variables]


def deriving_layers(model: Any) -> list[Any]:
    """The layers that keep values which they compute from their weights, in ``finalize_state``."""
    return [layer for layer in layers_of(model) if hasattr(layer, "finalize_state") and own_weights(layer)]


def default_name(layer: Any) -> str:
    """The name of the first layer of its class in a process, such as ``batch_normalization``."""
    name: str = to_snake_case(type(layer).__name__)
    return name


def is_input(layer: Any) -> bool:
    """Whether a layer only declares the inputs. A Sequential adds one when it is first called."""
    return isinstance(layer, keras.layers.InputLayer)


def is_rematerialised(layer: Any) -> bool:
    return bool(layer._remat_mode)


def mask_of(tensor: Tensor) -> Tensor | None:
    return getattr(tensor, "_keras_mask", None)


def copy_rows(tensor: Tensor, rows: slice) -> Tensor:
    """Some rows of a tensor, with those of its mask."""
    copy = tensor[rows].detach().clone()
    if (mask := mask_of(tensor)) is not None:
        copy._keras_mask = mask[rows]  # type: ignore[attr-defined]
    return copy


def ignored_class(loss: Any) -> int | None:
    ignored: int | None = getattr(loss, "_fn_kwargs", {}).get("ignore_class")
    return ignored


def graph_of(model: Any) -> Any:
    """The functional model that computes for a model; None if it has none, or a class of its own."""
    graph = model._functional if type(model) is keras.Sequential else model
    return graph if type(graph) is Functional else None


def nodes_of(graph: Any) -> list[Any]:
    """The calls of the operations in a functional model, in the order in which Keras makes them."""
    levels = [graph._nodes_by_depth[depth] for depth in sorted(graph._nodes_by_depth, reverse=True)]
    return [node for level in levels for node in level if not node.is_input]


def has_hooks(layer: Any) -> bool:
    return bool(layer._forward_pre_hooks or layer._forward_hooks or layer._backward_pre_hooks or layer._backward_hooks)


def takes_training(layer: Any) -> bool:
    """Whether a layer's ``call`` has the argument ``training``."""
    return bool(layer._call_has_training_arg)


def call(model: Any, inputs: Any, *, training: bool) -> Any:
    """Call a model as ``fit`` and ``evaluate`` do."""
    return model(inputs, training=training) if takes_training(model) else model(inputs)


def compiled_loss(model: Any, inputs: Any, targets: Any, outputs: Any, *, training: bool) -> Tensor:
    """The loss of the last call, with its regularisers."""
    loss: Tensor = model._compute_loss(x=inputs, y=targets, y_pred=outputs, training=training)
    return loss


def plain_mean_loss(model: Any) -> Any:
    """The loss of a model that has computed one; None unless it is just one unweighted mean, and of Keras itself."""
    (_, loss, weight, _), *others = model._compile_loss._flat_losses
    has_more_terms = others or any(variable.regularizer for variable in model.weights)
    if has_more_terms or weight is not None or ignored_class(loss) is not None:
        return None
    is_of_library = not is_own(loss) and not is_own(getattr(loss, "fn", loss))
    return loss if is_of_library and loss.reduction == "sum_over_batch_size" else None


def new_metrics(model: Any) -> Any:
    """One new metric that contains all that the model was compiled with; None if there are none."""
    if (compiled := model._compile_metrics) is None:
        return None
    return type(compiled)(compiled._user_metrics, compiled._user_weighted_metrics, output_names=compiled.output_names)


def with_outputs(container: Any) -> list[tuple[str | None, Any]]:
    """The metrics in one of `new_metrics`, each after the name of its output if the model has several."""
    groups = filter(None, [*container._flat_metrics, *container._flat_weighted_metrics])
    return [(group.output_name, metric) for group in groups for metric in group.metrics]


def direction_of(metric: Any) -> str | None:
    """``up`` if higher values are better, ``down`` if lower ones are."""
    return getattr(metric, "_direction", None)


def is_plain_optimizer(optimizer: Any) -> bool:
    """Whether an optimizer takes its steps itself, and wraps no others."""
    return not (hasattr(optimizer, "inner_optimizer") or hasattr(optimizer, "optimizers"))


def rate_of(optimizer: Any) -> Any:
    """The learning rate as the optimizer has it: a variable, a schedule or a function."""
    return optimizer._learning_rate


def undecayed(model: Any) -> list[int]:
    """The positions of the weights that the optimizer excludes from weight decay. Its config does not have them."""
    optimizer = getattr(model, "optimizer", None)
    listed = getattr(optimizer, "_exclude_from_weight_decay", ())
    pattern = getattr(optimizer, "_exclude_from_weight_decay_pattern", None)
    return [
        place
        for place, weight in enumerate(model.weights)
        if id(weight) in listed or (pattern and pattern.search(weight.name))
    ]


def new_optimizer(model: Any, excluded: list[int], lr: float | None = None) -> Any:
    """A built optimizer like that of the model. ``excluded``: see `undecayed`. ``lr`` replaces its schedule."""
    given, weights = model.optimizer, model.weights
    rate = rate_of(given) if lr is None else lr
    config = _config_without_schedule(given) | {"learning_rate": rate if callable(rate) else float(rate)}
    optimizer = type(given).from_config(config)
    optimizer.exclude_from_weight_decay(var_list=[weights[place] for place in excluded])
    optimizer.build(model.trainable_weights)
    return optimizer


def _config_without_schedule(optimizer: Any) -> dict[str, Any]:
    """A user's schedule need not have a config."""
    twin = object.__new__(type(optimizer))
    vars(twin).update(vars(optimizer), _learning_rate=None)
    return dict(twin.get_config())


def parts_of(model: Any) -> list[Any]:
    """The layers, activations, regularisers, losses, metrics and other objects and functions of a model."""
    operations = [getattr(layer, "operations", ()) for layer in layers_of(model)]
    roots: list[Any] = [
        layers_of(model),
        operations,
        [(weight.regularizer, weight.constraint) for weight in model.weights],
    ]
    if model.compiled:
        roots += [model._compile_config.config, model.optimizer and rate_of(model.optimizer)]
    return list(_parts_in(roots, set()))


def _parts_in(value: Any, seen: set[int]) -> Iterator[Any]:
    if isinstance(value, Mapping | list | tuple):
        for entry in value.values() if isinstance(value, Mapping) else value:
            yield from _parts_in(entry, seen)
        return
    if id(value) in seen or isinstance(value, type) or not (callable(value) or hasattr(type(value), "get_config")):
        return
    seen.add(id(value))
    yield value
    if is_of_keras(value) and not isinstance(value, FunctionType):
        yield from _parts_in([_public_attributes(value), getattr(value, "_fn", None)], seen)


_NO_SETTINGS = {"name", "build", "built", "quantize", "training", "stop_training", "stop_evaluating", "stop_predicting"}
_NO_SETTINGS |= {"train_function", "test_function", "predict_function", "output_names"}


def _public_attributes(part: Any) -> dict[str, Any]:
    return {
        name: value
        for name, value in sorted(getattr(part, "__dict__", {}).items())
        if name[0] != "_" and name not in _NO_SETTINGS
    }


def _private_attributes(part: Any) -> dict[str, Any]:
    """Those that the methods of the user's classes name. The others belong to Keras."""
    members = [member for kind in type(part).__mro__ if is_yours(kind.__module__) for member in vars(kind).values()]
    names = {name for member in members if isinstance(member, FunctionType) for name in member.__code__.co_names}
    return {name: vars(part)[name] for name in sorted(names) if name[0] == "_" and name in vars(part)}


def code_of(part: Any) -> Callable[..., Any]:
    """A function itself, or the class of an object."""
    return part if isinstance(part, FunctionType) else type(part)


def is_own(part: Any) -> bool:
    """Whether the user or another library has defined a part."""
    module = str(code_of(part).__module__)
    is_loaded_lambda = module.endswith(".python_utils")
    return is_loaded_lambda or not module.startswith("keras.")


def own_parts(model: Any) -> list[Any]:
    return list(filter(is_own, parts_of(model)))


def describe(part: Any) -> str:
    """The kind of a part and its plain values, without the name that Keras has numbered."""
    if isinstance(part, FunctionType):
        values = {str(place): cell.cell_contents for place, cell in enumerate(part.__closure__ or ())}
    else:
        values = _public_attributes(part) | getattr(part, "_fn_kwargs", {})
    flat = {name: keras.tree.flatten(value) for name, value in values.items()}
    plain = {name: leaves for name, leaves in flat.items() if all(map(_is_plain, leaves))}
    return f"{code_of(part).__name__} {plain}"


def _is_plain(value: Any) -> bool:
    return isinstance(value, int | float | str | None)


def settings_of(model: Any) -> list[Any]:
    """Plain values that change with a model's layers, their connections, and what it was compiled with."""
    settings: list[Any] = [*map(describe, parts_of(model)), undecayed(model)]
    for layer in layers_of(model):
        settings += [layer.trainable, layer.dtype_policy.name, *_connections(layer)]
    if model.compiled:
        settings += filter(_is_plain, keras.tree.flatten(model._compile_config.config))
    return settings


def content_of(part: Any) -> list[Any]:
    """What identifies a model or another object of Keras in a digest of your code."""
    for collection in (list, dict, set):  # Keras wraps those that a layer holds
        if isinstance(part, collection):
            return [collection(part)]
    if isinstance(part, keras.Variable):
        return [part.value, part.trainable, part.regularizer, part.constraint]
    content = [_public_attributes(part), getattr(part, "_fn", None), getattr(part, "_fn_kwargs", None)]
    content.append(_private_attributes(part))
    if isinstance(part, keras.Layer):
        content += [layers_of(part)[1:], own_weights(part), part.trainable, part.dtype_policy.name, *_connections(part)]
    if isinstance(part, keras.Model) and part.compiled:
        content += [part._compile_config.config, undecayed(part)]
    if isinstance(part, keras.Optimizer):
        content.append(part._learning_rate)
    return content


def _connections(layer: Any) -> Iterator[list[Any]]:
    """For each operation in a functional model: its kind, and its constant arguments or the numbers of its inputs."""
    nodes = [node for level in getattr(layer, "_nodes_by_depth", {}).values() for node in level]
    numbers = {
        id(tensor): (number, place) for number, node in enumerate(nodes) for place, tensor in enumerate(node.outputs)
    }
    for node in nodes:
        arguments = keras.tree.flatten([node.arguments.args, node.arguments.kwargs])
        yield [
            describe(node.operation),
            *(value if _is_plain(value) else numbers.get(id(value)) for value in arguments),
        ]
