"""The backend of `Sites`: the server's side of a run."""

import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from manyhands.plugins.sites import checks, comparison
from manyhands.plugins.sites.at_server import agreement, delivery
from manyhands.plugins.sites.at_server.hub import Hub, Member, new_record
from manyhands.plugins.sites.at_server.server import Server
from manyhands.plugins.sites.at_server.server_task import TableExperiment, server_experiment
from manyhands.plugins.sites.experiments import SitesExperiment, as_tried
from manyhands.plugins.sites.messages import DELIVERED, OTHER_SCHEMA, BadMessageError, Job, Packet, Ready, Survey, Terms
from manyhands.plugins.sites.privacy import check_privacy
from manyhands.plugins.sites.transport import Transport, require_libraries
from manyhands.runs.folder import SITES, RunFolder
from manyhands.runs.format import SitesModelRecord, SitesRecord, timestamp
from manyhands.runs.migrations import stamped
from manyhands.tasks.names import is_table
from manyhands.tasks.samples.schema import stored_schema
from manyhands.tasks.task import Task
from manyhands.trainer.backend import Backend, WhenLoaded
from manyhands.trainer.choices.hardware import PLAIN_CPU, Hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.results.records import ALL_SAMPLES
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.stored.earlier_runs import generation_of
from manyhands.trainer.writer import Run
from manyhands.utils import seeds
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal import terminal


def transport_of(options: Sites) -> Transport:
    """The built-in transport, with the invitations in the folder of keys."""
    require_libraries("--cluster sites")
    from manyhands.plugins.sites.invitations import Keys
    from manyhands.plugins.sites.websocket import WebSockets

    return WebSockets(Keys(Path(options.keys)), options.listen, options.port)


