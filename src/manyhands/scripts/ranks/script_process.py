"""Prepares each Python process of a launched script, also those that the script starts. This imports no torch."""

import json
import os
import sys
from collections.abc import MutableMapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from manyhands.scripts.job import last_words
from manyhands.scripts.job.checkpoint_log import CheckpointLog
from manyhands.scripts.job.place import SKIPS_CHECKS, Place
from manyhands.scripts.ranks.script_opens import OpenRecorder
from manyhands.scripts.stalls.reporter import RankReporter
from manyhands.utils.processes.import_hooks import after_import
from manyhands.utils.processes.threads import wait_for_gloo_at_exit

SITE = str(Path(__file__).with_name("site"))
PATCHES = "MANYHANDS_PATCHES"


class Patches(NamedTuple):
    """What the user has asked for with the options of ``launch``."""

    strategy: str
    out: str | None
    balance: bool
    shares: list[float]
    use_file: str
    """any process makes this file with its first DDP model"""

    def apply_here_and_in_children(self) -> None:
        os.environ[PATCHES] = json.dumps(self)
        reach_children(os.environ)
        after_import("torch", _patch_torch)


def reach_children(variables: MutableMapping[str, str]) -> None:
    """Let each Python that starts with these variables call `prepare`."""
    if not (path := variables.get("PYTHONPATH", "")).startswith(SITE):
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [SITE, path]))
    variables["MANYHANDS_PREFIX"] = sys.prefix


def prepare() -> None:
    wait_for_gloo_at_exit()
    if place := Place.claim():
        last_words.record(place.folder, place.rank)
        RankReporter.of_process(place)
    opens = None
    if (place := Place.read()) and (place.hosts > 1 or CheckpointLog(place.folder).is_followed):
        opens = OpenRecorder(place)
        opens.install()
    after_import("torch", _patch_torch)
    after_import("torch", partial(_watch_script, place, opens))


def _watch_script(place: Place | None, opens: OpenRecorder | None) -> None:
    """Protect checkpoints, and count steps. A process without a ``place`` is a helper that a rank has started."""
    import torch.distributed

    from manyhands.scripts.job.script_steps import StepCounter
    from manyhands.scripts.ranks.script_files import FileRecorder, protect_saves

    protect_saves(place and place.folder)
    if not place:
        return
    RankReporter.steps = steps = StepCounter()
    files = FileRecorder(place, steps)
    files.install()
    if opens:
        opens.count_steps, opens.on_write = lambda: steps.count, files.log_next_step
        steps.after_next(lambda _: opens.check_resumed())
    if place.hosts > 1 and SKIPS_CHECKS not in os.environ and torch.distributed.is_available():
        from manyhands.scripts.ranks.same_model import ModelCheck

        check = ModelCheck(place)
        check.install()
        files.on_load = check.loads.note_file


def _patch_torch() -> None:
    """Whoever has imported torch is only half imported by now. So these modules import nothing else that needs it."""
    import torch.distributed

    if not torch.distributed.is_available():
        return
    if Place.read():
        from manyhands.scripts.ranks.script_group import check_process_groups

        check_process_groups()
    if PATCHES in os.environ:
        from manyhands.scripts.drop_in.replacement import balance_batches, replace_ddp

        patches = Patches(*json.loads(os.environ[PATCHES]))
        replace_ddp(patches.strategy, patches.out, patches.use_file)
        if patches.balance:
            balance_batches(patches.shares)
