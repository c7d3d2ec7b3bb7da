"""Chooses what computes the gradients of a run: the fast path that would pay, if the gate admits it."""

import timeit
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

import torch

from manyhands.clusters.simulated.executors.executor_choice import FEW_BATCHES, FEW_CORES
from manyhands.kernels import native
from manyhands.kernels.compiled import FEWEST_STEPS, MOST_COMPILED_WEIGHTS
from manyhands.kernels.cuda_graph import WARM_UP
from manyhands.kernels.gate import admit, check_features, probe
from manyhands.kernels.layer_table import describe
from manyhands.kernels.learners import (
    ChannelsLastLearner,
    CompiledLearner,
    DenseLearner,
    FastLearner,
    GraphLearner,
    LayerLearner,
    NativeLearner,
    TransformerLearner,
    WinogradLearner,
    learner_for,
    takes_tokens,
)
from manyhands.kernels.missing import tell_of_failed_build
from manyhands.kernels.openmp import can_use_threads
from manyhands.kernels.team import PANEL
from manyhands.kernels.transformer_table import describe_transformer
from manyhands.learner.fallback import TrialFailed, Unsupported, trying
from manyhands.learner.inspection.models import borrowed
from manyhands.learner.learner import Learner
from manyhands.learner.loss import loss_of
from manyhands.learner.precision import FP32, Precision
from manyhands.tasks.profile import EXAMPLES, FEW
from manyhands.tasks.task import Task
from manyhands.trainer.choices.kernel_choice import KernelProvider, Kernels
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import CPU, repeatable, synchronize, torch_threads
from manyhands.utils.terminal import terminal

L = TypeVar("L", bound=Learner)

MOST_WEIGHTS = 500_000
"""``auto`` leaves larger models to PyTorch, which computes them about as fast as the native kernels"""
MOST_SENT_WEIGHTS = 2_000_000
"""``auto`` leaves a larger transformer to autograd on real workers, which can then send during the backward pass"""
LONGEST_TEXT = 256
"""``auto`` leaves longer texts to other kernels, which compute their attention in less memory"""
FEWEST_TRANSFORMER_STEPS, FEWEST_LARGE_STEPS = 200, 20
"""``auto`` leaves a transformer to PyTorch in a run with fewer gradients, which would not make up for the gate. The
second number is for batches with at least `FEWEST_SHARED_FLOPS`."""
FEWEST_SHARED_FLOPS = 100_000_000
"""of the forward pass of a transformer's batch; with fewer, it does not pay to use several threads"""
FEWEST_CALL_FLOPS = 15_000_000
"""of the average function in a forward pass, for each worker of a step or round. With fewer, the mode of
the dense kernels costs more than idle cores save."""
MANY_WORKERS = 10
"""with the `FEWEST_CALL_FLOPS` of so many, the dense kernels pay without any idle core"""
MOST_THREADS = 4
"""``auto`` prefers PyTorch in a process with more threads: it uses them better (assumed, not measured)"""
MOST_UNTIMED_THREADS = 8
"""the most that the Winograd kernels use for a narrow layer. In a process with more, ``auto`` times PyTorch too"""
FEWEST_IMAGE_FLOPS = 50_000_000
"""of a batch's forward pass; with fewer, the calls of kernels for single layers cost more than they save"""
MOST_RECORDED_FLOPS = 200e9
"""of a batch's forward pass on real workers. With more, a GPU probably computes longer than it takes to start its
kernels, so that it is worth more to communicate during the backward pass (assumed, not measured)"""


