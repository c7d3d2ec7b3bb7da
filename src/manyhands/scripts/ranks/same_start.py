"""How a rank has begun: the modules, settings and snapshots that it has read before its first step.

Many scripts are right to load different files, or to load at rank 0 alone and send the others what they need. So most
differences are only a `doubt_about` two ranks, which their weights must settle.
"""

import os
import re
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import wraps
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from manyhands.clusters.processes.means.replicas import arithmetic_of, is_plain
from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.job.checkpoint_log import CheckpointLog
from manyhands.scripts.job.place import DIFFERENCE, Place
from manyhands.scripts.job.project import OUTPUT, SETTINGS, checksums_of, lines_of

COUNTER = re.compile(r"(^|_)(step|epoch|iter|iteration)s?(_|$)", re.IGNORECASE)
"""the keys under which checkpoints say how far a training has come"""
MOST_KEYS = 100
"""of a checkpoint; a larger mapping holds weights or data"""
SAMPLED = 64
"""numbers of each tensor"""
SETTINGS_IN_JSON = re.compile(r"(conf|cfg|setting|param|option|args).*\.json$", re.IGNORECASE)
"""Other such files may hold a host's own data or state."""
FOLDERS = re.compile(rb"(?<![\w.:/}-])~?/(?:[\w.-]+/)*(?=[\w.-])")
"""the part of an absolute path before its last name. Each host may keep the same data in another place."""
SAME_CHECKPOINT = "Give all hosts the same checkpoint, as --copy does"


class RankStart(NamedTuple):
    rank: int
    modules: dict[str, tuple[str, int]]
    """the file and the checksum of each imported module that is not installed, by its name, and of each file of
    settings that it has read, by its path"""
    loads: list[int]
    """the sorted checksums of the snapshots that it has loaded"""
    counters: dict[str, dict[str, int]]
    """for each that ``torch.load`` has read, by its path"""
    difference: str
    """how the files or arguments of its host differ from those of the first host"""
    arithmetic: str


def contradiction(first: RankStart, other: RankStart, steps: tuple[int, int]) -> str:
    """Return why two ranks cannot train together, whatever their weights. ``steps``: as their optimizers count them."""
    stale = sorted(
        {file for name, (file, crc) in first.modules.items() if other.modules.get(name, ("", crc))[1] != crc}
    )
    if stale:
        return f"uses files that differ between ranks {first.rank} and {other.rank}: {name_some(stale)}. Update them"
    has_two_versions = any(other.counters.get(path, counters) != counters for path, counters in first.counters.items())
    are_of_other_times = min(steps) == 1 or [*first.counters.values()] != [*other.counters.values()]
    if has_two_versions or (first.loads != other.loads and are_of_other_times and 0 < min(steps) < max(steps)):
        return f"would train from different checkpoints: {_compare_loads(first, other)}. {SAME_CHECKPOINT}"
    return ""


def doubt_about(first: RankStart, other: RankStart) -> str:
    """Return how two ranks have begun differently; empty if nothing shows that."""
    if first.loads != other.loads:
        return _compare_loads(first, other)
    return first.difference or other.difference


def _compare_loads(*starts: RankStart) -> str:
    first, other = (_describe_loads(start) for start in starts)
    other = "another version of that" if other == first else other
    return f"rank {starts[0].rank} has loaded {first}, but rank {starts[1].rank} {other}"


def _describe_loads(start: RankStart) -> str:
    files = [path + _in_words(counters) for path, counters in start.counters.items()]
    return name_some(files) or ("a snapshot" if start.loads else "nothing")


def _in_words(counters: Mapping[str, int]) -> str:
    words = " and ".join(f"{key} {value}" for key, value in counters.items())
    return f" with {words}" if words else ""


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


def _values_in(content: object) -> Iterator[object]:
    if isinstance(content, Mapping):
        for value in content.values():
            yield from _values_in(value)
    else:
        yield content


