"""What a rank tells its launcher about itself, in a file of the agent's folder. This imports no torch."""

import json
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

PERIOD = 2.0
"""seconds between two states of a rank, and between two looks of a launcher"""
Waits = Literal["yes", "maybe", "no", "unknown"]
Condition = Literal["runs", "stopped", "ended", "silent", "unreachable"]


class RankState(NamedTuple):
    """Where a rank is. The launchers fill in its ``host`` and ``condition``."""

    rank: int
    world: int
    pid: int
    operations: dict[str, int]
    """for each process group, the number of operations that the rank has begun"""
    beat: int = 0
    """grows while the process can run Python"""
    step: int = 0
    """the number of steps that it has ended"""
    position: int = 0
    """a checksum of the lines that it runs. While it takes steps, nobody looks at them."""
    lines: str = ""
    """those in the script, as in ``data.py:7, called from train.py:31``"""
    activity: str = ""
    """what it does there, as in ``in dist.barrier()``"""
    waits: Waits = "unknown"
    """whether that is a wait for other ranks"""
    is_spawner: bool = False
    """whether it may only start the real ranks: the agent has started it, and it has joined no process group"""
    host: str = ""
    condition: Condition = "runs"

    @property
    def may_wait(self) -> bool:
        """Whether it is in a call that can wait for other ranks."""
        return self.condition == "runs" and self.waits in ("yes", "maybe")


def write_state(folder: str, state: RankState) -> None:
    file = Path(folder, f"state-{state.pid}.part")
    with suppress(OSError):  # the agent has ended, or its disk is full
        file.write_bytes(json.dumps(state).encode())
        file.replace(file.with_suffix(".json"))


def read_states(folder: Path) -> list[RankState]:
    """Return the last state of each process, also of those that have ended."""
    states = []
    for file in folder.glob("state-*.json"):
        with suppress(OSError, ValueError):
            states.append(RankState(*json.loads(file.read_bytes())))
    return states


def forget_states(folder: Path) -> None:
    """Remove the states of the script's last start."""
    for file in folder.glob("state-*.json"):
        with suppress(OSError):
            file.unlink()
