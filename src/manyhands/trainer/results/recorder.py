"""Writes a run's files: a row at each evaluation, and the results at the end."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite, nan
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from manyhands.learner.scores.evaluation import Evaluation
from manyhands.nodes.accounts.ledger import Ledger, NodeAccount
from manyhands.nodes.accounts.trace import NodeTrace, encode
from manyhands.runs.folder import CLIENTS, EARLY, EPISODE, HISTORY, ORDER, WORKERS, RunFolder
from manyhands.runs.format import EarlyRow, OrderRow
from manyhands.runs.statistics import spread, worst_decile
from manyhands.tasks.profile import LossFit
from manyhands.trainer.callback import Callback, Row
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import DivergedError, RunError
from manyhands.utils.measures import ACCURACY, LOSS, Measure, primary_metric_of
from manyhands.utils.pytorch.spill import release_pages
from manyhands.utils.terminal import terminal

DIGITS = 5
"""decimal places in ``clients.jsonl`` and ``workers.jsonl``, which can be large"""

BEST, BEST_PERSONAL = "best/weights", "best/personal/"
"""in a checkpoint: the weights that ``--keep best`` would save; those of a client end with its rank"""


class RecordedModel(NamedTuple):
    """What a run evaluates and saves."""

    weights: Tensor
    personal: Mapping[int, Tensor]
    """by rank: the weights that clients keep for themselves, if they have trained any"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Clients:
    """The results of one evaluation for all clients, and for those that trained since the previous one."""

    loss_sums: np.ndarray
    """float64 [clients]: sum of the losses of the run's model, with its personal part if any, on the client's test
    samples"""
    right: np.ndarray
    """int64 [clients]: how many of these samples it classified correctly"""
    samples: np.ndarray
    """int64 [clients]: number of test samples; a client may have none"""
    trained: Mapping[int, float]
    """by rank: mean training loss of the clients that trained"""
    own: Mapping[int, tuple[float, int]]
    """by rank: the same sums for the client's weights after its local steps, if it still has them"""
    classified: np.ndarray
    """int64 [clients]: number of test samples that count for the accuracy, because they have a class"""

    def row(self, completed: int) -> dict[str, Any]:
        """The row of ``clients.jsonl``, with null for means over no samples.

        ``loss`` and ``accuracy`` have one number per client; ``train_loss``, ``own_loss`` and ``own_accuracy`` have one
        per client in ``ranks``.
        """
        ranks, samples = sorted(self.trained), self.samples.tolist()
        classified = self.classified.tolist()
        own = self.own
        return {
            "completed": completed,
            "ranks": ranks,
            "train_loss": [_short(self.trained[rank]) for rank in ranks],
            "own_loss": [_short(_mean(own[rank][0], samples[rank])) if rank in own else None for rank in ranks],
            "own_accuracy": [_short(_mean(own[rank][1], classified[rank])) if rank in own else None for rank in ranks],
            "loss": [_short(_mean(*pair)) for pair in zip(self.loss_sums.tolist(), samples, strict=True)],
            "accuracy": [_short(_mean(*pair)) for pair in zip(self.right.tolist(), classified, strict=True)],
        }

    def figures(self) -> dict[str, float | None]:
        """What the row of the history says about the clients; None if no client has test samples with classes.

        ``worst_decile`` and ``spread`` describe the accuracy at the clients. ``personal_accuracy`` is that of the
        clients' weights after their local steps, over all their test samples; ``personalisation_gain`` is the
        difference from the run's model on the same samples (Wang et al. 2019, Federated Evaluation of On-device
        Personalization, https://arxiv.org/abs/1910.10252).
        """
        pairs = zip(self.right.tolist(), self.classified.tolist(), strict=True)
        accuracies = [right / count for right, count in pairs if count]
        tested = sum(int(self.classified[rank]) for rank in self.own)
        own = sum(right for _, right in self.own.values())
        given = sum(int(self.right[rank]) for rank in self.own)
        return {
            "worst_decile": worst_decile(accuracies),
            "spread": spread(accuracies),
            "personal_accuracy": own / tested if tested else None,
            "personalisation_gain": (own - given) / tested if tested else None,
        }


