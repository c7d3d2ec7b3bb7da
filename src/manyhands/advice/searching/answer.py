"""The content of ``advice.json`` for a task: each way in which a search can end, in words and in numbers."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import ceil

from manyhands.advice.commands import UNNAMED, lines_for
from manyhands.advice.comparison import WHOLE_TRAINING, Alternative, Comparison
from manyhands.advice.resources import blank_content
from manyhands.advice.searching.budget import as_option
from manyhands.advice.searching.finalists import Finalists, mean_seconds, ranked
from manyhands.advice.searching.question import Question
from manyhands.advice.searching.search import Candidate, Search
from manyhands.advice.searching.settings import Setting
from manyhands.advice.searching.target import Curve
from manyhands.advice.searching.throughput import ThroughputModel
from manyhands.advice.searching.trials import TrialOutcome, Trials, signed
from manyhands.advice.step import MeasuredStep
from manyhands.report import numbers
from manyhands.report.results.target import aim, goal
from manyhands.tasks.partition import Iid
from manyhands.utils.config.json_files import Json

FEW_SEEDS, FEW_STEPS = 3, 20
"""below which an answer says that it is uncertain"""
LONGEST_BUDGET = 4 * 3600
"""the seconds of the largest budget that an answer suggests"""


@dataclass(frozen=True, kw_only=True)
class Answer:
    trials: Trials
    throughput: ThroughputModel
    epochs: int
    """of one worker"""
    script_step: MeasuredStep | None = None
    """with PyTorch's kernels; None if the user has named a device"""
    train_step: MeasuredStep | None = None
    """with the kernels of ``manyhands train``; None in the same case"""
    steps: int | None = None
    """of one worker in the user's whole training"""
    curve: Curve | None = None
    """from which the target was chosen"""

    @property
    def _question(self) -> Question:
        return self.trials.question

    # ---- without a winner

    def unfinished(self) -> Json:
        return self._content("unfinished", "This advice is not finished. If it has stopped, run its command again.")

    def too_expensive(self, needed: float, predicted: Json) -> Json:
        """``predicted``: the answer without training. Only a search gives a ``recommendation``."""
        detail = "The budget is too small to train this model here."
        if needed <= LONGEST_BUDGET:
            detail += f" To train it, use --budget {as_option(needed)}."
        content = self._content("too expensive", predicted["sentence"], [detail, *predicted["details"]], needed)
        return content | {key: predicted[key] for key in ("basis", "ways", "work", "ends_at_target", "by_bandwidth")}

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
        finalists = Finalists(search.candidates, self.throughput, self.script_step)
        if ranked(search.candidates):
            content = self._recommend(search, finalists)
        elif search.hurried and has_hope and not any(candidate.finals for candidate in search.candidates):
            content = self.out_of_time(needed)
        else:
            content = self._unreached(search)
        candidates = finalists.candidates
        order = dict.fromkeys([*ranked(candidates), *sorted(candidates, key=lambda candidate: candidate.tuned)])
        content["budget"]["hurried"] = search.hurried
        failed = {candidate.best_trials[0].error: candidate.setting for candidate in candidates}
        content["notes"] += [f"Could not train {setting}: {error}." for error, setting in failed.items() if error]
        if search.hurried:
            content["notes"].insert(0, "The budget cut the search short. A larger --budget continues it.")
        options = [_candidate(candidate, finalists.single) for candidate in order]
        return content | {"target": search.first.target, "options": options}

    def _recommend(self, search: Search, finalists: Finalists) -> Json:
        comparison = self._compare(search, finalists)
        winner = finalists.candidate_of(comparison.choice)
        content = self._content("recommended", comparison.sentence)
        content |= comparison.to_json(list(self._details(search, winner)))
        content["basis"] = f"Times are simulated. The advice is for {comparison.chosen_batch}."
        content["recommendation"] |= _candidate(winner, finalists.single)
        content["notes"] = [*self._notes(), *content["notes"]]
        if self.train_step:
            content["train"] = self._in_train(search, winner.setting)
        return content

    def _in_train(self, search: Search, for_scripts: Setting) -> Json:
        """What wins with the kernels of ``manyhands train``."""
        choice = (
            comparison := self._compare(search, Finalists(search.candidates, self.throughput, self.train_step))
        ).choice
        seconds = choice.seconds.value * (comparison.length or 1.0)
        return choice.setting.to_json() | {
            "phrase": choice.phrase,
            "differs": choice.setting != for_scripts,
            "seconds": seconds,
            "real_command": choice.usage["real_command"],
        }

    def _compare(self, search: Search, finalists: Finalists) -> Comparison:
        question, target = self._question, search.first.target
        assert target is not None
        alternatives = [
            replace(alternative, usage=self._usage(search, finalists.candidate_of(alternative)))
            for alternative in finalists.alternatives
        ]
        first = alternatives[0]
        # What an asynchronous strategy learns depends on the network.
        is_synchronous = not any(alternative.setting.strategy.order_matters for alternative in alternatives)
        work, length = f"to {goal(target, question.metric)}", 1.0
        if self.steps:
            samples = self.steps * question.single.batch_size
            work, length = WHOLE_TRAINING, samples / (first.steps * first.setting.total_batch)
        return Comparison(
            alternatives=alternatives,
            network=question.network,
            per_host=question.per_host,
            at=finalists.at if is_synchronous else None,
            work=work,
            ends_at_target=not self.steps,
            length=length,
            goal=self._aim(target),
            why_missing=self._why_missing(search, first),
        )

    def _why_missing(self, search: Search, first: Alternative) -> str:
        target = self._aim(search.first.target)
        if first.kind != "alone":
            return f"one worker does not reach {target} reliably"
        if all(setting.is_single for setting in self.throughput.here):
            return "--workers allows no more"
        has_reached = any(other.has_reached and not other.setting.is_single for other in search.candidates)
        how = "reliably" if has_reached else "in time"
        return f"at {self._network}, no setting with more workers reached {target} {how}"

    def _usage(self, search: Search, candidate: Candidate) -> Json:
        question = self._question
        needs = max(outcome.samples for outcome in candidate.finals or candidate.best_trials if outcome.reached)
        run = self.trials.specification(replace(search.first, setting=candidate.setting, lr=candidate.lr))
        epochs = run.total if question.has_schedule else ceil(needs / question.samples)
        rates = {"lr": candidate.lr, "lr_factor": question.lr_factor(candidate.lr)}
        return lines_for(run, question, epochs) | rates | {"epochs": epochs}

    def _details(self, search: Search, winner: Candidate) -> Iterator[str]:
        if missed := sum(not outcome.reached for outcome in winner.finals):
            yield f"It missed the target with {missed} of {len(winner.finals)} seeds. Its time omits these."
        if len(winner.finals) < FEW_SEEDS:
            yield f"The budget allowed only {numbers.count(len(winner.finals), 'fresh seed')}, so this is uncertain."
        if search.steps < FEW_STEPS:
            yield f"One worker needs only {numbers.count(search.steps, 'step')}. A harder --target would tell you more."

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
                f"The task has {clients} clients, so advise tries at most {clients} workers. With fewer workers, "
                f"clients pool their data. If the data cannot move, ask with --workers {clients}, and take the "
                f"fastest row with {clients} workers."
            )
        elif question.base.partition != Iid():
            yield "One worker trains on the data of all workers. If the data cannot move, take the fastest other row."
        if any(setting.strategy.order_matters for setting in self.throughput.here):
            yield "Asynchronous strategies were compared only on your network, because what they learn depends on it."
        if not question.name:
            yield f"In the commands, replace {UNNAMED} with the file and the name of your task."

    # ---- for all

    @property
    def step(self) -> str:
        """A sentence about the device."""
        single, profile = self._question.single, self.trials.device.profile
        where = f"with the profile {profile.name}"
        if profile.gpu:
            where += f", in {self._question.base.precision}"
        throughput = self.throughput
        if self.script_step:
            throughput = throughput.with_profile(self.script_step.profiles(single)[0])
            where = f"with PyTorch's kernels on {profile.description}"
        seconds = throughput.pace(single) * self._question.samples / self._question.alone.plan.steps_per_epoch
        return f"A step with {single.batch_size:,} samples takes {numbers.duration(seconds)} {where}."

    def _content(self, status: str, sentence: str, details: Sequence[str] = (), needed: float | None = None) -> Json:
        question, budget, profile = self._question, self.trials.budget, self.trials.device.profile
        paces = self.throughput.here
        refused = {why: setting for setting, why in reversed(self.throughput.refused.items())}
        return blank_content(question.task.name, "task", question.network, profile) | {
            "status": status,
            "sentence": sentence,
            "details": list(details),
            "target": question.target,
            "metric": question.metric.to_json(),
            "epochs": self.epochs,
            "steps": self.steps,
            "budget": {"seconds": budget.seconds, "spent": budget.spent, "needed": needed, "hurried": False},
            "predictions": [
                one.to_json() | {"epoch_seconds": paces[one] * question.samples, "speedup": self._per_epoch(one)}
                for one in sorted(paces, key=paces.__getitem__)
            ],
            "not_predicted": [one.to_json() | {"why": why} for one, why in self.throughput.refused.items()],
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


def _candidate(candidate: Candidate, single: Candidate | None) -> Json:
    return candidate.setting.to_json() | {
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
