"""The layers that a federated method treats specially, by name, and warnings if they are probably the wrong ones."""

from collections.abc import Sequence

from manyhands.nodes.layout import Layout, Ranges
from manyhands.runs.format import DOUBTFUL_LAYERS, LayersRecord
from manyhands.strategies.alone import Alone
from manyhands.strategies.fedbn import FedBN
from manyhands.strategies.fedper import FedPer, Personal
from manyhands.strategies.fedrep import FedRep
from manyhands.strategies.helpers.subclasses import overrides
from manyhands.strategies.moon import Moon
from manyhands.trainer.experiment import Experiment
from manyhands.utils.pytorch.tensors import last_layers_of


def chosen_layers(experiment: Experiment) -> LayersRecord | None:
    """Describe the layers that stay with the clients, or whose inputs MOON compares; None if there are no such."""
    strategy, layout = experiment.specification.strategy, experiment.layout
    if isinstance(strategy, Moon):
        return {"role": "compared", "names": [strategy.named_head(layout) or _last_layer(experiment)]}
    if not isinstance(strategy, Personal) or isinstance(strategy, Alone):
        return None
    own = strategy.own(layout)
    share = sum(map(len, own)) / (layout.parameters + layout.buffers)
    return {"role": "personal", "names": layout.layers_at(own), "share": share}


def layer_warnings(experiment: Experiment) -> list[str]:
    """Warn if the method turns into another one with this model, or if its last layer is followed by others."""
    strategy, doubt = experiment.specification.strategy, ""
    if isinstance(strategy, Moon):
        doubt = _doubt_about_head(experiment, strategy)
    elif isinstance(strategy, Personal) and not isinstance(strategy, Alone):
        doubt = _doubt_about_personal_layers(experiment, strategy)
    return [f"{DOUBTFUL_LAYERS}{doubt}"] if doubt else []


def _doubt_about_head(experiment: Experiment, strategy: Moon) -> str:
    if strategy.head or not (later := _later_layers(experiment)):
        return ""
    return (
        f"{strategy.name} compares the inputs of the layer '{_last_layer(experiment)}', but '{later[-1]}' computes "
        "after it. Name the layer that you mean with --strategy.head"
    )


def _doubt_about_personal_layers(experiment: Experiment, strategy: Personal) -> str:
    layout, name = experiment.layout, strategy.name
    own = strategy.own(layout)
    has_option = isinstance(strategy, FedPer | FedRep | FedBN) and not overrides(type(strategy), "own")
    advice = ". Name the personal layers with --strategy.personal-layers" if has_option else ""
    if not own and has_option and isinstance(strategy, FedBN):
        return f"{name} finds no norm layer of PyTorch in it, and so trains as fedavg does{advice}"
    if not own:
        return f"no layer is personal, so {name} trains as fedavg does{advice}"
    may_share_other_values = overrides(type(strategy), "client")  # such as prototypes
    if not layout.others(own) and not may_share_other_values:
        return f"all layers are personal, so the clients of {name} share nothing, and train alone{advice}"

    if not (has_option and isinstance(strategy, FedPer | FedRep)) or strategy.personal_layers:
        return ""
    shared = [layer for layer in _later_layers(experiment) if not _are_among(layout.positions(layer), own, layout)]
    if not shared:
        return ""
    kept = ", ".join(map(repr, layout.layers_at(own)))
    return f"the clients of {name} keep {kept}, but share the layer '{shared[-1]}', which computes later{advice}"


def _last_layer(experiment: Experiment) -> str:
    model = experiment.architecture.meta_module
    last = last_layers_of(model)[-1]
    return next(name for name, layer in model.named_modules() if layer is last) or "the model"


def _later_layers(experiment: Experiment) -> Sequence[str]:
    """Return the layers with weights that compute after the last linear or convolutional one, if a trial shows that."""
    return experiment.task.profile.state.later_layers if experiment.task.profile else ()


def _are_among(positions: Ranges, others: Ranges, layout: Layout) -> bool:
    return bool(layout.mask(others)[layout.mask(positions)].all())
