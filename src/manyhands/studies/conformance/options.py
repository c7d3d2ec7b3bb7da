"""Whether each option that a strategy has inherited changes its result, or is refused."""

from collections.abc import Iterator
from contextlib import redirect_stderr
from copy import copy
from dataclasses import fields, replace
from importlib.util import find_spec
from io import StringIO
from typing import Any, Literal, NamedTuple, get_args, get_origin

from manyhands.nodes.guards.duties import OptionError
from manyhands.strategies.base import Strategy
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.subclasses import built_in_base
from manyhands.studies.conformance.results import Verdict
from manyhands.studies.conformance.runs import TrainedRun, difference
from manyhands.studies.conformance.trials import VariantRuns
from manyhands.utils.config.values import set_options
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.signatures import signature

_VALUES: dict[str, tuple[object, ...]] = {
    "aggregation": ("median", "mean"),
    "cohort": ("weighted", "uniform"),
    "collective": ("tree", "ring"),
    "compression": ("int8", "none"),
    "consistency": ("async", "sync"),
    "deadline": ("1us", ""),
    "fraction": (0.5, 0.75),
    "over_selection": (0.5, 0.0),
    "period": (1, 2),
    "privacy": ("dp:1,0.001", "dp:1,0.003"),
    "server_optimizer": ("adagrad", "yogi"),
    "staleness": ("constant", "polynomial"),
    "topology": ("complete", "ring"),
}
"""values to try; the first one that the strategy does not have already is used"""
_NEEDS: dict[str, dict[str, Any]] = {
    "bucket": {"aggregation": "median"},
    "cohort": {"fraction": 0.5},
    "over_selection": {"fraction": 0.5},
    "privacy": {"privacy": "dp:1,0.002"},  # only the noise differs, because clipping alone would be an effect
}
"""the options of the run that a probe is compared with. Without them, it can have no effect or the wrong one"""
_FAULTS = {"data": "label-flip:0.75", "reply": "sign-flip:0.75", "presence": "drop-out:0.5"}


class TrialValue(NamedTuple):
    """An option with a value to try; None if none is known."""

    option: str
    value: Any

    def __str__(self) -> str:
        return self.option if self.value is None else f"{self.option}={self.value}"


def probes(strategy: Strategy) -> Iterator[TrialValue]:
    """One for each option of the built-in parent, and for each kind of fault that the strategy accepts."""
    for option in fields(built_in_base(type(strategy))):
        yield TrialValue(option.name, _other_value(option.name, option.type, getattr(strategy, option.name)))
    for touches, fault in _FAULTS.items():
        if touches in strategy.supported_faults:
            yield TrialValue("faults", fault)


def _other_value(option: str, kind: Any, present: object) -> object:
    values = get_args(kind) if get_origin(kind) is Literal else _VALUES.get(option)
    if values:
        return next(value for value in values if str(value) != str(present))
    match present:
        case bool():
            return not present
        case int():
            return present + 1
        case float():
            return present / 2 or 0.5
    return None


def has_effect(trials: VariantRuns, probe: TrialValue) -> Verdict:
    strategy = trials.specification.strategy
    if probe.value is None:
        return Verdict("skipped", "the check knows no other value for it")
    if probe.option == "privacy" and not find_spec("dp_accounting"):
        return Verdict("skipped", "it needs the package dp-accounting")
    try:
        with redirect_stderr(StringIO()):  # an extreme value causes warnings that say nothing about the strategy
            if _changes_result(trials, strategy, probe):
                return Verdict("passed", "has an effect")
    except UserError, OptionError:
        return Verdict("passed", "is refused")
    if probe.option == "compression" and not trials.reference.history[-1]["bytes"]:
        return Verdict("skipped", "the strategy sends nothing in so short a run")
    parent = built_in_base(type(strategy))
    if _parent_ignores(trials, parent, probe):
        return Verdict("skipped", "on this task, it changes nothing in the built-in parent either")
    return Verdict.unless(
        "no step differs from a run without it",
        f"your class replaces the method of {parent.__name__} that applies it. Call that method, apply the option "
        "yourself, or raise UserError in check(workers)",
    )


def _parent_ignores(trials: VariantRuns, parent: type, probe: TrialValue) -> bool:
    strategy = trials.specification.strategy
    if parent not in Strategy.family.values():  # it is only a base for others
        return False
    options = {option.name: getattr(strategy, option.name) for option in fields(parent)}
    return not _changes_result(trials, parent(**options), probe)


def _changes_result(trials: VariantRuns, strategy: Strategy, probe: TrialValue) -> bool:
    if needed := _NEEDS.get(probe.option):
        strategy = _with_options(strategy, **needed)
    if probe.option == "aggregation" and isinstance(strategy, Federated) and strategy.fraction < 0.75:
        strategy = _with_options(strategy, fraction=0.75)  # the median of two replies is their mean
    if probe.option == "faults":
        changed = trials.train(strategy=strategy, faults=probe.value)
    else:
        changed = trials.train(strategy=_with_options(strategy, **{probe.option: probe.value}))
    usual = trials.reference if strategy is trials.specification.strategy else trials.train(strategy=strategy)
    return bool(difference(usual, changed)) or _traffic(usual) != _traffic(changed)


def _with_options(strategy: Strategy, **options: Any) -> Strategy:
    """Like ``dataclasses.replace``, which would lose the arguments of a class's own ``__init__``."""
    if signature(type(strategy)).parameters.keys() == {option.name for option in fields(strategy) if option.init}:
        return replace(strategy, **options)
    changed = copy(strategy)
    set_options(changed, options)
    return changed


def _traffic(run: TrainedRun) -> list[dict[str, int]]:
    """Some options, such as the number of servers, only change who sends how much to whom."""
    return [node["to"] for node in run.ledger["nodes"]]
