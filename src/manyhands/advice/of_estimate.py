"""The quick estimate in the form of every advice."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache

import numpy as np

from manyhands.advice.commands import script_lines
from manyhands.advice.comparison import BANDWIDTHS, WHOLE_TRAINING, Alternative, Comparison
from manyhands.advice.evidence import extra_steps
from manyhands.advice.predict.advise import RankedCandidate, RankedOptions
from manyhands.advice.predict.configurations import Configuration
from manyhands.advice.predict.predictor import Predictor
from manyhands.advice.resources import blank_content
from manyhands.advice.searching.finalists import kind_of
from manyhands.advice.searching.settings import Setting
from manyhands.advice.timing import Range
from manyhands.report import numbers
from manyhands.report.results.target import aim, goal
from manyhands.scripts.distribute.start.suitability import obstacle
from manyhands.utils.config.json_files import Json

WITH_BUDGET = "This is a quick estimate. For an answer that is tuned and trained, add --budget 10min."


def estimate_content(ranking: RankedOptions, predictor: Predictor, steps: int | None) -> Json:
    """The content of ``advice.json``. ``steps``: of one worker in the user's whole training."""
    reference, profile = ranking.reference, ranking.predictions.profile
    best = {kind_of(_setting(option)): option for option in reversed(ranking.options)}
    options = [best[kind] for kind in ("alone", "exact", "local") if kind in best]
    alternatives = [_alternative(option, reference.training_samples) for option in options]
    configuration = options[0].prediction.configuration

    steps_at = [_step_by_bandwidth(option, predictor) for option in options]

    def at(bandwidth: float) -> list[Alternative]:
        return [
            replace(alternative, step=alternative.step.times(step_at(bandwidth) / alternative.step.value))
            for alternative, step_at in zip(alternatives, steps_at, strict=True)
        ]

    details, work, length = [WITH_BUDGET], "for the progress of one epoch", None
    if steps:
        work, length = WHOLE_TRAINING, steps * reference.batch_size / reference.training_samples
    elif reference.reached:
        work = f"to {goal(ranking.target, reference.headline)}"
        length = (reference.samples + reference.before) / 2 / reference.training_samples
    if not reference.reached:
        epochs = numbers.general(reference.samples / reference.training_samples)
        details.append(f"One worker did not reach {aim(ranking.target, reference.headline)} in {epochs} epochs.")
    if profile.name == "nominal":
        details.append("The times are those of a nominal CPU core: name your device with --gpu.")
    is_synchronous = not any(alternative.setting.strategy.order_matters for alternative in alternatives)
    comparison = Comparison(
        alternatives=alternatives,
        network=configuration.network,
        per_host=configuration.per_host,
        at=at if is_synchronous else None,
        work=work,
        ends_at_target=reference.reached and not steps,
        length=length,
        why_missing="--workers allows no more" if "alone" in best else "--workers does not include 1",
    )
    content = blank_content(ranking.predictions.task, "estimate", configuration.network, profile)
    content["basis"] = f"Times are predicted. The advice is for {comparison.chosen_batch}."
    return content | ranking.to_json() | comparison.to_json(details) | {"steps": steps}


def _step_by_bandwidth(option: RankedCandidate, predictor: Predictor) -> Callable[[float], float]:
    """The seconds of a step with so many bytes per second: linear in the time of a byte, between three predictions."""
    configuration, seconds = option.prediction.configuration, option.prediction.step_seconds.value

    def at(bandwidth: float) -> Configuration:
        return replace(configuration, network=configuration.network.at_rate(bandwidth))

    def byte_seconds(link: Configuration) -> float:
        return 1 / link.network.reached(link.per_host, stalls=bool(predictor.profile.gpu)).rate

    @cache
    def known() -> list[tuple[float, float]]:
        ends = (at(BANDWIDTHS[0]), at(BANDWIDTHS[-1]))
        points = {byte_seconds(end): predictor.predict(end).step_seconds.value for end in ends}
        return sorted((points | {byte_seconds(configuration): seconds}).items())

    def step_at(bandwidth: float) -> float:
        if configuration.workers == 1:
            return seconds
        return float(np.interp(byte_seconds(at(bandwidth)), *np.transpose(known())))

    return step_at


def _setting(option: RankedCandidate) -> Setting:
    configuration = option.prediction.configuration
    return Setting(configuration.strategy, configuration.workers, configuration.batch_size)


def _alternative(option: RankedCandidate, epoch_samples: int) -> Alternative:
    """Its work is the progress of the reference in one epoch."""
    setting, step, efficiency = _setting(option), option.prediction.step_seconds, option.statistical_efficiency
    error = 1 + (step.half or 0.0) / step.value
    lines = script_lines(str(setting.strategy), 1 if option.prediction.configuration.per_host > 1 else None)
    needs_epochs = getattr(setting.strategy, "period", 0) == "epoch"
    if needs_epochs:
        lines = script_lines(str(setting.strategy), epochs=option.prediction.configuration.base.total) | {
            "trainer": None
        }
    if obstacle(setting.strategy):
        lines = dict.fromkeys(lines)
    unknown = extra_steps(setting.strategy, workers=setting.workers, parameters=0, pretrains_language=False)
    return Alternative(
        kind=kind_of(setting),
        setting=setting,
        label=setting.label,
        phrase=str(setting),
        step=Range(step.value, step.value / error, step.value * error),
        steps=epoch_samples / option.goodput.value / step.value,
        chance=(efficiency.half or 0.0) / efficiency.value,
        extra_steps=unknown if option.optimistic else None,
        usage=lines | {"lr": float(f"{option.lr:.2g}")},
    )