@dataclass(eq=False)
class Recorder:
    """Writes the files of one run, and says when it is over."""

    folder: RunFolder
    specification: Specification
    epoch_length: int
    """in samples, or in steps in environments"""
    callback: Callback = field(default_factory=Callback)
    repeated: int | None = None
    """if this run repeats another one: the epochs or rounds that the other one had, whatever the metrics say now"""
    acts: bool = False
    """whether the workers act in environments"""
    loss_fit: LossFit = field(default_factory=LossFit)
    selects_by_loss: bool = False
    """whether the best validation is that with the lowest loss, whatever the first metric is"""
    rows: int = 0
    """number of rows in the history"""
    is_over: bool = field(default=False, init=False)
    """whether the training has ended with the last row that `record` has written"""
    best: Tensor | None = None
    """with ``--keep best``: the weights with the best validation so far"""
    best_personal: Mapping[int, Tensor] = field(default_factory=dict)
    """and `RecordedModel.personal` at that time"""
    _validated: list[Row] = field(default_factory=list)
    """the rows after the first epoch or round, if there are validation data"""
    _primary_metric: Measure = ACCURACY

    def go_on_from(self, checkpoint: Checkpoint) -> None:
        """Remove the rows that were written after the checkpoint."""
        for name in (HISTORY, CLIENTS, WORKERS):
            self.folder.cut_rows(name, checkpoint.rows)
        early = self.folder.read_rows(EARLY, EarlyRow)
        self.folder.cut_rows(EARLY, sum(row["completed"] < checkpoint.completed for row in early))
        orders = self.folder.read_rows(ORDER, OrderRow)  # an epoch can have several, if workers have changed
        self.folder.cut_rows(ORDER, sum(row["completed"] <= checkpoint.completed for row in orders))
        self.rows, self.best = checkpoint.rows, checkpoint.tensors.get(BEST)
        keys = [key for key in checkpoint.tensors if key.startswith(BEST_PERSONAL)]
        self.best_personal = {int(key.removeprefix(BEST_PERSONAL)): checkpoint.tensors[key] for key in keys}
        self.read_validations()

    def read_validations(self) -> None:
        """Take on the validations in the folder's history."""
        self._validated = [row for row in self.folder.read_history() if row["completed"] and "validation_loss" in row]
        self._primary_metric = primary_metric_of(self.folder.read_run())

    def saved(self) -> dict[str, Tensor]:
        """What a checkpoint must have of the recorder."""
        personal = {f"{BEST_PERSONAL}{rank}": own for rank, own in self.best_personal.items()}
        return {} if self.best is None else {BEST: self.best} | personal

    def scores(self, mode: str) -> list[float]:
        """The result of each validation: with ``min`` the loss, with ``max`` the first metric; otherwise nothing."""
        if not mode:
            return []
        key = {"min": LOSS, "max": self._primary_metric}[mode].validation_key
        return [nan if row.get(key) is None else row[key] for row in self._validated]

    @property
    def _selecting_metric(self) -> Measure:
        return LOSS if self.selects_by_loss else self._primary_metric

    def _best_row(self) -> Row:
        """The first of those with the best validation. As long as the metric has had no value, the last one."""
        key, sign = self._selecting_metric.validation_key, 1 if self._selecting_metric.higher_is_better else -1
        rows = [row for row in self._validated if row.get(key) is not None]
        return max(rows, key=lambda row: sign * row[key], default=self._validated[-1])

    def record(
        self,
        completed: int,
        evaluation: Evaluation,
        nodes: Sequence[NodeAccount],
        *,
        model: RecordedModel | None = None,
        seconds: float,
        consensus: float,
        clients: Clients | None = None,
        training_set: Sequence[Evaluation | None] = (),
        position: Json | None = None,
    ) -> bool:
        """Append a row to the history, and return whether the training is over.

        If the training has diverged, raise RunError and write nothing.

        ``model`` is what was evaluated, ``nodes`` all nodes by rank, and ``position`` the steps so
        far. ``clients`` adds a row to ``clients.jsonl``. Without it, the training losses of several
        workers go to ``workers.jsonl``. ``training_set`` has the evaluation of each worker's training samples, if
        there is one. Also writes ``trace.json`` when it is due.
        """
        unit = self.specification.strategy.unit
        if evaluation.loss is not None and not isfinite(evaluation.loss):
            if not completed:
                raise RunError(
                    f"the test loss is {evaluation.loss} before the training: check the test data and the loss"
                )
            raise DivergedError(
                f"the test loss is {evaluation.loss} after {unit} {completed}: the training diverged",
                advice=self.loss_fit.advice_on_divergence(
                    min(node.loss_sum for node in nodes),
                    "a smaller --lr or --optimizer.clip-norm may help",
                ),
            )
        if fault := self.loss_fit.too_low(evaluation.loss):
            self.warn(fault)
        if not completed and self._reached(evaluation):
            first = evaluation.metrics[0]
            self.warn(
                f"the untrained model already meets --until {self.specification.until:g} with its {first.name}: "
                "choose a harder target, or give the task other metrics="
            )
        workers = nodes[: self.specification.size]
        samples, steps = (sum(getattr(node, key) for node in nodes) for key in ("samples", "environment_steps"))
        row: Row = {
            "seconds": seconds,
            "epoch": (steps or samples) / self.epoch_length,
            "round": completed if unit == "round" else None,
            "completed": completed,
            **(position or {}),
            "samples": samples,
            **({"environment_steps": steps} if self.acts else {}),
            "train_loss": _mean(sum(node.loss_sum for node in nodes), sum(node.loss_samples for node in nodes)),
            **_measured(evaluation),
            "consensus": consensus,
            "bytes": sum(node.ledger.bytes_sent for node in nodes),
        }
        if validation := evaluation.validation:
            self._primary_metric = validation.metrics[0]
            if completed:
                self._validated.append(row)
            if completed and self.specification.keep == "best" and model and self._best_row() is row:
                self.best = model.weights.to("cpu", copy=True)
                self.best_personal = {rank: _copied(own) for rank, own in model.personal.items()}
        by_worker: Json = {}
        if training_set:
            row |= (whole := _on_training_set(Evaluation.merge(list(filter(None, training_set)))))
            scores = [_on_training_set(part) if part else {} for part in training_set]
            by_worker = {key: [_short(score.get(key)) for score in scores] for key in whole}
        if clients:
            row |= clients.figures()
            self.folder.append_row(CLIENTS, clients.row(completed) | by_worker)
        elif len(workers) > 1:
            losses = [_short(node.mean_loss) for node in workers]
            self.folder.append_row(WORKERS, {"completed": completed, "train_loss": losses} | by_worker)
        if figures := counted_by(nodes):
            row["figures"] = figures
        if logged := logged_by(nodes):
            row["logged"] = logged
        self.folder.append_row(HISTORY, row)
        over = self.is_over = self._over(completed, evaluation, paid="unpaid" not in row)
        self.rows += 1
        if over or completed == self.specification.evaluation_period:  # early on, for those who watch the run
            traces = {rank: node.trace for rank, node in enumerate(nodes)}
            write_trace(self.folder, traces, self.specification.cluster.clock, self.specification.size)
        self.callback.on_evaluation(row)
        return over

    def warn(self, warning: str) -> None:
        """Say something about the results, and keep it in ``run.json``; only once."""
        if self.folder.keep_warning(warning):
            terminal.warn([warning], always=True)

    def withdraw_warnings(self, disproved: set[str]) -> None:
        """Remove these warnings from ``run.json``, if it has them."""
        before = self.folder.read_run().get("warnings", []) if disproved else []
        if not disproved.isdisjoint(before):
            self.folder.update_run(warnings=[warning for warning in before if warning not in disproved])

    def record_early(self, row: Row, evaluation: Evaluation) -> None:
        """Append an evaluation within an epoch to ``early.jsonl``."""
        row = row | _measured(evaluation)
        self.folder.append_row(EARLY, row)
        self.callback.on_early_evaluation(row)

    def _over(self, completed: int, evaluation: Evaluation, *, paid: bool) -> bool:
        if self.repeated is not None:
            return completed == self.repeated
        if self.has_lost_patience():
            return True
        return completed == self.specification.total or (completed > 0 and paid and self._reached(evaluation))

    def has_reason_to_stop(self, evaluation: Evaluation) -> bool:
        """Whether ``--until`` or ``--patience`` is met after the last row, which is of this ``evaluation``."""
        return self.has_lost_patience() or self._reached(evaluation)

    def has_lost_patience(self) -> bool:
        """Whether the last ``--patience`` validations have brought no improvement."""
        if not ((patience := self.specification.patience) and self._validated):
            return False
        best: int = self._best_row()["completed"]
        return len([row for row in self._validated[-patience:] if row["completed"] > best]) == patience

    def _reached(self, evaluation: Evaluation) -> bool:
        """Whether the first metric is what the run trains for, or better."""
        first, until = evaluation.metrics[0], self.specification.until
        return until is not None and first.is_reached((evaluation.validation or evaluation).value(first), until)

    def record_order(self, completed: int, order: Mapping[int, list[int]]) -> None:
        """Append the random outcomes at each node since the last row, from which `lab.replay` can repeat the run."""
        nodes = {str(rank): outcomes for rank, outcomes in order.items()}
        self.folder.append_row(ORDER, {"completed": completed, "nodes": nodes})

    def finish(
        self,
        evaluation: Evaluation,
        nodes: Sequence[NodeAccount],
        *,
        seconds: float,
        save_model: Callable[[RunFolder], None],
        by_client: Mapping[str, Sequence[float | None]],
        confused: Sequence[Mapping[str, Any]],
        episode: Mapping[str, Any] | None,
    ) -> None:
        """Write the results after the last row: evaluation, weights and ledger.

        ``nodes`` are all nodes by rank. ``evaluation.json`` also gets metrics ``by_client``, and ``confused``, the most
        frequent mistakes with pictures. ``episode`` is what the final policy does, for ``episode.json``.
        """
        if self.specification.until is not None:
            self.folder.update_run(reached=self._reached(evaluation))
        selects = self.specification.patience or self.specification.keep == "best"
        if selects and self._validated and self._best_row().get(self._selecting_metric.validation_key) is None:
            self.warn(
                f"'{self._selecting_metric.name}' never had a value on the validation data, so it has selected nothing"
            )
        elif self.best is not None:
            self.folder.update_run(kept=self._best_row()["completed"])
        details = {key: value for key, value in (("by_client", by_client), ("confused", confused)) if value}
        self.folder.write_json("evaluation.json", evaluation.to_json() | details)
        if episode:
            self.folder.write_json(EPISODE, episode)
        save_model(self.folder)
        ledgers = {rank: node.ledger for rank, node in enumerate(nodes)}
        write_ledger(self.folder, ledgers, self.specification.cluster.clock, self.specification.size, seconds)


