"""Tells browsers what has changed in the folder since they last asked.

They ask again and again, and keep no connection: a browser has only six for all its tabs.
"""

import secrets
import threading
import time
from collections import deque
from dataclasses import dataclass, field

from manyhands.report.live.index import Changes, Index, Stamp
from manyhands.report.live.launching import Launcher
from manyhands.utils.config.json_files import Json

PAUSE, LONGEST_PAUSE = 0.3, 1.2  # seconds between two looks at the folder, depending on how long a look takes
KEPT = 50  # events; a browser that has missed more loads everything again


@dataclass(eq=False)
class Watch:
    """Keeps the last events. Each is a JSON object with what is new and what is gone."""

    index: Index
    launcher: Launcher
    _marks: deque[str] = field(default_factory=lambda: deque([secrets.token_hex(8)], KEPT + 1))
    """names for the moments before, between and after the events. A restarted server knows none of them"""
    _events: deque[Json] = field(default_factory=lambda: deque(maxlen=KEPT))
    _told: dict[str, Stamp] = field(default_factory=dict)
    _jobs: dict[str, Json] = field(default_factory=dict)
    _problem: str = ""
    _next_look: float = 0.0
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def since(self, mark: str) -> Json:
        """Return the ``events`` after a mark, or None if they are not known; the new ``mark``; and any ``problem``."""
        with self._lock:
            if (begun := time.monotonic()) >= self._next_look:
                try:
                    self._look()
                    self._problem = ""
                except Exception as error:  # the next look may succeed
                    self._problem = f"The page could not be updated, and tries again. {type(error).__name__}: {error}"
                now = time.monotonic()
                self._next_look = now + min(LONGEST_PAUSE, max(PAUSE, 5 * (now - begun)))
            events = list(self._events)[self._marks.index(mark) :] if mark in self._marks else None
            return {"events": events, "mark": self._marks[-1], "problem": self._problem}

    def _look(self) -> None:
        """Add an event with what has changed since the last look that succeeded."""
        self.index.refresh()
        stamps = self.index.stamps  # requests refresh the index too
        changes = Changes.between(self._told, stamps)
        self.launcher.tidy()
        runs = [run for id_ in changes.changed if (run := self.index.runs.get(id_))]
        touched = changes.changed | {run["study"] for run in runs}  # a new run can change a study's colours
        studies = [study for id_ in touched if (study := self.index.studies.get(id_))]
        findings = [one for id_ in changes.changed if (one := self.index.findings.get(id_))]
        jobs = self._changed_jobs()
        if changes or jobs:
            gone = sorted(changes.gone)
            self._events.append({"runs": runs, "studies": studies, "findings": findings, "gone": gone, "jobs": jobs})
            self._marks.append(secrets.token_hex(8))
        self._told = stamps

    def _changed_jobs(self) -> list[Json]:
        before = self._jobs
        self._jobs = {job.id: job.to_json() for job in self.launcher.all_jobs()}
        return [job for id_, job in self._jobs.items() if job != before.get(id_)]
