"""Revisions of behaviour: the fixes of this package that have changed results, and the runs that each concerns.

A run records the numbers of those that concerned it when it began. If there are more today, its results may be wrong: a
study trains it again, and a stopped run continues with a warning. No other change of the package matters to a run.

If a fix changes the weights, times or bytes of any run, append a revision, and give the golden histories that change
their new values under its number. Never remove or renumber one, and do not change which runs it concerns.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from manyhands.nodes.faults import Crash
from manyhands.optim.optimizers import FromTask
from manyhands.strategies.fedbuff import FedBuff
from manyhands.strategies.federated import Federated
from manyhands.strategies.scaffold import Scaffold
from manyhands.strategies.subclasses import overrides
from manyhands.tasks.partition.features import Groups, read_groups
from manyhands.trainer.cluster import Sites
from manyhands.trainer.specification import Specification
from manyhands.trainer.traits import traits_of
from manyhands.updates.chunks import CHUNK
from manyhands.updates.compression import Uncompressed
from manyhands.updates.dp_sgd import RecordPrivacy
from manyhands.updates.privacy import DifferentialPrivacy
from manyhands.utils.config.own_code import is_of_package
from manyhands.utils.errors import UserError
from manyhands.utils.measures import primary_metric_of
from manyhands.utils.system.terminal import silenced

if TYPE_CHECKING:
    from torch import nn

    from manyhands.tasks.task import Task


@dataclass(frozen=True)
class Revision:
    """A fix that has changed results."""

    change: str
    """what is different, to follow the words "manyhands now" """
    concerns: Callable[[Specification, "Task", "nn.Module"], bool]
    """whether the results of a run may be different; the model can be on any device, also on "meta" """
    computed_by: tuple[str, ...] = ()
    """the kernels or executors that had the fault, if only some had it"""
    was_right: Callable[[Mapping[str, Any]], bool] = lambda record: False
    """whether the ``run.json`` of a run shows that it did not have the fault"""

    def excepts(self, record: Mapping[str, Any]) -> bool:
        """Whether the run of this ``run.json`` was right, or computed by others."""
        used = record.get("kernels", {}).get("chosen"), (record.get("executor") or {}).get("name")
        return (bool(self.computed_by) and {*used}.isdisjoint(self.computed_by)) or self.was_right(record)


_COMPRESS_ONLY_PARAMETERS = (
    *("single", "all-reduce", "data-parallel", "parameter-server", "peer-gradients", "demo", "dd-ppo"),
    *("diloco", "decoupled-diloco", "eager-diloco", "streaming-diloco", "sparse-loco"),
    *("pipeline", "tensor-parallel", "zero"),
)


def _changed_statistics(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.nodes.layout import Layout

    strategy, layout = specification.strategy, Layout.of(model)
    compresses = not isinstance(strategy.compression, Uncompressed)
    if not isinstance(strategy, Federated):
        return compresses and layout.buffers > 0 and strategy.name not in _COMPRESS_ONLY_PARAMETERS
    attacked = any(fault.touches == "reply" for fault in specification.faults)
    options = strategy.secure or not strategy.aggregation.coordinatewise or isinstance(strategy, FedBuff)
    return strategy.shared_statistics(layout) > 0 and (compresses or attacked or options)


_COUNTED_RIGHT = ("Linear", "Conv1d", "Conv2d", "Conv3d", "Embedding", "Factor")
_PRODUCTS = {"@", "@=", "matmul", "mm", "bmm", "addmm", "baddbmm", "mv", "einsum", "tensordot", "linear", "spmm"}
_PRODUCTS |= {"scaled_dot_product_attention", "conv1d", "conv2d", "conv3d", "conv_transpose1d", "conv_transpose2d"}


def _miscounted_operations(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Simulated times were right for models whose only products are those of dense and convolutional layers."""
    from manyhands._compat.earlier_guesses import names_in

    if specification.cluster.clock != "simulated":
        return False
    layers = [layer for layer in model.modules() if type(layer).__name__ not in _COUNTED_RIGHT]
    if any(parameter.dim() > 1 for layer in layers for parameter in layer.parameters(recurse=False)):
        return True
    if len(list(model.parameters())) < len(list(model.named_parameters(remove_duplicate=False))):
        return True  # tied weights were sent twice
    kinds = {kind for layer in layers for kind in type(layer).__mro__ if not kind.__module__.startswith("torch.")}
    children = {name for layer in layers for name, _ in layer.named_children()}  # self.linear is no product
    return not names_in(method for kind in kinds for method in vars(kind).values()).isdisjoint(_PRODUCTS - children)


