"""The form of every advice: up to three ways to train, the rule that recommends one, and the sentence that says why."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import ceil
from typing import Literal

from manyhands.advice.commands import launch_command
from manyhands.advice.evidence import break_even_words, verdict
from manyhands.advice.searching.settings import Setting
from manyhands.advice.timing import TIE, Range, Timing, recommended
from manyhands.report import numbers
from manyhands.strategies.diloco import OuterNesterov
from manyhands.trainer.options.networks import NetworkKind, window_warning
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate

LEAST_SAVING = 5.0
"""the seconds that distributing must save. A script starts about so much later under torchrun."""
BANDWIDTHS = (*(digit * 10.0**power / 8 for power in range(6, 11) for digit in (1, 2, 5)), 1e11 / 8)
"""of the chart, in bytes per second: from 1 Mbit/s to 100 Gbit/s"""
WHOLE_TRAINING = "for the whole training"
Kind = Literal["alone", "exact", "local"]
"""on one device or host; with the exact mean gradient of all; with little communication"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Alternative(Timing):
    """A way to train, with its times on one network."""

    kind: Kind
    setting: Setting
    """its ``workers`` are devices"""
    label: str
    """in a table: ``DiLoCo 100, bf16``"""
    label_has_size: bool = False
    """whether the ``label`` tells the number of devices: ``FSDP×2 + TP×4``"""
    phrase: str
    """in a sentence: ``DDP on 8 GPUs``"""
    ranks_per_worker: int = 1
    usage: Json = field(default_factory=dict)
    """how to apply it, such as the lines to paste"""

    @property
    def legend(self) -> str:
        """In a chart, which has no column for the devices: ``DDP ×8``."""
        if self.kind == "alone" or self.setting.workers == 1 or self.label_has_size:
            return self.label
        return f"{self.label} ×{self.setting.workers}"


