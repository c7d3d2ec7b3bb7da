"""A site's own account of the privacy that it has spent. It lasts through restarts, and from job to job."""

from pathlib import Path
from typing import NotRequired, TypedDict

import torch

from manyhands.runs.folder import RunFolder
from manyhands.updates import secret_noise
from manyhands.updates.dp_sgd import NoisySteps, StatedSize, epsilon_of
from manyhands.utils.bounds import Positive, Share, Whole
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError

ACCOUNT = "account.json"
FEWEST = 10
"""samples that a site states, however much the noise has subtracted"""


class _PrivacyEntry(TypedDict):
    noise: Positive
    rate: Share
    steps: Whole
    size: NotRequired[Whole]
    """the place among the sizes of the one that the run has stated. Without it, the run has sent the exact one"""


class _Size(TypedDict):
    noise: Positive
    samples: Whole


class _Stored(TypedDict):
    runs: dict[str, _PrivacyEntry]
    sizes: NotRequired[list[_Size]]


class Account:
    """What one run with DP-SGD, and those before it, have revealed. The caller has locked the folder.

    A run first takes its `stated_size`, and then makes its `plan`.
    """

    def __init__(self, folder: Path, run: str) -> None:
        self._folder, self._run, self.file = RunFolder(folder), run, folder / ACCOUNT
        stored: _Stored = read_json(self.file, _Stored) if self.file.exists() else {"runs": {}}
        self._runs, self._sizes = stored["runs"], stored.get("sizes", [])
        self._begun = self._runs[run] if run in self._runs and self._runs[run]["steps"] else None
        self._size = self._begun.get("size") if self._begun else None

    def stated_size(self, samples: int, noise: float) -> StatedSize:
        """Return the number of samples with noise. An earlier one costs nothing more, so it serves while it fits."""
        if self._size is None:
            if self._begun:
                return StatedSize(samples, noise=0.0)
            if not (self._sizes and _fits(self._sizes[-1], samples, noise)):
                noisy = secret_noise.with_noise(torch.tensor([samples], dtype=torch.float64, device="cpu"), noise)
                self._sizes.append({"noise": noise, "samples": max(FEWEST, round(float(noisy)))})
            self._size = len(self._sizes) - 1
        return StatedSize(**self._sizes[self._size])

    def plan(self, planned: NoisySteps, rounds: int) -> None:
        """Enter the run. Raises UserError if it has begun with other steps."""
        self.planned, self._in_round = planned, planned.steps // rounds
        self._entry = self._runs[self._run] = self._begun or {"noise": planned.noise, "rate": planned.rate, "steps": 0}
        if (self._entry["noise"], self._entry["rate"]) != (planned.noise, planned.rate):
            raise UserError(f"{self.file} has this run with other noise: its options or this site's data have changed")
        if self._size is not None:
            self._entry["size"] = self._size

    @property
    def covers_a_round(self) -> bool:
        """A round that is repeated after a crash gets new noise, and counts again. Then the last one is not covered."""
        return self._entry["steps"] + self._in_round <= self.planned.steps

    def spend(self, steps: int) -> None:
        """Count steps on the disk. Their results may be saved or sent only afterwards."""
        assert self._entry["steps"] + steps <= self.planned.steps, "the strategy takes more steps than were planned"
        self._entry["steps"] += steps
        self.save()

    def save(self) -> None:
        """Write the account. The stated size may be sent only afterwards."""
        self._folder.write_json(ACCOUNT, _Stored(runs=self._runs, sizes=self._sizes))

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
        sizes = [StatedSize(**size).cost for size in self._sizes]
        return epsilon_of([*others, *sizes, self.planned._replace(steps=steps)], delta)


def _fits(size: _Size, samples: int, noise: float) -> bool:
    """Whether an earlier size has this noise, which explains its difference from today's number of samples."""
    return size["noise"] == noise and abs(size["samples"] - max(samples, FEWEST)) <= 6 * noise + 1