class FastKernels(KernelProvider):
    """Native kernels, compiled steps and CUDA graphs."""

    def choose(
        self, experiment: Experiment, precision: Precision, device: torch.device, threads: int, *, may_compile: bool
    ) -> Kernels:
        wanted, trial = experiment.specification.kernels, _Trial(experiment, precision, device, threads)
        if wanted == "auto":
            if device.type == "cpu":
                tell_of_failed_build()
            return _automatic(trial, may_compile)
        if wanted == "compiled":
            return _compiled(trial)
        return _asked_for(trial, wanted)

    def would_be_native(self, experiment: Experiment) -> bool:
        if experiment.layout.parameters > MOST_SENT_WEIGHTS:
            return False
        try:
            _Trial(experiment, FP32, CPU, 1).check_native_layers()
        except Unsupported:
            return False
        return True

    def learner_class(self, kernels: Kernels, task: Task) -> type[Learner]:
        return learner_for(kernels.name, task)

    def gradient_seconds(
        self, experiment: Experiment, kernels: Kernels, precision: Precision, device: torch.device, samples: int
    ) -> float:
        return _Trial(experiment, precision, device, 1).seconds(learner_for(kernels.name, experiment.task), samples)


def _automatic(trial: "_Trial", may_compile: bool) -> Kernels:
    """The fastest path that the gate admits. Compiling is the last resort, because it takes long."""
    try:
        return trial.graph(if_safe=True) if trial.device.type == "cuda" else trial.fastest()
    except torch.OutOfMemoryError:
        return Kernels(name="torch", why="auto: there is too little memory to try faster kernels")
    except Unsupported as reason:
        eager = Kernels(name="torch", why=_why_not_faster(reason))
    steps = gradients_in(trial.experiment)
    if not may_compile or steps < FEWEST_STEPS or trial.experiment.layout.parameters > MOST_COMPILED_WEIGHTS:
        return eager
    try:
        learner = trial.traced()
    except TrialFailed as reason:
        return replace(eager, why=f"{eager.why}; training steps are not compiled: {reason}")
    except Unsupported:
        return eager
    if learner.compiled.pays_in(steps):
        return trial.compile(learner, f"auto: compiling pays in a run of {steps:,} gradients")
    return eager


def _why_not_faster(reason: Unsupported) -> str:
    """Return the reason for a run's summary, where a bare error would look as if the training had failed."""
    if isinstance(reason, TrialFailed):
        return f"auto: faster kernels have failed their trial: {reason}"
    return f"auto: {reason}"


def _compiled(trial: "_Trial") -> Kernels:
    """Compiled steps, or eager PyTorch if the step cannot be compiled."""
    try:
        return trial.compile(trial.traced(), "asked for")
    except Unsupported as reason:
        return _instead("compiled", reason)


def _asked_for(trial: "_Trial", wanted: str) -> Kernels:
    """The kernels with this name. Raises UserError if they cannot train the task, unless a GPU can do so eagerly."""
    paths: dict[str, Callable[[], Kernels]] = {
        "cuda-graph": partial(trial.graph, if_safe=False),
        "winograd": trial.winograd,
        "dense": partial(trial.dense, if_faster=False),
        "channels-last": trial.channels_last,
        "native": partial(trial.native, if_faster=False),
    }
    try:
        return replace(paths[wanted](), why="asked for")
    except Unsupported as reason:
        if wanted == "cuda-graph" and trial.device.type == "cuda":
            return _instead("recorded for the GPU", reason)
        problem = f"--kernels {wanted} cannot train {trial.experiment.task.name}: {reason}; use --kernels torch"
        raise UserError(problem) from None


def _instead(what: str, reason: Unsupported) -> Kernels:
    """Fall back to eager PyTorch, and say that the steps are not ``what`` was asked for."""
    why = f"training steps are not {what}: {reason}"
    terminal.warn([why])
    return Kernels(name="torch", why=why)


