"""A site's own account of the privacy that it has spent. It lasts through restarts, and from job to job."""

from pathlib import Path
from typing import TypedDict

from manyhands.runs.folder import RunFolder
from manyhands.updates.dp_sgd import NoisySteps, epsilon_of
from manyhands.utils.bounds import Positive, Share, Whole
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError

ACCOUNT = "account.json"


class _Entry(TypedDict):
    noise: Positive
    rate: Share
    steps: Whole


class _Stored(TypedDict):
    runs: dict[str, _Entry]


class Account:
    """The steps of DP-SGD in one run, and in those before it. The caller has locked the folder."""

    def __init__(self, folder: Path, run: str, planned: NoisySteps, rounds: int) -> None:
        self._folder, self._run, self.planned, self._in_round = RunFolder(folder), run, planned, planned.steps // rounds
        self.file = folder / ACCOUNT
        self._runs: dict[str, _Entry] = read_json(self.file, _Stored)["runs"] if self.file.exists() else {}
        self._entry = self._runs.setdefault(run, {"noise": planned.noise, "rate": planned.rate, "steps": 0})
        if (self._entry["noise"], self._entry["rate"]) != (planned.noise, planned.rate):
            raise UserError(f"{self.file} has this run with other noise: its options or this site's data have changed")

    @property
    def covers_a_round(self) -> bool:
        """A round that is repeated after a crash gets new noise, and counts again. Then the last one is not covered."""
        return self._entry["steps"] + self._in_round <= self.planned.steps

    def spend(self, steps: int) -> None:
        """Count steps on the disk. Their results may be saved or sent only afterwards."""
        assert self._entry["steps"] + steps <= self.planned.steps, "the strategy takes more steps than were planned"
        self._entry["steps"] += steps
        self._folder.write_json(ACCOUNT, _Stored(runs=self._runs))

    def spent(self, delta: float) -> float:
        """The ε of all runs so far."""
        return self._epsilon(self._entry["steps"], delta)

    def at_the_end(self, delta: float) -> float:
        """The ε of all runs, if this one takes all its steps."""
        return self._epsilon(max(self.planned.steps, self._entry["steps"]), delta)

    def _epsilon(self, steps: int, delta: float) -> float:
        others = [
            NoisySteps(one["noise"], one["rate"], one["steps"]) for run, one in self._runs.items() if run != self._run
        ]
        return epsilon_of([*others, self.planned._replace(steps=steps)], delta)
