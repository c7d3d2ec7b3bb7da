"""The training as the server sees it. It runs the strategy's server, or averages for workers that have none."""

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn

from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.scores.evaluation import ByClient, Evaluation
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.accounts.trace import Kind, NodeTrace, limit_for
from manyhands.nodes.message import ABSENT, PRESENT, Message, Tensors
from manyhands.nodes.node import Node
from manyhands.plugins.sites import checks
from manyhands.plugins.sites.at_server import replies
from manyhands.plugins.sites.at_server.delivery import deliver
from manyhands.plugins.sites.at_server.hub import Hub, Member, SiteRequest
from manyhands.plugins.sites.messages import (
    START,
    BadMessageError,
    Begin,
    Done,
    Evaluate,
    Packet,
    Position,
    Tested,
    Work,
)
from manyhands.plugins.sites.privacy import enforcing
from manyhands.plugins.sites.scores import (
    NOTHING_TESTED,
    caveats,
    check_tested,
    evaluation_of,
    evaluations_of,
    record_of,
)
from manyhands.runs.folder import CHECKPOINTS
from manyhands.tasks.samples.sources import digest_of
from manyhands.trainer.callback import RunProgress
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.results.evaluator import AtClient, Evaluator
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import NodeReport, Run, RunWriter
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError


class _GoBack(BaseException):
    """Ends the strategy, because a site that it needs has lost what it has done since the last checkpoint."""


@dataclass(eq=False, kw_only=True)
class _Worker:
    """What the server keeps of the node at a site."""

    rank: int
    account: NodeAccount
    position: Position = field(default_factory=START.copy)
    file_before: int = 0
    """that of the position before its last reply, which may still be rejected"""
    part: tuple[str, Tensor] | None = None
    """without a server: the operation for which it waits, and what it has brought"""
    order: list[int] = field(default_factory=list)
    """since the last checkpoint: whether it has answered each message"""


@dataclass(eq=False, kw_only=True, repr=False)
class ServerNode(Node):
    """The node of a strategy's server. Its calls block until the sites have answered."""

    host: "Server"
    inbox: deque[Message] = field(default_factory=deque)
    order: list[int] = field(default_factory=list)
    """since the last checkpoint: whose message came first"""

    async def send(self, to: int, *tensors: Tensor, tag: int = 0) -> None:
        await self.broadcast([to], *tensors, tag=tag)

    async def broadcast(self, to: Iterable[int], *tensors: Tensor, tag: int = 0) -> None:
        copies = tuple([tensor.to("cpu", copy=True) for tensor in tensors])  # one for all sites
        _require_finite(copies)
        for rank in (ranks := list(to)):
            self.account.ledger.note_sent(_size(copies), rank)
        self.host.post(ranks, copies, tag)

    async def _next_message(self, source: int | None, until: float | None = None) -> Message | None:
        def first() -> Message | None:
            return next((message for message in self.inbox if source in (None, message.source)), None)

        self.host.wait(first)
        message = first()
        assert message
        self.inbox.remove(message)
        if source is None:
            self.order.append(message.source)
        return message

    async def _needs_samples(self, *arguments: Any, **named: Any) -> NoReturn:
        raise RunError("the strategy asks its server to compute on samples, but they never leave a site")

    _gradient = _train = _load = _needs_samples

    async def _end_round(self) -> None:
        if self.timeline.evaluates_after(self.completed):
            self.timeline.over = self.host.end_round(self.completed, self.weights)

    async def now(self) -> float:
        self.order.append(self.host.now())
        return self.order[-1] / 1e9

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


@dataclass(eq=False, kw_only=True)
class _SitesEvaluator(Evaluator):
    """Lets the sites test weights that the writer has kept."""

    test: Callable[[Tensor], Evaluation]

    def on_test_set(self, weights: Tensor, place: int = 0, sharing: int = 1) -> list[Callable[[Learner], Evaluation]]:
        return [lambda learner: self.test(weights)]

    def confused(self, evaluation: Evaluation) -> list[dict[str, Any]]:
        return []  # they would be pictures of samples


