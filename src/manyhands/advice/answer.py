"""The content of ``advice.json``: each way in which an advice can end, in words and in numbers."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import ceil

from manyhands.advice.budget import as_option
from manyhands.advice.commands import UNNAMED, lines_for
from manyhands.advice.question import Question
from manyhands.advice.recommendation import BANDWIDTHS, Recommendation, mean_seconds, ranked
from manyhands.advice.search import Candidate, Search
from manyhands.advice.settings import Setting
from manyhands.advice.target import Curve
from manyhands.advice.throughput import ThroughputModel
from manyhands.advice.trials import TrialOutcome, Trials, signed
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
    throughput: ThroughputModel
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

    def learns_nothing(self, best: TrialOutcome, curve: Curve) -> Json:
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

    def _unreached(self, search: Search) -> Json:
        tried = [
            search.reference,
            *(outcome for candidate in search.candidates for outcome in candidate.trials.values()),
        ]
        how = "reliably" if any(outcome.reached for outcome in tried) else f"in {numbers.count(self.epochs, 'epoch')}"
        sentence = f"No setting reached {self._aim(search.first.target)} {how}, so there is no winner."
        best = self._score(max(outcome.best for outcome in tried))
        details = [f"The best result was {best}. Choose an easier --target, or more --epochs."]
        if search.hurried and all(candidate.setting.is_single for candidate in search.candidates):
            details.append("The budget allowed only one worker to try.")
        return self._content("not reached", sentence, details)

    def _predicted(self) -> list[str]:
        """What is known without training."""
        paces = self.throughput.here
        ddp = min((one for one in paces if one.is_ddp), key=paces.__getitem__, default=None)
        fastest = min(paces, key=paces.__getitem__)
        if fastest.is_single:
            return [f"At {self._network}, one worker has the shortest predicted epoch, so more are unlikely to help."]
        speedups = [f"{numbers.factor(self._per_epoch(one))} for {one}" for one in dict.fromkeys([ddp, fastest]) if one]
        return [
            f"At {self._network}, the predicted speedup per epoch is {', and '.join(speedups)}. Only training can tell "
            "how many more epochs they need."
        ]

    # ---- after a search

    def after(self, search: Search, needed: float) -> Json:
        """The answer after a search. ``needed``: the seconds of a budget that would do, if this one has not."""
        has_hope = search.reference.reached or any(candidate.has_reached for candidate in search.candidates)
        if ranked(search.candidates):
            content = self._recommend(
                Recommendation(search=search, bandwidth=self.throughput.bandwidth, slowdown=self.throughput.slowdown)
            )
        elif search.hurried and has_hope and not any(candidate.finals for candidate in search.candidates):
            content = self.out_of_time(needed)
        else:
            content = self._unreached(search)
        order = dict.fromkeys(
            [*ranked(search.candidates), *sorted(search.candidates, key=lambda candidate: candidate.tuned)]
        )
        content["budget"]["hurried"] = search.hurried
        failed = {candidate.best_trials[0].error: candidate.setting for candidate in search.candidates}
        content["notes"] += [f"Could not train {setting}: {error}." for error, setting in failed.items() if error]
        if search.hurried:
            content["notes"].append("The budget cut the search short. A larger --budget continues it.")
        options = [_candidate(candidate, search.single) for candidate in order]
        return content | {"target": search.first.target, "options": options}

    def _recommend(self, recommendation: Recommendation) -> Json:
        search, winner = recommendation.search, recommendation.winner
        sentence, needs = self._sentence(recommendation), max(one.samples for one in winner.finals if one.reached)
        run = self.trials.specification(replace(search.first, setting=winner.setting, lr=winner.lr))
        epochs = run.total if self._question.has_schedule else ceil(needs / self._question.samples)
        lines = lines_for(run, self._question, epochs)
        entry = {"sentence": sentence, **_candidate(winner, search.single), **lines, "bandwidths": None}
        entry |= {"epochs": epochs, "lr_factor": self._question.lr_factor(winner.lr)}
        details, elsewhere = list(self._details(recommendation)), None
        if recommendation.holds_elsewhere and not all(one.is_single for one in self.throughput.here):
            (low, below), (high, above) = recommendation.edge(upwards=False), recommendation.edge(upwards=True)
            entry["bandwidths"] = {"low": 8 * low, "high": 8 * high}
            details.append(_range(low, below, high, above))
            elsewhere = _by_bandwidth(recommendation)
        content = self._content("recommended", sentence, details)
        content["notes"] += self._notes()
        return content | {"recommendation": entry, "by_bandwidth": elsewhere}

    def _sentence(self, recommendation: Recommendation) -> str:
        search, winner, goal = (
            recommendation.search,
            recommendation.winner,
            self._aim(recommendation.search.first.target),
        )
        if not winner.setting.is_single:
            speedup = _speedup(winner, search.single)
            link = "" if self._question.metric.share else "and is "  # avoids "a loss of 2.4 1.5 times"
            result = link + _times_as_fast(speedup) if speedup else "where one worker does not"
            return f"Use {winner.setting}: at {self._network}, it reaches {goal} {result}."
        rival = next((one for one in ranked(search.candidates) if not one.setting.is_single), None)
        if rival and (speedup := _speedup(rival, winner)):
            return (
                f"Stay on one worker: at {self._network}, the best alternative reaches {goal} only "
                f"{_times_as_fast(speedup)}. That is {rival.setting}."
            )
        if all(one.is_single for one in self.throughput.here):
            return "Stay on one worker: --workers allows no more."
        how = (
            "reliably" if any(one.has_reached and not one.setting.is_single for one in search.candidates) else "in time"
        )
        return f"Stay on one worker: at {self._network}, no setting with more workers reached {goal} {how}."

    def _details(self, recommendation: Recommendation) -> Iterator[str]:
        winner, fastest = recommendation.winner, recommendation.fastest
        if winner is not fastest:
            gap = numbers.percent(winner.behind(fastest) - 1, 0)
            other = "" if winner.setting.is_single else f" to {fastest.setting}"  # otherwise the sentence names it
            if winner.behind(fastest) >= 1.005:
                yield f"The gap of {gap}{other} counts as a tie, so the simpler choice wins."
        if missed := sum(not outcome.reached for outcome in winner.finals):
            yield f"It missed the target with {missed} of {len(winner.finals)} seeds, which its time leaves out."
        if len(winner.finals) < FEW_SEEDS:
            yield f"The budget allowed only {numbers.count(len(winner.finals), 'fresh seed')}, so this is uncertain."
        if (steps := recommendation.search.steps) < FEW_STEPS:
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
        if any(setting.strategy.order_matters for setting in self.throughput.here):
            yield "Asynchronous strategies were compared only on your network, because what they learn depends on it."
        if not question.name:
            yield f"In the commands, replace {UNNAMED} with the file and the name of your task."

    # ---- for all

    @property
    def step(self) -> str:
        """A sentence about the device."""
        single, profile = self._question.single, self.trials.device.profile
        seconds = self.throughput.here[single] * self._question.samples / self._question.alone.plan.steps_per_epoch
        where = f"on {profile.description}" if "kernels" in profile.measured else f"with the profile {profile.name}"
        where += f", in {self._question.base.precision}" if profile.gpu else ""
        return f"A step with {single.batch_size:,} samples takes {numbers.duration(seconds)} {where}."

    def _content(self, status: str, sentence: str, details: Sequence[str] = (), needed: float | None = None) -> Json:
        question, budget, profile = self._question, self.trials.budget, self.trials.device.profile
        network, paces = question.network, self.throughput.here
        refused = {why: setting for setting, why in reversed(self.throughput.refused.items())}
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
            "not_predicted": [_setting(one) | {"why": why} for one, why in self.throughput.refused.items()],
            "notes": [f"Times are simulated. {self.step}", *(f"Skipped {one}: {why}." for why, one in refused.items())],
        }

    @property
    def _network(self) -> str:
        return numbers.network(self._question.network.bandwidth, self._question.network.latency)

    def _per_epoch(self, setting: Setting) -> float:
        return min(pace for one, pace in self.throughput.here.items() if one.is_single) / self.throughput.here[setting]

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


def _candidate(candidate: Candidate, single: Candidate | None) -> Json:
    return _setting(candidate.setting) | {
        "lr": candidate.lr,
        "seconds": mean_seconds(candidate),
        "speedup": _speedup(candidate, single),
        "seeds": [outcome.seconds if outcome.reached else None for outcome in candidate.finals],
        "trials": len(candidate.trials),
        "error": candidate.best_trials[0].error,
    }


def _speedup(candidate: Candidate, single: Candidate | None) -> Json | None:
    """The ratio of the mean times with the same fresh seeds, and the least and the greatest ratio of a seed."""
    both = zip(single.finals if single else (), candidate.finals, strict=False)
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


def _by_bandwidth(recommendation: Recommendation) -> Json:
    """The choice at each bandwidth, in bit/s, and the times of these choices, of one worker and of DDP."""
    bandwidths = sorted({*BANDWIDTHS, recommendation.bandwidth})
    choices = [
        recommendation.winner.setting if one == recommendation.bandwidth else recommendation.choice_at(one)
        for one in bandwidths
    ]
    finalists = [one.setting for one in ranked(recommendation.search.candidates)]
    shown = list(
        dict.fromkeys(
            [recommendation.winner.setting, *choices, *(one for one in finalists if one.is_single or one.is_ddp)]
        )
    )
    return {
        "bandwidths": [8 * one for one in bandwidths],
        "choices": [shown.index(choice) for choice in choices],
        "settings": [
            _setting(one)
            | {"finalist": one in finalists, "seconds": [recommendation.seconds_at(one, at) for at in bandwidths]}
            for one in shown
        ],
    }