def _copied(weights: Tensor) -> Tensor:
    release_pages()  # the weights of all clients may not fit into memory
    return weights.to("cpu", copy=True)


def _measured(evaluation: Evaluation) -> Row:
    """The entries of a row that an evaluation gives."""
    row: Row = {"test_loss": None if evaluation.loss is None else _finite(evaluation.loss)}
    row |= {metric.key: _finite(evaluation.value(metric)) for metric in evaluation.metrics}
    if validation := evaluation.validation:
        row |= {one.validation_key: _finite(validation.value(one)) for one in (LOSS, *validation.metrics)}
    return row


def _on_training_set(evaluation: Evaluation) -> Row:
    row: Row = {"train_set_loss": _finite(evaluation.value(LOSS))}
    return row | {"train_set_accuracy": evaluation.accuracy} if evaluation.confusion.size else row


def counted_by(nodes: Sequence[NodeAccount]) -> dict[str, float]:
    """The sum of each counter over all nodes."""
    sums: dict[str, float] = {}
    for node in nodes:
        for name, value in node.figures.items():
            sums[name] = sums.get(name, 0) + value
    return sums


def logged_by(nodes: Sequence[NodeAccount]) -> dict[str, float | None]:
    """The mean of the values of each name over all nodes."""
    sums: dict[str, tuple[float, int]] = {}
    for node in nodes:
        for name, (total, count) in node.logged.items():
            before, counted = sums.get(name, (0.0, 0))
            sums[name] = before + total, counted + count
    return {name: _finite(total / count) for name, (total, count) in sums.items() if count}


