"""What profiling a task has observed (`manyhands.learner.inspection`): plain values, which never change."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal, NamedTuple

import torch

from manyhands.tasks.cost import Cost, ForwardWork
from manyhands.tasks.samples.labels import LabelCoding, ScoredCall
from manyhands.utils.observations import Observations

FEW, EXAMPLES = 2, 4
"""samples in the batches for profiling. Batch norm needs two, and no more than four items of a Dataset are read."""


class Feature(Enum):
    """Something in a training step that not every way of computing it can handle. The values are clauses."""

    OWN_STEP = "its step is not a loss of the model's outputs for tensors"
    ACTING = "the workers make their own data"
    COLLATE = "collate may make batches of different shapes"
    OTHER_TYPES = "some weights are not float32"
    COMPLEX_VIEWS = "the model views its parameters as complex numbers"
    ADAPTERS = "the model has the adapters of --lora"
    HOOKS = "the model has hooks"
    CUSTOM_BACKWARD = "the model has an autograd.Function with its own backward pass"
    IRREGULAR_GRADIENTS = "its gradients are sparse, or come from a backward pass of their own"
    CHANGES_WEIGHTS = "the model changes its own parameters"
    COUNTS_BATCHES = "a norm layer with momentum=None counts its batches"
    OWN_BUFFERS = "the model changes its own buffers"
    REMEMBERS = "the model or its loss remembers something from each step, so it may do something else later"
    READS_VALUES = "the code of the model or its loss depends on the values in tensors"
    OTHER_RANDOM = "the model draws random numbers from Python or NumPy"
    TORCH_RANDOM = "the model draws random numbers from torch's shared generator"
    SEEDED_DROPOUT = "a model with dropout draws other random numbers in each step"
    UNUSED = "the loss does not use all parameters"
    SUMMED_LOSS = "its loss is a sum over the samples"
    NAMES_DEVICE = "the task's code names a GPU"


class LossFit(NamedTuple):
    """How the task's loss suits the outputs and targets, if it is one of torch's."""

    lowest: float | None = None
    """the lowest value that it has for outputs and targets that suit it; None if that is unknown"""
    rule: str = ""
    """what it takes, as a sentence; empty without a ``lowest`` value"""
    misfit: str = ""
    """what the trial step has given it instead, with a remedy"""
    is_hopeless: bool = False
    """whether this ``misfit`` is the likely cause if the training diverges"""

    def too_low(self, loss: float | None) -> str:
        """Explain a loss that is below the lowest value; return "" for any other."""
        if self.lowest is None or loss is None or not loss < self.lowest - 1e-3:
            return ""
        return f"the loss is below {self.lowest:g}, which is a fault and no progress. {self.misfit or self.rule}"

    def advice_on_divergence(self, last_loss: float | None, usual: str) -> str:
        """Return what follows "the training diverged": the ``usual`` advice, unless the loss is at fault."""
        cause = self.misfit if self.is_hopeless else self.too_low(last_loss)
        return f"; {cause or usual}"


@dataclass(frozen=True, kw_only=True)
class Traits:
    """How a model behaves, as far as that matters for the way in which a run computes."""

    features: frozenset[Feature] = frozenset()
    known: bool = False
    """whether a run need not watch it: it has only standard layers and a standard loss (those of torch and of this
    package), uses all its parameters, and changes only batch statistics"""
    draws: bool = True
    """whether it may use what threads cannot share: the global random generators, or a layer that all models have"""
    draws_in_evaluation: bool = True
    direct: bool = False
    """whether its step is ``loss(model(*inputs), targets)``, with tensors in float32 or of whole numbers"""
    overlaps: bool = False
    """whether DistributedDataParallel can average its gradients during the backward pass"""
    own_loss: bool = False
    """whether the model or the step computes the loss"""
    classifies: bool = True
    """whether it is known which of the task's classes the model predicts"""
    coding: LabelCoding | None = None
    """how the outputs predict labels; None if there is simply one for each class, or if they predict none"""
    scored_call: ScoredCall | None = None
    """the loss whose outputs and targets the accuracy compares; None: it compares those of the step"""
    selects_by_loss: bool = False
    """whether ``--patience`` and ``--keep best`` follow the loss, and not the first metric. They do for a `coding`
    with the default metrics: a yes-or-no model's accuracy may stand still for epochs while it learns a rare class"""
    loss_fit: LossFit = field(default_factory=LossFit)
    probabilities: bool = False
    """whether the default loss gets probabilities in training, and not logits"""
    test_probabilities: bool = False
    """the same in evaluations; some models apply their softmax only there"""
    predicts_directly: bool = False
    """whether the predictions are the model's own outputs, although the step does not show what it compares"""
    per_sample: bool = True
    """whether the loss of each sample is known"""
    sums: bool = False
    """whether the loss grows with the number of samples"""
    indivisible: Literal["mixed", "coupled"] | None = None
    """why the parts of a batch do not give its gradient. ``mixed``: the loss is a sum over the samples plus another
    term. ``coupled``: a sample's share depends on the others, as in a contrastive loss"""
    weighs: bool = False
    """whether the weight of a batch's loss may not follow from its size, as with padding or class weights"""
    has_test_loss: bool = True
    """whether evaluations give a loss: a test step may return only outputs and targets"""
    test_sums: bool = False
    """whether the loss of the test step, if there is one, grows with the number of samples"""
    touches_gradients: bool = False
    """whether the step itself calls ``zero_grad`` or ``backward``"""
    differentiates: bool = False
    """whether an evaluation needs gradients, such as those of the inputs"""
    scales_bytes: bool = False
    """whether inputs of type uint8 reach the model from 0 to 255"""
    takes_bytes: bool = True
    """whether inputs of type uint8 keep their type; otherwise they become float32"""
    input_type: torch.dtype = torch.float32
    """the type of the real numbers that the model takes"""
    devices: frozenset[torch.device] = frozenset()
    """the GPUs that its code names, as in ``x.to(device)``, or has tensors on"""
    evaluation_batch: int = 500
    """samples that can be evaluated at once"""
    logits_batch: int = 500
    """a further limit on a processor, for the logits of a large vocabulary"""
    lr: float | None = None
    """the learning rate of the task's optimizer, if that is one of torch"""
    item_seconds: float = 0.0
    """how long it takes to read a training sample; no result depends on it"""


