"""Advice for a model that is not trained here: the planner knows the step."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from manyhands.advice.between_hosts import TOO_SHORT, about_offloading
from manyhands.advice.commands import option_words, training_arguments
from manyhands.advice.comparison import WHOLE_TRAINING, Alternative, Comparison, Kind
from manyhands.advice.options import USUAL_INTERVALS, AdviceOptions
from manyhands.advice.plan import commands
from manyhands.advice.plan.alternatives import in_turns
from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.machines import Machines, memory_for_tensors
from manyhands.advice.plan.methods import choices_of_auto
from manyhands.advice.plan.model import PlannedModel
from manyhands.advice.plan.search import TIGHT, PredictedPlan, advisable, plain_ddp
from manyhands.advice.plan.unlike import balanced, on_gpus
from manyhands.advice.plan.ways import Way, Ways, ways_of
from manyhands.advice.resources import Resources, blank_content
from manyhands.advice.settings import Setting
from manyhands.clusters.simulated.profile import DeviceProfile
from manyhands.optim.optimizers import AdamW
from manyhands.own_loop.checks import read_strategy
from manyhands.report import numbers
from manyhands.strategies import AllReduce, Single, Strategy
from manyhands.studies.networks import link_inside
from manyhands.updates.quantisation import E3M0
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.system import shell

USUAL_GPU = "a100"
SAMPLES = 8
"""for each GPU in a step, by default, as in ``manyhands plan``"""
NOTICEABLE = 1.1
"""how many times as long DDP must take with gradients in float32, so that a hook for 16 bits is worth it"""


def advise_model(
    model: PlannedModel, options: AdviceOptions, resources: Resources, strategies: Sequence[Strategy]
) -> Json:
    """The content of ``advice.json``. Raises UserError if nothing fits, or if a strategy cannot run in a script."""
    for strategy in strategies:
        read_strategy(strategy, "steps")
    job = _job(model, options, resources)
    steps = options.tokens / job.tokens_per_step if options.tokens else options.steps
    inexact = [strategy for strategy in strategies if strategy not in (Single(), AllReduce())]
    ways = _usable_ways(job, inexact, steps and steps * job.tokens_per_step)
    variants = [ways, *_with_shares(ways)]
    comparison = Comparison(
        alternatives=_alternatives(variants, job),
        network=resources.network,
        per_host=resources.in_host,
        at=lambda bandwidth: _alternatives([variant.at(round(8 * bandwidth)) for variant in variants], job),
        work=WHOLE_TRAINING if steps else "per step",
        length=steps,
        why_missing=_why_missing(ways.job.machines),
    )
    details = [] if resources.device else [f"These times are for the {USUAL_GPU}: name your GPU with --gpu."]
    warnings = list(_about_memory(comparison.choice.usage, resources.in_host))
    if ways.job.machines.size < job.machines.size:
        comparison = replace(comparison, why_missing=f"the model fits only on the {ways.job.machines.profile.name}")
    elif job.machines.hosts > 1:
        details += _about_local(ways)
    if not comparison.choice.usage["weights"]:
        details[:0] = _about_shares(comparison.alternatives, job.machines)
    content = blank_content(model.name, "model", resources.network, job.machines.profile)
    content |= comparison.to_json(details, warnings)
    gpus = numbers.listed([host.profile.name for host in job.machines.unlike_hosts or [job.machines]])
    batch = numbers.count(job.batch, "sample") + (f" of {model.tokens:,} tokens" if model.tokens else "")
    content["steps"] = steps
    content["conditions"] = {
        "GPUs": f"{gpus}, {resources.in_host} in each of {numbers.count(resources.hosts, 'host')}",
        "total batch": batch,
        "trained": f"LoRA, {model.lora}" if model.lora else f"{model.trained:,.0f} weights",
        "software": f"{job.software.weights} weights, {job.software.kernels} kernels",
    }
    content["basis"] = f"Times are predicted for {gpus} and a total batch of {batch}."
    content["notes"] = [
        "The predicted cost of 4-bit compression is unchecked."
        if isinstance(comparison.choice.setting.strategy.compression, E3M0)
        else "manyhands plan shows all layouts, with their memory.",
    ]
    if job.software.kernels == "fused":
        content["notes"].insert(0, "If your script has no fused kernels, ask again with --kernels eager.")
    return content


def _job(model: PlannedModel, options: AdviceOptions, resources: Resources) -> TrainingJob:
    profile = resources.device.profile if resources.device else DeviceProfile.load(USUAL_GPU)
    machines = Machines(
        profile=profile,
        memory=memory_for_tensors(profile, ""),
        size=resources.size,
        per_host=resources.in_host,
        inside=link_inside(profile, ""),
        network=resources.network,
        slow=resources.slow_factors(),
    )
    batch = options.batch or max(options.batch_size, default=SAMPLES) * machines.size
    software = {"weights": options.weights, "kernels": "eager" if options.is_eager else None}
    stated = {name: value for name, value in software.items() if value}
    optimizer, intervals = options.optimizer or model.optimizer or AdamW(), options.intervals or USUAL_INTERVALS
    return on_gpus(TrainingJob(model, machines, batch, optimizer, stated, intervals=intervals), resources.profiles)


def _usable_ways(job: TrainingJob, strategies: Sequence[Strategy], tokens: float | None) -> Ways:
    """The ways for which there are settings. There are none for tensor or pipeline parallelism with adapters."""
    usable = replace(job, may_divide=job.model.is_task or not job.model.has_adapters)
    try:
        return ways_of(usable, strategies=strategies, tokens=tokens)
    except UserError:
        if hosts := job.machines.unlike_hosts:
            return _usable_ways(replace(job, machines=max(hosts, key=lambda host: host.memory)), strategies, tokens)
        could_split = not usable.may_divide and job.machines.hosts == 1 and job.batch % job.machines.size == 0
        if could_split and (plan := in_turns(job)).fits:
            return Ways(job, [plan], tokens=tokens)
        raise


def _with_shares(ways: Ways) -> Iterator[Ways]:
    """DDP and the strategies with shares that balance unlike machines, if a GPU can hold the whole model."""
    if (job := balanced(ways.job)) and (ddp := plain_ddp(job, {})) and ddp.fits:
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


def _why_missing(machines: Machines) -> str:
    if machines.size == 1:
        return "there is only one GPU"
    return f"the model does not fit on one {'host' if machines.hosts > 1 and machines.per_host > 1 else 'GPU'}"


def _about_local(ways: Ways) -> list[str]:
    """Why there is no way with little communication, or what it assumes."""
    if not ways.local and ways.strategies:
        return [f"{numbers.listed(list(map(str, ways.strategies)))} cannot run here: manyhands plan says more."]
    if not ways.local:
        with suppress(UserError):
            if not choices_of_auto(ways.job, ways.steps):
                return [TOO_SHORT]
        return ["Neither streaming SGD nor DiLoCo fits here: manyhands plan says more."]
    if ways.local.choice and not ways.tokens:
        return ["Give --steps or --tokens, so that the period suits your training."]
    if ways.local.steps and not (ways.local.steps.outside or ways.tokens):
        return ["This assumes pretraining. If you fine-tune, give --steps or --tokens."]
    return []


def _alternatives(variants: Sequence[Ways], asked: TrainingJob) -> list[Alternative]:
    """The fastest way of each kind. The variants differ in the shares of the machines."""
    first = variants[0]
    by_kind: dict[Kind, list[Way | None]] = {
        "alone": [first.alone],
        "exact": [ways.exact for ways in variants],
        "local": [ways.local for ways in variants],
    }
    if first.exact.job.machines.size == 1:
        by_kind = {"alone": [first.exact]}
    return [
        _alternative(kind, min(filter(None, ways), key=lambda way: way.seconds).simplified, asked, first.steps)
        for kind, ways in by_kind.items()
        if any(ways)
    ]


def _alternative(kind: Kind, way: Way, asked: TrainingJob, steps: float | None) -> Alternative:
    machines, layout = way.job.machines, way.plan.layout
    noun = "GPU" if machines.profile.gpu else "worker"
    strategy = way.strategy or commands.strategy_of(layout)
    setting = Setting(strategy, machines.size, way.job.batch // machines.size, is_from_rule=bool(way.choice))
    if machines.size == 1:
        setting, label, phrase = replace(setting, strategy=Single()), f"one {noun}", f"one {noun}"
    elif kind == "alone":
        label, phrase = f"one host, {layout.name}", "one host"
    elif way.plan.takes_turns:
        label, phrase = "layers in turn", f'device_map="auto" on {machines.size:,} {noun}s'
    elif kind == "exact":
        label, phrase = layout.name, f"{layout.name} on {machines.size:,} {noun}s"
    else:
        label, phrase = setting.label, f"{setting.method} on {machines.hosts:,} hosts"
    if kind == "alone" and asked.machines.unlike_hosts:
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
    if commands.torchtitan_settings(job, layout) or commands.train_command(job, layout):
        return usage | {"setup": ["use torchtitan or manyhands train"], "plan": _plan_command(way)}
    return usage | {"setup": [f"divide the model yourself, because manyhands has no settings for {layout.name} here"]}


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


def _plan_command(way: Way) -> str:
    """The command that prints the settings of a layout."""
    job, machines = way.job, way.job.machines
    options = {
        "model": job.model.name,
        "gpu": machines.profile.name if machines.profile.gpu else "nominal",
        "hosts": machines.hosts,
        "per-host": machines.per_host,
        "network": machines.network.name,
        "batch": job.batch,
        "context": None if job.model.is_task else job.model.tokens,
        "lora": job.model.lora,
        "optimizer": None if job.optimizer in (job.model.optimizer, AdamW()) else job.optimizer,
        **job.stated,
        "layout": way.plan.layout,
    }
    return shell.join(["manyhands", "plan", *option_words(options)])


def _is_plain_ddp(way: Way) -> bool:
    """Whether it is DDP, and about as fast without a hook that rounds the gradients."""
    layout = way.plan.layout
    if layout.sharded or layout.tensor * layout.pipeline > 1:
        return False
    return PredictedPlan.of(replace(way.job, rounds_gradients=False), layout).seconds <= NOTICEABLE * way.seconds
