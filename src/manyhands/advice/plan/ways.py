"""Three ways to train a job: on one machine, exactly on several, or with few exchanges."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf

from manyhands.advice.between_hosts import AutoChoice, is_coded_in_ddp
from manyhands.advice.commands import script_lines
from manyhands.advice.evidence import ExtraSteps, extra_steps
from manyhands.advice.plan.alternatives import SmallerCluster, on_fewer_gpus, what_would_fit
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.methods import among_machines, choices_of_auto
from manyhands.advice.plan.search import TIGHT, PredictedPlan, SearchResult, advisable, fastest, search, simplest, tuned
from manyhands.advice.plan.step import StepModel, StepTime
from manyhands.advice.plan.uncertainty import range_of
from manyhands.advice.timing import Range, Timing, most_promising
from manyhands.strategies import Strategy
from manyhands.strategies.auto import AUTO
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

SHORT, SHORT_INTERLEAVED = 16, 7
"""most stages of a pipeline that is simulated again for another bandwidth; longer ones would take too long"""


@dataclass(frozen=True, eq=False)
class Way:
    """A plan for the machines of ``job``, which may be a part of the cluster. Times are for a step of the whole batch.

    With a ``strategy``, each machine is one of its workers. The plan's stage of ZeRO then applies within a worker.
    """

    job: TrainingJob
    plan: PredictedPlan
    strategy: Strategy | None = None
    steps: ExtraSteps | None = None
    """how many times the steps of an exact way the strategy needs"""
    choice: AutoChoice | None = None
    """if the strategy is from the rule of ``auto``"""

    def calls(self, steps: float | None) -> Json:
        """The lines that run its strategy, or else DDP, for a training of so many steps."""
        return script_lines(
            AUTO if self.choice and self.choice.is_auto else str(self.strategy or "all-reduce"),
            self.ranks_per_worker if self.ranks_per_worker > 1 else None,
            steps=steps,
            intervals=self.job.intervals,
            offload=bool(self.plan.offloaded),
            shard=bool(self.plan.layout.sharded),
            is_weighted=bool(self.job.shares),
        )

    @property
    def ranks_per_worker(self) -> int:
        return self.job.machines.per_machine if self.strategy else 1

    @property
    def workers(self) -> int:
        return self.job.machines.size // self.ranks_per_worker

    @property
    def name(self) -> str:
        """In the field's words, such as ``DDP`` or ``diloco×2 + FSDP×4``."""
        if self.plan.takes_turns:
            return "layers in turn"
        if not self.strategy:
            return self.plan.layout.name
        if self.choice and self.strategy.name == "all-reduce":
            return "compressed DDP"
        if self.ranks_per_worker == 1:
            return self.strategy.name
        return f"{self.strategy.name}×{self.workers} + {self.plan.layout.name}×{self.ranks_per_worker}"

    @property
    def seconds(self) -> float:
        return self.plan.seconds

    @cached_property
    def simplified(self) -> "Way":
        """With DDP or FSDP in place of an exact layout that is hardly faster; see `simplest`."""
        return self if self.strategy or self.job.shares else replace(self, plan=simplest(self.job, self.plan))

    @cached_property
    def timing(self) -> Timing:
        return Timing(step=Range(self.seconds, *range_of(self.job, self.plan)), extra_steps=self.steps)