@dataclass(frozen=True)
class _Trial:
    """Tries the fast paths for a run. Each method raises Unsupported if the run cannot take its path."""

    experiment: Experiment
    precision: Precision
    device: torch.device
    threads: int

    @trying()
    def fastest(self) -> Kernels:
        """The fastest path on a processor that needs no compiling."""
        try:
            return self.native(if_faster=True)
        except Unsupported:
            if self._has_large_convolutions():
                return self._fastest_for_images()
            if self._has_large_products():
                return self.dense(if_faster=True)
            raise

    def _fastest_for_images(self) -> Kernels:
        try:
            self._check_openmp()
            kernels = self.winograd()
            if self.threads <= MOST_UNTIMED_THREADS or self.experiment.beginning.untimed_kernels:
                return kernels
            return self._timed(kernels)
        except Unsupported as reason:
            return replace(self.channels_last(), why=_why_not_faster(reason))

    def _timed(self, winograd: Kernels) -> Kernels:
        """These kernels, unless PyTorch is clearly faster. In a close race, each run would choose differently."""
        samples = min(self.experiment.specification.batch_size, max(self.experiment.batch_sizes))
        with torch_threads(self.threads):
            kernels, pytorch = (self.seconds(kind, samples) for kind in (WinogradLearner, ChannelsLastLearner))
        times = f"on {self.threads} threads, a step took {kernels * 1e3:,.1f} ms with the kernels"
        times += f" and {pytorch * 1e3:,.1f} ms with PyTorch"
        if pytorch < 0.9 * kernels:
            raise Unsupported(times)
        return replace(winograd, why=f"auto: {times}")

    @trying()
    def seconds(self, kind: type[Learner], samples: int) -> float:
        """Measure the time of a gradient of so many samples."""
        learner = self.learner(kind)
        request = probe(learner, samples)

        def compute() -> None:
            learner.gradient(*request)
            synchronize(self.device)

        return min(timeit.repeat(compute, number=1, repeat=WARM_UP + 4))

    @trying()
    def winograd(self) -> Kernels:
        self._check_processor()
        native.library()
        self._admit_layers(WinogradLearner)
        return Kernels(name="winograd", why="auto: faster than PyTorch for convolutional networks")

    @trying()
    def dense(self, *, if_faster: bool) -> Kernels:
        self._check_processor()
        native.library()
        if if_faster:
            self._check_threads()
            self._check_steps()
            self._check_openmp()
            self._check_calls()
        self._admit_layers(DenseLearner)
        return Kernels(name="dense", why="auto: faster than PyTorch for transformers")

    @trying()
    def channels_last(self) -> Kernels:
        self._check_processor()
        self._admit_layers(ChannelsLastLearner)
        return Kernels(name="channels-last", why="asked for")

    def _has_large_convolutions(self) -> bool:
        parameters = self.experiment.architecture.meta_module.parameters()
        if not any(weight.dim() == 4 and min(weight.shape[:2]) >= PANEL for weight in parameters):
            return False
        return batch_flops(self.experiment) >= FEWEST_IMAGE_FLOPS

    def _has_large_products(self) -> bool:
        """Whether the model mostly multiplies large matrices, outside convolutions and recurrent layers."""
        architecture = self.experiment.architecture
        if any(isinstance(layer, torch.nn.RNNBase) for layer in architecture.meta_module.modules()):
            return False
        work = architecture.passes(FP32).typical.end.work
        fewest = max(FEWEST_SHARED_FLOPS, FEWEST_CALL_FLOPS * work.calls)
        return work.images <= work.operands / 4 and batch_flops(self.experiment) >= fewest

    def _check_calls(self) -> None:
        """The dense kernels call Python for each operator. Idle cores or large products must make up for that."""
        specification, workers = self.experiment.specification, MANY_WORKERS
        if _computes_on_one_core(self.experiment):
            workers = min(workers, specification.strategy.cohort_size(specification.size))
        calls = self.experiment.architecture.passes(FP32).typical.end.work.calls
        if batch_flops(self.experiment) < FEWEST_CALL_FLOPS * workers * calls:
            raise Unsupported("with batches of this size, --kernels dense is faster only if cores are idle")

    @trying()
    def native(self, *, if_faster: bool) -> Kernels:
        self._check_processor()
        native.library()
        tokens = takes_tokens(self.experiment.task)
        if if_faster:
            self._check_gain(tokens)
        self._admit(self.learner(TransformerLearner if tokens else NativeLearner))
        models = "transformers" if tokens else "small models"
        return Kernels(name="native", why=f"auto: faster than PyTorch for {models}")

    @trying()
    def check_native_layers(self) -> None:
        """Run those checks of `native` that need neither the compiled library nor a gradient."""
        task = self.experiment.task
        check_whole_model(self.experiment)
        self._check_gain(tokens := takes_tokens(task))
        check_features(TransformerLearner if tokens else NativeLearner, task.traits)
        (describe_transformer if tokens else describe)(borrowed(task), task, self.experiment.loss)

    @trying()
    def graph(self, *, if_safe: bool) -> Kernels:
        if self.device.type != "cuda":
            raise Unsupported("only a CUDA GPU can record training steps")
        check_whole_model(self.experiment)
        if self.precision.name == "fp16":
            raise Unsupported("the loss scale of fp16 changes during the run")
        if if_safe and self._communicates() and batch_flops(self.experiment) > MOST_RECORDED_FLOPS:
            raise Unsupported("steps this long gain little from a CUDA graph, which cannot overlap with communication")
        check_features(GraphLearner, traits := self.experiment.task.traits)
        if if_safe and not (traits and traits.known):  # no recording is checked again during a run
            raise Unsupported("the model or its loss has code of its own, which may depend on a global variable")
        self._admit(self.learner(GraphLearner))
        return Kernels(name="cuda-graph", why="auto: a GPU gets a step in one call")

    @trying()
    def traced(self) -> CompiledLearner:
        self._check_processor()
        check_pure_step(self.experiment, self.precision)
        learner = self.learner(CompiledLearner)
        if self.experiment.specification.accumulate > 1 and not learner.averages_samples:
            raise Unsupported("--accumulate needs the loss of each sample")
        return learner

    def compile(self, learner: CompiledLearner, why: str) -> Kernels:
        terminal.tell(f"manyhands: compiling the training step ({why}); the first time, this takes up to a minute")
        try:
            with trying(), torch_threads(self.threads), warnings.catch_warnings(action="ignore"):  # torch's own
                admit(learner, learner, [probe(learner, learner.compiled.step.samples, 1)])
        except Unsupported as reason:
            return _instead("compiled", reason)
        return Kernels(name="compiled", why=why)

    def _check_processor(self) -> None:
        if self.device.type != "cpu":
            raise Unsupported("the run uses a GPU")
        _check_float32(self.precision)
        check_whole_model(self.experiment)
        if getattr(self.experiment.specification.cluster, "executor", "") == "cohorts":
            raise Unsupported("--cluster.executor cohorts computes with vmap")

    def _check_gain(self, tokens: bool) -> None:
        weights = self.experiment.layout.parameters
        if not tokens and weights > MOST_WEIGHTS:
            raise Unsupported(f"native kernels are no faster above {MOST_WEIGHTS:,} weights")
        if weights > MOST_SENT_WEIGHTS and self._communicates():
            raise Unsupported("native kernels cannot overlap with communication")
        if tokens and self.experiment.task.example(FEW)[0].shape[1] > LONGEST_TEXT:
            raise Unsupported(f"PyTorch needs less memory for texts of more than {LONGEST_TEXT} tokens")
        self._check_threads()
        if tokens:
            self._check_steps()

    def _communicates(self) -> bool:
        specification = self.experiment.specification
        return isinstance(specification.cluster, Processes) and specification.size > 1

    def _check_threads(self) -> None:
        if self.threads > MOST_THREADS:
            raise Unsupported(f"each process has {self.threads} threads, which PyTorch uses better than the kernels")

    def _check_openmp(self) -> None:
        if self.threads > 1 and not can_use_threads():
            raise Unsupported("the kernels cannot use PyTorch's threads on this system")

    def _check_steps(self) -> None:
        fewest = FEWEST_LARGE_STEPS if has_large_batches(self.experiment) else FEWEST_TRANSFORMER_STEPS
        if gradients_in(self.experiment) < fewest:
            raise Unsupported(f"native kernels gain little in fewer than {fewest} steps")

    def learner(self, kind: type[L]) -> L:
        """A learner of this class, with the settings of the run."""
        task, specification = self.experiment.task, self.experiment.specification
        if issubclass(kind, FastLearner):
            check_features(kind, task.traits)
        if self.device.type == "cpu":
            task = replace(task, model=partial(borrowed, task))
        elif isinstance(task.loss, torch.nn.Module):
            task = task.first(specification.batch_size).first_tests(1).to(self.device)
        return kind(
            task,
            loss=loss_of(task, specification.loss),
            precision=self.precision,
            device=self.device,
            seed=specification.seed,
            micro_batch=specification.batch_size,
        )

    def _admit_layers(self, kind: type[LayerLearner]) -> None:
        """Check a path that replaces single layers. It always runs the model's code, so a small batch is enough."""
        learner = self.learner(kind)
        learner.loader.micro_batch = None  # only whole batches of these two sizes have been read
        samples = EXAMPLES if self.experiment.specification.batch_size >= EXAMPLES else FEW
        admit(learner, learner, [probe(learner, samples)])
        if not learner.traits.known:
            learner.check_evaluation()

    def _admit(self, learner: FastLearner) -> None:
        """Code of your own may depend on the size of a batch, so it is tried with the smallest and the largest."""
        sizes = {EXAMPLES} if learner.traits.known else {pick(self.experiment.batch_sizes) for pick in (min, max)}
        with repeatable(self.device):
            admit(learner, learner, [probe(learner, samples) for samples in sorted(sizes)])