def _differed_from_a_plain_loop(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from torch import nn

    from manyhands.learner.inspection.model_factory import WAS_EVALUATING
    from manyhands.tasks.profile import Feature
    from manyhands.tasks.sources import Items
    from manyhands.utils.system.tensors import acts_as, dense_layers, statistics_buffers

    if isinstance(task.train, Items) and task.train.is_random:
        return True
    buffers = [id(buffer) for buffer in model.buffers() if buffer.is_floating_point()]
    if hasattr(model, WAS_EVALUATING) or buffers != list(map(id, statistics_buffers(model))):
        return True
    if task.traits and task.traits.scales_bytes:
        return True
    made_last = [layer for layer in model.modules() if acts_as(layer, nn.Linear)][-1:]
    if specification.strategy.name in ("moon", "fedper", "fedrep") and dense_layers(model)[-1:] != made_last:
        return True
    if task.profile is None:  # the server of sites
        return task.traits is not None
    features = task.profile.traits.features
    if task.profile.traits.known:
        return False
    irregular = {Feature.OWN_STEP, Feature.OTHER_TYPES, Feature.OWN_BUFFERS, Feature.IRREGULAR_GRADIENTS}
    if features & {*irregular, Feature.UNUSED, Feature.SUMMED_LOSS}:
        return True
    seeded = any(isinstance(layer, nn.modules.dropout._DropoutNd) for layer in model.modules())
    return not seeded and bool(features & {Feature.TORCH_RANDOM, Feature.OTHER_RANDOM})


def _was_one_block(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.learner.inspection.blocks import lists_of
    from manyhands.tasks.shapes import blocks_of

    return traits_of(specification.strategy).shares_weights and blocks_of(model) == [model] and bool(lists_of(model))


def _misread_groups(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Each line of a file of groups was a name, with any byte-order mark, quotes or other cells."""
    partition = specification.partition.assigning
    if not isinstance(partition, Groups) or not partition.file or Path(partition.file).suffix.lower() == ".npy":
        return False
    try:
        lines = [line.strip() for line in Path(partition.file).read_text(encoding="utf-8").rstrip().splitlines()]
    except (OSError, ValueError):
        return False  # no run could read it
    names: list[Any] = lines
    with suppress(ValueError):
        names = list(map(int, lines))
    with suppress(UserError), silenced():
        return not np.array_equal(
            np.unique(names, return_inverse=True)[1], read_groups(Path(partition.file), len(names))
        )
    return False  # the run had other samples, or the file is refused now


def _split_changed_layers(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Shares lacked the hooks of parameters, and all changes to the blocks of ``gpt``."""
    from manyhands.learner.known_layers import hooks_of
    from manyhands.learner.parallel.splitting import can_split
    from manyhands.tasks.layers.protocols import Shareable
    from manyhands.tasks.shapes import blocks_of

    mesh = specification.mesh
    if not (mesh.tensor > 1 if mesh else traits_of(specification.strategy).divided_axis == "tensor"):
        return False
    blocks = [block for block in blocks_of(model) if isinstance(getattr(block, "inner", block), Shareable)]
    return not all(map(can_split, blocks)) or any(map(hooks_of, model.parameters()))


def _misread_table(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.encoding and task.encoding.corrected)


def _has(feature: str) -> Callable[[Specification, "Task", "nn.Module"], bool]:
    """Concerns the tasks with the `Feature` of this name."""
    return lambda _, task, __: bool(task.traits and any(one.name == feature for one in task.traits.features))


def _guessed_scaling(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands._compat.earlier_guesses import left_bytes_alone

    return task.profile is not None and task.profile.traits.scales_bytes != left_bytes_alone(task, model)


def _guessed_buffers(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands._compat.earlier_guesses import assigned_buffers

    changes = task.profile.state.changes if task.profile else {}
    return not all(changes.values()) and not all(changes.get(path, True) for path in assigned_buffers(model))


def _skipped_known_layers(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Models of known layers were not watched for counters, unused parameters, or frozen ones that change."""
    from manyhands.learner.known_layers import is_known, is_ordinary
    from manyhands.tasks.profile import Feature

    if task.profile is None or not (task.profile.traits.direct and (task.loss is None or is_known(task.loss))):
        return False
    missed = {Feature.COUNTS_BATCHES, Feature.UNUSED, Feature.OWN_BUFFERS}
    return is_ordinary(model) and bool(task.profile.traits.features & missed)


def _timed_evaluation_mode(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """The profile of a GPU also has a time for dropout."""
    from manyhands.tasks.profile import Feature

    if task.profile is None or specification.cluster.clock != "simulated":
        return False
    traits, may_be_gpu = task.profile.traits, getattr(specification.cluster, "profile", "nominal") != "nominal"
    drops = bool(traits.features & {Feature.TORCH_RANDOM, Feature.SEEDED_DROPOUT})
    return (drops and may_be_gpu) or traits.evaluation_flops not in (None, task.profile.passes.few.end.flops)


def _ignored_test_loader(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """With known layers and a loss of torch, the size of the batches changes only the rounding."""
    has_collate = any(getattr(part, "keeps_collate", False) for part in (task.test, task.validation))
    return has_collate or bool(task.batch_size_of("validation") and task.traits and not task.traits.known)


def _tested_first_clients(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(specification.test_samples and task.clients) and task.test_groups is not None


def _averaged_metrics(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Validations of personal models also skipped the clients without test samples."""
    from manyhands.learner.metric_state import whole_metrics
    from manyhands.nodes.layout import Layout

    if not task.has_data:  # the server of sites
        return bool(whole_metrics(task))
    differs = bool(whole_metrics(task)) or task.validation is not None
    return differs and specification.strategy.personal(Layout.of(model)) is not None


def _selects_by_an_error(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    first = task.metrics[0]
    return (specification.may_stop_early or specification.keep == "best") and not first.higher_is_better


def _knew_the_direction(record: Mapping[str, Any]) -> bool:
    return not primary_metric_of(dict(record)).higher_is_better


def _planned_privacy(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    strategy, crashes = specification.strategy, any(isinstance(fault, Crash) for fault in specification.faults)
    is_private = isinstance(strategy, Federated) and strategy.privacy.private
    return is_private and task.has_data and (crashes or specification.may_stop_early)


def _ignored_sampling(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.loader and task.loader.digest)


def _changed_layers(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from torch import nn

    from manyhands.utils.system.tensors import left_evaluating

    if specification.size > 1 and any(isinstance(layer, nn.SyncBatchNorm) for layer in model.modules()):
        return True
    return bool(list(left_evaluating(model)))  # transformers cannot change their mode on the meta device


def _weighed_by_samples(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Whether it matters to a run that losses were weighed by their samples.

    With a summed loss, data-parallel took the mean step, and divided models reported the sum.
    """
    strategy = specification.strategy
    traits = traits_of(strategy)
    divides = traits.pools_data or traits.shares_weights or traits.divided_axis or specification.mesh
    return bool(task.traits and (task.traits.weighs or (task.traits.sums and divides)))


def _counted_own_steps(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Whether it matters to a run that each worker counted its own steps. It does not if all take every step."""
    from manyhands.learner.lightning import is_lightning

    strategy = specification.strategy
    counts = (task.scheduler and task.scheduler_interval == "step") or is_lightning(model)
    return bool(counts and (strategy.unit == "round" or strategy.order_matters or specification.faults))


def _stacked_clients(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.inferred_clients)


def _simulates_a_gpu(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    profile: str = getattr(specification.cluster, "profile", "nominal")
    return profile != "nominal" and not profile.lower().endswith(".json")


def _kept_frozen_whole(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Stage 3 did not send them, and the others gathered an empty vector twice for a frozen block."""
    is_frozen = any(not parameter.requires_grad for parameter in model.parameters())
    return traits_of(specification.strategy).shares_weights and specification.size > 1 and is_frozen


def _corrects(what: str) -> Callable[[Specification, "Task", "nn.Module"], bool]:
    """Concerns the tasks with this entry in `Task.corrected`."""
    return lambda _, task, __: what in task.corrected


def has_speakers(task: "Task") -> bool:
    """Whether the groups of a task are the speakers of the built-in plays."""
    return task.name.startswith("shakespeare/") and task.groups is not None


def _ignored_groups(record: Mapping[str, Any]) -> bool:
    """Groups matter to their partition, and to the choice of validation data."""
    options = record.get("specification", {})
    return "groups" not in str(options.get("partition")) and not options.get("validation")


def _trained_weights(model: "nn.Module") -> int:
    return sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)


def _compressed_whole_vectors(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Long vectors had other nominal times. From two chunks on, they also had other random numbers, and other ties."""
    name, size = specification.strategy.compression.name, _trained_weights(model)
    if name in ("none", "sign", "random-k", "block-top-k", "powersgd"):
        return False
    if getattr(specification.cluster, "profile", "") == "nominal":
        return size > 100_000
    return size > CHUNK and name in ("int8", "qsgd", "top-k")


def _clipped_inexactly(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """For fewer weights, the error of the norm was only rounding."""
    privacy, at_sites = getattr(specification.strategy, "privacy", None), isinstance(specification.cluster, Sites)
    clips = isinstance(privacy, RecordPrivacy) or (isinstance(privacy, DifferentialPrivacy) and not at_sites)
    return clips and _trained_weights(model) > 1_000_000


def _split_people(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    if not task.encoding:
        return False
    return task.encoding.revised or bool(specification.validation and task.encoding.people is not None)


def _computed_padding(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """An encoder did not skip padding inside the modes that watch an own step, compute images or redirect a GPU."""
    from torch import nn

    from manyhands.tasks.profile import Traits

    traits, has_images = task.traits or Traits(), any(weight.dim() == 4 for weight in model.parameters())
    had_mode = not traits.direct or task.test_step or traits.devices or has_images
    encoders = [layer for layer in model.modules() if isinstance(layer, nn.TransformerEncoder)]
    unchanged = [encoder for encoder in encoders if type(encoder).forward is nn.TransformerEncoder.forward]
    return bool(had_mode) and any(getattr(encoder, "use_nested_tensor", False) for encoder in unchanged)


def _fused_attention(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Evaluations and frozen layers took PyTorch's fused path, which exists only for ``batch_first``."""
    from torch import nn

    return any(isinstance(layer, nn.MultiheadAttention) and layer.batch_first for layer in model.modules())


def _applied_second_softmax(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.traits and (task.traits.probabilities or task.traits.test_probabilities))


def _augmented_channels(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(getattr(task.augmentation, "channels_last", False))


def _scaled_for_augmentation(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    keeps_bytes = task.scale_inputs is None and task.traits and task.traits.scales_bytes
    return bool(task.step and task.augmentation and keeps_bytes)


def _repeated_its_draws(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.trainer.earlier_runs import earlier_runs, may_have_had_the_data

    return any(may_have_had_the_data(run, task) for run in earlier_runs(specification))


def _kept_derived_values(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.tasks.keras_models import AdaptedModel

    return bool(specification.pretrained) and isinstance(model, AdaptedModel) and model.derives_values


def _own_strategy(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return not is_of_package(type(specification.strategy))


def _scores_pairs(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return task.scores_pairs and not {"labels", "pairs"}.isdisjoint(task.corrected)


def _own_steps(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Their simulated time was that of a plain step. `Legacy` finds the runs whose samples were not counted."""
    strategy = specification.strategy
    is_measured = specification.cluster.clock == "simulated" and not overrides(type(strategy), "local_passes")
    return _own_strategy(specification, task, model) and is_measured and traits_of(strategy).own_step is not None


def _eden(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return specification.strategy.compression.name == "eden"


def _took_variates_from_distance(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """The distance of a client's steps gives its mean gradient only with plain SGD."""
    from manyhands.learner.inspection.models import taken
    from manyhands.learner.lightning import planned
    from manyhands.learner.torch_optimizer import is_plain_sgd, optimizers_for

    strategy, optimizer = specification.strategy, specification.chosen_optimizer
    if not isinstance(strategy, Scaffold):
        return False
    if task.update or traits_of(strategy).own_step:
        return True
    if not isinstance(optimizer, FromTask):
        return not optimizer.is_plain_sgd
    if optimizer.clip_norm or task.scheduler:
        return True
    with_weights = planned(taken(task), epochs=specification.total, steps=specification.total)
    return not is_plain_sgd(optimizers_for(task, with_weights))


def _hid_scheduler(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    uses_scheduler = bool(task.scheduler) and isinstance(specification.chosen_optimizer, FromTask)
    return uses_scheduler and _own_strategy(specification, task, model)


def _missed_final_convolutions(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.utils.system.tensors import final_convolutions

    return traits_of(specification.strategy).needs_last_layer and bool(final_convolutions(model))


def _hid_too_much(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """The simulation sent buckets during any backward pass, also one in which real workers have no gradients yet."""
    strategy, weights = specification.strategy, _trained_weights(model)
    has_buckets = 4 * weights > (2**17 if _eden(specification, task, model) else 2**20)
    averages = strategy.name in ("all-reduce", "post-local-sgd", "dd-ppo") or _own_strategy(specification, task, model)
    if not (specification.cluster.clock == "simulated" and specification.size > 1 and has_buckets and averages):
        return False
    if specification.kernels in ("native", "compiled", "cuda-graph") or (task.traits and not task.traits.overlaps):
        return True
    return specification.kernels == "auto" and weights <= 2_000_000


def _averaged_sums(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    """Workers averaged the gradients of a summed loss. If they added them up, a parameter server got a weight too."""
    strategy = specification.strategy
    has_added = specification.loss_mean == "global" or specification.total_batch or traits_of(strategy).pools_data
    if has_added and strategy.name != "parameter-server":
        return False
    joins = strategy.averages_gradients or strategy.sends_gradients or strategy.name == "post-local-sgd"
    joins = joins or bool(specification.mesh) or _own_strategy(specification, task, model)
    return bool(task.traits and task.traits.sums) and joins and specification.size > 1


def _split_suspects(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.encoding and task.encoding.has_suspects)


def _missed_logged_objects(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from manyhands.learner.lightning import is_lightning

    return is_lightning(model) and any(hasattr(layer, "_forward_cache") for layer in model.modules())


def _seeded_private_noise(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    privacy = getattr(specification.strategy, "privacy", None)
    is_private = isinstance(privacy, RecordPrivacy) or bool(privacy and privacy.private)
    return is_private and not (task.has_public_data or isinstance(specification.cluster, Sites))


def _kept_rare_words(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.encoding and task.encoding.omits_words)


def _looked_up_environment(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    return bool(task.acting) and not getattr(task.acting and task.acting.environment, "is_of_gymnasium", True)


def _viewed_statistics_on_mps(specification: Specification, task: "Task", model: "nn.Module") -> bool:
    from torch import nn

    return specification.device == "mps" and any(
        isinstance(layer, nn.modules.batchnorm._NormBase) for layer in model.modules()
    )


IN_BLOCKS = 4
"""a run that began before this revision goes on with one block, because the shares in its checkpoints are of that"""
OBSERVED_SCALING = 9
"""a run that began before this revision keeps the scaling of its inputs, because its weights were trained on them"""
TEST_LOADERS = 13
"""a run that began before this revision keeps the task's ``collate`` for all its data, because its source has that"""
TESTS_ALL_CLIENTS = 14
"""a run that began before this revision keeps its test samples, so that its rows can be compared"""
SYNCED_NORMS = 20
"""a run that began before this revision keeps SyncBatchNorm apart, as its strategy may be unable to synchronise it"""
EQUAL_CLIENTS = 23
"""a run that began before this revision keeps its pairs as samples, because its checkpoints count those"""
GPU_CLOCK = 24
"""a run that began before this revision keeps the rate of mixed precision, so that its times can be compared"""
ALIGNED_CLASSES = 26
"""a run that began before this revision keeps the class numbers of each dataset, because it has learned them"""
SPEAKERS = 27
"""a run that began before this revision keeps its groups, because they are the data of its clients"""
JOINED_ACCENTS = 28
"""a run that began before this revision keeps its characters, because they are the outputs of its model"""
CHUNKED = 29
"""a run that began before this revision keeps the nominal times of compression, so that its times can be compared"""
AUGMENTED_OBJECTS = 35
"""a run that began before this revision stays without augmentation, because its source has none"""
KERAS_BYTES = 38
"""a run that began before this revision goes on dividing its inputs, because its weights were trained for that"""
CODED_LABELS = 42
"""a run that began before this revision keeps its metric and its clients' tests, so that its rows can be compared"""
SLICES = 43
"""a run that began before this revision goes on gathering, because slices would add the noise of a second rounding"""
UNWRAPPED = 44
"""a run that began before this revision keeps the wrappers of its model, because its files have their names"""
OWN_STEPS = 45
"""it also concerns the runs that have trained without counting any samples"""
SCORED_PAIRS = 48
"""a run that began before this revision keeps its classes and what it scores, so that its rows can be compared"""
SEEN_WRAPPERS = 49
"""a run that began before this revision goes on without its wrappers, because its code has trained it that way"""
CONVOLUTIONAL_HEADS = 50
"""a run that began before this revision keeps its linear layer as the head, because its clients have trained that"""
REAL_OVERLAP = 51
"""a run that began before this revision goes on sending during the backward pass, so that its times can be compared"""
SUBSETS = 52
"""a run that began before this revision keeps its first samples, because it has trained and been tested on them"""
ADDED_SUMS = 53
"""a run that began before this revision goes on averaging, because its learning rate was chosen for that"""
SECRET_NOISE = 56
"""a run with this revision cannot be replayed"""

REVISIONS: dict[int, Revision] = {
    1: Revision("only averages statistics, such as those of batch norm", _changed_statistics),
    2: Revision("simulates the time of attention, recurrent and other layers correctly", _miscounted_operations),
    3: Revision("treats modes, buffers, random numbers and Datasets as a plain loop does", _differed_from_a_plain_loop),
    IN_BLOCKS: Revision("divides a model with a forward pass of its own at its blocks", _was_one_block),
    5: Revision("reads files of groups as spreadsheets write them", _misread_groups),
    6: Revision("does not split layers that have hooks or another forward pass", _split_changed_layers),
    7: Revision("keeps the backward pass of an autograd.Function", _has("CUSTOM_BACKWARD"), ("native",)),
    8: Revision("calls hooks in every step on a GPU", _has("HOOKS"), ("cuda-graph", "cohorts")),
    OBSERVED_SCALING: Revision("observes whether a model scales its inputs itself", _guessed_scaling),
    10: Revision("sends only the buffers that a model is seen to change", _guessed_buffers),
    11: Revision("watches the state of torch's own layers like that of any other", _skipped_known_layers),
    12: Revision("simulates the time of what a model computes only in training mode", _timed_evaluation_mode),
    TEST_LOADERS: Revision("evaluates with the batches of the test data's DataLoader", _ignored_test_loader),
    TESTS_ALL_CLIENTS: Revision("takes --test-samples from every client", _tested_first_clients),
    15: Revision("combines the metrics of clients that are not alike correctly", _averaged_metrics),
    16: Revision("sees that a lower first metric is better", _selects_by_an_error, was_right=_knew_the_direction),
    17: Revision("computes ε for the rounds and clients that a run had", _planned_privacy),
    18: Revision("tells identifiers, codes, missing labels and totals in a table from its data", _misread_table),
    19: Revision("keeps drop_last and the sampler of a DataLoader", _ignored_sampling),
    SYNCED_NORMS: Revision("keeps frozen parts in evaluation mode and synchronises SyncBatchNorm", _changed_layers),
    21: Revision("counts training losses by their tokens or class weights", _weighed_by_samples),
    22: Revision("lets schedulers follow the progress of the run", _counted_own_steps),
    EQUAL_CLIENTS: Revision("takes a list of equally large clients as clients", _stacked_clients),
    GPU_CLOCK: Revision("simulates a GPU more exactly, and in the run's --precision", _simulates_a_gpu),
    25: Revision("shards frozen weights in ZeRO, which changes its bytes and times", _kept_frozen_whole),
    ALIGNED_CLASSES: Revision("matches the classes of datasets by their names", _corrects("classes")),
    SPEAKERS: Revision(
        "takes only the speakers of the plays as groups",
        lambda _, task, __: has_speakers(task),
        was_right=_ignored_groups,
    ),
    JOINED_ACCENTS: Revision("reads a letter with its accent as one character", _corrects("accents")),
    CHUNKED: Revision("compresses in chunks, which changes the rounding and the time", _compressed_whole_vectors),
    30: Revision("clips long gradients exactly for differential privacy", _clipped_inexactly),
    31: Revision("keeps each person of a table on one side of the split, and skips subheaders", _split_people),
    32: Revision("treats the padding of nn.TransformerEncoder alike with all kernels", _computed_padding),
    33: Revision("evaluates PyTorch's attention layers as it trains them, without the fused path", _fused_attention),
    34: Revision("applies no second softmax if a model returns probabilities", _applied_second_softmax),
    AUGMENTED_OBJECTS: Revision("applies --augment to any task", lambda _, task, __: task.augment_option != "unused"),
    36: Revision("crops and flips images [H, W, C] along their height and width", _augmented_channels),
    37: Revision("lets Keras' Normalization use the weights of --pretrained", _kept_derived_values),
    KERAS_BYTES: Revision("does not divide the augmented inputs of a Keras model by 255", _scaled_for_augmentation),
    39: Revision("checks the options of your own strategies, and counts the time of their computing", _own_strategy),
    40: Revision("draws new clients, batches and noise after --pretrained on the same data", _repeated_its_draws),
    41: Revision("gives eden scales for all rows and columns, and sends its gradients during the backward pass", _eden),
    CODED_LABELS: Revision("finds the classes of yes-or-no models, and of labels in other forms", _corrects("labels")),
    SLICES: Revision("lets more than two workers with eden average slices, and sends its buckets directly", _eden),
    UNWRAPPED: Revision("saves a model without the wrapper of torch.compile or DataParallel", _corrects("wrappers")),
    OWN_STEPS: Revision(
        "measures the local steps of your own strategies, and checks their training options", _own_steps
    ),
    46: Revision("takes the mean gradient as SCAFFOLD's variate, with any optimizer", _took_variates_from_distance),
    47: Revision("includes the task's scheduler in node.lr", _hid_scheduler),
    SCORED_PAIRS: Revision("scores the outputs and labels that torch's loss has got", _scores_pairs),
    SEEN_WRAPPERS: Revision("gives your code the model with its wrappers", _corrects("kept wrappers")),
    CONVOLUTIONAL_HEADS: Revision("takes a final convolution as the head of a model", _missed_final_convolutions),
    REAL_OVERLAP: Revision("hides simulated communication only if real workers can", _hid_too_much),
    SUBSETS: Revision("draws --samples and --test-samples from all over sorted data", _corrects("subset")),
    ADDED_SUMS: Revision("adds up the workers' gradients of a summed loss", _averaged_sums),
    54: Revision("keeps the rows of a column that may name people on one side of the split", _split_suspects),
    55: Revision("finds the loss and the accuracy if a LightningModule logs objects", _missed_logged_objects),
    SECRET_NOISE: Revision(
        "keeps the noise of differential privacy secret, unless the data are public", _seeded_private_noise
    ),
    57: Revision("leaves the rare words of a table out of its schema", _kept_rare_words),
    58: Revision("seeds your own Gymnasium environment, and sends it as it was registered", _looked_up_environment),
    59: Revision("gives batch norm on a Mac's GPU tensors of its own, in the usual layout", _viewed_statistics_on_mps),
}


def revisions_of(specification: Specification, task: "Task", model: "nn.Module") -> list[int]:
    """The numbers of the revisions that concern a run."""
    return [number for number, revision in REVISIONS.items() if revision.concerns(specification, task, model)]


def revised(record: Mapping[str, Any], now: Iterable[int]) -> str:
    """What has changed for the run of this ``run.json``, which the revisions ``now`` concern; empty if nothing has.

    A run from before the first revision has the words of earlier fixes in its record (`manyhands.runs.migrations`).
    """
    before = set(record.get("source", {}).get("revisions", ()))
    if before - REVISIONS.keys():
        return "a later version of manyhands began it"
    known = before.union(record.get("source", {}).get("other_revisions", ()))
    new = [REVISIONS[number] for number in sorted({*now} - known)]
    changes = [*record.get("corrections", ()), *(one.change for one in new if not one.excepts(record))]
    return f"manyhands now {', and '.join(changes)}" if changes else ""
