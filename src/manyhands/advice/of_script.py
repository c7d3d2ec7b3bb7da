"""Advice from a measured step, such as the one that a script has recorded under `manyhands.distribute`.

The devices divide the total batch of that step, and keep the number of steps.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil, prod

from manyhands.advice.between_hosts import (
    TOO_SHORT,
    AutoChoice,
    HostWorkers,
    about_offloading,
    can_offload,
    working_bytes,
)
from manyhands.advice.commands import script_lines, training_arguments
from manyhands.advice.comparison import WHOLE_TRAINING, Alternative, Comparison, Kind
from manyhands.advice.evidence import FEWEST_PARAMETERS, ExtraSteps, extra_steps
from manyhands.advice.options import USUAL_INTERVALS, AdviceOptions
from manyhands.advice.plan.search import divisors
from manyhands.advice.resources import Resources, blank_content
from manyhands.advice.script import FEW_STEPS, Script
from manyhands.advice.script_devices import ScriptDevices
from manyhands.advice.searching.settings import Setting
from manyhands.advice.stand_in import StandInModel
from manyhands.advice.timing import Range, most_promising
from manyhands.clusters.simulated.hardware.gpus import UNCHECKED
from manyhands.nodes.layout import Layout
from manyhands.report import numbers
from manyhands.runs.pace import SLOW
from manyhands.scripts.distribute.start.checks import read_strategy
from manyhands.scripts.distribute.start.suitability import Usage, check_usage
from manyhands.scripts.distribute.steps.parts import cut_vector, layout_of_part
from manyhands.strategies import AllReduce, Single, Strategy
from manyhands.strategies.auto import AUTO
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.studies.networks import in_hosts, link_inside
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import NetworkKind
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import bytes_per_second, nanoseconds
from manyhands.utils.errors import UserError

STEP_ERROR, GLOO_ERROR = 1.05, 1.15
"""the least factor by which a measured step may be wrong, and the factor for the time that Gloo's messages add"""
SAME_BATCH = 1.1
"""rounding may make the total batch so many times as large, while the steps stay the same"""
LONGEST_UPDATE = 0.9
"""as a share of a step"""


def advise_script(script: Script, options: AdviceOptions, resources: Resources, strategies: Sequence[Strategy]) -> Json:
    """The content of ``advice.json``.

    Raises UserError if a strategy cannot run in a script, or if the step cannot tell the time on the named device.
    """
    for strategy in strategies:
        read_strategy(strategy, "steps")
    if script.ranks_per_worker not in (1, resources.in_host):
        raise UserError(
            f"the script had {script.ranks_per_worker} ranks in a worker, so it tells only about such hosts: use "
            f"--per-host {script.ranks_per_worker}, or run it without `ranks_per_worker`"
        )
    if options.batch_size and not script.batch_size:
        raise UserError("--batch-size needs the batch of the run: give distribute its `batch_size`, and run it again")
    model = _ScriptModel(script, options, resources)
    steps, (possible, refused) = model.steps, model.with_strategies(strategies, resources.network)

    def on(network: NetworkKind) -> list[Alternative]:
        alternatives = [model.alone]
        if resources.size > script.ranks_per_worker and model.has_room_for_ddp:
            alternatives.append(model.exact(resources.size, network))
        timed = possible
        if possible and network != resources.network:
            timed = model.with_strategies(list(possible) if strategies else (), network)[0]
        if local := most_promising(timed):
            alternatives.append(timed[local])
        return alternatives

    def at(bandwidth: float) -> list[Alternative]:
        return on(resources.network.at_rate(bandwidth))

    comparison = Comparison(
        alternatives=on(resources.network),
        network=resources.network,
        per_host=resources.in_host,
        at=at,
        work=WHOLE_TRAINING if steps else "for the samples of one of your steps",
        length=steps,
    )
    details = [TOO_SHORT] if resources.hosts > 1 and not (strategies or possible or refused) else []
    if resources.size > 1 and not model.has_room_for_ddp:
        comparison = replace(comparison, why_missing="the GPUs have no memory left for it")
        details.append(f"DDP does not fit: its buckets need {numbers.size(script.gradient_bytes)} more on each GPU.")
    if script.step["steps"] < FEW_STEPS:
        details.append(f"Only {numbers.count(script.step['steps'], 'step')} were timed, so this is uncertain.")
    if model.steps_factor(resources.size) < 1:
        details.append(
            "More ranks take fewer steps for the same samples, and may learn less. In a short training, that can "
            "cancel the whole gain, so compare the held-out loss."
        )
    elif resources.size > script.ranks_per_worker:
        details.append("This assumes that each device stays busy with its part of the batch.")
    warnings = list(model.about_pace())
    if offloaded := comparison.choice.usage.get("offload"):
        warnings.append(about_offloading(offloaded * resources.in_host))
    content = blank_content(script.name, "run", resources.network, model.profile)
    content |= comparison.to_json(details, warnings)
    content["basis"] = f"Times are predicted from your run, for {model.batch_in_words()}."
    content["steps"] = steps
    content["not_predicted"] = [{"strategy": str(strategy), "why": why} for strategy, why in refused.items()]
    if possible and not steps:
        content["notes"].append("Give your training's --steps, so that the period suits its length.")
    if possible and script.parameters >= FEWEST_PARAMETERS and not (options.pretraining or script.frozen):
        content["notes"].append("If your script pretrains a language model, add --pretraining.")
    content["notes"] += [*model.notes(), *(f"Skipped {strategy}: {why}." for strategy, why in refused.items())]
    return content


