"""Compares, at their first step, the checkpoints from which the ranks have resumed.

Many scripts are right to load different files, or to load at rank 0 alone and send the others what they need. So the
job stops only if one path holds different checkpoints, or if both the ranks' files and their optimizers differ. One of
these two signs alone earns a warning.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import torch
import torch.distributed as dist

from manyhands.clusters.launch.checkpoint_log import CheckpointLog
from manyhands.clusters.launch.place import Place
from manyhands.clusters.launch.progress import folders_of
from manyhands.clusters.processes.notices import notify

COUNTER = re.compile(r"(^|_)(step|epoch|iter|iteration)s?(_|$)", re.IGNORECASE)
"""the keys under which checkpoints say how far a training has come"""
MOST_KEYS = 100
"""of a checkpoint; a larger mapping holds weights or data"""
REMEDY = "Give all hosts the same checkpoint, as --copy does; or if your script shares it itself, add --skip-checks"


class RankStart(NamedTuple):
    rank: int
    counters: dict[str, dict[str, int]]
    """for each file with weights or an optimizer that the rank has loaded, by its path"""
    sought: list[str]
    optimizer_steps: int
    """after the first step; 0 if the optimizer does not count them"""
    rate: float
    """the learning rate of the first step; 0 if the optimizer has none"""


class StartDifference(NamedTuple):
    description: str
    is_certain: bool


def holds_training(content: object) -> bool:
    """Whether the content of a file is, or holds, the state of a model or an optimizer."""
    if not isinstance(content, Mapping):
        return False
    parts = [part for part in (content, *islice(content.values(), MOST_KEYS)) if isinstance(part, Mapping)]
    return any(str(key).endswith(("weight", "param_groups")) for part in parts for key in islice(part, MOST_KEYS))


def counters_in(content: object) -> dict[str, int]:
    if not isinstance(content, Mapping) or len(content) > MOST_KEYS:
        return {}
    return {str(key): value for key, value in content.items() if type(value) is int and COUNTER.search(str(key))}


def difference(first: RankStart, other: RankStart) -> StartDifference | None:
    """Say how two ranks have begun differently, if anything shows that."""
    if first.optimizer_steps == other.optimizer_steps > 1:  # whatever each has loaded, both continue the same training
        return None
    of_files = [*_differences_of_files(first, other), *_differences_of_files(other, first)]
    of_optimizers = _difference_of_optimizers(first, other)
    if of_files and of_optimizers:
        return StartDifference(f"{of_files[0].description}; {of_optimizers}", is_certain=True)
    if of_files:
        return max(of_files, key=lambda found: found.is_certain)
    if min(first.optimizer_steps, other.optimizer_steps) == 1 < max(first.optimizer_steps, other.optimizer_steps):
        return StartDifference(of_optimizers, is_certain=False)
    return None


def _differences_of_files(start: RankStart, other: RankStart) -> Iterator[StartDifference]:
    """Files whose names differ only in their digits may be of different times, or each rank's own."""
    for path, counters in start.counters.items():
        loaded = f"rank {start.rank} has loaded {path}{_in_words(counters)}"
        namesakes = {name: own for name, own in other.counters.items() if _kind_of(name) == _kind_of(path)}
        if namesakes and all(own.keys() == counters.keys() and own != counters for own in namesakes.values()):
            name = path if path in namesakes else max(namesakes)
            yield StartDifference(f"{loaded}, but rank {other.rank} {name}{_in_words(namesakes[name])}", name == path)
        elif not namesakes and _has_missed(other, path):
            yield StartDifference(f"{loaded}, but rank {other.rank} has not found that file", is_certain=False)


def _has_missed(start: RankStart, path: str) -> bool:
    """Whether a rank has looked for a file or listed its folder, and has loaded no other file from there."""
    folders = set(folders_of(path)).intersection(start.sought)
    return path in start.sought or (bool(folders) and all(map(folders.isdisjoint, map(folders_of, start.counters))))


def _difference_of_optimizers(first: RankStart, other: RankStart) -> str:
    if first.optimizer_steps and other.optimizer_steps and first.optimizer_steps != other.optimizer_steps:
        steps = f"the optimizer of rank {first.rank} is at step {first.optimizer_steps}"
        return f"{steps}, and that of rank {other.rank} at step {other.optimizer_steps}"
    if first.rate and other.rate and first.rate != other.rate:
        return f"rank {first.rank} has a learning rate of {first.rate:g}, and rank {other.rank} of {other.rate:g}"
    return ""


def _kind_of(path: str) -> str:
    return re.sub(r"\d+", "", path)


def _in_words(counters: Mapping[str, int]) -> str:
    words = " and ".join(f"{key} {value}" for key, value in counters.items())
    return f" with {words}" if words else ""


class StartCheck:
    """The check in one rank. It waits for no other rank: whichever of two comes later compares them."""

    def __init__(self, place: Place, sought: Collection[str]) -> None:
        self._place, self._sought = place, sought
        self._counters: dict[str, dict[str, int]] = {}

    def note_load(self, path: str, content: object) -> None:
        if holds_training(content):
            self._counters[path] = counters_in(content)

    def compare(self, optimizer: torch.optim.Optimizer) -> None:
        """Call this after the first step."""
        if not (dist.is_available() and dist.is_initialized()) or CheckpointLog(self._place.folder).is_managed:
            return
        own = RankStart(dist.get_rank(), self._counters, list(self._sought), _steps_of(optimizer), _rate_of(optimizer))
        with suppress(dist.DistError):  # the script will notice that the store is lost
            store = dist.distributed_c10d._get_default_store()
            store.set(f"launch/starts/{own.rank}", json.dumps(own))
            keys = [f"launch/starts/{rank}" for rank in ([0] if own.rank else range(1, dist.get_world_size()))]
            others = [RankStart(*json.loads(store.get(key))) for key in keys if store.check([key])]
            for found in filter(None, (difference(own, other) for other in others)):
                if found.is_certain:
                    self._place.stop_script(f"would train from different checkpoints: {found.description}. {REMEDY}")
                if store.add("launch/starts/warnings", 1) == 1:
                    notify(f"the ranks may train from different checkpoints: {found.description}. {REMEDY}")


def _steps_of(optimizer: torch.optim.Optimizer) -> int:
    """Return the most steps of any parameter, because some may have been frozen for a while."""
    states = (state for state in optimizer.state.values() if isinstance(state, Mapping))
    return int(max((_number(state.get("step")) for state in states), default=0))


def _rate_of(optimizer: torch.optim.Optimizer) -> float:
    return max((_number(group.get("lr")) for group in optimizer.param_groups), default=0)


def _number(value: object) -> float:
    """Return 0 for anything but a single number."""
    if isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        return float(value)
    return 0
