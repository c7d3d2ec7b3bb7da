"""The live page as an ASGI application, and the server that runs it on this machine."""

import asyncio
import errno
import secrets
import socket
import threading
import webbrowser
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import TypeVar

import uvicorn
from jinja2 import Environment, PackageLoader, StrictUndefined
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, JSONResponse, Response
from starlette.routing import Route

from manyhands.report.charts.figure import THEME
from manyhands.report.contents import Contents
from manyhands.report.live.form import Form, Reading
from manyhands.report.live.index import PDF, Index, OutsideError
from manyhands.report.live.launching import LaunchedJob, Launcher
from manyhands.report.live.safety import Guard
from manyhands.report.live.stored import StoredCommand, repeating
from manyhands.report.live.views import SCALES, Views
from manyhands.report.live.watch import Watch
from manyhands.report.renderers.page import renderer
from manyhands.report.renderers.spreadsheet import spreadsheet
from manyhands.report.views import render
from manyhands.utils.config.json_files import Json, parse_json
from manyhands.utils.errors import UserError
from manyhands.utils.machine.network import LOOPBACK, listen
from manyhands.utils.observations import short_digest
from manyhands.utils.processes import signals

T = TypeVar("T")

PAGES = {"/": "list", "/run": "run", "/compare": "compare", "/new": "new"}
TYPES = {"js": "text/javascript", "css": "text/css"}
MOST_SENT = 65_536  # bytes in the body of a request
PORTS = 50  # that are tried one after another if the first is in use
ALONE = (
    "sandbox allow-scripts allow-downloads; default-src 'none'; script-src 'unsafe-inline' 'unsafe-eval'; "
    "style-src 'unsafe-inline'; img-src data:"
)
"""the policy for a report, which is one file with scripts: it may run them and save files, but may contact nobody"""


