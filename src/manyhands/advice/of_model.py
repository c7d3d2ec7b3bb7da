"""The answer of ``advise --model`` and ``plan``, for a model that is not trained here: the planner knows the step."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from manyhands.advice.between_hosts import TOO_SHORT, about_offloading
from manyhands.advice.commands import training_arguments
from manyhands.advice.comparison import WHOLE_TRAINING, Alternative, Comparison, Kind
from manyhands.advice.options import USUAL_INTERVALS, AdviceOptions
from manyhands.advice.plan import commands
from manyhands.advice.plan.alternatives import in_turns
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.machines import Machines, memory_for_tensors
from manyhands.advice.plan.methods import choices_of_auto
from manyhands.advice.plan.model import PlannedModel
from manyhands.advice.plan.search import TIGHT, PredictedPlan, SearchResult, advisable, plain_ddp
from manyhands.advice.plan.unlike import balanced, on_gpus
from manyhands.advice.plan.ways import Way, Ways, is_long, ways_of
from manyhands.advice.resources import Resources, blank_content
from manyhands.advice.searching.settings import Setting
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.optim.optimizers import AdamW, Optimizer
from manyhands.report import numbers
from manyhands.scripts.distribute.start.checks import read_strategy
from manyhands.strategies import AllReduce, Single, Strategy
from manyhands.studies.networks import link_inside
from manyhands.trainer.options.networks import NetworkKind
from manyhands.updates.quantisation import E3M0
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

USUAL_GPU = "a100"
SAMPLES = 8
"""for each GPU in a step, by default"""
GLOO = "through Gloo and the host's memory, so the predicted time holds only for frameworks that use NCCL"
NOTICEABLE = 1.1
"""how many times as long DDP must take with gradients in float32, so that a hook for 16 bits is worth it"""


def advise_model(
    model: PlannedModel, options: AdviceOptions, resources: Resources, strategies: Sequence[Strategy]
) -> Json:
    """The content of ``advice.json``. Raises UserError if nothing fits, or if a strategy cannot run in a script."""
    for strategy in strategies:
        read_strategy(strategy, "steps")
    software = {"weights": options.weights, "kernels": "eager" if options.is_eager else None}
    batch = options.batch or max(options.batch_size, default=0) * resources.size
    job = job_on(model, resources, batch=batch, optimizer=options.optimizer, software=software)
    job = replace(job, intervals=options.intervals or USUAL_INTERVALS)
    tokens = options.steps * job.tokens_per_step if options.steps else options.tokens
    content = ModelAnswer.search(job, strategies, tokens).to_json()
    if not resources.device:
        content["details"].append(f"These times are for the {USUAL_GPU}: name your GPU with --gpu.")
    content["notes"].append("manyhands plan shows all layouts, with their memory.")
    return content


def job_on(
    model: PlannedModel,
    resources: Resources,
    *,
    batch: int | None,
    optimizer: Optimizer | None,
    software: Mapping[str, Any],
    memory: str = "",
    inside: str = "",
    sites: int = 1,
    uplink: NetworkKind | None = None,
) -> TrainingJob:
    """The job that the user's options describe. Those that are empty get their defaults."""
    profile = resources.device.profile if resources.device else DeviceProfile.load(USUAL_GPU)
    machines = Machines(
        profile=profile,
        memory=memory_for_tensors(profile, memory),
        size=resources.size,
        per_host=resources.in_host,
        inside=link_inside(profile, inside),
        network=resources.network,
        sites=sites,
        uplink=uplink,
        slow=resources.slow_factors(),
    )
    stated = {name: value for name, value in software.items() if value}
    job = TrainingJob(
        model, machines, batch or SAMPLES * machines.size, optimizer or model.optimizer or AdamW(), stated
    )
    return on_gpus(job, resources.profiles, memory)