@dataclass(eq=False)
class _ScriptModel:
    """Predicts a script's steps on the user's cluster."""

    script: Script
    options: AdviceOptions
    resources: Resources

    def __post_init__(self) -> None:
        script, options, step = self.script, self.options, self.script.step
        self.steps = script.steps_for(options.tokens, options.context) if options.tokens else options.steps
        """of the whole training, with the script's total batch"""
        self._intervals = options.intervals or script.intervals or USUAL_INTERVALS
        self._devices = ScriptDevices(script, self.resources)
        self.profile = self._devices.profile
        self.has_room_for_ddp = script.is_sharded or script.gradient_bytes <= self._devices.free_memory
        self._whole = StandInModel.of_step(step, self.profile)
        self._noun = "GPU" if self.profile.gpu else "worker"
        self.inside = NetworkKind("", link_inside(self.profile, ""), "1us")

    def notes(self) -> Iterator[str]:
        step = self.script.step
        yield (
            f"A step took {numbers.duration(step['seconds'])} on {step.get('gpu', 'a CPU')}, without exchanges. "
            "The other times are predicted."
        )
        if trips := step.get("round_trips"):
            yield f"The times include the script's own round trips between the hosts, {trips:.3g} in each step."
        if self.resources.device and self._devices.scale.value != 1:
            yield f"The step was scaled to {self.profile.name} by the data sheets."
        elif "gpu" in step and not self._devices.ran_on:
            yield f"This GPU has no profile, so its links within a host are those of {self.profile.name}."

    def about_pace(self) -> Iterator[str]:
        """What the run has measured with several workers, and the shares that would balance unlike hosts."""
        if pace := self.script.pace:
            yield f"In this run, {pace.status()}."
        size, factors = self.resources.size, self._devices.factors
        unit, ranks = ("host", self.resources.in_host) if self.resources.hosts > 1 else ("rank", 1)
        rates = [1 / max(factors[first : first + ranks]) for first in range(0, size, ranks)]
        loads = [share / rate for share, rate in zip(self._devices.shares[::ranks], rates, strict=True)]
        if max(loads) >= SLOW * min(loads):
            weights = numbers.listed([f"weight={rate / sum(rates):.2g}" for rate in rates])
            yield (
                f"The others wait for {unit} {loads.index(max(loads))}. With {weights}, and these shares of the batch, "
                f"the {unit}s can be up to {sum(rates) / max(rates):.2f} times as fast as the fastest."
            )

    # ---- the batch

    def batch_in_words(self) -> str:
        """Return the batch that the predictions assume."""
        if self.options.batch_size:
            return f"a batch of {max(self.options.batch_size):,} on each rank"
        if total := self.script.total_batch:
            return f"its total batch of {numbers.count(total, 'sample')}"
        return "the same total batch"

    def _batch_size(self, devices: int) -> int:
        """The samples of each device in a step; 0 if the script has not told them."""
        return max(self.options.batch_size, default=ceil((self.script.total_batch or 0) / devices))

    def _growth(self, devices: int) -> float:
        """How many times the script's total batch so many devices take in a step."""
        total = self.script.total_batch
        return devices * self._batch_size(devices) / total if total else 1.0

    def steps_factor(self, devices: int) -> float:
        """How many times the script's steps so many devices take."""
        growth = self._growth(devices)
        return 1.0 if 1 <= growth <= SAME_BATCH else 1 / growth

    def _computing(self, devices: int) -> Range:
        """For how long the slowest of so many devices computes in a step. A part of the cluster is its fastest one."""
        script, step, scale = self.script, self.script.step, self._devices.scale
        factors = self._devices.factors
        if devices == self.resources.size:
            factors = [factor * share for factor, share in zip(factors, self._devices.shares, strict=True)]
        slowest = min(max(factors[first : first + devices]) for first in range(0, len(factors), devices))
        samples = self._growth(devices) * script.ranks / devices / script.share
        in_passes = 1 - min(step.get("update", 0.0) / step["seconds"], LONGEST_UPDATE)
        low, high = min(step["low"], step["seconds"] / STEP_ERROR), max(step["high"], step["seconds"] * STEP_ERROR)
        measured = Range(step["seconds"] * scale.value, low * scale.low, high * scale.high)
        return measured.times(slowest * (1 + in_passes * (samples - 1)))

    def _batch_settings(self, devices: int) -> Json:
        """What the script must change for so many devices."""
        script, size, factor = self.script, self._batch_size(devices), self.steps_factor(devices)
        if factor != 1:
            setup = (
                f"give each rank {numbers.count(size, 'sample')} in a step, and divide the steps by {1 / factor:.3g}"
            )
        elif devices == script.ranks:
            setup = "keep the batches and the steps"
        elif size:
            setup = f"keep the total batch and the steps: give each rank {numbers.count(size, 'sample')} in a step"
        else:
            setup = f"keep the total batch and the steps: divide the batch among {numbers.count(devices, 'rank')}"
        if not (script.accumulation and script.total_batch):
            return {"setup": [setup]}
        largest = ceil(script.total_batch / script.ranks / script.accumulation)
        in_pass = max(divisor for divisor in divisors(size) if divisor <= largest)
        return {"setup": [setup]} | training_arguments(in_pass, size // in_pass, self.steps and self.steps * factor)

    # ---- the three ways

    @cached_property
    def alone(self) -> Alternative:
        """One device, or one host of several if that is faster."""
        if (ranks := self.script.ranks_per_worker) > 1:
            return self._alternative(AllReduce(), ranks, 0.0, kind="alone", label="one host", phrase="one host")
        name = f"one {self._noun}"
        single = self._alternative(Single(), 1, 0.0, kind="alone", label=name, phrase=name)
        if self.resources.hosts == 1 or self.resources.in_host == 1 or not self.has_room_for_ddp:
            return single
        host = replace(
            self.exact(self.resources.in_host, self.inside), kind="alone", label="one host, DDP", phrase="one host"
        )
        return host if host.beats(single) else single

    def exact(self, devices: int, network: NetworkKind) -> Alternative:
        if self.script.ranks_per_worker > 1:
            workers = self._host_workers(network)
            seconds = workers.step_seconds + workers.predict(AllReduce(), self._equal_parts).seconds
        else:
            seconds = self._ddp_seconds(devices, network, self._computing(devices).value)
            seconds += self._round_trip_seconds(network)
        phrase = f"DDP on {devices:,} {self._noun}s"
        return self._alternative(AllReduce(), devices, seconds, kind="exact", label="DDP", phrase=phrase)

    def local(self, strategy: Strategy, network: NetworkKind, choice: AutoChoice | None) -> Alternative:
        """Each host is one worker of the strategy. Raises UserError if `distribute` refuses, or memory is short."""
        script, hosts, size, ranks = self.script, self.resources.hosts, self.resources.size, self.resources.in_host
        sizes = tuple(map(prod, script.step["shapes"]))
        check_usage(strategy, Usage(length="steps", ranks_per_worker=ranks, is_sharded=self._shards, sizes=sizes))
        workers = self._host_workers(network)
        parts = self._whole_layers if ranks > 1 and capabilities_of(strategy).needs_whole_layers else self._equal_parts
        waiting, kept = workers.predict(strategy, parts)
        working = working_bytes(strategy, script.parameters, ranks, is_sharded=self._shards)
        offloaded = kept if kept + working > self._room and can_offload(strategy) else 0
        if (added := kept + working - offloaded) > self._room:
            raise UserError(f"it needs {numbers.size(added)} more on each GPU, which do not fit")
        seconds = workers.step_seconds + waiting + workers.offload_seconds(strategy, offloaded)
        setting = Setting(strategy, size, self._batch_size(size), is_from_rule=bool(choice))
        phrase = f"{setting.method} on {hosts:,} hosts"
        alternative = self._alternative(strategy, size, seconds, kind="local", label=setting.label, phrase=phrase)
        lines = script_lines(
            AUTO if choice and choice.is_auto else str(strategy),
            ranks if ranks > 1 else None,
            steps=self._steps_of_all,
            intervals=self._intervals,
            offload=bool(offloaded),
            shard=self._shards,
        )
        usage = alternative.usage | lines | {"offload": offloaded, "shard": self._shards, "added_memory": round(added)}
        return replace(alternative, extra_steps=self._extra_steps(strategy, choice), usage=usage)

    def _extra_steps(self, strategy: Strategy, choice: AutoChoice | None) -> ExtraSteps:
        published = extra_steps(
            strategy,
            workers=self.resources.hosts,
            parameters=self.script.parameters + self.script.frozen,
            pretrains_language=self.options.pretraining and not self.script.frozen,
            optimizer=self.script.optimizer,
            tokens=self.options.tokens,
        )
        return choice.extra_steps(published) if choice else published

    def with_strategies(
        self, strategies: Sequence[Strategy], network: NetworkKind
    ) -> tuple[dict[Strategy, Alternative], dict[Strategy, str]]:
        """The strategies that can run between the hosts, and why the others cannot. Default: that of ``auto``."""
        possible, refused = dict[Strategy, Alternative](), dict[Strategy, str]()
        if self.resources.hosts == 1:
            return possible, refused
        if not strategies:
            return self._with_auto(network)
        for strategy in strategies:
            if strategy in (Single(), AllReduce()):
                continue
            try:
                possible[strategy] = self.local(strategy, network, None)
            except UserError as error:
                refused[strategy] = str(error)
        return possible, refused

    @property
    def _steps_of_all(self) -> int | None:
        return ceil(self.steps * self.steps_factor(self.resources.size)) if self.steps else None

    def _with_auto(self, network: NetworkKind) -> tuple[dict[Strategy, Alternative], dict[Strategy, str]]:
        """Like `with_strategies`, for the first choice of ``auto`` that can run."""
        refused, is_sgd = dict[Strategy, str](), self.script.optimizer == "sgd"
        is_plain = is_sgd and self.script.momentum == 0
        workers = self._host_workers(network)
        for choice in workers.choices_of_auto(self._steps_of_all, is_adaptive=not is_sgd, is_plain=is_plain):
            try:
                return {choice.strategy: self.local(choice.strategy, network, choice)}, {}
            except UserError as error:
                refused[choice.strategy] = str(error)
        return {}, refused

    def _alternative(
        self, strategy: Strategy, devices: int, seconds: float, *, kind: Kind, label: str, phrase: str
    ) -> Alternative:
        """Its step takes so many ``seconds``, but at least as long as it computes."""
        computing, error = self._computing(devices), UNCHECKED if self.profile.gpu else GLOO_ERROR
        waiting = max(0.0, seconds - computing.value)
        ranks = self.resources.in_host if kind == "local" else self.script.ranks_per_worker
        lines = script_lines(str(strategy), ranks if ranks > 1 else None, shard=self.script.is_sharded)
        return Alternative(
            kind=kind,
            setting=Setting(strategy, devices, self._batch_size(devices)),
            label=label,
            phrase=phrase,
            step=Range(computing.value + waiting, computing.low + waiting / error, computing.high + waiting * error),
            steps=self.steps_factor(devices),
            ranks_per_worker=ranks,
            usage=lines | self._batch_settings(devices) if devices > 1 else dict.fromkeys(lines),
        )

    # ---- memory and time, if each host is one worker

    @property
    def _shards(self) -> bool:
        """Whether the ranks of a host shard the model."""
        return self.script.is_sharded or (self.resources.in_host > 1 and not self.has_room_for_ddp)

    @property
    def _room(self) -> float:
        """The bytes that a device has for the strategy."""
        script, ranks, free = self.script, self.resources.in_host, self._devices.free_memory
        if ranks == 1 or script.is_sharded:
            return free
        if not self._shards:
            return free - script.gradient_bytes
        vectors = 4 if script.optimizer in ("adam", "adamw") else 2  # weights, gradients, and any known moments
        return free + vectors * script.gradient_bytes * (1 - 1 / ranks)

    def _round_trip_seconds(self, network: NetworkKind) -> float:
        """What the script's own collective operations add to a step. Each goes twice around the ring of hosts."""
        hops = 2 * (self.resources.hosts - 1)
        return self.script.step.get("round_trips", 0.0) * hops * nanoseconds(network.latency) / 1e9

    def _host_workers(self, network: NetworkKind) -> HostWorkers:
        ranks = self.resources.in_host
        gathered = 0.0 if self._shards else self.script.gradient_bytes * (1 - 1 / ranks)
        return HostWorkers(
            hosts=self.resources.hosts,
            ranks=ranks,
            network=network,
            on_gpus=bool(self.profile.gpu),
            weights=self.script.parameters,
            gradient_bytes=self.script.gradient_bytes,
            step_seconds=self._host_seconds + self._round_trip_seconds(network),
            gather_seconds=gathered / bytes_per_second(self.inside.bandwidth),
            intervals=self._intervals,
            whole=None if self._shards else self._whole,
        )

    @cached_property
    def _equal_parts(self) -> list[StandInModel]:
        """The part of any rank of a host, if the ranks divide each tensor."""
        if (ranks := self.resources.in_host) == 1:
            return [self._whole]
        return [self._whole.part([[ceil(prod(shape) / ranks)] for shape in self._whole.shapes])]

    @cached_property
    def _whole_layers(self) -> list[StandInModel]:
        """The part of each rank of a host, if the ranks divide the model between its tensors."""
        step = self.script.step
        whole = Layout(parameters=self.script.parameters, buffers=0, shapes=tuple(map(tuple, step["shapes"])))
        places = cut_vector(whole, self.resources.in_host, whole_layers=True)
        return [self._whole.part(layout_of_part(whole, place).shapes) for place in places]

    @cached_property
    def _host_seconds(self) -> float:
        """The step of the slowest host, whose ranks average their gradients."""
        ranks, computing = self.resources.in_host, self._computing(self.resources.size).value
        if self._shards and not self.script.is_sharded:  # each pass gathers the weights twice, and scatters gradients
            passes = self._batch_settings(self.resources.size).get("accumulate", 1)
            sent: float = 3 * passes * self.script.gradient_bytes * (1 - 1 / ranks)
            return computing + sent / bytes_per_second(self.inside.bandwidth)
        return self._ddp_seconds(ranks, self.inside, computing) if ranks > self.script.ranks_per_worker else computing

    def _ddp_seconds(self, devices: int, network: NetworkKind, computing: float) -> float:
        reached = network.reached(self.resources.in_host, stalls=bool(self.profile.gpu))
        cluster = in_hosts(Simulated(), devices, self.resources.in_host, self.inside.bandwidth, reached)
        return computing + self._whole.predict(AllReduce(), devices, cluster, computing).seconds
