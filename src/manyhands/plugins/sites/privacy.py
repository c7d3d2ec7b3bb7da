"""Privacy for real data: what a server enforces, and what it refuses because it could only pretend.

Every site knows the run's seed, so the server draws cohorts and noise from `secret_noise`. Nothing of them is stored,
so a round that is repeated after a crash gets new noise, and
counts again in ε. The same noise would be worse: if one site missed the repetition, the difference between the two
models would be exactly its update.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TypedDict, TypeGuard

from manyhands.nodes.message import Tensors
from manyhands.runs.folder import RunFolder
from manyhands.strategies.base import Strategy
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.cohort import SecretPoisson
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.updates.aggregation import Mean, UniformMean
from manyhands.updates.privacy import DifferentialPrivacy
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.tensors import exact_norm

RELEASES = "releases.json"
"""the file in a run's folder that counts its noisy models"""
GUARDS = ("server", "worker", "choose", "collect", "enough", "aggregate", "combine", "decode", "_checked_update")
"""the methods of `Federated` on which the guarantee rests"""


def is_private(strategy: Strategy) -> TypeGuard[Federated]:
    return isinstance(strategy, Federated) and strategy.privacy.private


def check_privacy(experiment: Experiment) -> None:
    """Raise UserError if the run would promise sites a protection that it does not give."""
    specification, strategy = experiment.specification, experiment.specification.strategy
    if not is_private(strategy):
        return
    if type(strategy.privacy) is not DifferentialPrivacy:
        raise UserError(
            f"--strategy.privacy {strategy.privacy} draws its noise from the seed, which every site knows: use dp"
        )
    if type(strategy.aggregation) not in (Mean, UniformMean):
        raise UserError(f"ε may not be true for --strategy.aggregation {strategy.aggregation}: use mean or uniform")
    for method in GUARDS:
        if getattr(type(strategy), method) is not getattr(Federated, method):
            raise UserError(
                f"{strategy.name} has its own method '{method.lstrip('_')}', so ε may not be true for it: at sites, "
                "use --strategy.privacy only with methods that define what clients reply and how the server updates"
            )
    if option := _chosen_by_results(specification, experiment.follows):
        raise UserError(f"{option} lets results without noise choose the model, which ε does not cover: remove it")


def _chosen_by_results(specification: Specification, follows: str) -> str | None:
    """An option with which evaluations change the final weights."""
    options = {
        "--until": specification.until is not None,
        "--patience": specification.patience is not None,
        "--keep best": specification.keep == "best",
        "ReduceLROnPlateau": bool(follows),
    }
    return next((option for option, given in options.items() if given), None)


def enforcing(specification: Specification, folder: RunFolder) -> Strategy:
    """The strategy as the server runs it: the same, but with cohorts and noise that nobody else can know."""
    strategy = specification.strategy
    if not is_private(strategy):
        return strategy
    wanted = strategy.privacy
    assert isinstance(wanted, DifferentialPrivacy), "check_privacy refuses any other"
    rate = strategy.selected(specification.size) / specification.size
    budget = PrivacyBudget(folder, wanted, rate, specification.total)
    privacy = SecretPrivacy(wanted.clip, wanted.noise, wanted.delta, spend=budget.spend)
    return replace(strategy, privacy=privacy, cohort=SecretPoisson())


@dataclass(frozen=True)
class SecretPrivacy(DifferentialPrivacy):
    """Differential privacy at a server that relies neither on the seed nor on sites that clip."""

    spend: Callable[[int], None] = field(kw_only=True, repr=False)
    """called with the number of a round before its noisy mean exists"""

    enforced = True

    def clip_reply(self, reply: Tensors) -> Tensors:
        norm = float(exact_norm(*reply))
        if not math.isfinite(norm):  # noise would not hide it
            return tuple([vector.new_zeros(vector.shape) for vector in reply])
        return reply if norm <= self.clip else tuple([vector * (self.clip / norm) for vector in reply])

    def add_noise(self, mean: Tensors, replies: int, expected: int, seed: int, number: int) -> Tensors:
        self.spend(number)
        return self._with_secret_noise(mean, replies, expected)


class _Releases(TypedDict):
    releases: int


class PrivacyBudget:
    """Keeps the ε in ``run.json`` true. Sites may have seen the model of a round that the server lost in a crash."""

    def __init__(self, folder: RunFolder, privacy: DifferentialPrivacy, rate: float, rounds: int) -> None:
        self._folder, self._privacy, self._rate, self._rounds = folder, privacy, rate, rounds
        file = folder.path / RELEASES
        self._releases: int = read_json(file, _Releases)["releases"] if file.exists() else 0
        self._recorded: int | None = None

    def spend(self, number: int) -> None:
        """Count the model of a round, on disk, before anybody can see it."""
        repeated = max(0, self._releases - number)
        if repeated != self._recorded:
            self._record(repeated)
        self._releases = number + repeated + 1
        self._folder.write_json(RELEASES, _Releases(releases=self._releases))

    def _record(self, repeated: int) -> None:
        rounds = self._rounds + repeated
        facts = self._privacy.facts(self._rate, rounds) | {"repeated_rounds": repeated}
        if self._rate < 1:  # whoever watches the network sees who takes part, so sampling hides nothing from them
            facts["epsilon_if_cohorts_are_known"] = self._privacy.facts(1.0, rounds)["epsilon"]
        self._folder.update_run(facts=self._folder.read_run()["facts"] | facts)
        self._recorded = repeated