@dataclass(frozen=True, eq=False)
class Ways:
    """The best way of each kind. A machine is a site if there are several, or else a host, or else a GPU."""

    job: TrainingJob
    plans: Sequence[PredictedPlan]
    """exact ones for the whole cluster. The first is advised, and the others may be faster on other links"""
    parts: Sequence[SmallerCluster] = ()
    strategies: Sequence[Strategy] = ()
    """that may run between the machines; default: the choice of ``auto``"""
    tokens: float | None = None
    """of the whole training, if known"""
    is_only_exact: bool = False
    is_fixed: bool = False
    """whether the user has chosen the one plan, so that nothing may replace it"""

    @property
    def steps(self) -> float | None:
        return self.tokens and self.tokens / self.job.tokens_per_step

    @cached_property
    def alone(self) -> Way | None:
        """The fastest way within one machine; None if the model does not fit there, or if there is only one GPU."""
        within = [Way(*part) for part in self.parts if not self._spans_machines(part)]
        return min(within, key=lambda way: way.seconds, default=None)

    @cached_property
    def exact(self) -> Way:
        """The fastest way on several machines that takes the same steps. It may leave some machines out."""
        on_some = [Way(*part) for part in self.parts if self._spans_machines(part)]
        return min([Way(self.job, self.plans[0]), *on_some], key=lambda way: way.seconds)

    @cached_property
    def local(self) -> Way | None:
        """The strategy that is fastest with its likely extra steps; None on one host, or if a host is too small."""
        return most_promising({way: way.timing for way in self._with_strategies()})

    def at(self, bits_per_second: int) -> "Ways":
        """The ways with another rate of the outermost links. There, the time of a long pipeline is a lower bound."""
        if bits_per_second == self.job.machines.outer_rate:
            return self
        parts = []
        for part in self.parts:
            if self._spans_machines(part):
                part_job = replace(part.job, machines=part.job.machines.at_rate(bits_per_second))
                parts.append(SmallerCluster(part_job, _fastest_like(part_job, [part.plan])))
            else:
                parts.append(part)
        job = replace(self.job, machines=self.job.machines.at_rate(bits_per_second))
        plan = _quick_plan(job, self.plans[0]) if self.is_fixed else _fastest_like(job, self.plans)
        return replace(self, job=job, plans=[plan], parts=parts)

    def _spans_machines(self, part: SmallerCluster) -> bool:
        return part.job.machines.size > self.job.machines.per_machine

    def _with_strategies(self) -> Iterator[Way]:
        """Each strategy that can run."""
        if self.is_only_exact or self.job.machines.hosts == 1:
            return
        for strategy in self.strategies:
            with suppress(UserError):
                yield Way(self.job, among_machines(self.job, strategy), strategy, self._published_steps(strategy))
        if not self.strategies and (way := self._way_of_auto()):
            yield way

    def _way_of_auto(self) -> Way | None:
        """The first choice of ``auto`` for which a machine has room."""
        try:
            choices = choices_of_auto(self.job, self.steps)
        except UserError:
            return None
        for choice in choices:
            steps = choice.extra_steps(self._published_steps(choice.strategy))
            with suppress(UserError):
                plan = among_machines(self.job, choice.strategy)
                if not (plan.layout.sharded and is_coded_in_ddp(choice.strategy)):  # see `allows_eden`
                    return Way(self.job, plan, choice.strategy, steps, choice)
        return None

    def _published_steps(self, strategy: Strategy) -> ExtraSteps:
        job = self.job
        return extra_steps(
            strategy,
            workers=job.machines.size // job.machines.per_machine,
            parameters=job.model.parameters,
            pretrains_language=job.pretrains_language,
            optimizer=job.optimizer.name,
            tokens=self.tokens,
        )


def ways_of(job: TrainingJob, ranking: SearchResult | None = None) -> Ways:
    """Search the ways to train a job. Raises UserError if the model fits into no layout.

    ``ranking``: of the job's layouts, if they have been searched.
    """
    plans = (ranking or search(job)).plans
    if not plans[0].fits:
        raise UserError(what_would_fit(job, plans))
    advised = advisable(job, plans)
    fitting = [advised, *(plan for plan in plans if plan.fits)]
    return Ways(job, fitting, on_fewer_gpus(job, advised.seconds))


def is_long(layout: ParallelLayout) -> bool:
    """Whether it has a pipeline that takes too long to simulate for every bandwidth."""
    return layout.pipeline > (SHORT_INTERLEAVED if layout.chunks > 1 else SHORT)


def _quick_plan(job: TrainingJob, plan: PredictedPlan) -> PredictedPlan:
    """A plan of a job with other links, for this job. The time of a long pipeline is a lower bound."""
    if not is_long(plan.layout):
        return PredictedPlan.of(job, plan.layout)
    compute = plan.time.compute
    waits = StepModel(job, plan.layout).least_seconds - compute
    return replace(plan, time=StepTime(compute, launch=0.0, tensor=0.0, pipeline=waits, data=0.0, stragglers=0.0))


def _fastest_like(job: TrainingJob, plans: Sequence[PredictedPlan]) -> PredictedPlan:
    """The fastest of some plans that were made for other links. It leaves room in the memory if the first one does.

    Without a pipeline, micro-batches and recomputation are chosen again.
    """
    if plans[0].needs <= (room := TIGHT * job.machines.memory):
        job = replace(job, machines=replace(job.machines, memory=room))
    flat = dict.fromkeys(plan.layout for plan in plans if plan.layout.pipeline == 1)
    pipelines = [plan for plan in plans if plan.layout.pipeline > 1 and plan.needs <= job.machines.memory]
    found = [plan for plan in (tuned(job, layout) for layout in flat) if plan.fits]
    found += [_quick_plan(job, plan) for plan in pipelines if is_long(plan.layout)]
    if short := [layout for plan in pipelines if not is_long(plan.layout) for layout in _orders(plan.layout)]:
        found.append(fastest(job, short, min((plan.seconds for plan in found), default=inf)))
    return min(found, key=lambda plan: plan.seconds)


def _orders(layout: ParallelLayout) -> Iterator[ParallelLayout]:
    yield layout
    if min(layout.data, layout.pipeline) > 1:
        yield replace(layout, outer="pipeline" if layout.outer == "data" else "data")