class Application:
    """Answers requests about the runs in ``root``. Only with ``allow_launch`` can the page start and stop runs."""

    def __init__(self, root: Path, forms: Mapping[str, Form], *, allow_launch: bool) -> None:
        self.index = Index(root)
        self.launcher = Launcher(self.index.root)
        self.watch = Watch(self.index, self.launcher)
        self.views = Views(self.index)
        self.forms = forms
        self.allow_launch = allow_launch
        self._maker = ThreadPoolExecutor(1, "views")  # one request at a time: charts keep a core busy
        self._page = Environment(
            loader=PackageLoader("manyhands.report.live"), autoescape=True, undefined=StrictUndefined, trim_blocks=True
        ).get_template("page.html.j2")

    def guarded(self, token: str, port: int, once: Sequence[str] = ()) -> Starlette:
        """The application behind its guard."""
        do = [self.check, *([self.launch, self.stop, self.resume] if self.allow_launch else [])]
        return Starlette(
            routes=[
                *(Route(path, self.page) for path in PAGES),
                Route("/static/{name}", self.static),
                Route("/vega.js", self.vega),
                Route("/report", self.report),
                Route("/pdf", self.pdf),
                Route("/runs.csv", self.list_file),
                Route("/api/changes", self.changes),
                *(Route(f"/api/{ask.__name__}", ask) for ask in (self.runs, self.run, self.whole, self.compare)),
                Route("/api/form", self.form),
                *(Route(f"/api/{act.__name__}", act, methods=["POST"]) for act in do),
            ],
            middleware=[Middleware(Guard, token=token, port=port, once=list(once))],
            exception_handlers={OutsideError: _outside, UserError: _refused},
            lifespan=self._life,
        )

    @asynccontextmanager
    async def _life(self, _: Starlette) -> AsyncIterator[None]:
        looking = asyncio.create_task(asyncio.to_thread(self.index.refresh))  # before a browser asks
        warming = asyncio.get_running_loop().run_in_executor(self._maker, _vega)
        try:
            yield
        finally:
            for task in (looking, warming):
                task.cancel()
            await asyncio.to_thread(self.launcher.stop_all)
            self.launcher.tidy()
            self._maker.shutdown(wait=False, cancel_futures=True)

    async def _make(self, make: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._maker, make)

    # ---- pages

    async def page(self, request: Request) -> Response:
        html = self._page.render(
            page=PAGES[request.url.path], folder=str(self.index.root), allow_launch=self.allow_launch
        )
        return HTMLResponse(html)

    async def static(self, request: Request) -> Response:
        name = request.path_params["name"]
        if name not in _static_files():
            return JSONResponse({"error": f"no file {name}"}, status_code=404)
        return _cached(request, _static_files()[name], TYPES[name.rpartition(".")[2]])

    async def vega(self, request: Request) -> Response:
        return _cached(request, await asyncio.to_thread(_vega), TYPES["js"])

    async def report(self, request: Request) -> Response:
        folders = self.views.folders(request.query_params.getlist("id"))
        if not folders:
            raise UserError("no runs selected: select some in the list")

        try:
            html = await self._make(lambda: render(Contents.read(folders)))
        except UserError as error:
            html = self._page.environment.get_template("problem.html.j2").render(problem=str(error))
        return HTMLResponse(html.encode(errors="replace"), headers={"content-security-policy": ALONE})

    async def pdf(self, request: Request) -> Response:
        id_ = request.query_params.get("id", "")
        if not (file := self.index.folder(id_) / PDF).is_file():
            raise UserError(f"{id_} has no {PDF}")
        return FileResponse(file, filename=PDF)

    async def list_file(self, request: Request) -> Response:
        await asyncio.to_thread(self.index.refresh)
        return Response(spreadsheet(self.views.list_table()), media_type="text/csv")

    # ---- data for the pages

    async def changes(self, request: Request) -> Response:
        return JSONResponse(await asyncio.to_thread(self.watch.since, request.query_params.get("mark", "")))

    async def runs(self, request: Request) -> Response:
        await asyncio.to_thread(self.index.refresh)
        return JSONResponse(
            {
                "folder": str(self.index.root),
                "cut": self.index.cut,
                "runs": list(self.index.runs.values()),
                "studies": list(self.index.studies.values()),
                "findings": list(self.index.findings.values()),
                "jobs": [job.to_json() for job in self.launcher.all_jobs()],
            }
        )

    async def run(self, request: Request) -> Response:
        id_ = request.query_params.get("id", "")
        await asyncio.to_thread(self.index.refresh)
        job = self.launcher.jobs.get(id_)
        if job is not None and id_ not in self.index.runs:
            return JSONResponse({"run": None, "job": job.to_json()})
        content = await self._make(lambda: self.views.run(id_, _scale(request)))
        at_work = self.launcher.under_way(id_) or job
        return JSONResponse({**content, "job": at_work.to_json() if at_work else None, "theme": THEME})

    async def whole(self, request: Request) -> Response:
        return JSONResponse(await self._make(lambda: self.views.whole(request.query_params.get("id", ""))))

    async def compare(self, request: Request) -> Response:
        ids = request.query_params.getlist("id")
        await asyncio.to_thread(self.index.refresh)
        job = self.launcher.jobs.get(ids[0]) if len(ids) == 1 else None
        begun = any(id_ in self.index.runs or id_ in self.index.studies for id_ in ids)
        content = await self._make(lambda: self.views.compare(ids if begun or not job else [], _scale(request)))
        return JSONResponse({**content, "job": job.to_json() if job else None, "theme": THEME})

    async def form(self, request: Request) -> Response:
        content: Json = {"forms": {name: form.describe() for name, form in self.forms.items()}}
        if like := await self._like(request.query_params.get("like")):
            content["like"] = {"form": like.name, "texts": self.forms[like.name].fill(like)}
        return JSONResponse(content)

    async def _like(self, id_: object) -> StoredCommand | None:
        return await asyncio.to_thread(lambda: repeating(self.index.folder(str(id_)))) if id_ else None

    # ---- actions

    async def check(self, request: Request) -> Response:
        _, reading = await self._read_form(request)
        return JSONResponse({"command": reading.command, "errors": dict(reading.errors), "note": reading.note})

    async def launch(self, request: Request) -> Response:
        form, reading = await self._read_form(request)
        if reading.errors:
            return JSONResponse({"errors": dict(reading.errors)}, status_code=422)
        job = await asyncio.to_thread(self.launcher.start, reading)
        while job.state == "starting":  # so that the page can show errors of the command at the field
            await asyncio.sleep(0.1)
        if job.error:
            return JSONResponse({"errors": {form.place(UserError(job.error)): job.error}}, status_code=422)
        return JSONResponse({"id": job.id, "kind": form.command})

    async def stop(self, request: Request) -> Response:
        id_ = str((await _body(request)).get("id"))
        await asyncio.to_thread(self.launcher.stop, id_)
        return JSONResponse({"stopped": id_})

    async def resume(self, request: Request) -> Response:
        id_ = str((await _body(request)).get("id"))
        job = await asyncio.to_thread(self.launcher.resume, self.index.folder(id_))
        return JSONResponse({"id": job.id})

    async def _read_form(self, request: Request) -> tuple[Form, Reading]:
        body = await _body(request)
        form, given = self.forms.get(str(body.get("form"))), body.get("given")
        if form is None or not isinstance(given, dict) or not all(isinstance(text, str) for text in given.values()):
            raise UserError("the request needs the name of a form and its fields")
        like = await self._like(body.get("like"))
        if like and like.name != form.command:
            raise UserError(f"{body['like']} was not made by manyhands {form.command}")
        return form, await asyncio.to_thread(form.read, given, like)


