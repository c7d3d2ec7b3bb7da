"""The end of an epoch or round on any cluster: from the nodes' reports to a row, a checkpoint and the results."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Self

from torch import Tensor

from manyhands.learner.fallback import Fallbacks
from manyhands.learner.learner import Learner
from manyhands.learner.scores.evaluation import Evaluation
from manyhands.nodes.accounts.ledger import Ledger, NodeAccount
from manyhands.nodes.accounts.trace import NodeTrace
from manyhands.nodes.node import Node
from manyhands.runs.client_models import write_client_models
from manyhands.runs.folder import RunFolder
from manyhands.runs.saved_model import save_model
from manyhands.strategies.federated import Federated
from manyhands.trainer.callback import Callback, Observer, as_callback
from manyhands.trainer.checks import baselines
from manyhands.trainer.checks.own_results import OwnResults
from manyhands.trainer.checks.own_strategy import must_earn_epsilon
from manyhands.trainer.choices.kernel_choice import Kernels
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.results.checkpoint_pace import CheckpointPace
from manyhands.trainer.results.early import EarlyRows, Snapshot, position
from manyhands.trainer.results.evaluator import PERSONAL, AtClient, Compute, Evaluator, Job
from manyhands.trainer.results.recorder import RecordedModel, Recorder
from manyhands.trainer.results.records import for_the_report
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.stored.earlier_privacy import with_earlier_rounds
from manyhands.trainer.stored.growth_checkpoints import needs_earlier_checkpoint
from manyhands.utils.config.json_files import Json
from manyhands.utils.pytorch.paging import paged, windows
from manyhands.utils.terminal import terminal


@dataclass(frozen=True)
class Run:
    """Where a run is written, and who watches it."""

    folder: RunFolder
    """the run's folder"""
    observer: Observer | None = None
    """the user's `Callback`, or a function that gets each row of the history"""
    resume: bool = False
    """whether it continues from the newest checkpoint in the folder"""
    repeated: int | None = None
    """in a replay: the number of epochs or rounds that the original had"""
    twins: Sequence[RunFolder] = ()
    """the folders of runs that differ only in their seed; they need not exist yet"""

    @property
    def callback(self) -> Callback:
        """The observer as a `Callback`. Without an observer, it does nothing."""
        return as_callback(self.observer)


@dataclass(eq=False, slots=True)
class NodeReport:
    """A node's losses, counters and tensors at the end of an epoch or round, which the `RunWriter` needs."""

    account: NodeAccount
    """its losses are those since the last row"""
    numbers: Json | None
    """`Node.saved_numbers`; None if the node has only waited so far"""
    tensors: dict[str, Tensor] = field(default_factory=dict)
    """`Node.saved_tensors`"""
    distance: float = 0.0
    """of a coordinator: the squared distance of its weights from those of the run"""
    evaluation: Evaluation | None = None
    """of the run's weights, on the share of the test set that this node has taken"""
    client: AtClient | None = None
    """of a client, if clients are evaluated one by one"""
    order: list[int] | None = None
    """what chance has decided at the node since its last report, if that is recorded for a replay"""
    snapshots: Sequence[Snapshot] = ()
    """of a coordinator that keeps them until the epoch ends; their weights are the tensors ``snapshot/STEP``"""
    fallback: str = ""
    """of a node in another process: why it has given up the run's kernels, if it has"""

    def to_json(self, *, traced: bool) -> Json:
        """The report without its tensors, for another process; ``traced``: with the trace, which can be large."""
        return {
            "numbers": self.numbers,
            "trace": self.account.trace.state() if traced else None,
            "distance": self.distance,
            "evaluation": self.evaluation.state() if self.evaluation else None,
            "client": self.client.state() if self.client else None,
            "order": self.order,
            "snapshots": self.snapshots,
            "fallback": self.fallback,
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any], tensors: dict[str, Tensor]) -> Self:
        """The report that `to_json` has written in another process, with its tensors."""
        account = NodeAccount.from_state(data["numbers"])
        account.trace = NodeTrace.from_state(data["trace"]) if data["trace"] else NodeTrace()
        return cls(
            account,
            data["numbers"],
            tensors,
            distance=data["distance"],
            evaluation=Evaluation.from_state(data["evaluation"]) if data["evaluation"] else None,
            client=AtClient.from_state(data["client"]) if data["client"] else None,
            order=data["order"],
            snapshots=[Snapshot(*snapshot) for snapshot in data["snapshots"]],
            fallback=data["fallback"],
        )