def _finite(value: float) -> float | None:
    return value if isfinite(value) else None


def _mean(total: float, count: float) -> float | None:
    return total / count if count else None


def _short(value: float | None) -> float | None:
    return round(value, DIGITS) if value is not None and isfinite(value) else None


def write_ledger(folder: RunFolder, ledgers: Mapping[int, Ledger], clock: str, workers: int, seconds: float) -> None:
    """Write ``ledger.json``, with one line per node; nodes with ranks from ``workers`` on are servers."""
    nodes = [
        json.dumps({"rank": rank, "role": "worker" if rank < workers else "server"} | ledger.to_json())
        for rank, ledger in ledgers.items()
    ]
    wall = max(ledger.wall for ledger in ledgers.values()) / 1e9
    head, lines = json.dumps({"clock": clock, "seconds": seconds, "wall_seconds": wall}), ",\n".join(nodes)
    folder.write_bytes("ledger.json", f'{head[:-1]}, "nodes": [\n{lines}\n]}}\n'.encode())


def write_trace(folder: RunFolder, traces: Mapping[int, NodeTrace], clock: str, workers: int) -> None:
    """Write ``trace.json``; nodes with ranks from ``workers`` on are servers."""
    folder.write_bytes("trace.json", encode(traces, workers, clock=clock))