async def _body(request: Request) -> Json:
    content = b""
    async for part in request.stream():
        content += part
        if len(content) > MOST_SENT:
            raise UserError(f"the request has more than {MOST_SENT:,} bytes")
    try:
        body: Json = parse_json(content)
    except UserError as error:
        raise UserError(f"the request is damaged: {error}") from None
    return body


def _scale(request: Request) -> str:
    """Empty for the default."""
    scale = request.query_params.get("scale", "")
    return scale if scale in SCALES else ""


async def _outside(request: Request, error: Exception) -> Response:
    return JSONResponse({"error": str(error)}, status_code=403)


async def _refused(request: Request, error: Exception) -> Response:
    return JSONResponse({"error": str(error)}, status_code=404 if request.method == "GET" else 422)


def _cached(request: Request, text: str, kind: str) -> Response:
    """A file that browsers cache. They ask each time whether it has changed."""
    tag = f'"{short_digest(text)}"'
    headers = {"etag": tag, "cache-control": "private, no-cache"}
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=headers)
    return Response(text, media_type=kind, headers=headers)


@cache
def _static_files() -> dict[str, str]:
    folder = files("manyhands.report.live").joinpath("static")
    shared = files("manyhands.report.renderers").joinpath("templates", "saving.js")
    return {file.name: file.read_text(encoding="utf-8") for file in (*folder.iterdir(), shared) if file.name[0] != "."}


@cache
def _vega() -> str:
    return renderer()


# ---- the server


class LiveServer(uvicorn.Server):
    """Serves an application on a socket that is already bound."""

    def __init__(self, application: Application, token: str, port: int, once: str = "") -> None:
        config = uvicorn.Config(
            application.guarded(token, port, [once]),
            log_level="warning",
            lifespan="on",
            access_log=False,
            server_header=False,
            timeout_graceful_shutdown=2,
        )
        super().__init__(config)

    def stop(self) -> None:
        self.should_exit = True


def bind(port: int) -> socket.socket:
    """A socket on the loopback interface, at this port or the next free one; 0 means any free port."""
    candidates = range(port, min(port + PORTS, 65536)) if port else [0]
    for candidate in candidates:
        try:
            return listen(candidate)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise UserError(f"cannot use --port {candidate} ({error.strerror}): choose another one, or 0") from None
    raise UserError(f"--port {port} and the next {PORTS - 1} ports are in use: choose another one, or 0")


def serve(
    application: Application,
    port: int,
    *,
    tell: Callable[[str], None],
    open_browser: bool = False,
) -> list[LaunchedJob]:
    """Serve until interrupted; returns the jobs that were interrupted too. ``tell`` receives the address."""
    token, once = secrets.token_urlsafe(24), secrets.token_urlsafe(24)
    with bind(port) as listener:
        taken = listener.getsockname()[1]
        if port not in (0, taken):
            tell(f"port {port} is in use: using {taken}")
        address = f"http://{LOOPBACK}:{taken}/?token={token}"
        server = LiveServer(application, token, taken, once)
        tell(address)
        if open_browser:  # the socket listens already, so the first request waits for the server
            threading.Thread(target=webbrowser.open, args=(address.replace(token, once),), daemon=True).start()
        signals.on_termination(server.stop)  # uvicorn itself does not hear that its terminal is closed
        with suppress(KeyboardInterrupt):  # uvicorn raises it again when it has stopped
            server.run(sockets=[listener])
    return [job for job in application.launcher.all_jobs() if job.interrupted]