@dataclass(frozen=True)
class ModelAnswer:
    """The ways to train a job, and the one to recommend."""

    job: TrainingJob
    variants: Sequence[Ways]
    """The first has equal shares of the batch. A second one balances unlike machines."""

    @classmethod
    def search(
        cls, job: TrainingJob, strategies: Sequence[Strategy], tokens: float | None, ranking: SearchResult | None = None
    ) -> "ModelAnswer":
        """``strategies``: in place of ``auto``. ``ranking``: of the job's layouts. Raises UserError if nothing fits."""
        inexact = [strategy for strategy in strategies if strategy not in (Single(), AllReduce())]
        ways = replace(
            _usable_ways(job, ranking),
            strategies=inexact,
            tokens=tokens,
            is_only_exact=bool(strategies) and not inexact,
        )
        return cls(job, [ways, *_with_shares(ways)])

    @classmethod
    def of_plan(cls, job: TrainingJob, plan: PredictedPlan, tokens: float | None) -> "ModelAnswer":
        """The answer for a layout that the user has chosen, even if it does not fit."""
        return cls(job, [Ways(job, [plan], tokens=tokens, is_only_exact=True, is_fixed=True)])

    @cached_property
    def ways(self) -> dict[Kind, Way]:
        return _fastest_of_kinds(self.variants)

    def to_json(self, *, has_chart: bool = True) -> Json:
        """The content of ``advice.json``. The chart by bandwidth takes most of the time."""
        job, machines, first = self.job, self.job.machines, self.variants[0]
        network, fits = machines.uplink or machines.network, first.plans[0].fits
        comparison = Comparison(
            alternatives=self._alternatives(self.ways),
            network=network,
            per_host=machines.per_host,
            per_site=machines.per_machine if machines.uplink else None,
            at=self._at if has_chart and fits else None,
            work=WHOLE_TRAINING if first.steps else "per step",
            length=first.steps,
            why_missing=_why_missing(machines, first.job.machines),
        )
        choice = comparison.choice
        details = [] if choice.usage["weights"] else _about_shares(comparison.alternatives, machines)
        warnings = list(_about_memory(choice.usage, machines.per_host)) if fits else []
        content = blank_content(job.model.name, "model", network, machines.profile)
        content |= comparison.to_json([*details, *_about_local(first)], warnings)
        if first.is_fixed:
            content["sentence"] = content["recommendation"]["sentence"] = _about_plan(first.exact)
        gpus = numbers.listed([host.profile.name for host in machines.unlike_hosts or [machines]])
        batch = numbers.count(job.batch, "sample") + (f" of {job.model.tokens:,} tokens" if job.model.tokens else "")
        return content | {
            "steps": first.steps,
            "conditions": {
                "GPUs": f"{gpus}, {machines.per_host} in each of {numbers.count(machines.hosts, 'host')}",
                "total batch": batch,
                "trained": f"LoRA, {job.model.lora}" if job.model.lora else f"{job.model.trained:,.0f} weights",
                "software": f"{job.software.weights} weights, {job.software.kernels} kernels",
            },
            "basis": f"Times are predicted for {gpus} and a total batch of {batch}.",
            "notes": list(self._notes(choice, has_chart=bool(content["by_bandwidth"]))),
        }

    def _at(self, bandwidth: float) -> list[Alternative]:
        return self._alternatives(_fastest_of_kinds([ways.at(round(8 * bandwidth)) for ways in self.variants]))

    def _alternatives(self, ways: Mapping[Kind, Way]) -> list[Alternative]:
        return [_alternative(kind, way, self.job.machines, self.variants[0].steps) for kind, way in ways.items()]

    def _notes(self, choice: Alternative, *, has_chart: bool) -> Iterator[str]:
        if self.job.software.kernels == "fused":
            yield "If your script has no fused kernels, ask again with --kernels eager."
        if isinstance(choice.setting.strategy.compression, E3M0):
            yield "The predicted cost of 4-bit compression is unchecked."
        if has_chart and any(is_long(plan.layout) for plan in self.variants[0].plans):
            yield "At other bandwidths than yours, the time of a long pipeline is a lower bound."


def _usable_ways(job: TrainingJob, ranking: SearchResult | None) -> Ways:
    """The ways for which there are settings, if any fits. There are none for a divided model with adapters."""
    may_divide = job.model.is_task or not job.model.has_adapters
    try:
        return ways_of(job, ranking) if may_divide else ways_of(replace(job, may_divide=False))
    except UserError:
        if hosts := job.machines.unlike_hosts:
            return _usable_ways(replace(job, machines=max(hosts, key=lambda host: host.memory)), None)
        if may_divide:
            raise
    if job.machines.hosts == 1 and job.batch % job.machines.size == 0 and (plan := in_turns(job)).fits:
        return Ways(job, [plan])
    return ways_of(job, ranking)


def _with_shares(ways: Ways) -> Iterator[Ways]:
    """DDP and the strategies with shares that balance unlike machines, if a GPU can hold the whole model."""
    if (job := balanced(ways.job)) and (ddp := plain_ddp(job)) and ddp.fits:
        yield replace(ways, job=job, plans=[advisable(job, [ddp])], parts=())