class ForwardProgress(NamedTuple):
    """What a forward pass has done so far, for its whole batch."""

    number: int = 0
    """its index among the moments of the pass"""
    flops: int = 0
    work: ForwardWork = ForwardWork()
    parameters: int = 0
    """the number of trainable parameters that it has used"""
    saved: int = 0
    """entries in `ForwardPass.saved`"""
    passed: int = 0
    """numbers in the first tensor that a block gets or returns at this moment"""


class ProfiledBlock(NamedTuple):
    """A call of a member of an nn.Sequential, nn.ModuleList or nn.ModuleDict."""

    name: str
    start: ForwardProgress
    end: ForwardProgress
    inputs: Mapping[int, int]
    """the bytes of its inputs, by storage"""

    @property
    def flops(self) -> int:
        return self.end.flops - self.start.flops


@dataclass(frozen=True, kw_only=True)
class ForwardPass:
    """The forward pass of a batch in training mode, block by block."""

    samples: int
    cost: Cost
    """of one sample, until `outputs`"""
    blocks: tuple[ProfiledBlock, ...] = ()
    """in the order in which they begin; they can be inside each other"""
    outputs: ForwardProgress = field(default_factory=ForwardProgress)
    """when the model has returned; if it or a step computes the loss, that is the `end`"""
    end: ForwardProgress = field(default_factory=ForwardProgress)
    """when the loss is known"""
    saved: tuple[tuple[int, int], ...] = ()
    """the storage and the bytes of each activation that is saved for the backward pass, in order, with repetitions"""
    drops_attention: bool = False
    """whether attention has dropout. A processor then saves a number for each pair of positions, unlike a GPU."""
    uncounted: str = ""
    """what the operations leave out, as a clause; empty if nothing is known to be missing"""

    def calls(self, names: Collection[str]) -> list[ProfiledBlock]:
        """The calls of the blocks with these names, without those inside another one of them."""
        outermost: list[ProfiledBlock] = []
        for block in self.blocks:
            is_nested = bool(outermost) and block.start.number < outermost[-1].end.number
            if block.name in names and not is_nested:
                outermost.append(block)
        return outermost

    def saved_between(self, start: ForwardProgress, end: ForwardProgress) -> dict[int, int]:
        """The bytes of the activations that are saved in this time, by storage."""
        return dict(self.saved[start.saved : end.saved])

    def saved_until(self, progress: ForwardProgress) -> int:
        """The bytes of all activations that are saved until then."""
        return sum(dict(self.saved[: progress.saved]).values())


@dataclass(frozen=True, kw_only=True)
class ForwardPasses:
    """Forward passes of a few samples, from which those of any batch follow."""

    typical: ForwardPass
    """for operations: of one sample if all are alike and the model takes a single one, otherwise `more`"""
    few: ForwardPass
    more: ForwardPass
    """of `FEW` and `EXAMPLES` samples"""
    alike: bool
    """whether all samples have the same shape"""

    def scaled(self, few: int, more: int) -> tuple[float, float]:
        """Bytes for each sample, and for a batch of any size, from the bytes in these two passes."""
        per_sample = (more - few) / (EXAMPLES - FEW)
        if self.alike and 0 <= per_sample * FEW <= few:
            return per_sample, few - per_sample * FEW
        return more / EXAMPLES, 0.0

    def activation_bytes(self, samples: int) -> int:
        """What the model saves for the backward pass of a batch."""
        per_sample, fixed = self.scaled(*(forward.saved_until(forward.outputs) for forward in (self.few, self.more)))
        return int(samples * per_sample + fixed)


@dataclass(frozen=True, kw_only=True)
class State:
    """What a model consists of."""

    parameters: int
    """the number of trainable parameters"""
    changes: Mapping[str, bool]
    """for each buffer and frozen parameter, by its name, whether the model changes it"""
    infinite: tuple[str, ...] = ()
    """the buffers and frozen parameters that start with a value that is not finite"""
    dense_order: tuple[str, ...] = ()
    """the names of its dense layers, in the order of their calls, and then those of the convolutions that follow"""
    later_layers: tuple[str, ...] = ()
    """the names of the layers with trained weights that compute after all of those"""


@dataclass(frozen=True, kw_only=True)
class Profile:
    """All that runs, divided models and plans need to know about a task's model."""

    state: State
    traits: Traits
    passes: ForwardPasses
    """in float32"""
    loaded_weights: Observations = field(default_factory=dict)
    """a sketch of the initial weights if the model loads them, because libraries read their files unseen"""
