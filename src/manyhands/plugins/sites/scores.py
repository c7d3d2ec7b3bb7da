"""Evaluations on their way from the sites to the server: only sums leave a site."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from math import isfinite, nan

import numpy as np

from manyhands.learner.scores.evaluation import Evaluation, pooled
from manyhands.plugins.sites.messages import BadMessageError, Packet, Scores
from manyhands.runs.format import SiteTestRecord
from manyhands.tasks.task import Metric
from manyhands.utils.measures import Measure

NOTHING_TESTED = Evaluation(samples=0, loss_sum=None)
"""if no site shares its metrics"""


def scores_of(evaluation: Evaluation) -> Scores:
    """What a site tells of an evaluation. A metric may have no value, such as the AUC of a single class."""
    return {
        "samples": evaluation.samples,
        "loss_sum": evaluation.loss_sum or 0.0,
        "loss_weight": 0.0 if evaluation.loss_sum is None else evaluation.loss_weight,
        "right": evaluation.right,
        "classified": int(evaluation.confusion.sum()),
        "sums": {name: total for name, total in evaluation.sums.items() if isfinite(total)},
    }


def check_tested(tested: Packet, classes: int) -> None:
    """Raise BadMessageError if the numbers in a site's answer cannot be those of an evaluation."""
    head = tested.head
    for scores in filter(None, (head["test"], head["validation"], head["own"])):
        if not scores["right"] <= scores["classified"] <= scores["samples"] or 0 < (scores["loss_weight"] or 0) < 1e-9:
            raise BadMessageError("the numbers of its evaluation contradict each other")
    if head["own"] and not (head["test"] and head["own"]["samples"] == head["test"]["samples"]):
        raise BadMessageError("its two evaluations have different samples")
    for confusion in tested.tensors if classes else ():  # a stored run may know no classes
        if not head["test"] or confusion.shape != (classes, classes) or confusion.is_floating_point():
            raise BadMessageError(f"its confusion matrix is not one of {classes} classes")
        counted = int(confusion.diagonal().sum()), int(confusion.sum())
        within = bool(((confusion >= 0) & (confusion <= head["test"]["samples"])).all())
        if not within or counted != (head["test"]["right"], head["test"]["classified"]):
            raise BadMessageError("its confusion matrix contradicts its accuracy")


def evaluations_of(
    answers: Mapping[int, Packet], metrics: tuple[Measure, ...], classes: Sequence[str]
) -> dict[int, Evaluation]:
    """The evaluations of the sites that have made one, by rank, in a form in which they can be merged."""
    tests, validations = (_alike(answers, part, metrics, bool(classes)) for part in ("test", "validation"))
    if classes and all(answers[rank].tensors for rank in tests):
        for rank, test in tests.items():
            tests[rank] = replace(test, classes=tuple(classes), confusion=answers[rank].tensors[0].long().numpy())
    return {rank: replace(test, validation=validations.get(rank)) for rank, test in tests.items()}


def _alike(
    answers: Mapping[int, Packet], part: str, metrics: tuple[Measure, ...], has_classes: bool
) -> dict[int, Evaluation]:
    """A site that lacks a metric gets the mean of the others, so that it does not change the result."""
    found: dict[int, Scores] = {rank: one.head[part] for rank, one in sorted(answers.items()) if one.head[part]}
    means = {}
    for name in (metric.name for metric in metrics if isinstance(metric, Metric)):
        having = [scores for scores in found.values() if name in scores["sums"]]
        samples = sum(scores["samples"] for scores in having)
        means[name] = sum(scores["sums"][name] for scores in having) / samples if samples else nan
    return {
        rank: replace(
            evaluation_of(scores, has_classes),
            metrics=metrics,
            sums={name: scores["sums"].get(name, mean * scores["samples"]) for name, mean in means.items()},
        )
        for rank, scores in found.items()
    }


def caveats(answers: Mapping[str, Packet], metrics: tuple[Measure, ...]) -> Iterator[str]:
    """How the run's metrics differ from those of the pooled samples, from the answers of the sites by name."""
    for metric in (metric for metric in metrics if isinstance(metric, Metric)):
        if metric.whole:
            yield (
                f"'{metric.name}' is the mean of the sites' values, because their outputs may not leave them; "
                "what a site's samples do not define, such as the AUC of a missing class, is left out"
            )
        for site, part in product(answers, ("test", "validation")):
            if (scores := answers[site].head[part]) and metric.name not in scores["sums"]:
                yield f"'{metric.name}' has no value for the {part} samples of {site}, so they are left out"


def record_of(evaluation: Evaluation, sent: Scores, completed: int) -> SiteTestRecord:
    """A site's entry in ``sites.json``, with only the metrics that it has sent."""
    own = [metric for metric in evaluation.metrics if not isinstance(metric, Metric) or metric.name in sent["sums"]]
    values = {metric.name: evaluation.value(metric) for metric in own}
    metrics = {name: value if isfinite(value) else None for name, value in values.items()}
    return {"completed": completed, "loss": evaluation.loss, "metrics": metrics}


def evaluation_of(scores: Scores, has_classes: bool) -> Evaluation:
    """An evaluation that knows how many samples were right and wrong, but not their classes."""
    return Evaluation(
        samples=scores["samples"],
        loss_sum=None if scores["loss_weight"] == 0 else scores["loss_sum"],
        loss_weight=scores["loss_weight"],
        confusion=pooled(scores["right"], scores["classified"]) if has_classes else np.zeros((0, 0), np.int64),
    )
