"""What the user asks, and the run that each setting stands for."""

from dataclasses import dataclass, replace
from functools import cached_property
from math import inf
from pathlib import Path

from manyhands.advice.searching.settings import Setting, usual_strategies
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.learner.optimizers.optimizer_state import groups_of
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.optim.schedule import Constant
from manyhands.runs.format import identity
from manyhands.strategies import AllReduce, Single, Strategy
from manyhands.studies.networks import in_hosts, link_inside
from manyhands.tasks.metrics import require_direction
from manyhands.tasks.partition import Iid
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import NetworkKind
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import Preparations
from manyhands.trainer.recognition.fingerprint import Findings, Fingerprint
from manyhands.trainer.recognition.own_parts import own_values
from manyhands.utils.errors import UserError
from manyhands.utils.measures import Measure
from manyhands.utils.observations import roughly

VALIDATION_SHARE, VALIDATION_SAMPLES = 0.2, 1000
"""the most that is held out of the training samples, if the task has no validation data"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Question:
    """A task, a network, and the choices. Raises UserError if one worker cannot train the task."""

    task: Task
    name: str = ""
    """by which a command can load the task, if it can"""
    data_dir: Path | None = None
    base: Specification
    """the options that all runs share, as the user has given them"""
    network: NetworkKind
    workers: tuple[int, ...]
    strategies: tuple[Strategy, ...] = ()
    """default: the `usual_strategies`"""
    batch_sizes: tuple[int, ...] = ()
    """default: that of the task"""
    target: float | None = None
    per_host: int = 1
    slow: tuple[str, ...] = ()
    findings: Findings | None = None
    """of the task, from before its code has run"""

    def __post_init__(self) -> None:
        if self.task.acting:
            raise UserError(
                f"advise needs a dataset, but the workers of {self.task.name} make their own data: use manyhands "
                "predict or compare"
            )
        for workers in self.workers:
            for batch_size in self._batch_sizes(workers):
                replace(self.base, workers=workers, batch_size=batch_size)  # this checks both
        if (rank := max(Simulated(slow=self.slow).slow_factors(), default=0)) >= max(self._counts):
            raise UserError(f"--slow names worker {rank}, but the workers are 0 … {max(self._counts) - 1}")
        self.fingerprint_of(self.alone).warn_if_outdated()
        require_direction(self.alone.task.metrics[0])
        self.metric.check_target(self.target, "--target")

    @property
    def single(self) -> Setting:
        return Setting(Single(), 1, self._batch_sizes(1)[0])

    @cached_property
    def preparations(self) -> Preparations:
        target = inf if self.target is None else self.target  # the targets of trials must not change the metric
        return Preparations(replace(self.task, study_target=target))

    @cached_property
    def alone(self) -> Experiment:
        """The training of one worker. All others use its optimizer and its validation data."""
        base = replace(self.base, strategy=Single(), workers=1, batch_size=self.single.batch_size, partition=Iid())
        if self.task.has_data and self.task.validation is None and not base.validation:
            share = min(VALIDATION_SHARE, VALIDATION_SAMPLES / (base.samples or len(self.task.train)))
            base = replace(base, validation=float(f"{share:.2g}"))
        return self.preparations.prepare(base)

    @property
    def metric(self) -> Measure:
        return self.alone.task.metrics[0]

    @property
    def samples(self) -> int:
        """The number of samples in an epoch."""
        return self.alone.task.epoch_length

    @property
    def has_schedule(self) -> bool:
        """Whether the learning rate depends on the number of epochs, so that no run may have more."""
        return bool(self.alone.task.scheduler) or self.alone.specification.schedule != Constant()

    def lr_factor(self, lr: float) -> float | None:
        """The factor by which a run with this rate scales the rates of the task's scheduler or parameter groups.

        None if the task has only one rate.
        """
        if not isinstance(optimizer := self.alone.optimizer, TorchOptimizer):
            return None
        rates = {float(group.get("lr") or 0) for group in groups_of(optimizer.flat.optimizers)}
        return lr / optimizer.flat.base if self.alone.task.scheduler or len(rates) > 1 else None

    @cached_property
    def digest(self) -> str:
        """A digest of the code, the data and the options of one worker."""
        return digest_of(self.fingerprint_of(self.alone))

    def code_of(self, run: Specification) -> str:
        """A digest of the classes of yours in a run of the task; empty if it has none."""
        return digest_of(self.fingerprint_of(Experiment(run.resolved(), self.alone.task))) if own_values(run) else ""

    def fingerprint_of(self, experiment: Experiment) -> Fingerprint:
        return Fingerprint(experiment, self.findings)

    def settings(self) -> list[Setting]:
        """All that may be recommended. One worker and DDP are always among them, and no worker is without a client."""
        strategies = self.strategies or usual_strategies(self.alone.plan.steps)
        found = [Setting(Single(), 1, size) for size in self._batch_sizes(1)]
        found += [
            Setting(strategy, workers, size)
            for strategy in (AllReduce(), *strategies)
            for workers in self._counts
            for size in self._batch_sizes(workers)
            if workers > 1 and not isinstance(strategy, Single)
        ]
        return list(dict.fromkeys(found))

    @property
    def _counts(self) -> list[int]:
        return [min(workers, len(self.task.clients) or workers) for workers in self.workers]

    def _batch_sizes(self, workers: int) -> tuple[int, ...]:
        return self.batch_sizes or (usual_batch_size(self.task, self.base.task, workers),)

    def specification(self, setting: Setting, device: "Device", network: NetworkKind | None = None) -> Specification:
        """The simulated run of a setting. Raises UserError if it is impossible."""
        slow = tuple(text for text in self.slow if int(text.partition(":")[0]) < setting.workers)
        cluster = Simulated(profile=device.name, slow=() if setting.is_single else slow)
        inside = link_inside(device.profile, "")
        link = (network or self.network).reached(self.per_host, stalls=bool(device.profile.gpu))
        return replace(
            self.alone.specification,
            strategy=setting.strategy,
            workers=setting.workers,
            batch_size=setting.batch_size,
            partition=Iid() if setting.is_single else self.base.partition,
            cluster=in_hosts(cluster, setting.workers, self.per_host, inside, link),
        )


@dataclass(frozen=True, kw_only=True)
class Device:
    """What each worker computes with."""

    name: str
    """as ``--cluster.profile`` takes it"""
    profile: DeviceProfile


def usual_batch_size(task: Task, name: str, workers: int) -> int:
    """That of the task's loader or recipe, or else the default."""
    of_loader = task.loader.each[0].batch_size if task.loader else None
    return of_loader or Specification(task=name, workers=workers).batch_size


def digest_of(fingerprint: Fingerprint) -> str:
    """What two runs share if they have the same options, code and data, wherever their profile is."""
    source = fingerprint.source
    options = fingerprint.specification.to_json()
    del options["cluster"]["profile"]
    observed = source["behaviour"] | source["options"]
    if fingerprint.code:
        observed["the code"] = {"digest": fingerprint.code}
    observed["the division"] = {"digest": source["division"]}
    return identity(options | roughly(observed), source)
