"""What the libraries tell a `CheckpointStore`. They need it before their run begins, and after it has ended."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from manyhands.scripts.distribute.checkpoints.store import LOAD, CheckpointStore
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.start.admission import require_alike
from manyhands.scripts.distribute.start.checks import check_options
from manyhands.scripts.distribute.start.startup import RunOptions


def open_store(options: RunOptions, last_file: str | None) -> CheckpointStore:
    """Make the store of one training. ``last_file``: as in `LibraryCheckpoint`."""
    return CheckpointStore(partial(_connected, options), last_file)


@contextmanager
def _connected(options: RunOptions) -> Iterator[ScriptJob]:
    """Connect the ranks for this block, unless they are connected. A run may begin and end in it."""
    earlier = ScriptJob.current
    check_options(options.out, None, options.timeout, options.grace)
    job = ScriptJob.join(options.timeout)
    job.hints = options.hints
    try:
        with job.explaining():
            yield job
    except BaseException as error:
        if job is not earlier and job is ScriptJob.current and not job.why_left:
            job.leave(error)
        raise
    if job is not earlier:
        job.close_if_idle()


def introduce(
    store: CheckpointStore,
    options: RunOptions,
    model: nn.Module,
    settings: Mapping[str, Any],
    length: int | None = None,
) -> None:
    """Say what tells this training from others. A host with another model must not get as far as a checkpoint."""
    size = sum(weight.numel() for weight in model.parameters() if not nn.parameter.is_lazy(weight))
    shared = {"strategy": str(options.strategy), "parameters": size}
    with store.meeting(LOAD) as disks:
        require_alike(disks.job, told := disks.gather(shared))
    out = {"run folder": options.out and Path(options.out).name}
    store.origin = replace(store.origin, settings={**settings, **shared, **out}, world=len(told), length=length)


def numbered(folder: Path, prefix: str) -> list[Path]:
    """List the folders whose names are the prefix and a number, in the order of these numbers."""
    paths = [path for path in folder.glob(f"{prefix}*") if path.name.removeprefix(prefix).isdecimal() and path.is_dir()]
    return sorted(paths, key=lambda path: int(path.name.removeprefix(prefix)))
