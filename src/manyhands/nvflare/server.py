"""The server of sites as a workflow of NVFlare."""

import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from nvflare.apis.controller_spec import ClientTask, Task
from nvflare.apis.fl_constant import ReturnCode
from nvflare.apis.fl_context import FLContext
from nvflare.apis.impl.controller import Controller
from nvflare.apis.shareable import Shareable
from nvflare.apis.signal import Signal

from manyhands.nvflare.background import TICK, run_unless
from manyhands.nvflare.job import SERVER, TASK, Settings, SubmittedJob
from manyhands.nvflare.pipe import PATIENCE, TOPIC, Pipe, ended
from manyhands.plugins.sites.at_server.backend import SitesBackend
from manyhands.plugins.sites.transport import Connection
from manyhands.trainer.trainer import Trainer
from manyhands.utils.errors import RunError, UserError


class Pipes:
    """The `Transport` of the server.

    The name in an auxiliary request is only what its sender claims. But NVFlare gives a task only to the client that
    has proven its name. So each site gets a secret ticket in its task, through ``invite``, and shows that to connect.
    """

    def __init__(self, engine: Any, sites: Sequence[str], invite: Callable[[str, str], None]) -> None:
        self._engine, self._invite = engine, invite
        self._sites = {secrets.token_hex(): site for site in sites}
        self._pipes: dict[str, Pipe] = {}

    def names(self) -> Sequence[str]:
        return [site.lower() for site in self._sites.values()]

    def objection(self, name: str) -> str:
        return ""  # NVFlare removes clients itself

    @contextmanager
    def listen(self, attend: Callable[[str, Connection], None], refuse: Callable[[str], None]) -> Iterator[str]:
        self._attend, self._refuse = attend, refuse
        self._engine.register_aux_message_handler(TOPIC, self._answer)
        for ticket, site in self._sites.items():
            self._invite(site, ticket)
        yield "NVFlare"

    def _answer(self, topic: str, request: Shareable, fl_ctx: FLContext) -> Shareable:
        key = str(request.get("key"))
        if pipe := self._pipes.get(key):
            return pipe.answer(request)
        if request.get("kind") != "open":
            return ended("the server has closed the connection")
        if not (site := self._sites.get(str(request.get("ticket")))):
            self._refuse("a client of NVFlare was refused: it is not a site of this job")
            return ended("it is not a site of this job", refused=True)
        self._pipes[key] = pipe = Pipe(self._engine, site, key)
        threading.Thread(target=self._serve, args=(site, pipe), daemon=True).start()
        return Shareable()

    def _serve(self, site: str, pipe: Pipe) -> None:
        try:
            self._attend(site.lower(), pipe)
        finally:
            del self._pipes[pipe.key]


class SitesController(Controller):  # type: ignore[misc]
    """Trains the job's run in the folder ``manyhands/NAME`` of the server's workspace, or continues it there.

    The job's result has a copy of that folder, without the checkpoints.
    """

    def start_controller(self, fl_ctx: FLContext) -> None:
        self._failed: list[str] = []

    def stop_controller(self, fl_ctx: FLContext) -> None:
        pass

    def control_flow(self, abort_signal: Signal, fl_ctx: FLContext) -> None:
        try:
            self._conduct(abort_signal, fl_ctx)
        except (UserError, RunError) as error:
            self.system_panic(f"manyhands: {error}", fl_ctx)

    def _conduct(self, abort_signal: Signal, fl_ctx: FLContext) -> None:
        workspace, job_id = fl_ctx.get_workspace(), fl_ctx.get_job_id()
        job = SubmittedJob.read(Path(workspace.get_app_config_dir(job_id)))
        settings = Settings.load(Path(workspace.get_site_config_dir()), SERVER)
        folder = Path(workspace.get_root_dir()) / TASK / job.name
        pipes = Pipes(fl_ctx.get_engine(), job.sites, lambda site, ticket: self._invite(site, ticket, fl_ctx))
        trainer = Trainer(folder, backend=SitesBackend(pipes))
        experiment = trainer.prepare(replace(job.specification(), task=settings.task))

        def is_stopped() -> bool:
            if len(job.sites) - len(self._failed) < job.least_sites:  # they cannot return to this job
                raise RunError(f"the run cannot go on without {', '.join(self._failed)}: their own output says why")
            return bool(abort_signal.triggered)

        if run_unless(is_stopped, lambda: trainer.run(experiment)):
            result = Path(workspace.get_run_dir(job_id)) / job.name
            shutil.copytree(folder, result, ignore=shutil.ignore_patterns("checkpoints"), dirs_exist_ok=True)
            end = time.monotonic() + PATIENCE
            while self.get_num_standing_tasks() and time.monotonic() < end and not abort_signal.triggered:
                time.sleep(TICK)

    def _invite(self, site: str, ticket: str, fl_ctx: FLContext) -> None:
        if site not in [client.name for client in fl_ctx.get_engine().get_clients()]:
            self.log_warning(fl_ctx, f"manyhands: {site} is not a client of this job")
            self._failed.append(site)
            return
        task = Task(TASK, Shareable({"ticket": ticket}), result_received_cb=self._note_result)
        self.broadcast(task, fl_ctx, targets=[site], min_responses=1)

    def _note_result(self, client_task: ClientTask, fl_ctx: FLContext) -> None:
        if client_task.result.get_return_code() != ReturnCode.OK:
            self._failed.append(client_task.client.name)