def _about_shares(alternatives: Sequence[Alternative], machines: Machines) -> list[str]:
    """What the ways on unlike machines assume."""
    shares = next(filter(None, (alternative.usage["weights"] for alternative in alternatives)), None)
    if not shares:
        return []
    sentence = f"The table balances the GPUs with {_as_weights(shares)}."
    if any(host.memory > machines.memory for host in machines.unlike_hosts):
        sentence += " All use the settings that fit the smallest one."
    return [sentence]


def _as_weights(shares: Sequence[int]) -> str:
    return numbers.listed([f"weight={share}" for share in shares])


def _about_memory(usage: Json, per_host: int) -> Iterator[str]:
    if usage["fullness"] > TIGHT:
        yield f"This fills {numbers.percent(usage['fullness'], 0)} of a GPU's memory, so it may run out."
    if usage["offload"]:
        yield about_offloading(usage["offload"] * per_host)


def _about_plan(way: Way) -> str:
    """The sentence about a layout that the user has chosen."""
    plan, machines = way.plan, way.job.machines
    seconds, low, high = map(numbers.duration, way.timing.step)
    step = f"{seconds} per step ({low} to {high})"
    if not plan.fits:
        sizes = f"{numbers.size(plan.needs)} of {numbers.size(machines.memory)}"
        return f"This layout, {way.name}, does not fit: it needs {sizes}, and would take {step}."
    return f"This layout, {way.name}, takes {step}."


def _why_missing(asked: Machines, used: Machines) -> str:
    if used.size < asked.size:
        return f"the model fits only on the {used.profile.name}"
    if used.size == 1:
        return "there is only one GPU"
    return f"the model does not fit on one {used.machine if used.per_machine > 1 else 'GPU'}"


def _about_local(ways: Ways) -> list[str]:
    """Why there is no way with little communication, or what it assumes."""
    if ways.is_only_exact or ways.job.machines.hosts == 1:
        return []
    if not ways.local and ways.strategies:
        return [f"{numbers.listed(list(map(str, ways.strategies)))} cannot run here."]
    if not ways.local:
        with suppress(UserError):
            if not choices_of_auto(ways.job, ways.steps):
                return [TOO_SHORT]
        return ["Neither streaming SGD nor DiLoCo fits here."]
    if ways.local.choice and not ways.tokens:
        return ["Give --steps or --tokens, so that the period suits your training."]
    if ways.local.steps and not (ways.local.steps.outside or ways.tokens):
        return ["This assumes pretraining. If you fine-tune, give --steps or --tokens."]
    return []


def _fastest_of_kinds(variants: Sequence[Ways]) -> dict[Kind, Way]:
    """The fastest way of each kind. The variants differ in the shares of the machines."""
    first = variants[0]
    by_kind: dict[Kind, list[Way | None]] = {
        "alone": [first.alone],
        "exact": [ways.exact for ways in variants],
        "local": [ways.local for ways in variants],
    }
    if first.exact.job.machines.size == 1:
        by_kind = {"alone": [first.exact]}
    fastest = {
        kind: min(filter(None, ways), key=lambda way: way.seconds) for kind, ways in by_kind.items() if any(ways)
    }
    return {kind: way if first.is_fixed else way.simplified for kind, way in fastest.items()}


