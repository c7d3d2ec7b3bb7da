"""Stops a job at its first step if its ranks have resumed from different checkpoints.

Many scripts are right to load different files, or to load at rank 0 alone. So only these signs count:

- Two ranks have loaded checkpoints of the same name, with different numbers of steps or epochs.
- One rank has loaded such a checkpoint, and another one has looked for it in vain.
- The optimizer of one rank continues, and that of another one begins.
"""

import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

import torch
import torch.distributed as dist

from manyhands.clusters.launch.checkpoint_log import CheckpointLog
from manyhands.clusters.launch.place import Place
from manyhands.clusters.launch.progress import folders_of

COUNTER = re.compile(r"(^|_)(step|epoch|iter|iteration)s?(_|$)", re.IGNORECASE)
"""the keys under which checkpoints say how far a training has come"""
MOST_KEYS = 100
"""of a checkpoint; a larger mapping holds weights or data"""
REMEDY = "Give all hosts the same checkpoint, as --copy does; or if your script shares it itself, add --skip-checks"


class RankStart(NamedTuple):
    rank: int
    counters: dict[str, dict[str, int]]
    """for each checkpoint that the rank has loaded, by its path"""
    sought: list[str]
    optimizer_steps: int
    """after the first step; 0 if the optimizer does not count them"""


def counters_in(content: object) -> dict[str, int]:
    if not isinstance(content, Mapping) or len(content) > MOST_KEYS:
        return {}
    return {str(key): value for key, value in content.items() if type(value) is int and COUNTER.search(str(key))}


def difference(first: RankStart, other: RankStart) -> str:
    """Say how two ranks have begun differently; empty if nothing shows that."""
    if first.optimizer_steps == other.optimizer_steps > 1:  # whatever each has loaded, both continue the same training
        return ""
    for start, second in ((first, other), (other, first)):
        for path, counters in start.counters.items():
            namesakes = [own for name, own in second.counters.items() if _kind_of(name) == _kind_of(path)]
            loaded = f"rank {start.rank} has loaded {path} with {_in_words(counters)}"
            if namesakes and all(own.keys() == counters.keys() and own != counters for own in namesakes):
                return f"{loaded}, but rank {second.rank} one with {_in_words(namesakes[-1])}"
            if not second.counters and not {path, *folders_of(path)}.isdisjoint(second.sought):
                return f"{loaded}, but rank {second.rank} has not found that file"
        if start.optimizer_steps > 1 and second.optimizer_steps == 1:
            resumed = f"the optimizer of rank {start.rank} continues after step {start.optimizer_steps - 1}"
            return f"{resumed}, but that of rank {second.rank} begins"
    return ""


def _kind_of(path: str) -> str:
    return re.sub(r"\d+", "", path)


def _in_words(counters: Mapping[str, int]) -> str:
    return " and ".join(f"{key} {value}" for key, value in counters.items())


class StartCheck:
    """The check in one rank. It waits for no other rank: whichever of two comes later compares them."""

    def __init__(self, place: Place, sought: Collection[str]) -> None:
        self._place, self._sought = place, sought
        self._counters: dict[str, dict[str, int]] = {}

    def note_load(self, path: str, content: object) -> None:
        if counters := counters_in(content):
            self._counters[path] = counters

    def compare(self, optimizer: torch.optim.Optimizer) -> None:
        """Call this after the first step."""
        if not (dist.is_available() and dist.is_initialized()) or CheckpointLog(self._place.folder).is_managed:
            return
        own = RankStart(dist.get_rank(), self._counters, list(self._sought), _steps_of(optimizer))
        with suppress(dist.DistError):  # the script will notice that the store is lost
            store = dist.distributed_c10d._get_default_store()
            store.set(f"launch/starts/{own.rank}", json.dumps(own))
            for rank in [0] if own.rank else range(1, dist.get_world_size()):
                if store.check([key := f"launch/starts/{rank}"]):
                    self._stop_unless_alike(own, RankStart(*json.loads(store.get(key))))

    def _stop_unless_alike(self, own: RankStart, other: RankStart) -> None:
        if problem := difference(own, other):
            self._place.stop_script(f"would train from different checkpoints: {problem}. {REMEDY}")


def _steps_of(optimizer: torch.optim.Optimizer) -> int:
    states = (state for state in optimizer.state.values() if isinstance(state, Mapping))
    steps = next((state["step"] for state in states if "step" in state), 0)
    is_number = isinstance(steps, int | float) or (isinstance(steps, torch.Tensor) and steps.numel() == 1)
    return int(steps) if is_number else 0
