"""A site: it connects to the server, checks and shows the job, and answers orders until the run is over."""

import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from manyhands.learner.learner import Learner
from manyhands.learner.scores.evaluation import Evaluation
from manyhands.nodes.message import VERSION
from manyhands.plugins.sites import checks, comparison, messages
from manyhands.plugins.sites.at_server.replies import check_finite, check_vector
from manyhands.plugins.sites.at_site import disclosure
from manyhands.plugins.sites.at_site.account import Account
from manyhands.plugins.sites.at_site.consent import Consent, Objection, code_of, specification_of
from manyhands.plugins.sites.at_site.outlet import Outlet, shared_results
from manyhands.plugins.sites.at_site.site_folder import SENT, SiteFolder
from manyhands.plugins.sites.at_site.site_task import SiteTask
from manyhands.plugins.sites.at_site.site_worker import SiteWorker
from manyhands.plugins.sites.experiments import SitesExperiment, found_by_trial
from manyhands.plugins.sites.messages import (
    DELIVERED,
    DIVERGED,
    BadMessageError,
    Begin,
    Declined,
    Evaluate,
    Finish,
    Hello,
    Job,
    Offer,
    Packet,
    Ready,
    Survey,
    Terms,
    Work,
)
from manyhands.plugins.sites.options import SiteOptions
from manyhands.plugins.sites.transport import Connect, Connection, LostError, RefusedError
from manyhands.runs.folder import RunFolder
from manyhands.runs.format import TaskPart
from manyhands.runs.run_summary import RunSummary
from manyhands.tasks.samples.sources import digest_of
from manyhands.trainer.checks.checks import check_batches
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.record_privacy import planned_steps, record_privacy
from manyhands.trainer.results.understood import understood
from manyhands.trainer.runtime import Runtime
from manyhands.utils.config.units import format_size
from manyhands.utils.errors import DivergedError, RunError, UserError
from manyhands.utils.pytorch.late_imports import import_ahead
from manyhands.utils.terminal import terminal

PAUSES = 0.05, 5.0
"""the first and the longest pause between two attempts to connect, in seconds"""


@dataclass(eq=False, kw_only=True)
class _Accepted:
    """A job that the site has checked."""

    job: Job
    runtime: Runtime
    learner: Learner
    folder: SiteFolder
    differences: list[TaskPart]
    account: Account | None
    """if it uses DP-SGD"""
    sizes: list[int] | None = None
    worker: SiteWorker | None = None
    last: Packet | None = None
    """the last answer, which may not have arrived"""