class SitesBackend(Backend):
    """Waits for the sites, and trains with them. ``transport``: another one than the built-in."""

    why_runs_cannot_grow = "the sites have agreed to its length, and delete their state at its end"

    def __init__(self, transport: Transport | None = None) -> None:
        self._transport = transport
        self._model: SitesModelRecord | None = None
        """as the first site has found it"""
        self._schema = ""
        """the digest of the server's, or else of the first site's"""
        self._job: Json | None = None
        """what it adds to the terms; None until the sites have agreed on a schema"""
        self._server: Server | None = None

    def experiment_without_data(
        self, specification: Specification, task: Task | None, when_loaded: WhenLoaded
    ) -> Experiment:
        return server_experiment(specification, task, when_loaded)

    def check(self, experiment: Experiment) -> None:
        specification = experiment.specification
        checks.check_specification(specification)
        check_privacy(experiment)
        super().check(experiment)
        quorum = specification.cluster.require(Sites).quorum or specification.size
        if quorum > specification.size:
            raise UserError(f"--cluster.quorum {quorum} is more than the {specification.size} sites")
        if quorum < specification.size and (why := checks.why_all_must_start(specification.strategy, experiment.task)):
            raise UserError(f"no site can join late, because {why}: remove --cluster.quorum")
        checks.fewest_sites(specification)

    def as_stored(self, experiment: Experiment, folder: RunFolder) -> Experiment:
        return experiment.as_stored(folder) if isinstance(experiment, TableExperiment) else experiment

    @contextmanager
    def opened(self, experiment: Experiment, folder: RunFolder) -> Iterator[Experiment]:
        """Listen for the sites. A new run waits for them, because only they know their samples."""
        assert isinstance(experiment, SitesExperiment)
        self._experiment, self._folder, specification = experiment, folder, experiment.specification
        options = specification.cluster.require(Sites)
        is_new = not (folder.is_begun() and folder.has_progress())
        self._generation = generation_of(specification, experiment.task)
        if not is_new:
            self._generation = folder.read_run().get("generation", 0)
        if not isinstance(experiment, TableExperiment):
            self._settle(experiment)
        elif folder.is_finished() or not is_new:
            self._settle(experiment.as_stored(folder), before_schemas=not stored_schema(folder.read_run()))
        elif experiment.given:
            self._settle(experiment.with_schema(experiment.given))
        if folder.is_finished():
            yield self._completed(read_json(folder.path / SITES, SitesRecord))
            return
        transport = self._transport or transport_of(options)
        record = self._new_record(transport) if is_new else self._stored_record()
        hub = self._make_hub(transport, record)
        with hub.listening() as address:
            quorum, names = options.quorum or specification.size, ", ".join(one.name for one in hub.members)
            some = f"{quorum} of " if is_new and quorum < specification.size else ""
            terminal.tell(terminal.one_line(f"waiting for {some}{names} on {address}"))
            if isinstance(self._experiment, TableExperiment):
                self._agree(self._experiment, quorum)
            if is_new:
                hub.wait(lambda: sum(member.has_joined for member in hub.members) >= quorum)
            else:
                hub.await_all()
            yield self._completed(self._record())

    def dismiss(self, experiment: Experiment) -> None:
        """Offer the final model to the sites that were away at the end. The run stays finished, whatever happens."""
        options = experiment.specification.cluster.require(Sites)
        record: SitesRecord = read_json(self._folder.path / SITES, SitesRecord)
        if not (away := [site["name"] for site in record["sites"] if delivery.lacks_model(site)]):
            return
        try:
            transport, seconds = self._transport or transport_of(options), max(options.grace, delivery.PATIENCE)
            if all(map(transport.objection, away)):
                raise UserError(f"{options.keys} has no valid invitation for them")
            hub = self._make_hub(transport, self._stored_record())
            hub.changed = self._write_record
            with hub.listening() as address:
                terminal.tell(
                    terminal.one_line(f"offering the model to {', '.join(away)} for {seconds:g} s on {address}")
                )
                delivery.deliver_later(hub, self._folder, experiment, seconds)
        except UserError as error:
            terminal.warn([f"cannot offer the final model to {', '.join(away)}: {error}"])

    def _make_hub(self, transport: Transport, record: SitesRecord) -> Hub:
        specification = self._experiment.specification
        self._run, self._model = record["run"], record["model"]
        terms = self._terms()
        self._hub = Hub(
            transport,
            specification.cluster.require(Sites),
            record["sites"],
            job_for=lambda rank: Packet(Job if (job := self._job) else Survey, {**terms, **(job or {}), "rank": rank}),
            welcome=self._welcome,
            needs_all=not checks.are_independent(specification.strategy),
        )
        self._hub.events.extend(record["events"])
        return self._hub

    def _new_record(self, transport: Transport) -> SitesRecord:
        names, workers = list(transport.names()), self._experiment.specification.size
        quorum = self._experiment.specification.cluster.require(Sites).quorum
        if len(names) > workers or (len(names) < workers and not quorum):
            advice = "remove --workers"
            if len(names) < workers:
                advice += ", or add --cluster.quorum to keep places for sites that you invite later"
            raise UserError(f"--workers is {workers}, but {len(names)} sites are invited: {advice}")
        for name in names:
            if objection := transport.objection(name):
                raise UserError(f"{name} cannot take part, because {objection}: invite it again, or revoke it")
        if sorted(clients := [client.lower() for client in self._experiment.clients]) == sorted(names):
            names = clients  # they have the same ranks as in a simulation of the task
        return {
            "run": f"{datetime.now():%Y%m%d-%H%M%S}-{secrets.token_hex(4)}",
            "sites": [new_record(rank, name) for rank, name in enumerate([*names, *[""] * (workers - len(names))])],
            "events": [],
            "model": None,
        }

    def _stored_record(self) -> SitesRecord:
        file, workers = self._folder.path / SITES, self._experiment.specification.size
        record: SitesRecord = read_json(file, SitesRecord, missing=": the run cannot continue without it")
        if [site["rank"] for site in record["sites"]] != list(range(workers)) or not record["model"]:
            raise UserError(f"{file} is damaged: it is not that of a run with {workers} sites")
        for site in record["sites"]:
            if site["state"] == "connected":  # the server was killed
                site["state"] = "away"
            if site["state"] != "finished":
                site["why"] = ""
        return record

    def _terms(self) -> Terms:
        specification, table = self._experiment.specification, {}
        if is_table(specification.task):
            from manyhands.plugins.tabular.task import shared_options

            table = shared_options(specification.task)
        return {
            "run": self._run,
            "rank": 0,
            "specification": checks.job_of(specification),
            "fewest_sites": checks.fewest_sites(specification),
            "table": table,
        }

    def _agree(self, experiment: TableExperiment, quorum: int) -> None:
        try:
            self._settle(experiment.with_schema(agreement.agree(self._hub, quorum, experiment.specification.task)))
        except UserError as error:
            for member in self._hub.offers:
                self._hub.decline(member, str(error), quietly=True)
            raise
        self._hub.answer_offers()

    def _settle(self, experiment: Experiment, *, before_schemas: bool = False) -> None:
        """Take on the experiment with its final task. A schema from the server's own DataFrames stays here."""
        assert isinstance(experiment, SitesExperiment)
        self._experiment, task = experiment, experiment.task
        schema = None if before_schemas else task.schema
        with seeds.seeded(seeds.of_weights(experiment.specification.seed)):
            module = task.model()
        self._schema = schema.digest if schema else ""
        self._job = {
            "task": comparison.describe(experiment, module),
            "schema": schema.to_json() if schema and not (task.encoding and task.encoding.inferred) else None,
            "before_schemas": before_schemas,
        }
        if self._generation:
            self._job["generation"] = self._generation

    def _welcome(self, member: Member, ready: Ready) -> None:
        """Raise BadMessageError unless the site fits the others, and what it has said before."""
        model, record = ready["model"], member.record
        if not delivery.lacks_model(record) and self._folder.is_finished():
            raise BadMessageError(DELIVERED if member.has_joined else "the run has finished without it")
        if self._schema and ready["schema"] not in ("", self._schema):
            raise BadMessageError(OTHER_SCHEMA)
        if self._model is None:
            self._check_first(model)
            self._model = model
        elif not _has_same_classes(model, self._model, has_joined=member.has_joined):
            raise BadMessageError(f"its classes differ from those of the other sites: {checks.SAME_CLASSES}")
        elif any(model[key] != self._model[key] for key in ("weights", "marks", "called")):
            raise BadMessageError("its model changes other buffers than those of the other sites")
        if record["samples"] not in (None, ready["samples"]):
            raise BadMessageError(f"it has {ready['samples']:,} samples, but it has joined with {record['samples']:,}")
        is_late, self._schema = not member.has_joined, self._schema or ready["schema"]
        record["samples"], record["test_samples"] = ready["samples"], ready["test_samples"]
        known, record["differences"] = record.get("differences"), list(dict.fromkeys(ready["differences"]))
        if record["differences"] not in ([], known):
            self._hub.note(member.name, f"{member.name} {comparison.in_words(record['differences'])}", always=True)
        if is_late and self._server:
            self._server.count_samples()
            self._write_sizes()

    def _check_first(self, model: SitesModelRecord) -> None:
        """The server can only see whether its own model then has as many weights."""
        with suppress(AttributeError):  # it names a layer that is not there
            layout = replace(self._experiment, task=as_tried(self._experiment.task, model)).layout
            if layout.parameters + layout.buffers == model["weights"]:
                return
        raise BadMessageError("its model has other buffers than that of the server")

    def _completed(self, record: SitesRecord) -> Experiment:
        """The experiment with what the sites have said."""
        task = as_tried(self._experiment.task, record["model"]) if record["model"] else self._experiment.task
        return replace(self._experiment, task=task, sizes=[site["samples"] or 0 for site in record["sites"]])

    def choose_hardware(self, experiment: Experiment) -> Hardware:
        """The server only combines vectors."""
        return PLAIN_CPU

    def describe(self, runtime: Runtime) -> Json:
        assert self._model
        precision = checks.job_of(runtime.experiment.specification)["precision"]
        return runtime.hardware.to_json() | {
            "device": {"chosen": "cpu", "why": "that of the server; each site chooses its own"},
            "precision": {"chosen": precision, "why": "the same at all sites"},
            "kernels": {"chosen": self._model["kernels"], "why": "chosen by the first site"},
        }

    def describe_data(self, experiment: Experiment) -> Json:
        sites = [member.record for member in self._hub.members]
        return {
            "partition": str(experiment.specification.partition),
            "about": "Each site has its own samples. The server knows only their number.",
            "classes": [ALL_SAMPLES],
            "counts": [[site["samples"] or 0] for site in sites],
            "test_samples": [site["test_samples"] or 0 for site in sites],
            "clients": [site["name"] for site in sites],
        }

    def run(self, runtime: Runtime, run: Run) -> None:
        assert self._model
        self._hub.changed = self._write_record
        self._write_record()
        self._server = Server(runtime, run, self._hub, self._model["classes"])
        try:
            self._server.run()
        except RunError as error:
            for member in self._hub.connected:
                self._hub.dismiss(member, f"the run has failed: {error}")
            raise

    def _record(self) -> SitesRecord:
        sites = [member.record for member in self._hub.members]
        return {"run": self._run, "sites": sites, "events": list(self._hub.events), "model": self._model}

    def _write_record(self) -> None:
        if (self._folder.path / "run.json").exists():  # a run that could not start has been deleted
            self._folder.write_json(SITES, stamped({"updated": timestamp(), **self._record()}))

    def _write_sizes(self) -> None:
        nodes: Sequence[Json] = self._folder.read_run()["nodes"]
        for node, member in zip(nodes, self._hub.members, strict=False):
            node["samples"] = member.record["samples"] or 0
        self._folder.update_run(nodes=nodes)
        self._folder.write_json("partition.json", stamped(self.describe_data(self._experiment)))


def _has_same_classes(model: SitesModelRecord, first: SitesModelRecord, *, has_joined: bool) -> bool:
    """A site that returns to a stored run may know the classes, or their names, although the run does not."""
    numbers = [str(number) for number in range(len(model["classes"]))]
    return model["classes"] == first["classes"] or (has_joined and first["classes"] in ([], numbers))
