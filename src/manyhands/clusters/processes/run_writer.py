"""Writes a run on processes from the reports of all nodes, in the process of the lead."""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from manyhands.experiment.evaluator import AtClient, Evaluator
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.recorder import Checkpoint, Recorder
from manyhands.nodes.ledger import Ledger, NodeAccount
from manyhands.nodes.trace import Trace
from manyhands.runs.saved_model import save_model
from manyhands.training.evaluation import Evaluation
from manyhands.training.learner import Learner


class RunWriter:
    """The reports have an entry for each node, in the order of ranks, as `driver.Driver` makes them.

    ``tester``: evaluates the run.
    """

    def __init__(self, experiment: Experiment, recorder: Recorder, evaluator: Evaluator, tester: Learner) -> None:
        self.experiment, self.recorder, self.evaluator, self.tester = experiment, recorder, evaluator, tester
        self._strategy = experiment.specification.strategy

    def record(
        self,
        completed: int,
        now: int,
        weights: Tensor,
        reports: Sequence[Mapping[str, Any]],
        tensors: dict[str, Tensor],
    ) -> bool:
        """Write a row and a checkpoint; returns whether the training is over. ``now``: the time on the clock (ns)."""
        nodes = [_account_of(report) for report in reports]
        evaluation, clients = self.evaluator.sum_up(
            [Evaluation.from_state(report["evaluation"]) for report in reports if report["evaluation"]],
            {rank: AtClient.from_state(report["client"]) for rank, report in enumerate(reports) if report["client"]},
        )
        over = self.recorder.record(
            completed,
            evaluation,
            nodes,
            weights=weights,
            seconds=now / 1e9,
            consensus=math.sqrt(sum(report["distance"] for report in reports) / len(self.experiment.coordinators)),
            clients=clients,
            figures=reports[self.experiment.coordinators[0]]["numbers"]["figures"],
        )
        if over:  # before the last checkpoint, after which a run cannot be resumed
            for node in (
                nodes if completed < self.experiment.plan.total and self._strategy.evaluates_while_training else ()
            ):
                node.ledger.fill(now)  # it may have been in the middle of something
            weights, evaluation = self.evaluator.kept(self.tester, self.recorder.best, weights, evaluation)
            self.recorder.finish(
                evaluation,
                nodes,
                seconds=now / 1e9,
                save_model=partial(save_model, self.tester, weights),
                confused=self.evaluator.confused(evaluation),
                episode=self.evaluator.episode(self.tester, weights),
            )
        self.save(completed, now, reports, tensors, over=over)
        return over

    def save(
        self,
        completed: int,
        now: int,
        reports: Sequence[Mapping[str, Any]],
        tensors: dict[str, Tensor],
        *,
        over: bool = False,
        midway: bool = False,
    ) -> None:
        """Write a checkpoint, and what chance has decided until then."""
        if self._strategy.order_matters:
            self.recorder.record_order(completed, {rank: report["order"] for rank, report in enumerate(reports)})
        counted = {} if midway else {"loss": [0.0, 0]}  # the row has these losses
        Checkpoint(
            completed=completed,
            rows=self.recorder.rows,
            cluster={"now": now, **self.experiment.members.state()},
            nodes={rank: report["numbers"] | {"over": over} | counted for rank, report in enumerate(reports)},
            tensors=tensors | self.recorder.saved(),
        ).save(self.recorder.folder)


def _account_of(report: Mapping[str, Any]) -> NodeAccount:
    """The account in a node's report."""
    loss_sum, loss_samples = report["loss"]
    return NodeAccount(
        samples=report["numbers"]["samples"],
        environment_steps=report["numbers"]["environment_steps"],
        loss_sum=loss_sum,
        loss_samples=loss_samples,
        ledger=Ledger(**report["numbers"]["ledger"]),
        trace=Trace.from_state(report["trace"]) if report["trace"] else Trace(),
    )