class Site:
    """One site, with its folder."""

    def __init__(self, name: str, task: SiteTask, folder: Path, options: SiteOptions) -> None:
        self._name, self._task, self._folder, self._options = name, task, folder, options
        self._accepted: _Accepted | None = None
        self._shown = ""
        """the code of the last job that was shown"""
        self._consent, self._account_lock = Consent(options), ExitStack()
        self._outlet, self._pause, self._bytes_sent = Outlet(options), PAUSES[0], 0

    def run(self, connect: Connect) -> Path | None:
        """Take part until the run is over, and return the folder with the final model; None if it was only shown.

        Raises UserError if the site refuses the job, and RunError if it is refused, or cannot go on.
        """
        with RunFolder(self._folder).locked(), self._account_lock:
            seen, told = time.monotonic(), ""
            while True:
                connection = None
                try:
                    return self._attend(connection := connect())
                except RefusedError as error:
                    if str(error) == DELIVERED and self._accepted and self._accepted.folder.has_model:
                        return self._accepted.folder.path
                    raise RunError(f"{self._name} cannot take part: {error}") from None
                except LostError as error:
                    seen = time.monotonic() if connection else seen
                    if time.monotonic() >= seen + self._options.wait:
                        raise RunError(f"{error}: {self._name} gives up after {self._options.wait:g} s") from None
                    if told != (told := str(error)):
                        _tell(f"{error}: {self._name} tries again")
                time.sleep(self._pause)
                self._pause = min(2 * self._pause, PAUSES[1])

    def _attend(self, connection: Connection) -> Path | None:
        """Follow the orders of one connection. If that fails, tell the server why, but nothing about the data."""
        why, refused = "it was stopped", False
        try:
            return self._follow(connection)
        except BadMessageError as error:
            why, refused = f"it refuses a message of the server: {error}", True
            raise RunError(f"{self._name} refuses a message of the server: {error}") from None
        except Objection as error:
            why, refused = str(error), True
            raise UserError(f"{self._name} refuses the job: {error}") from None
        except DivergedError:
            why, refused = DIVERGED, True
            raise
        except UserError, RunError:
            why, refused = "it cannot do the job; its own output says why", True
            raise
        finally:
            connection.close(why, refused=refused)

    def _follow(self, connection: Connection) -> Path | None:
        self._outlet.send(connection, Packet(Hello, {"version": VERSION}))
        opening = messages.receive(connection, [Survey, Job])
        if not (job := self._offer(connection, opening.head) if opening.kind is Survey else opening.head):
            return None
        if self._accepted and self._accepted.job == job:
            _tell(f"{self._name} is connected again")
        else:
            self._accepted = self._accept(job)
        if not (accepted := self._accepted):
            return None
        self._send(connection, accepted, self._ready(accepted))
        experiment = accepted.runtime.experiment
        gathers = 1 if experiment.servers else experiment.specification.size
        largest = gathers * checks.largest_message(experiment.layout)
        self._begin(accepted, messages.receive(connection, [Begin], lambda head: largest))
        with accepted.runtime.hardware.in_use():
            while True:
                order = messages.receive(connection, [Work, Evaluate, Finish], lambda head: largest)
                if not accepted.last or accepted.last.head["order"] != order.head["order"]:
                    accepted.last = None  # frees its memory first
                    accepted.last = self._answer(accepted, order)
                self._send(connection, accepted, accepted.last)
                self._pause = PAUSES[0]
                if order.kind is Finish:
                    accepted.folder.keep_only(())
                    return accepted.folder.path
                del order

    def _send(self, connection: Connection, accepted: _Accepted, packet: Packet) -> None:
        accepted.folder.note_sent(packet := self._outlet.cleared(packet))
        self._outlet.send(connection, packet)
        self._bytes_sent += sum(tensor.nbytes for tensor in packet.tensors)

    # ---- the job

    def _consent_to(self, terms: Terms) -> Specification:
        specification = specification_of(terms)
        if self._shown != (code := code_of(terms)):
            _tell(*disclosure.what_is_asked(self._name, terms, specification))
            self._shown = code
        self._consent.check(terms, specification)
        self._outlet.open_for(specification)
        return specification

    def _offer(self, connection: Connection, survey: Survey) -> Job | None:
        """Tell the server what the schema needs, and wait for the job; None if the site should only show that."""
        specification = self._consent_to(survey)
        offer = self._outlet.cleared(Packet(Offer, self._task.offer(survey)))
        for line in disclosure.what_is_offered(offer.head):
            terminal.tell(line)  # in full, however long it is
        if self._options.show:
            _tell(disclosure.what_leaves_later(specification, shared_results(self._options, specification)))
            return None
        self._consent.check_words(self._task.unasked_words(survey, offer.head), survey)
        SiteFolder(self._folder, survey["run"]).note_sent(offer)
        self._outlet.send(connection, offer)
        _tell(f"{self._name} waits for the other sites")
        answer = messages.receive(connection, [Job, Declined])
        if answer.kind is Declined:
            raise RefusedError(answer.head["why"])
        job: Job = answer.head
        return job

    def _accept(self, job: Job) -> _Accepted | None:
        """Check the job, and show it; None if that is all that the site should do."""
        specification = self._consent_to(job)
        shared = shared_results(self._options, specification)
        account = self._open_account(job["run"]) if record_privacy(specification) else None
        experiment = self._task.experiment(replace(specification, device=self._options.device), job, shared, account)
        runtime = Runtime(experiment, choose_hardware(experiment, threads=self._options.threads))
        learner = runtime.make_learner()
        differences = self._compare(job, experiment, learner)
        terminal.warn(experiment.task.notes)
        RunSummary().tell({"understood": understood(experiment, job["rank"]), **runtime.hardware.to_json()})
        _tell(disclosure.what_leaves(experiment, job["rank"], shared, classifies=learner.traits.classifies))
        if account:
            account.plan(planned_steps(experiment, job["rank"]), experiment.specification.total)
            _tell(*disclosure.what_is_spent(account, self._options.delta))
            self._consent.check_account(account)
        if self._options.show:
            return None
        if account:
            account.save()
        import_ahead()  # the server starts its clock when the sites are ready
        folder = SiteFolder(self._folder, job["run"])
        _tell(f"{folder.path / SENT} lists every message")
        return _Accepted(
            job=job, runtime=runtime, learner=learner, folder=folder, differences=differences, account=account
        )

    def _compare(self, job: Job, experiment: Experiment, learner: Learner) -> list[TaskPart]:
        """Refuse another model, and warn of what else is not as at the server."""
        own = comparison.describe(experiment, learner.module)
        if why := comparison.objection(own, job["task"], learner.module):
            raise Objection(why)
        if differences := comparison.differences(own, job["task"], learner.module):
            warning = f"{self._name} {comparison.in_words(differences)}, so a simulation may give other results"
            terminal.warn([warning], always=True)
        if comparison.is_uncompared(own):
            terminal.tell("the code of the task takes no made-up samples, so only its layers and settings are compared")
        return differences

    def _open_account(self, run: str) -> Account:
        folder = self._options.account or self._folder / "privacy"
        self._account_lock.close()
        self._account_lock.enter_context(RunFolder(folder).locked())  # two jobs at once could both spend what is left
        return Account(folder, run)

    def _ready(self, accepted: _Accepted) -> Packet:
        split, rank = accepted.runtime.experiment.split, accepted.job["rank"]
        schema = None if accepted.job["before_schemas"] else accepted.runtime.experiment.task.schema
        ready: Ready = {
            "samples": len(split.train[rank]),
            "test_samples": len(split.test[rank]),
            "model": found_by_trial(accepted.learner, accepted.runtime.hardware.kernels.name),
            "differences": accepted.differences,
            "start": digest_of(accepted.learner.initial_weights),
            "schema": schema.digest if schema else "",
        }
        return Packet(Ready, ready)

    def _begin(self, accepted: _Accepted, begin: Packet) -> None:
        """Make the worker, unless the site has only reconnected."""
        sizes, runtime, rank = begin.head["sizes"], accepted.runtime, accepted.job["rank"]
        experiment, initial = runtime.experiment, accepted.learner.initial_weights
        if len(sizes) != experiment.specification.size or sizes[rank] != len(experiment.split.train[rank]):
            raise BadMessageError("the numbers of samples do not fit this site")
        for weights in begin.tensors:
            check_vector(weights, len(initial))
            check_finite([weights])
            initial = weights.to(runtime.device)
        if accepted.worker and sizes == accepted.sizes and not begin.tensors:
            return
        if isinstance(experiment, SitesExperiment):  # the length of an epoch depends on the samples of all
            accepted.runtime = Runtime(replace(experiment, sizes=sizes), runtime.hardware)
            accepted.learner = accepted.runtime.make_learner()
        accepted.learner.initial_weights = initial
        check_batches(accepted.runtime.experiment)
        accepted.sizes, accepted.last = sizes, None
        shared = shared_results(self._options, experiment.specification)
        accepted.worker = SiteWorker(
            accepted.runtime, accepted.learner, rank, accepted.folder, shared, accepted.account
        )

    # ---- orders

    def _answer(self, accepted: _Accepted, order: Packet) -> Packet:
        assert accepted.worker
        check_finite(order.tensors)
        if order.kind is Work:
            done = accepted.worker.work(order)
            if done.head["samples"]:
                self._consent.note_training(accepted.job["run"])
            return done
        if order.kind is Finish:
            return accepted.worker.finish(order)
        answer, evaluation = accepted.worker.evaluate(order)
        specification, connected = accepted.runtime.experiment.specification, order.head["connected"]
        news = f"{format_size(self._bytes_sent)} sent{_in_words(evaluation)}"
        if connected < specification.size:
            news += f"; {connected} of {specification.size} sites connected"
        _tell(f"{specification.strategy.unit} {order.head['completed']}: {news}")
        return answer


def _in_words(evaluation: Evaluation | None) -> str:
    if evaluation is None:
        return ""
    first = evaluation.metrics[0]
    value = evaluation.value(first)
    return f"; test {first.name} here {f'{100 * value:.2f} %' if first.share else f'{value:.4g}'}"


def _tell(*lines: str) -> None:
    for line in lines:
        terminal.tell(terminal.one_line(line))