def _alternative(kind: Kind, way: Way, asked: Machines, steps: float | None) -> Alternative:
    machines, layout = way.job.machines, way.plan.layout
    noun = "GPU" if machines.profile.gpu else "worker"
    strategy = way.strategy or commands.strategy_of(layout)
    setting = Setting(strategy, machines.size, way.job.batch // machines.size, is_from_rule=bool(way.choice))
    if machines.size == 1:
        setting, label, phrase = replace(setting, strategy=Single()), f"one {noun}", f"one {noun}"
    elif kind == "alone":
        label, phrase = f"one {asked.machine}, {layout.name}", f"one {asked.machine}"
    elif way.plan.takes_turns:
        label, phrase = way.name, f'device_map="auto" on {machines.size:,} {noun}s'
    elif kind == "exact":
        label, phrase = layout.name, f"{layout.name} on {machines.size:,} {noun}s"
    else:
        label, phrase = setting.label, f"{setting.method} on {way.workers:,} {asked.machine}s"
    if kind == "alone" and asked.unlike_hosts:
        phrase = f"one {machines.profile.name}" if machines.size == 1 else f"one host with {machines.profile.name}"
    return Alternative(
        kind=kind,
        setting=setting,
        label=label,
        label_has_size=label == layout.name and layout.tensor * layout.pipeline > 1,
        phrase=phrase,
        step=way.timing.step,
        extra_steps=way.steps,
        ranks_per_worker=way.ranks_per_worker,
        usage=_usage(way, steps),
    )


def _usage(way: Way, steps: float | None) -> Json:
    """The lines that run a way. `manyhands.distribute` has no ZeRO, and sends gradients as the model stores them."""
    job, layout = way.job, way.plan.layout
    usage: Json = {
        "layout": str(layout),
        "memory": round(way.plan.needs),
        "fullness": way.plan.needs / job.machines.memory,
        "offload": round(way.plan.offloaded),
        "weights": list(job.shares) or None,
        "distribute": None,
        "trainer": None,
    }
    if not way.plan.fits:
        return usage
    if not (way.strategy or job.shares or way.plan.takes_turns):
        usage |= _in_train(way)
    if job.machines.size == 1:
        return usage | _script_settings(way, steps)
    if way.plan.takes_turns:
        settings = _script_settings(way, steps)
        return usage | settings | {"setup": ['use one process and device_map="auto"', *settings["setup"]]}
    if way.strategy or _is_plain_ddp(way):
        if layout.sharded and (job.software.weights == "nf4" or job.shares):  # Trainer cannot shard then
            setup = [*_shares(job), *commands.remarks_for(job, layout, way.ranks_per_worker)]
            return usage | {"distribute": way.calls(steps)["distribute"], "setup": setup}
        return usage | way.calls(steps) | _script_settings(way, steps)
    if launch := commands.accelerate_settings(job, layout):
        in_launch = "gradient_checkpointing" if layout.sharded == 3 else ""  # Trainer refuses it in both places
        flags = [flag for flag in commands.trainer_flags(job, layout) if flag != in_launch]
        arguments = training_arguments(layout.micro_batch, layout.accumulate(job.batch), steps, flags)
        return usage | arguments | {"setup": launch.remarks, "launch": launch.words}
    if torchtitan := commands.torchtitan_settings(job, layout):
        return usage | {"torchtitan": torchtitan.words, "torchtitan_remarks": torchtitan.remarks}
    if usage["train"]:
        return usage
    return usage | {"setup": [f"divide the model yourself, because manyhands has no settings for {layout.name} here"]}


def _in_train(way: Way) -> Json:
    """The command of ``manyhands train``, and where that differs from the plan."""
    job, layout = way.job, way.plan.layout
    if not (command := commands.train_command(job, layout)):
        return {"train": None}
    own, remarks = PredictedPlan.of(job.in_train, layout), []
    if not job.model.is_task:
        remarks.append("give it your data")
    if commands.uses_gloo(job, layout):
        remarks.append(f"it sends a pipeline's messages {GLOO}")
    elif own.seconds != way.seconds:
        remarks.append(f"it takes {numbers.duration(own.seconds)} per step")
    if own.needs != way.plan.needs:
        risk = ", and may run out of memory" if own.needs > TIGHT * job.machines.memory else ""
        remarks.append(f"it needs {numbers.size(own.needs)}{risk}")
    return {"train": command, "train_remarks": remarks}


def _script_settings(way: Way, steps: float | None) -> Json:
    job, layout = way.job, way.plan.layout
    flags = commands.trainer_flags(job, layout)
    return training_arguments(layout.micro_batch, layout.accumulate(job.batch), steps, flags) | {
        "setup": [*_shares(job), *commands.remarks_beyond_arguments(job, layout)],
        "shard": bool(layout.sharded),
    }


def _shares(job: TrainingJob) -> list[str]:
    if not job.shares:
        return []
    weights = _as_weights(job.shares)
    return [f"give the {'hosts' if job.machines.hosts > 1 else 'ranks'} {weights}, which are their samples per GPU"]


def _is_plain_ddp(way: Way) -> bool:
    """Whether it is DDP, and about as fast without a hook that rounds the gradients."""
    layout = way.plan.layout
    if layout.sharded or layout.tensor * layout.pipeline > 1:
        return False
    return PredictedPlan.of(replace(way.job, rounds_gradients=False), layout).seconds <= NOTICEABLE * way.seconds
