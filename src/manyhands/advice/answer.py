"""The content of ``advice.json``: each way in which an advice can end, in words and in numbers."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import ceil

from manyhands.advice.budget import as_option
from manyhands.advice.commands import UNNAMED, lines_for
from manyhands.advice.paces import Paces
from manyhands.advice.question import Question
from manyhands.advice.race import Entrant, Race
from manyhands.advice.settings import Setting
from manyhands.advice.target import Curve
from manyhands.advice.trials import Outcome, Trials, signed
from manyhands.advice.verdict import BANDWIDTHS, Verdict, mean_seconds, ranked
from manyhands.report import numbers
from manyhands.report.target import aim
from manyhands.tasks.partition import Iid
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate

FEW_SEEDS, FEW_STEPS = 3, 20
"""below which an answer says that it is uncertain"""


@dataclass(frozen=True, kw_only=True)
class Answer:
    trials: Trials
    paces: Paces
    epochs: int
    """of one worker"""
    curve: Curve | None = None
    """from which the target was chosen"""

    @property
    def _question(self) -> Question:
        return self.trials.question

    # ---- without a winner

    def unfinished(self) -> Json:
        return self._content("unfinished", "This advice is not finished. If it has stopped, run its command again.")

    def too_expensive(self, needed: float, epoch_seconds: float) -> Json:
        up_to = "up to " if self.epochs > 1 else ""
        cost = (
            f"An epoch takes about {numbers.duration(epoch_seconds)} here, and the comparison needs dozens of runs of "
            f"{up_to}{numbers.count(self.epochs, 'epoch')}. "
            "Fewer --samples or a smaller model make it cheaper."
        )
        sentence = f"The budget is too small to train this model here: use --budget {as_option(needed)}."
        return self._content("too expensive", sentence, [cost, *self._predicted()], needed)

    def out_of_time(self, needed: float) -> Json:
        sentence = f"The budget is too small to finish the comparison: continue with --budget {as_option(needed)}."
        return self._content("out of time", sentence, self._predicted(), needed)

    def too_easy(self) -> Json:
        sentence = f"The untrained model has {self._aim(self._question.target)} already: choose a harder --target."
        return self._content("too easy", sentence)

    def learns_nothing(self, best: Outcome, curve: Curve) -> Json:
        found = best.error or "it had no score"
        if best.scores:
            who = "guessing gives" if curve.start == curve.guessed else "the untrained model has"
            name = self._question.metric.name
            found = f"its best validation {name} was {self._score(best.best)}, while {who} {self._score(curve.start)}"
        detail = (
            f"One worker trained for {numbers.count(self.epochs, 'epoch')} with each of four learning rates, and "
            f"{found}. Check the data and the loss, or try more --epochs or another --lr."
        )
        return self._content("learns nothing", "This task learns nothing, so no setting is the fastest.", [detail])

    def _unreached(self, race: Race) -> Json:
        tried = [race.reference, *(outcome for entrant in race.entrants for outcome in entrant.trials.values())]
        how = "reliably" if any(outcome.reached for outcome in tried) else f"in {numbers.count(self.epochs, 'epoch')}"
        sentence = f"No setting reached {self._aim(race.first.target)} {how}, so there is no winner."
        best = self._score(max(outcome.best for outcome in tried))
        details = [f"The best result was {best}. Choose an easier --target, or more --epochs."]
        if race.hurried and all(entrant.setting.is_single for entrant in race.entrants):
            details.append("The budget allowed only one worker to try.")
        return self._content("not reached", sentence, details)

    def _predicted(self) -> list[str]:
        """What is known without training."""
        paces = self.paces.here
        ddp = min((one for one in paces if one.is_ddp), key=paces.__getitem__, default=None)
        fastest = min(paces, key=paces.__getitem__)
        if fastest.is_single:
            return [f"At {self._network}, one worker has the shortest predicted epoch, so more are unlikely to help."]
        speedups = [f"{numbers.factor(self._per_epoch(one))} for {one}" for one in dict.fromkeys([ddp, fastest]) if one]
        return [
            f"At {self._network}, the predicted speedup per epoch is {', and '.join(speedups)}. Only training can tell "
            "how many more epochs they need."
        ]

    # ---- after a race

    def after(self, race: Race, needed: float) -> Json:
        """The answer after a race. ``needed``: the seconds of a budget that would do, if this one has not."""
        has_hope = race.reference.reached or any(entrant.has_reached for entrant in race.entrants)
        if ranked(race.entrants):
            content = self._recommend(Verdict(race=race, bandwidth=self.paces.bandwidth, slowdown=self.paces.slowdown))
        elif race.hurried and has_hope and not any(entrant.finals for entrant in race.entrants):
            content = self.out_of_time(needed)
        else:
            content = self._unreached(race)
        order = dict.fromkeys([*ranked(race.entrants), *sorted(race.entrants, key=lambda entrant: entrant.tuned)])
        content["budget"]["hurried"] = race.hurried
        failed = {entrant.best_trials[0].error: entrant.setting for entrant in race.entrants}
        content["notes"] += [f"Could not train {setting}: {error}." for error, setting in failed.items() if error]
        if race.hurried:
            content["notes"].append("The budget cut the search short. A larger --budget continues it.")
        options = [_entrant(entrant, race.single) for entrant in order]
        return content | {"target": race.first.target, "options": options}

    def _recommend(self, verdict: Verdict) -> Json:
        race, winner = verdict.race, verdict.winner
        sentence, needs = self._sentence(verdict), max(one.samples for one in winner.finals if one.reached)
        run = self.trials.specification(replace(race.first, setting=winner.setting, lr=winner.lr))
        epochs = run.total if self._question.has_schedule else ceil(needs / self._question.samples)
        lines = lines_for(run, self._question, epochs)
        recommendation = {"sentence": sentence, **_entrant(winner, race.single), **lines, "bandwidths": None}
        recommendation |= {"epochs": epochs, "lr_factor": self._question.lr_factor(winner.lr)}
        details, elsewhere = list(self._details(verdict)), None
        if verdict.holds_elsewhere and not all(one.is_single for one in self.paces.here):
            (low, below), (high, above) = verdict.edge(upwards=False), verdict.edge(upwards=True)
            recommendation["bandwidths"] = {"low": 8 * low, "high": 8 * high}
            details.append(_range(low, below, high, above))
            elsewhere = _by_bandwidth(verdict)
        content = self._content("recommended", sentence, details)
        content["notes"] += self._notes()
        return content | {"recommendation": recommendation, "by_bandwidth": elsewhere}

    def _sentence(self, verdict: Verdict) -> str:
        race, winner, goal = verdict.race, verdict.winner, self._aim(verdict.race.first.target)
        if not winner.setting.is_single:
            speedup = _speedup(winner, race.single)
            link = "" if self._question.metric.share else "and is "  # avoids "a loss of 2.4 1.5 times"
            result = link + _times_as_fast(speedup) if speedup else "where one worker does not"
            return f"Use {winner.setting}: at {self._network}, it reaches {goal} {result}."
        rival = next((one for one in ranked(race.entrants) if not one.setting.is_single), None)
        if rival and (speedup := _speedup(rival, winner)):
            return (
                f"Stay on one worker: at {self._network}, the best alternative reaches {goal} only "
                f"{_times_as_fast(speedup)}. That is {rival.setting}."
            )
        if all(one.is_single for one in self.paces.here):
            return "Stay on one worker: --workers allows no more."
        how = "reliably" if any(one.has_reached and not one.setting.is_single for one in race.entrants) else "in time"
        return f"Stay on one worker: at {self._network}, no setting with more workers reached {goal} {how}."

    def _details(self, verdict: Verdict) -> Iterator[str]:
        winner, fastest = verdict.winner, verdict.fastest
        if winner is not fastest:
            gap = numbers.percent(winner.behind(fastest) - 1, 0)
            other = "" if winner.setting.is_single else f" to {fastest.setting}"  # otherwise the sentence names it
            if winner.behind(fastest) >= 1.005:
                yield f"The gap of {gap}{other} counts as a tie, so the simpler choice wins."
        if missed := sum(not outcome.reached for outcome in winner.finals):
            yield f"It missed the target with {missed} of {len(winner.finals)} seeds, which its time leaves out."
        if len(winner.finals) < FEW_SEEDS:
            yield f"The budget allowed only {numbers.count(len(winner.finals), 'fresh seed')}, so this is uncertain."
        if (steps := verdict.race.steps) < FEW_STEPS:
            yield f"One worker needs only {numbers.count(steps, 'step')}. A harder --target would tell you more."

    def _notes(self) -> Iterator[str]:
        question = self._question
        if self.curve:
            epochs = numbers.count(self.epochs, "epoch")
            note = f"The target is below what one worker reached in {epochs}: {self._score(self.curve.level())}."
            if self.curve.still_improves:
                note += " It was still improving: more --epochs may give another answer."
            yield note
        if clients := len(question.task.clients):
            yield (
                f"The task has {clients} clients, so advise tries at most {clients} workers. Fewer share their data. "
                f"If the data cannot move, ask with --workers {clients}, and take the fastest row with {clients}."
            )
        elif question.base.partition != Iid():
            yield "One worker trains on the data of all workers. If the data cannot move, take the fastest other row."
        if self.trials.device.profile.measured.get("kernels", "torch") != "torch":
            yield "The step used the faster kernels of manyhands. For your own loop, ask again with --kernels torch."
        if any(setting.strategy.order_matters for setting in self.paces.here):
            yield "Asynchronous strategies were compared only on your network, because what they learn depends on it."
        if not question.name:
            yield f"In the commands, replace {UNNAMED} with the file and the name of your task."

    # ---- for all

    @property
    def step(self) -> str:
        """A sentence about the device."""
        single, profile = self._question.single, self.trials.device.profile
        seconds = self.paces.here[single] * self._question.samples / self._question.alone.plan.steps_per_epoch
        where = f"on {profile.description}" if "kernels" in profile.measured else f"with the profile {profile.name}"
        where += f", in {self._question.base.precision}" if profile.gpu else ""
        return f"A step with {single.batch_size:,} samples takes {numbers.duration(seconds)} {where}."

    def _content(self, status: str, sentence: str, details: Sequence[str] = (), needed: float | None = None) -> Json:
        question, budget, profile = self._question, self.trials.budget, self.trials.device.profile
        network, paces = question.network, self.paces.here
        refused = {why: setting for setting, why in reversed(self.paces.refused.items())}
        return {
            "task": question.task.name,
            "status": status,
            "sentence": sentence,
            "details": list(details),
            "recommendation": None,
            "target": question.target,
            "metric": question.metric.to_json(),
            "epochs": self.epochs,
            "network": {"name": network.name, "bandwidth": network.bandwidth, "latency": network.latency},
            "profile": {"name": profile.name, "digest": profile.digest, "source": profile.source},
            "budget": {"seconds": budget.seconds, "spent": budget.spent, "needed": needed, "hurried": False},
            "options": [],
            "by_bandwidth": None,
            "predictions": [
                _setting(one) | {"epoch_seconds": paces[one] * question.samples, "speedup": self._per_epoch(one)}
                for one in sorted(paces, key=paces.__getitem__)
            ],
            "not_predicted": [_setting(one) | {"why": why} for one, why in self.paces.refused.items()],
            "notes": [f"Times are simulated. {self.step}", *(f"Skipped {one}: {why}." for why, one in refused.items())],
        }

    @property
    def _network(self) -> str:
        return numbers.network(self._question.network.bandwidth, self._question.network.latency)

    def _per_epoch(self, setting: Setting) -> float:
        return min(pace for one, pace in self.paces.here.items() if one.is_single) / self.paces.here[setting]

    def _aim(self, target: float | None) -> str:
        assert target is not None
        return aim(target, self._question.metric, "validation")

    def _score(self, score: float) -> str:
        return numbers.measured(self._question.metric, signed(self._question.metric, score), 1)


def _setting(setting: Setting) -> Json:
    return {
        "strategy": str(setting.strategy),
        "name": setting.strategy.name,
        "label": setting.label,
        "workers": setting.workers,
        "batch_size": setting.batch_size,
    }


def _entrant(entrant: Entrant, single: Entrant | None) -> Json:
    return _setting(entrant.setting) | {
        "lr": entrant.lr,
        "seconds": mean_seconds(entrant),
        "speedup": _speedup(entrant, single),
        "seeds": [outcome.seconds if outcome.reached else None for outcome in entrant.finals],
        "trials": len(entrant.trials),
        "error": entrant.best_trials[0].error,
    }


def _speedup(entrant: Entrant, single: Entrant | None) -> Json | None:
    """The ratio of the mean times with the same fresh seeds, and the least and the greatest ratio of a seed."""
    both = zip(single.finals if single else (), entrant.finals, strict=False)
    pairs = [(one.seconds, own.seconds) for one, own in both if one.reached and own.reached]
    if not pairs:
        return None
    ratios, (alone, together) = [one / own for one, own in pairs], map(sum, zip(*pairs, strict=True))
    return {"value": alone / together, "low": min(ratios), "high": max(ratios), "n": len(ratios)}


def _times_as_fast(speedup: Json) -> str:
    decimals = 1 if speedup["low"] >= 1.1 else 2
    value, low, high = (f"{speedup[key]:.{decimals}f}" for key in ("value", "low", "high"))
    spread = f" ({low} to {high} over {speedup['n']} seeds)" if speedup["n"] > 1 else ""
    return f"{value} times as fast as one worker{spread}"


def _range(low: float, below: Setting | None, high: float, above: Setting | None) -> str:
    where = f"from about {format_rate(low)} to {format_rate(high)}" if low < high else f"only near {format_rate(low)}"
    sides = [f" On a {side} network, try {one}." for side, one in (("slower", below), ("faster", above)) if one]
    return f"This holds {where}.{''.join(sides)}"


def _by_bandwidth(verdict: Verdict) -> Json:
    """The choice at each bandwidth, in bit/s, and the times of these choices, of one worker and of DDP."""
    bandwidths = sorted({*BANDWIDTHS, verdict.bandwidth})
    choices = [verdict.winner.setting if one == verdict.bandwidth else verdict.choice_at(one) for one in bandwidths]
    finalists = [one.setting for one in ranked(verdict.race.entrants)]
    shown = list(
        dict.fromkeys([verdict.winner.setting, *choices, *(one for one in finalists if one.is_single or one.is_ddp)])
    )
    return {
        "bandwidths": [8 * one for one in bandwidths],
        "choices": [shown.index(choice) for choice in choices],
        "settings": [
            _setting(one)
            | {"finalist": one in finalists, "seconds": [verdict.seconds_at(one, at) for at in bandwidths]}
            for one in shown
        ],
    }
