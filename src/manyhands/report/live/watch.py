"""Sends changes in the folder to the browsers that listen."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from manyhands.report.live.index import Changes, Index, Stamp
from manyhands.report.live.launching import Launcher
from manyhands.utils.config.json_files import Json

PAUSE, LONGEST_PAUSE = 0.3, 1.2  # seconds between two looks at the folder, depending on how long a look takes
HEARTBEAT = 10.0  # seconds after which a browser hears something even if nothing changes


@dataclass(eq=False)
class Watch:
    """``events`` are server-sent events. Each is a JSON object with what is new and what is gone."""

    index: Index
    launcher: Launcher
    _listeners: "set[asyncio.Queue[str | None]]" = field(default_factory=set)
    _told: dict[str, Stamp] = field(default_factory=dict)
    _jobs: dict[str, Json] = field(default_factory=dict)
    _has_problem: bool = False
    closed: bool = False

    async def run(self) -> None:
        """Look at the folder repeatedly while a browser listens."""
        while not self.closed:
            begun = time.monotonic()
            if self._listeners:
                try:
                    await self._look()
                except Exception as error:  # the next look may succeed
                    self._show(f"The page could not be updated, and tries again. {type(error).__name__}: {error}")
                else:
                    self._show("")
            took = time.monotonic() - begun
            await asyncio.sleep(min(LONGEST_PAUSE, max(PAUSE, 5 * took)))

    async def _look(self) -> None:
        """Tell the browsers what has changed since the last look that succeeded."""
        await asyncio.to_thread(self.index.refresh)
        stamps = self.index.stamps  # requests refresh the index too
        changes = Changes.between(self._told, stamps)
        self.launcher.tidy()
        runs = [run for id_ in changes.changed if (run := self.index.runs.get(id_))]
        touched = changes.changed | {run["study"] for run in runs}  # a new run can change a study's colours
        studies = [study for id_ in touched if (study := self.index.studies.get(id_))]
        findings = [one for id_ in changes.changed if (one := self.index.findings.get(id_))]
        jobs = self._changed_jobs()
        if changes or jobs:
            told = {"runs": runs, "studies": studies, "findings": findings, "gone": sorted(changes.gone), "jobs": jobs}
            self._tell(f"data: {json.dumps(told)}\n\n")
        self._told = stamps

    def _show(self, problem: str) -> None:
        """Tell a problem each time, as a browser may be new. An empty one says once that it is over."""
        if problem or self._has_problem:
            self._tell(f"event: problem\ndata: {json.dumps(problem)}\n\n")
        self._has_problem = bool(problem)

    async def events(self) -> AsyncIterator[str]:
        """Events for one browser, until it leaves or the server stops."""
        queue: asyncio.Queue[str | None] = asyncio.Queue()
        if not self._listeners:
            self._told = self.index.stamps
        self._listeners.add(queue)
        try:
            yield "retry: 1000\nevent: hello\ndata: {}\n\n"
            while not self.closed:
                try:
                    told = await asyncio.wait_for(queue.get(), HEARTBEAT)
                except TimeoutError:
                    told = "event: beat\ndata: {}\n\n"
                if told is None:
                    return
                yield told
        finally:
            self._listeners.discard(queue)

    def close(self) -> None:
        """End the events of all browsers."""
        self.closed = True
        self._tell(None)

    def _tell(self, told: str | None) -> None:
        for queue in self._listeners:
            queue.put_nowait(told)

    def _changed_jobs(self) -> list[Json]:
        before = self._jobs
        self._jobs = {job.id: job.to_json() for job in self.launcher.all_jobs()}
        return [job for id_, job in self._jobs.items() if job != before.get(id_)]
