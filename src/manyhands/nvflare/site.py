"""A site as an executor of NVFlare."""

import secrets
from pathlib import Path
from typing import Any

import torch
from nvflare.apis.executor import Executor
from nvflare.apis.fl_constant import ReturnCode
from nvflare.apis.fl_context import FLContext
from nvflare.apis.shareable import Shareable, make_reply
from nvflare.apis.signal import Signal

from manyhands.nvflare.background import run_unless
from manyhands.nvflare.job import SERVER, TASK, Settings, SubmittedJob
from manyhands.nvflare.pipe import TOPIC, Pipe, ended
from manyhands.nvflare.private_output import OUTPUT, run_privately
from manyhands.plugins.sites.at_site.joining import take_part
from manyhands.utils.errors import RunError, UserError


class Dialler:
    """Makes a site's connections to the server, one after the other."""

    def __init__(self, engine: Any, ticket: str) -> None:
        self._engine, self._ticket = engine, ticket
        self._pipe: Pipe | None = None
        engine.register_aux_message_handler(TOPIC, self._answer)

    def connect(self) -> Pipe:
        self._pipe = pipe = Pipe(self._engine, SERVER, secrets.token_hex())
        pipe.open(self._ticket)
        return pipe

    def _answer(self, topic: str, request: Shareable, fl_ctx: FLContext) -> Shareable:
        if (pipe := self._pipe) and request.get("key") == pipe.key:
            return pipe.answer(request)
        return ended("the site has closed the connection")


class SiteExecutor(Executor):  # type: ignore[misc]
    """Takes part in the whole run as one task. Its files are in the folder ``manyhands/NAME`` of the workspace."""

    def execute(self, task_name: str, shareable: Shareable, fl_ctx: FLContext, abort_signal: Signal) -> Shareable:
        try:
            done = run_unless(lambda: abort_signal.triggered, lambda: self._take_part(shareable["ticket"], fl_ctx))
        except (UserError, RunError) as error:
            self.log_error(fl_ctx, f"manyhands: {error}", fire_event=False)
            return make_reply(ReturnCode.EXECUTION_EXCEPTION)
        return make_reply(ReturnCode.OK if done else ReturnCode.TASK_ABORTED)

    def _take_part(self, ticket: str, fl_ctx: FLContext) -> None:
        workspace, name = fl_ctx.get_workspace(), fl_ctx.get_identity_name()
        job = SubmittedJob.read(Path(workspace.get_app_config_dir(fl_ctx.get_job_id())))
        state = Path(workspace.get_root_dir()) / TASK / job.name
        self.log_info(fl_ctx, f"manyhands: the output of this site is in {state / OUTPUT}")

        def work() -> None:
            settings = Settings.load(Path(workspace.get_site_config_dir()), name)
            torch.set_num_threads(settings.threads)
            connect = Dialler(fl_ctx.get_engine(), ticket).connect
            take_part(name.lower(), connect, settings.task, settings.options(state))

        run_privately(work, state / OUTPUT)