class LoadLog:
    """Notes what a rank loads until its first step. A script may read its snapshot without ``torch.load``."""

    def __init__(self, place: Place) -> None:
        self._place, self._is_open = place, True
        self._loads: set[int] = set()
        self._counters: dict[str, dict[str, int]] = {}
        self._checksums: dict[str, int] = {}
        """of each module's file as it was imported, because the user may edit it while the script loads its data"""
        self._settings: dict[str, int] = {}
        """the checksum of each file of settings, as it was first read"""
        self._opened: set[str] = set()
        self._standard_library = sysconfig.get_path("stdlib")

    def install(self) -> None:
        self._note_code(_files_of_modules().values())
        sys.addaudithook(self._audit)
        for owner in (nn.Module, Optimizer):
            owner.load_state_dict = self._noting(owner.load_state_dict)  # type: ignore[method-assign]

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "exec" and self._is_open:
            self._note_code([getattr(arguments[0], "co_filename", "")])
        elif event == "open" and self._is_open and isinstance(arguments[0], str | os.PathLike):
            self._note_settings(os.fsdecode(arguments[0]), is_read=not arguments[2] & (os.O_WRONLY | os.O_RDWR))

    def _note_settings(self, file: str, *, is_read: bool) -> None:
        """A file is the host's own if the rank has written it, or if it is hidden, output, or outside the project."""
        is_argument = file.endswith(".json") and any(word.endswith(file) for word in sys.argv)
        if not (file.endswith(SETTINGS) or SETTINGS_IN_JSON.search(os.path.basename(file)) or is_argument):
            return
        with suppress(OSError, ValueError):  # the script gets its own error
            name = os.path.relpath(file, self._place.start_folder)
            if not is_read:
                self._settings.pop(name, None)
            if name in self._opened:
                return
            self._opened.add(name)
            parts = [part for part in name.split(os.sep) if part != os.pardir]
            is_outside = os.path.isabs(file) and name.startswith(os.pardir)
            is_own = any(OUTPUT.fullmatch(part) or part.endswith("-packages") for part in parts)
            if is_read and os.path.isfile(file) and not (is_outside or is_own):
                self._settings[name] = crc32(FOLDERS.sub(b"", b"\n".join(lines_of(Path(file)))))

    def _note_code(self, files: Iterable[str]) -> None:
        own = (file for file in files if file.endswith(".py") and not file.startswith(self._standard_library))
        self._checksums |= checksums_of(file for file in own if "-packages" + os.sep not in file)

    def _noting(self, usual: Callable[..., Any]) -> Any:
        @wraps(usual)
        def load_state_dict(target: object, state_dict: object, *args: Any, **kwargs: Any) -> Any:
            self._note(state_dict)
            return usual(target, state_dict, *args, **kwargs)

        return load_state_dict

    def note_file(self, path: str, content: object) -> None:
        if self._is_open and holds_training(content):
            self._counters[path] = counters_in(content)
            self._note(content)

    def _note(self, content: object) -> None:
        if self._is_open:
            samples = [tensor.detach().flatten()[:SAMPLED].tolist() for tensor in filter(is_plain, _values_in(content))]
            self._loads.add(crc32(repr(samples).encode()))

    def close(self) -> RankStart:
        """`distribute` and the integrations compare their own checkpoints, which differ between the ranks."""
        self._is_open = False
        if CheckpointLog(self._place.folder).is_managed:
            self._loads, self._counters = set(), {}
        device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")  # type: ignore[no-untyped-call]
        difference = os.environ.get(DIFFERENCE, "")
        files, checksums = _files_of_modules().items(), self._checksums
        modules = {name: (os.path.basename(file), checksums[file]) for name, file in files if file in checksums}
        modules |= {name: (name, checksum) for name, checksum in self._settings.items()}
        return RankStart(
            dist.get_rank(), modules, sorted(self._loads), self._counters, difference, arithmetic_of(device)
        )


def _files_of_modules() -> dict[str, str]:
    """Some modules import others as soon as they are asked for an attribute, so this reads their dictionaries."""
    return {name: str(getattr(module, "__dict__", {}).get("__file__")) for name, module in sys.modules.copy().items()}