class Server:
    """One run. ``classes``: as the sites have them."""

    def __init__(self, runtime: Runtime, run: Run, hub: Hub, classes: Sequence[str]) -> None:
        self._runtime, self._run, self._hub, self._classes = runtime, run, hub, classes
        self._specification = runtime.experiment.specification
        self._strategy = enforcing(self._specification, run.folder)
        self._independent = checks.are_independent(self._strategy)
        keeps_quorum = self._independent and self._specification.cluster.require(Sites).keep_quorum
        self._quorum = checks.fewest_sites(self._specification) if keeps_quorum else 0
        self._learner = runtime.make_learner()
        self._learner.state.release()  # it only saves the model, with the weights that it is given then
        self._start = digest_of(self._learner.initial_weights)
        self._writer = RunWriter(runtime, run, self._learner, trains=False)
        self._writer.evaluator = _SitesEvaluator(runtime, test=lambda weights: self._test(self._completed, weights)[0])
        self._traces = [NodeTrace(limit_for(self._specification.nodes)) for _ in range(self._specification.nodes)]
        self._progress, self._final = 0.0, self._learner.initial_weights
        self.node: ServerNode | None = None
        hub.begin = self._begin
        hub.largest = max(checks.largest_message(runtime.experiment.layout), 8 * len(classes) ** 2)

    def _run_progress(self) -> RunProgress:
        return RunProgress(self.node.progress if self.node else self._progress)

    def run(self) -> None:
        """Train to the end, from the beginning or from a checkpoint, and give the sites the final model."""
        self._run.callback.on_train_begin(self._run.folder.read_run(), self._run_progress)
        resume = self._run.resume
        while True:
            try:
                if not self._form(self._writer.resume() if resume else None):
                    self._serve() if self._strategy.servers else self._relay()
                break
            except _GoBack:
                resume = bool(self._run.folder.checkpoints())
                self._hub.withdraw()
                self._hub.note("", "all sites go back to the last checkpoint")
                if self._strategy.evaluates_while_training:
                    self._run.folder.update_run(resumed=True)
        self._finish()

    def _form(self, checkpoint: Checkpoint | None) -> bool:
        """Take on the state of a checkpoint, or the first one. Returns whether the training is over."""
        size = self._specification.size
        self._workers = [_Worker(rank=rank, account=NodeAccount()) for rank in range(size)]
        self._saved: list[list[int]] = []
        """for each of the last checkpoints, the file of each site"""
        self._completed, self._must_go_back = 0, False
        self._stopped_at: int | None = None
        self._zero = time.perf_counter_ns() - (checkpoint.now if checkpoint else 0)
        if self._strategy.servers:
            self.node = self._runtime.make_nodes(self._learner, partial(ServerNode, host=self))(size)
        if checkpoint:
            self._completed, self._saved = checkpoint.completed, checkpoint.cluster["files"]
            for worker in self._workers:
                numbers = checkpoint.nodes[worker.rank]
                worker.account, worker.position = NodeAccount.from_state(numbers), numbers["position"]
            if self.node:
                checkpoint.restore(self.node)
        for account, trace in zip(self._accounts, self._traces, strict=True):
            account.trace, account.ledger.measured_why = trace, "sites do not read the counters of their interfaces"
        self.count_samples()
        if checkpoint and checkpoint.nodes[0]["over"]:
            self._final = checkpoint.tensors_of(self.node.rank if self.node else 0)["weights"]
            return True
        return False

    def count_samples(self) -> None:
        """Take note of the sites that have joined."""
        self._writer.recorder.epoch_length = sum(self._sizes)
        if self.node:
            self.node.setup.samples_per_worker = self._sizes

    @property
    def _sizes(self) -> list[int]:
        return [member.record["samples"] or 0 for member in self._hub.members]

    @property
    def _accounts(self) -> list[NodeAccount]:
        return [worker.account for worker in self._workers] + ([self.node.account] if self.node else [])

    def _begin(self, member: Member) -> Packet:
        weights = () if member.start == self._start else (self._learner.initial_weights,)
        return Packet(Begin, {"sizes": self._sizes}, weights)

    # ---- the strategy

    def _serve(self) -> None:
        assert self.node
        if not self._independent:  # their workers may have something to say first
            for worker in self._workers:
                self._work(worker, "nothing")
        try:
            self._strategy.server(self.node).send(None)
        except StopIteration:
            return
        raise RunError(f"{self._strategy.name} awaits something that is not a call of its node")

    def post(self, ranks: Sequence[int], tensors: Tensors, tag: int) -> None:
        """Send a message of the strategy's server to sites."""
        workers = [self._workers[rank] for rank in ranks]
        for worker in workers:
            if self._independent and not tensors:  # a rejected reply: this way, it also works if the site is away
                worker.position = {**worker.position, "order": 0, "file": worker.file_before}
            else:
                self._work(worker, "message", tensors, tag, save=self._independent)
        if tensors and self._quorum:
            self._keep_quorum(workers)

    def _keep_quorum(self, cohort: Sequence[_Worker]) -> None:
        """Wait for the answers of a round. If too many of them are empty, all sites count as absent."""
        assert self.node
        before = [worker.position for worker in cohort]
        self.wait(lambda: self._hub.is_idle)
        if (updates := sum(bool(message.tensors) for message in self.node.inbox)) < self._quorum:
            self.node.inbox = deque(replace(message, tensors=()) for message in self.node.inbox)
            for worker, position in zip(cohort, before, strict=True):
                worker.position, worker.order[-1] = {**position, "order": 0}, ABSENT
            self._hub.note(
                "", f"round {self.node.completed + 1} does not count: it has {updates} of {self._quorum} updates"
            )

    def _lacks_quorum(self) -> bool:
        return self.node is not None and len(self.node.inbox) < self._quorum

    def _relay(self) -> None:
        """Do the collective operations of workers that have no server."""
        results: Tensors = ()
        upcoming = self._completed + bool(self._saved)
        while True:
            for worker in self._workers:
                self._work(worker, "result" if results else "nothing", results)
            operation, parts = self._collect()
            if operation == "gather":
                results = tuple(parts)
            elif operation == "mean":
                results = (sum(parts[1:], parts[0]) / len(parts),)
            else:
                while not self._specification.evaluates_after(upcoming):
                    upcoming += 1
                shares = [weights / len(parts) for weights in parts]
                mean = sum(shares[1:], shares[0])
                del shares
                parameters = self._runtime.experiment.layout.parameters
                distances = [float((one - mean)[:parameters].square_().sum()) for one in parts]
                if self.end_round(upcoming, mean, distances):
                    return
                results, upcoming = (), upcoming + 1
            del parts

    def _collect(self) -> tuple[str, list[Tensor]]:
        """Wait until all sites are in the same operation; returns it, and their tensors."""
        self.wait(lambda: all(worker.part for worker in self._workers))
        parts = {worker.rank: worker.part for worker in self._workers if worker.part}
        for worker in self._workers:
            worker.part = None
        if odd := replies.odd_ones(parts, self._runtime.experiment.layout):
            for rank in odd:
                self._hub.refuse(self._hub.members[rank], "its tensor has another shape than those of the other sites")
            raise _GoBack
        return parts[0][0], [tensor for _, tensor in parts.values()]

    def wait(self, until: Callable[[], object]) -> None:
        """Handle the answers of the sites until a condition holds."""
        self._book_own("compute")
        self._hub.wait(lambda: until() or self._must_go_back or self._hub.is_idle)
        self._book_own("waiting")
        if self._must_go_back:
            raise _GoBack
        if not until():
            raise RunError(f"deadlock in {self._strategy.name}: the server and all sites wait for a message")

    # ---- orders and their answers

    def _order(self, worker: _Worker, number: int) -> Json:
        files = {worker.position["file"], worker.file_before, *(files[worker.rank] for files in self._saved)}
        return {"order": number, "after": worker.position, "keep": sorted(files), "scores": self._writer.scores}

    def _work(self, worker: _Worker, brings: str, tensors: Tensors = (), tag: int = 0, *, save: bool = False) -> None:
        head = {"brings": brings, "tag": tag, "progress": self.node.progress if self.node else 0.0, "save": save}
        given, size = self.now(), _size(tensors)

        def take(done: Packet) -> None:
            self._take(worker, done, tag if brings == "message" else None, save)
            self._book_answer(worker, done, given)
            if brings != "nothing":
                worker.account.ledger.note_received(size)

        def make(number: int) -> Packet:
            return Packet(Work, self._order(worker, number) | head, tensors)

        miss = partial(self._miss, worker, tag)
        self._hub.ask(
            worker.rank, SiteRequest(make=make, answer=Done, take=take, miss=miss, is_needed=self._lacks_quorum)
        )

    def _take(self, worker: _Worker, done: Packet, tag: int | None, save: bool) -> None:
        """Check an answer, and pass it on. ``tag``: that of the message which it answers, if any."""
        sent, brought = replies.unpack(done, worker.rank)
        waits, position = done.head["waits"], done.head["position"]
        if waits == "lost" and not worker.position["saved"]:
            self._must_go_back = True
            return
        fits = waits == "message" if self.node else bool(brought) and not sent
        if not fits or ((save or waits == "evaluation") and not position["saved"]):
            raise BadMessageError(f"its answer does not fit {self._strategy.name}")
        if self.node:
            if tag is not None:
                replies.check_replies(self._strategy, self.node, sent, tag)
            elif sent and replies.only_replies(self._strategy):
                raise BadMessageError("it has sent a reply that was not asked for")
            self._deliver(worker, sent)
        else:
            if waits == "evaluation":
                replies.check_vector(brought[0], len(self._learner.initial_weights))
            else:  # as in the ledger of a ring, it goes to the next worker
                worker.account.ledger.note_sent(_size(brought), (worker.rank + 1) % len(self._workers))
            worker.part, self._progress = (waits, brought[0]), done.head["progress"]
        worker.file_before, worker.position = worker.position["file"], position
        worker.order += [PRESENT] * self._independent
        self._hub.members[worker.rank].record["answered"] += 1

    def _deliver(self, worker: _Worker, sent: Sequence[Message]) -> None:
        assert self.node
        for message in sent:
            worker.account.ledger.note_sent(_size(message.tensors), self.node.rank)
            self.node.account.ledger.note_received(_size(message.tensors))
            tensors = tuple([tensor.to(self._runtime.device) for tensor in message])
            self.node.inbox.append(replace(message, tensors=tensors))

    def _miss(self, worker: _Worker, tag: int) -> None:
        """To a federated strategy, a site that does not answer is a client that drops out."""
        assert self.node
        self.node.inbox.append(Message(worker.rank, (), tag))
        worker.order.append(ABSENT)
        self._hub.members[worker.rank].record["missed"] += 1

    # ---- time

    def now(self) -> int:
        """The time on the cluster's clock (ns), which stands still during evaluations."""
        return time.perf_counter_ns() - self._zero if self._stopped_at is None else self._stopped_at

    @contextmanager
    def _off_the_clock(self) -> Iterator[int]:
        self._stopped_at = now = self.now()
        try:
            yield now
        finally:
            self._zero, self._stopped_at = time.perf_counter_ns() - now, None

    def _book_own(self, kind: Kind) -> None:
        if self.node:
            self._book(self.node.account, kind)

    def _book(self, account: NodeAccount, kind: Kind, end: int | None = None) -> None:
        """Book the time from the end of an account until now, or until another time."""
        account.book(kind, account.ledger.wall - account.ledger.evaluation, self.now() if end is None else end)

    def _book_answer(self, worker: _Worker, done: Packet, given: int) -> None:
        """What is left of the time since an order, apart from the site's computing, is communication."""
        account, head, now = worker.account, done.head, self.now()
        self._book(account, "waiting", given)
        computed = min(round(head["seconds"] * 1e9), now - given)
        self._book(account, "exposed", (given + now - computed) // 2)
        self._book(account, "compute", (given + now + computed) // 2)
        self._book(account, "exposed", now)
        account.samples += head["samples"]
        account.loss_sum += head["loss_sum"]
        account.loss_samples += head["loss_samples"]
        for name, more in head["figures"].items():
            account.figures[name] = account.figures.get(name, 0) + more
        for name, (total, count) in head["logged"].items():
            before, counted = account.logged.get(name, (0.0, 0))
            account.logged[name] = before + total, counted + int(count)

    # ---- the end of an epoch or round, and of the run

    def end_round(self, completed: int, weights: Tensor, distances: Sequence[float] = ()) -> bool:
        """Let the sites evaluate, and write a row and a checkpoint. Returns whether the training is over."""
        self._book_own("compute")
        with self._off_the_clock() as now:
            began, self._completed = time.perf_counter_ns(), completed
            if self.node and not self._independent:
                for worker in self._workers:
                    self._work(worker, "nothing", save=True)
                self.wait(lambda: self._hub.is_idle)
            evaluation, clients = self._test(completed, weights)
            for account in self._accounts:
                self._book(account, "waiting")
                account.ledger.add("evaluation", time.perf_counter_ns() - began)
            reports = self._reports(completed, clients)
            reports[0].evaluation = evaluation
            reports[0].tensors = {} if self.node else {"weights": weights}  # the mean, in case the run ends here
            for report, distance in zip(reports, distances, strict=False):
                report.distance = distance
            saved = [*self._saved, [worker.position["file"] for worker in self._workers]][-CHECKPOINTS:]
            over = self._writer.end_round(completed, now, weights, reports, {"files": saved})
            self._saved, self._final = saved, weights if over else self._final
            for account in self._accounts:
                account.begin_row()
            self._hub.changed()
        return over

    def _reports(self, completed: int, clients: dict[int, AtClient]) -> list[NodeReport]:
        reports = []
        for worker in self._workers:
            numbers = {"completed": completed, "position": worker.position, **worker.account.state()}
            reports.append(NodeReport(worker.account, numbers, client=clients.get(worker.rank), order=worker.order))
            worker.order = []
        if node := self.node:
            reports.append(NodeReport(node.account, node.saved_numbers(), node.saved_tensors(), order=node.order))
            node.order = []
        return reports

    def _test(self, completed: int, weights: Tensor) -> tuple[Evaluation, dict[int, AtClient]]:
        """The evaluation of weights on the test samples of all sites that are there, and that of each site."""
        answers: dict[int, Packet] = {}
        tensors = (weights.to("cpu", copy=True),)  # a site that is late may still be getting them afterwards
        _require_finite(tensors)
        has_own = self._strategy.unit == "round" and traits_of(self._strategy).steps_locally
        has_own &= not self._strategy.evaluates_while_training

        def make(worker: _Worker, number: int) -> Packet:
            head = {"completed": completed, "own": has_own and bool(worker.account.loss_samples)}
            head["connected"] = len(self._hub.connected)
            tests = bool(self._hub.members[worker.rank].record["test_samples"])
            return Packet(Evaluate, self._order(worker, number) | head, tensors if tests else ())

        def take(rank: int, tested: Packet) -> None:
            check_tested(tested, len(self._classes))
            answers[rank] = tested

        for worker in self._workers:
            request = SiteRequest(make=partial(make, worker), answer=Tested, take=partial(take, worker.rank))
            self._hub.ask(worker.rank, request)
        self.wait(lambda: self._hub.is_idle)

        metrics = self._runtime.experiment.task.metrics
        for caveat in caveats({self._hub.members[rank].name: answers[rank] for rank in sorted(answers)}, metrics):
            self._writer.recorder.warn(caveat)
        given = evaluations_of(answers, metrics, self._classes)
        for rank, evaluation in given.items():
            self._hub.members[rank].record["test"] = record_of(evaluation, answers[rank].head["test"], completed)
        given = given or {0: NOTHING_TESTED.measuring(metrics)}
        clients = {}
        for worker in self._workers:
            scores = answers[worker.rank].head["own"] if worker.rank in answers else None
            own = evaluation_of(scores, bool(self._classes)) if scores else None
            clients[worker.rank] = AtClient(worker.account.mean_loss, own)
        by_client = ByClient.gather(given, len(self._workers))
        return replace(Evaluation.merge(list(given.values())), by_client=by_client), clients

    def _finish(self) -> None:
        best = self._writer.recorder.best
        weights = self._final if best is None else best
        deliver(self._hub, self._run.folder, weights, lambda rank, number: self._order(self._workers[rank], number))


def _require_finite(tensors: Tensors) -> None:
    if not replies.are_finite(tensors):
        raise RunError(
            "the weights are not finite: the training diverged, or a site has sent huge numbers; a smaller --lr or a "
            "robust --strategy.aggregation may help"
        )


def _size(tensors: Tensors) -> int:
    return sum(tensor.nbytes for tensor in tensors)