@dataclass(frozen=True, kw_only=True, eq=False)
class Comparison:
    alternatives: Sequence[Alternative]
    """at most one of each kind, in the order of the kinds"""
    network: NetworkKind
    per_host: int = 1
    per_site: int | None = None
    """the devices of each site, if the ``network`` connects sites"""
    at: Callable[[float], Sequence[Alternative]] | None = None
    """the same alternatives with so many bytes per second; None if that is unknown"""
    work: str = WHOLE_TRAINING
    """by which they are compared, after "time": ``per step``, ``to 93 %``"""
    ends_at_target: bool = False
    """whether that work is the training to a target"""
    length: float | None = None
    """how many times that work the whole training is, if that is known"""
    goal: str = ""
    """that all reach, if they were trained: ``93 % validation accuracy``"""
    why_missing: str = "there is only one worker"
    """the reason if no alternative is alone, or if only that one is there"""

    @cached_property
    def choice(self) -> Alternative:
        return self._choose(self.alternatives)

    def _choose(self, alternatives: Sequence[Alternative]) -> Alternative:
        """The `recommended` one of those that save enough time. Fewer devices are simpler."""
        first, *others = alternatives
        if first.kind == "alone" and self.length:
            others = [other for other in others if self._saving(other, first) >= LEAST_SAVING]
        others.sort(key=lambda alternative: alternative.setting.workers)
        return recommended({alternative: alternative for alternative in (first, *others)})

    def _saving(self, alternative: Alternative, first: Alternative) -> float:
        return (first.seconds.value - alternative.seconds.value) * (self.length or 1.0)

    # ---- in words

    @property
    def _where(self) -> str:
        return f"at {numbers.network(self.network.bandwidth, self.network.latency)}, " if self._uses_network else ""

    @property
    def _uses_network(self) -> bool:
        return any(alternative.setting.workers > self._per_link for alternative in self.alternatives)

    @property
    def _per_link(self) -> int:
        return self.per_site or self.per_host

    @property
    def _machine(self) -> str:
        return "site" if self.per_site else "host"

    @property
    def sentence(self) -> str:
        first, choice = self.alternatives[0], self.choice
        if choice is not first:
            speedup = choice.speedup_over(first)
            does = f"reaches {self.goal}, and is" if self.goal else "is"
            saved = numbers.percent(1 - 1 / speedup.value, 0) + " of the time"
            if self.length:
                saved = numbers.duration(self._saving(choice, first))
            verb, gain = "Use", _as_fast(speedup, first)
            if choice.extra_steps and choice.extra_steps.outside:  # its time has no extra steps
                gain = f"up to {numbers.factor(speedup.value)} times as fast as {first.phrase}"
                verb, saved = "Try", f"up to {saved}"
            elif choice.extra_steps and choice.extra_steps.basis:
                verb = "Try"
            return f"{verb} {choice.phrase}: {self._where}it {does} {gain}. That saves {saved}."
        if first.kind != "alone":
            way = f"{first.phrase} {self._where}".rstrip(", ")
            return f"Use {way}: {self.why_missing}."
        title = "Do not distribute" if first.setting.workers == 1 else f"Do not distribute beyond one {self._machine}"
        return f"{title}: {self._against_distributing()}."

    @property
    def chosen_batch(self) -> str:
        """The batch that the recommendation assumes: ``a batch of 16 on each of 8 workers``."""
        setting = self.choice.setting
        where = "one worker" if setting.workers == 1 else f"each of {setting.workers:,} workers"
        return f"a batch of {setting.batch_size:,} on {where}"

    def _against_distributing(self) -> str:
        first, *others = self.alternatives
        if not others:
            return self.why_missing
        rival = min(others, key=lambda alternative: alternative.seconds.value)
        speedup, subject = rival.speedup_over(first), f"{self._where}{rival.phrase}"
        if speedup.value < 1:
            slowdown = numbers.factor(1 / speedup.value)
            return f"{self._where}even {rival.phrase} takes {slowdown} times as long as {first.phrase}"
        if self.length and self._saving(rival, first) < LEAST_SAVING:
            return f"{subject} would save only {numbers.duration(self._saving(rival, first))}"
        if rival.extra_steps and rival.extra_steps.outside:
            factor = numbers.factor(speedup.value)
            return f"{subject} is at best {factor} times as fast as {first.phrase}, which extra steps may cancel"
        return f"{subject} is {_as_fast(speedup, first)}, which is within the uncertainty"

    def _details(self) -> Iterator[str]:
        first, *others = self.alternatives
        if self.choice is first and any(other.beats(first) for other in others):  # only the saving is too small
            if self.work != WHOLE_TRAINING:
                yield "If your real training is longer, give its --steps."
            return
        yield from filter(None, map(self._break_even, others))
        fastest = min(self.alternatives, key=lambda alternative: alternative.seconds.value)
        is_untried = fastest is not self.choice and fastest.extra_steps
        if is_untried and fastest.setting.family == "DDP" and (command := self._launch_command(fastest)):
            yield f"To find out, run: {command}"
        elif is_untried:
            ranks = f", ranks_per_worker={fastest.ranks_per_worker}" if fastest.ranks_per_worker > 1 else ""
            if fastest.usage.get("offload"):
                ranks += ", offload=True"
            yield f'To find out, train with strategy="{fastest.setting.strategy}"{ranks}.'
        elif self.choice not in (fastest, first):
            yield f"The lead of {fastest.phrase} is within the uncertainty, so a simpler setup is advised."
        if self._uses_network and (warning := window_warning(self.network, self._per_link)):
            yield f"{warning}."

    def _break_even(self, alternative: Alternative) -> str:
        """What its extra steps mean for a way; empty if it was trained or is exact."""
        extra, rival = alternative.extra_steps, self._rival_of(alternative)
        if not (extra and rival):
            return ""
        judged = verdict(alternative.plain_seconds, rival.seconds.value, extra)
        if not (extra.basis or isinstance(alternative.setting.strategy, OuterNesterov)):  # the studies are of DiLoCo
            judged = break_even_words(alternative.plain_seconds, rival.seconds.value)
        elif not extra.outside and alternative.plain_seconds >= rival.seconds.value:
            judged += f" The table counts {extra.likely:.2f} times the steps."
        name = "compression" if alternative.setting.family == "DDP" else alternative.setting.family
        return f"Against {rival.phrase}, {name} is {judged}"

    def _rival_of(self, alternative: Alternative) -> Alternative | None:
        others = (other for other in self.alternatives if other is not alternative)
        return min(others, key=lambda other: other.seconds.value, default=None)

    # ---- on other networks

    @cached_property
    def _by_bandwidth(self) -> dict[float, Sequence[Alternative]]:
        """In ascending order; empty if there are no times for other networks."""
        if not (self.at and self._uses_network):
            return {}
        own = self.network.rate
        return {rate: self.alternatives if rate == own else self.at(rate) for rate in sorted({own, *BANDWIDTHS})}

    def _edge(self, *, upwards: bool) -> tuple[float, Alternative | None]:
        """The last bandwidth at which the choice stays, and the choice beyond; None if it never changes."""
        last = self.network.rate
        rates = list(self._by_bandwidth)[:: 1 if upwards else -1]
        for rate in rates[rates.index(last) + 1 :]:
            choice = self._choose(self._by_bandwidth[rate])
            if choice.kind != self.choice.kind:
                return last, choice
            last = rate
        return last, None

    def _elsewhere(self) -> Iterator[str]:
        for side, other, upwards in (("Below", "slower", False), ("Above", "faster", True)):
            rate, choice = self._edge(upwards=upwards)
            if choice and rate == self.network.rate:
                yield f"On a {other} link, use {choice.phrase}."
            elif choice:
                yield f"{side} about {format_rate(rate)}, use {choice.phrase}."

    def _chart(self) -> Json:
        """Bandwidths are in bit/s."""
        columns = list(self._by_bandwidth.values())
        settings = []
        for place, alternative in enumerate(self.alternatives):
            times = [column[place].seconds.times(self.length or 1.0) for column in columns]
            seconds, low, high = map(list, zip(*times, strict=True))
            line = self._named(alternative) | {"finalist": True, "seconds": seconds, "low": low, "high": high}
            line["legend"] = alternative.legend
            along = [column[place] for column in columns]
            if any(other.label != alternative.label for other in along):
                families = " or ".join(dict.fromkeys(other.setting.family for other in along))
                line["label"] = "best exact way" if alternative.kind == "exact" else f"best {families}"
                line["legend"] = line["label"]
            settings.append(line)
        return {
            "bandwidths": [8 * rate for rate in self._by_bandwidth],
            "choices": [column.index(self._choose(column)) for column in columns],
            "winners": [self._choose(column).phrase for column in columns],
            "settings": settings,
            "machine": self._machine,
        }

    # ---- in advice.json

    @staticmethod
    def _named(alternative: Alternative) -> Json:
        return alternative.setting.to_json() | {"label": alternative.label}

    def _way(self, alternative: Alternative) -> Json:
        extra, rival = alternative.extra_steps, self._rival_of(alternative)
        is_counted = extra and not extra.outside
        return self._named(alternative) | {
            "kind": alternative.kind,
            "chosen": alternative is self.choice,
            "ranks_per_worker": alternative.ranks_per_worker,
            "step_seconds": alternative.step._asdict(),
            "training_seconds": alternative.seconds.times(self.length)._asdict() if self.length else None,
            "speedup": alternative.speedup_over(self.alternatives[0])._asdict(),
            "break_even": rival.seconds.value / alternative.plain_seconds if extra and rival else None,
            "extra_steps": alternative.learning._asdict() if is_counted else None,
            "unchanged": self._launch_command(alternative),
            **alternative.usage,
        }

    def _launch_command(self, alternative: Alternative) -> str | None:
        """None unless a DDP script on several hosts gets this way, or the nearest that is safe for it."""
        setting, usage = alternative.setting, alternative.usage
        is_for_ddp = usage.get("trainer") and not (usage.get("shard") or usage.get("weights"))
        if is_for_ddp and setting.workers > self.per_host and (setting.is_ddp or setting.is_from_rule):
            return launch_command(ceil(setting.workers / self.per_host))
        return None

    def to_json(self, details: Sequence[str] = (), warnings: Sequence[str] = ()) -> Json:
        """The entries of ``advice.json`` that all sources have.

        ``details`` are the source's own, the gravest first. Its ``warnings`` come before all others.
        """
        recommendation = self._way(self.choice) | {"sentence": self.sentence, "bandwidths": None}
        details, chart = [*warnings, *self._details(), *details], None
        if self._by_bandwidth:
            (low, _), (high, _) = self._edge(upwards=False), self._edge(upwards=True)
            recommendation["bandwidths"] = {"low": 8 * low, "high": 8 * high}
            details.append(" ".join(self._elsewhere()))
            chart = self._chart()
        return {
            "sentence": self.sentence,
            "details": list(filter(None, details)),
            "recommendation": recommendation,
            "ways": list(map(self._way, self.alternatives)),
            "work": self.work,
            "ends_at_target": self.ends_at_target,
            "by_bandwidth": chart,
        }


def _as_fast(speedup: Range, other: Alternative) -> str:
    """``1.7 times as fast as one GPU (1.4 to 1.9)``."""
    decimals = 1 if speedup.low >= TIE else 2
    value, low, high = (f"{number:,.{decimals}f}" for number in speedup)
    spread = "" if low == high else f" ({low} to {high})"
    return f"{value} times as fast as {other.phrase}{spread}"