def _computes_on_one_core(experiment: Experiment) -> bool:
    """Whether PyTorch would leave all other cores idle. It does not ask for their number: that must change no bit."""
    specification, traits = experiment.specification, experiment.task.traits
    cluster, strategy = specification.cluster, specification.strategy
    if not isinstance(cluster, Simulated):
        return False
    if (workers := strategy.cohort_size(specification.size)) == 1:
        return True
    threads_take_turns = bool(traits and traits.draws)  # they share the random generator
    may_get_processes = gradients_in(experiment) >= FEW_BATCHES and (workers >= FEW_CORES or strategy.unit == "round")
    return threads_take_turns and not may_get_processes


def check_whole_model(experiment: Experiment) -> None:
    """Raise Unsupported if the run needs PyTorch's own backward pass."""
    if experiment.placement.divided:
        raise Unsupported("no worker has the whole model")
    if experiment.placement.recomputation():
        raise Unsupported("the run recomputes blocks")
    if experiment.synced_norms:
        raise Unsupported("workers wait for each other in SyncBatchNorm")
    if experiment.has_own_update:
        raise Unsupported("your own code takes the steps")
    if traits_of(experiment.specification.strategy).contrastive:
        raise Unsupported("clients have a contrastive loss")


def check_pure_step(experiment: Experiment, precision: Precision) -> None:
    """Raise Unsupported if the steps of the run can neither be compiled nor computed together on a processor."""
    check_whole_model(experiment)
    _check_float32(precision)
    if (size := experiment.specification.batch_size) not in experiment.batch_sizes:
        raise Unsupported(f"no worker has a full batch of {size} samples")


def _check_float32(precision: Precision) -> None:
    if precision.is_mixed:
        raise Unsupported(f"the run computes in {precision.name}")


def batch_flops(experiment: Experiment) -> float:
    """The operations in the forward pass of the largest batch."""
    typical = experiment.architecture.passes(FP32).typical
    return typical.end.flops / typical.samples * max(experiment.batch_sizes)


def has_large_batches(experiment: Experiment) -> bool:
    """Whether it pays to compute a transformer's batch on several threads."""
    return batch_flops(experiment) >= FEWEST_SHARED_FLOPS


def gradients_in(experiment: Experiment) -> int:
    """About how many gradients all workers compute, unless the run stops early."""
    specification, strategy = experiment.specification, experiment.specification.strategy
    local_steps: int = getattr(strategy, "local_steps", 0)
    if strategy.unit == "round" and local_steps:
        return specification.total * strategy.cohort_size(specification.size) * local_steps
    samples = specification.total * traits_of(strategy).epochs_per_round() * len(experiment.task.train)
    return round(samples / specification.batch_size)
