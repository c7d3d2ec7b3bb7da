"""The layers that a federated method treats specially, by name, and warnings if they are probably the wrong ones."""

from collections.abc import Sequence

from manyhands.nodes.layout import Layout
from manyhands.runs.format import LayersRecord
from manyhands.strategies.alone import Alone
from manyhands.strategies.fedbn import FedBN
from manyhands.strategies.fedper import FedPer, Personal
from manyhands.strategies.fedrep import FedRep
from manyhands.strategies.moon import Moon
from manyhands.strategies.subclasses import overrides
from manyhands.trainer.experiment import Experiment
from manyhands.utils.system.tensors import last_layers_of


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
    strategy, layers = experiment.specification.strategy, chosen_layers(experiment)
    if layers is None:
        return []
    has_option = isinstance(strategy, FedPer | FedRep | FedBN) and not overrides(type(strategy), "own")
    advice = ": name the personal layers with --strategy.personal-layers" if has_option else ""
    if layers.get("share") == 0:
        lack = "the model has no norm layer of PyTorch" if has_option and isinstance(strategy, FedBN) else ""
        return [f"{lack or 'no layer is personal'}, so {strategy.name} trains as fedavg does{advice}"]
    if layers.get("share") == 1:
        return [f"all layers are personal, so the clients of {strategy.name} share nothing, and train alone{advice}"]

    later = _later_layers(experiment)
    if later and isinstance(strategy, Moon) and not strategy.head:
        return [
            f"{strategy.name} compares the inputs of {layers['names'][0]}, but {later[-1]} computes after it: name the "
            "layer that you mean with --strategy.head"
        ]
    if has_option and isinstance(strategy, FedPer | FedRep) and not strategy.personal_layers:
        shared = _shared_among(later, experiment.layout, strategy)
        kept = ", ".join(layers["names"])
        return (
            [f"the clients of {strategy.name} keep {kept}, but share the later {shared[-1]}{advice}"] if shared else []
        )
    return []


def _last_layer(experiment: Experiment) -> str:
    model = experiment.architecture.meta_module
    last = last_layers_of(model)[-1]
    return next(name for name, layer in model.named_modules() if layer is last) or "the model"


def _later_layers(experiment: Experiment) -> Sequence[str]:
    """Return the layers with weights that compute after the last linear or convolutional one, if a trial shows that."""
    return experiment.task.profile.state.later_layers if experiment.task.profile else ()


def _shared_among(names: Sequence[str], layout: Layout, strategy: Personal) -> list[str]:
    is_personal = layout.mask(strategy.own(layout))
    return [name for name in names if not is_personal[layout.mask(layout.positions(name))].all()]