class RunWriter:
    """Writes the history, the checkpoints and the results of a run.

    A cluster has exactly one, in the process that has the folder. ``tester`` is a learner with which it may evaluate.
    In its methods, ``now`` is the time in nanoseconds on the cluster's clock, and ``reports`` has a `NodeReport` for
    each rank. ``cluster`` is any further JSON that the cluster needs to resume.
    """

    def __init__(self, runtime: Runtime, run: Run, tester: Learner, *, trains: bool = True) -> None:
        """``trains``: whether the kernels of this runtime compute the gradients, and not those of other programs."""
        self.experiment = experiment = runtime.experiment
        self._runtime, self._tester, self._strategy = runtime, tester, experiment.specification.strategy
        self.evaluator = Evaluator(runtime)
        self.recorder = Recorder(
            run.folder,
            experiment.specification,
            experiment.task.epoch_length,
            run.callback,
            run.repeated,
            acts=bool(experiment.task.acting),
            loss_fit=experiment.task.loss_fit,
            selects_by_loss=bool(experiment.task.traits and experiment.task.traits.selects_by_loss),
        )
        self.early = EarlyRows(experiment)
        self.write_own_results: Callable[[], None] = lambda: None
        """writes what the cluster adds to the results; after the last checkpoint it would be too late"""
        self.measure_memory: Callable[[Ledger], None] = lambda ledger: None
        """notes the peak of this process in its ledger, once it has saved the model"""
        self.pace: CheckpointPace | None = None
        """decides after which evaluations a checkpoint is written; without it, one follows each"""
        self._own = OwnResults(self.evaluator, self.recorder, tester)
        self._lead: Callable[[], Node] | None = None
        self._noted = Fallbacks()
        self._accounted = [(experiment.specification.size, experiment.specification.total)]
        if must_earn_epsilon(self._strategy):
            self._accounted = []
        self._note_hardware(run)
        if run.resume and trains:
            self._note_kernels(run)

    def _note_hardware(self, run: Run) -> None:
        """Add the hardware to ``run.json`` if the cluster did not know it at first, or if the device has changed."""
        record, hardware = run.folder.read_run(), self._runtime.hardware.to_json()
        if "device" not in record and not run.resume:
            run.folder.update_run(**hardware)
        elif record.get("device", {}).get("chosen") != hardware["device"]["chosen"]:
            run.folder.update_run(device=hardware["device"])

    def _note_kernels(self, run: Run) -> None:
        """Correct ``run.json`` if the run goes on with other kernels."""
        before, now = run.folder.read_run().get("kernels", {}).get("chosen", "torch"), self._runtime.hardware.kernels
        if before != now.name:
            run.folder.update_run(kernels=now.to_json())
            if before in ("native", "winograd", "dense"):  # compiled steps have said so already
                terminal.warn([f"the run goes on without its native kernels, and rounds differently ({now.why})"])

    def _note_fallbacks(self, reports: Sequence[NodeReport]) -> None:
        """Correct ``run.json`` if the run, or one of its processes, has given up a faster way to compute."""
        fallbacks, folder = replace(self._runtime.fallbacks), self.recorder.folder
        fallbacks.kernels = fallbacks.kernels or next((report.fallback for report in reports if report.fallback), "")
        if fallbacks.kernels != self._noted.kernels:
            folder.update_run(kernels=Kernels(name="torch", why=fallbacks.kernels).to_json())
        if fallbacks.executor != self._noted.executor:
            folder.update_run(executor={"name": "threads", "why": fallbacks.executor})
        self._noted = fallbacks

    def resume(self) -> Checkpoint:
        """Return the newest checkpoint, and go back to it. The cluster must then restore its nodes from it."""
        checkpoint = Checkpoint.load(self.recorder.folder)
        with paged(self.experiment.architecture.pages):  # it reads the best weights
            self.recorder.go_on_from(checkpoint)
        self.experiment.observe(self.scores)
        return checkpoint

    def follow(self, lead: Callable[[], Node]) -> None:
        """Tell the callback that the training begins. ``lead`` gives the first coordinator, for its progress."""
        self._lead = lead
        record = self.recorder.folder.read_run()
        self.recorder.callback.on_train_begin(record, lambda: self.evaluator.progress(lead().progress))

    @property
    def scores(self) -> list[float]:
        """The results of the validations, if a scheduler needs them. Other processes must `Experiment.observe` them."""
        return self.recorder.scores(self.experiment.follows)

    # ---- within an epoch

    def add_snapshot(self, snapshot: Snapshot, contribution: Tensor | None, compute: Compute | None = None) -> None:
        """Take a coordinator's snapshot with its `Runtime.contribution`; after the last one, evaluate the step."""
        if complete := self.early.add(snapshot, contribution):
            row, weights = complete
            parts = (compute or self._one_by_one)(self.evaluator.on_test_set(weights))
            self.recorder.record_early(row, self.evaluator.sum_up(parts, {})[0])

    def _evaluate_held(self, reports: Sequence[NodeReport]) -> None:
        """Evaluate the snapshots that nodes have kept, and remove them from the reports, and so from checkpoints."""
        away = [] if self._strategy.servers else [reports[rank].account for rank in self.experiment.members.away]
        for rank in self.experiment.coordinators:
            for snapshot in reports[rank].snapshots:
                weights = reports[rank].tensors.pop(f"snapshot/{snapshot.step}", None)
                self.add_snapshot(snapshot.including(away), None if weights is None else weights.to(self._tester.home))
            away = []  # they count once
        self.early.begin_anew()

    # ---- from reports

    def end_round(
        self,
        completed: int,
        now: int,
        weights: Tensor,
        reports: Sequence[NodeReport],
        cluster: Json | None = None,
        compute: Compute | None = None,
    ) -> bool:
        """Write a history row, a checkpoint if it is due, and at the end the results. Returns whether that has come.

        ``weights`` are those of the run's model. Unless the reports have an evaluation of them, the tester or
        ``compute`` evaluates them.
        """
        self._evaluate_held(reports)
        accounts, coordinators = [report.account for report in reports], self.experiment.coordinators
        parts = [report.evaluation for report in reports if report.evaluation]
        personal = {rank: report.tensors[PERSONAL] for rank, report in enumerate(reports) if PERSONAL in report.tensors}
        personal = self._own.tested_weights(self._lead) or personal
        model = RecordedModel(weights, {} if self.evaluator.personal is None else personal)
        self._own.check(model, accounts, completed)
        evaluation, clients = self.evaluator.sum_up(
            parts or [self._evaluate(model, compute)],
            {rank: report.client for rank, report in enumerate(reports) if report.client},
        )
        training_set = self._evaluate_training_set(model, compute)
        step = completed * self.experiment.plan.steps_per_epoch
        conclude = partial(self._conclude_round, completed, now, model, evaluation, reports, cluster)
        rows_before = self.recorder.rows
        try:
            with paged(self.experiment.architecture.pages):  # it may copy the best weights
                self.recorder.record(
                    completed,
                    evaluation,
                    accounts,
                    model=model,
                    seconds=now / 1e9,
                    consensus=math.sqrt(sum(reports[rank].distance for rank in coordinators) / len(coordinators)),
                    clients=clients,
                    training_set=training_set,
                    position=position(self.experiment, step) if self._strategy.unit == "epoch" else None,
                )
        except BaseException:
            has_row = self.recorder.rows > rows_before  # so it is the observer that stops the run
            if has_row and self.pace and self.pace.is_behind:
                conclude(is_stopping=True)
            raise
        conclude(is_stopping=False)
        return self.recorder.is_over

    def _conclude_round(
        self,
        completed: int,
        now: int,
        model: RecordedModel,
        evaluation: Evaluation,
        reports: Sequence[NodeReport],
        cluster: Json | None,
        *,
        is_stopping: bool,
    ) -> None:
        """Write what follows a row: the results if the training is over, and a checkpoint if it is due."""
        over = self.recorder.is_over
        self.experiment.observe(self.scores)
        if completed or self._accounted:
            self._note_privacy(completed if over else self.experiment.plan.total)
        if over:  # before the last checkpoint, after which nothing is left to resume
            self._finish(completed, now, model, evaluation, [report.account for report in reports])
        for report in reports:
            if report.numbers:
                report.numbers |= {"over": over, "loss": [0.0, 0]}  # the row has these losses
                report.numbers.pop("logged", None)
        self._note_course(completed, reports)
        checkpoint = self.checkpoint(completed, now, reports, cluster)
        write = partial(self._write_checkpoint, checkpoint, evaluation)
        if self.pace:
            self.pace.offer(checkpoint, write, is_required=over or is_stopping)
        else:
            write()

    def _write_checkpoint(self, checkpoint: Checkpoint, evaluation: Evaluation) -> None:
        """Save it. The last one of a federated run replaces the one before, unless a longer run needs that."""
        folder = self.recorder.folder
        checkpoint.save(folder)
        if self.recorder.is_over and self._strategy.unit == "round":  # each may have the states of all clients
            has_stopped = self.recorder.has_reason_to_stop(evaluation)
            if not needs_earlier_checkpoint(self.experiment, checkpoint, has_stopped=has_stopped):
                folder.remove(folder.checkpoints()[:-1])

    def _evaluate(self, model: RecordedModel, compute: Compute | None = None) -> Evaluation:
        return self.evaluator.of_model(model, self._tester.initial_weights, compute or self._one_by_one)

    def _evaluate_training_set(self, model: RecordedModel, compute: Compute | None) -> list[Evaluation | None]:
        if not self.experiment.specification.evaluate_train:
            return []
        return self.evaluator.on_training_set(model, self._tester.initial_weights, compute or self._one_by_one)

    def _note_privacy(self, rounds: int) -> None:
        """Correct the guarantee in ``run.json`` if clients have left, or if the run ends after fewer rounds."""
        strategy, folder = self._strategy, self.recorder.folder
        if not (isinstance(strategy, Federated) and strategy.privacy.private and self.experiment.task.has_data):
            return  # a server of sites has its own account
        if (phases := self.experiment.members.phases(rounds)) != self._accounted:
            rates, record = [(strategy.selected(there) / there, count) for there, count in phases], folder.read_run()
            record["facts"] |= strategy.privacy.spent(rates)
            folder.update_run(facts=with_earlier_rounds(record, rates))
            self._accounted = phases

    def _finish(
        self, completed: int, now: int, model: RecordedModel, evaluation: Evaluation, accounts: Sequence[NodeAccount]
    ) -> None:
        if self._strategy.evaluates_while_training and completed < self.experiment.plan.total:
            for account in accounts:
                account.ledger.fill(now)  # the node may have been in the middle of something
        best = self.recorder.best
        if best is not None and (model.personal or _differ(best, model.weights)):
            model = RecordedModel(best.to(model.weights.device), self.recorder.best_personal)
            evaluation = self._evaluate(model)
        measure_clients = partial(self.evaluator.metric_by_client, self._tester, model)
        self.recorder.finish(
            evaluation,
            accounts,
            seconds=now / 1e9,
            save_model=partial(self._save_model, model, accounts),
            by_client=for_the_report("metric of each client", measure_clients) or {},
            confused=for_the_report("pictures of mistakes", partial(self.evaluator.confused, evaluation)) or [],
            episode=for_the_report("episode", partial(self.evaluator.episode, self._tester, model.weights)),
        )
        self.write_own_results()
        if unchanged := self._own.unchanged_warning():
            self.recorder.warn(unchanged)
        elif warning := for_the_report("comparison with baselines", partial(self._poor_result, evaluation, model)):
            self.recorder.folder.keep_warning(warning)

    def _poor_result(self, final: Evaluation, model: RecordedModel) -> str:
        first, untrained = self.recorder.folder.read_history()[0], RecordedModel(self._tester.initial_weights, {})
        row = None if first["completed"] else first
        with paged(self.experiment.architecture.pages):
            return baselines.poor_result(final, row, self._tester, model.weights, partial(self._evaluate, untrained))

    def _save_model(self, model: RecordedModel, accounts: Sequence[NodeAccount], folder: RunFolder) -> None:
        tester, (weights, personal) = self._tester, model
        if self.evaluator.personal is not None and self.experiment.task.has_data:  # sites save their own
            names = self.experiment.split.names
            by_client: list[tuple[int | None, Tensor | None]] = [*personal.items()]
            if len(personal) < len(names):
                by_client.append((None, None))  # one model for all clients that have never trained
            mixed = partial(self.evaluator.with_own, weights, initial=tester.initial_weights)
            states = ((rank, tester.named_tensors(mixed(own))) for rank, own in by_client)
            write_client_models(folder, tester.state_dict(weights), states, names)
        with paged(self.experiment.architecture.pages):  # adapters are merged into new tensors
            save_model(tester, weights, folder)
        self.measure_memory(accounts[self.experiment.coordinators[0]].ledger)

    def save(self, completed: int, now: int, reports: Sequence[NodeReport], cluster: Json | None = None) -> None:
        """Write a checkpoint, and what chance has decided until then."""
        self._note_course(completed, reports)
        self.checkpoint(completed, now, reports, cluster).save(self.recorder.folder)

    def _note_course(self, completed: int, reports: Sequence[NodeReport]) -> None:
        """Record the ways to compute that the run has given up, and what chance has decided at its nodes."""
        self._note_fallbacks(reports)
        if orders := {rank: report.order for rank, report in enumerate(reports) if report.order is not None}:
            self.recorder.record_order(completed, orders)

    def checkpoint(
        self, completed: int, now: int, reports: Sequence[NodeReport], cluster: Json | None = None
    ) -> Checkpoint:
        """The state of the run, without writing it."""
        tensors = {
            f"{rank}/{name}": tensor for rank, report in enumerate(reports) for name, tensor in report.tensors.items()
        }
        return Checkpoint(
            completed=completed,
            rows=self.recorder.rows,
            cluster={"now": now, "nodes": len(reports), **(cluster or {}), **self.experiment.members.state()},
            nodes={rank: report.numbers for rank, report in enumerate(reports) if report.numbers},
            tensors=tensors | self.recorder.saved(),
        )

    # ---- if all nodes are in this process

    def end_round_of(
        self, nodes: Sequence[Node], now: int, cluster: Json | None = None, compute: Compute | None = None
    ) -> None:
        """Call `end_round` for nodes in this process, and tell the coordinators whether the training is over.

        Call this once all coordinators wait at the end of an epoch or round, and all messages are read. ``compute`` can
        run the evaluations in parallel; by default, the tester runs them one by one.
        """
        reports, evaluator = self.reports_of(nodes, now), self.evaluator
        coordinators = [nodes[rank] for rank in self.experiment.coordinators]
        self._lead = lambda: coordinators[0]
        weights = self._runtime.assemble(coordinators)
        for node in coordinators:
            reports[node.rank].distance = self._runtime.squared_distance(node, weights)

        parts, tested = evaluator.on_test_set(weights), []
        for node in evaluator.clients_to_evaluate(nodes):
            if evaluator.tests_at(node):
                tested.append(node)
            else:
                reports[node.rank].client = evaluator.at_client(self._tester, node)
        at_clients = [partial(evaluator.at_client, node=node) for node in tested]
        results = (compute or self._one_by_one)([*parts, *at_clients])
        if parts:
            reports[coordinators[0].rank].evaluation = Evaluation.merge(results[: len(parts)])
        for node, client in zip(tested, results[len(parts) :], strict=True):
            reports[node.rank].client = client

        over = self.end_round(coordinators[0].completed, now, weights, reports, cluster, compute)
        for node in coordinators:
            node.timeline.over = over
        for node in nodes:
            node.account.begin_row()
            if not self._strategy.evaluates_while_training:  # there, clients are still training
                node.storage.forget()

    def reports_of(self, nodes: Sequence[Node], now: int) -> list[NodeReport]:
        """The account and state of each node. Workers that do not pause start anew, so their rollouts are left out."""
        reports, untouched = [], Ledger(waiting=now)
        for node in nodes:
            node.meter.read_losses()
            tensors = node.saved_tensors()
            if self._strategy.evaluates_while_training:
                tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("actor/")}
            only_waited = not _has_begun(node) and node.account.ledger == untouched
            reports.append(NodeReport(node.account, None if only_waited else node.saved_numbers(), tensors))
        return reports

    def _one_by_one(self, jobs: Sequence[Job]) -> list[Any]:
        return [job(self._tester) for job in jobs]


def _differ(on_cpu: Tensor, weights: Tensor) -> bool:
    """Compares piece by piece, because the vectors may be in files."""
    return not all(first.equal(second.cpu()) for first, second in windows(on_cpu, weights))


def _has_begun(node: Node) -> bool:
    """Whether a node has a state of its own. A checkpoint of thousands of clients skips those that have none."""
    drawn = node.batch_source.sampler is not None and node.batch_source.sampler.passes
    account = node.account
    return bool(
        node.storage.keeps_weights
        or account.samples
        or node.progress
        or drawn
        or node.state
        or account.figures
        or account.logged
    )
