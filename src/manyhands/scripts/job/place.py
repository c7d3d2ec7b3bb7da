"""What the agent has told a process that it has started. The script may overwrite torchrun's variables."""

import json
import os
import time
from pathlib import Path
from typing import NamedTuple, NoReturn

from manyhands.utils.errors import RunError

FOLDER, PLACE = "MANYHANDS_LAUNCH_FOLDER", "MANYHANDS_LAUNCH_PLACE"
"""variables: the agent sets the first, and its process turns that into the second"""
HOST_SIZES = "MANYHANDS_LAUNCH_HOST_SIZES"
"""a variable with the processes of each host as JSON, in the order of their ranks"""
SKIPS_CHECKS = "MANYHANDS_LAUNCH_SKIPS_CHECKS"
"""a variable that ``--skip-checks`` sets"""
OVERRULE = "If the difference is intended, give launch --skip-checks"
DIFFERENCE = "MANYHANDS_LAUNCH_DIFFERENCE"
"""a variable that says how the files or arguments of this host differ from those of the first one"""
OWN_PROCESSES = "starts its own processes, so it must run only once on each host: give launch --per-host 1"


class ScriptStopped(RunError):
    """One of our checks has stopped the script, and would do so again."""


class StartsOwnProcesses(ScriptStopped):
    """The agent has started several copies of such a script."""


class Place(NamedTuple):
    """The place of one of the agent's processes in the job. Its children inherit it."""

    folder: str
    """the agent's, for temporary files"""
    pid: int
    run_id: str
    address: str
    port: int
    """of the ranks' store"""
    rank: int
    world: int
    hosts: int
    start_folder: str = ""
    """in which the script was started"""

    @classmethod
    def claim(cls) -> "Place | None":
        """Note and return the place, if the agent has started this very process."""
        variables = os.environ
        if FOLDER not in variables or "GROUP_WORLD_SIZE" not in variables:
            return None
        place = cls(
            folder=variables.pop(FOLDER),
            pid=os.getpid(),
            run_id=variables["TORCHELASTIC_RUN_ID"],
            address=variables["MASTER_ADDR"],
            port=int(variables["MASTER_PORT"]),
            rank=int(variables["RANK"]),
            world=int(variables["WORLD_SIZE"]),
            hosts=int(variables["GROUP_WORLD_SIZE"]),
            start_folder=os.getcwd(),
        )
        variables[PLACE] = json.dumps(place)
        return place

    @classmethod
    def read(cls) -> "Place | None":
        return cls(*json.loads(os.environ[PLACE])) if PLACE in os.environ else None

    @property
    def is_inherited(self) -> bool:
        """Whether the script has started this process."""
        return os.getpid() != self.pid

    def stop_script(self, reason: str, kind: type[ScriptStopped] = ScriptStopped) -> NoReturn:
        """Let the agent end the script. If this process ended by itself, its parent would print a traceback.

        ``reason``: a sentence whose subject, the script, is left out. ``kind``: of the agent's error.
        """
        partial = Path(self.folder, f"stop-{os.getpid()}-{kind.__name__}")
        partial.write_text(reason, encoding="utf-8")
        partial.replace(partial.with_suffix(".txt"))
        time.sleep(5)
        raise SystemExit(2)


def check_for_stop(folder: Path, script: str) -> None:
    """In the agent: raise RunError if a process has called `Place.stop_script`."""
    if file := next(folder.glob("stop-*.txt"), None):
        reason = file.read_text(encoding="utf-8")
        kind = StartsOwnProcesses if file.stem.endswith(StartsOwnProcesses.__name__) else ScriptStopped
        raise kind(f"{script} {reason}")
