"""What torchrun, a script for srun, or another launcher of PyTorch tells a process in its environment."""

import os
from contextlib import suppress
from pathlib import Path

from manyhands.utils.errors import UserError

ARRIVAL, REFUSAL_FILE = "MANYHANDS_ARRIVAL", "MANYHANDS_REFUSAL_FILE"
"""variables that ``manyhands launch`` sets if hosts may come and go"""
USE_FILE = "MANYHANDS_USE_FILE"
"""set by ``manyhands launch``, which gives no hint about plain DDP once the file with this name exists"""
MANAGED_FILE = "MANYHANDS_MANAGED_FILE"
"""set by ``manyhands launch``, which leaves the checkpoints to the script once the file with this name exists"""
PROTECT_LOADERS = "MANYHANDS_PROTECT_LOADERS"
"""if this variable is 1, ``import manyhands`` calls `loaders.protect`"""


def is_launched() -> bool:
    """Whether this process is one of a job that a launcher has started. Some notebooks set the variables for one."""
    return is_torchrun() or ("RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1")


def is_torchrun() -> bool:
    return "TORCHELASTIC_RUN_ID" in os.environ


def has_one_host() -> bool:
    """Whether torchrun has started all processes on this host. Other launchers do not tell."""
    return is_torchrun() and os.environ.get("GROUP_WORLD_SIZE") == "1"


def adopt_slurm() -> None:
    """If srun has started several processes without another launcher, set the variables that one would set."""
    if "RANK" not in os.environ and (tasks := os.environ.get("SLURM_STEP_NUM_TASKS", "1")) != "1":
        os.environ.update(RANK=variable("SLURM_PROCID"), WORLD_SIZE=tasks)


def variable(name: str) -> str:
    """Raises UserError if it is not set."""
    if not (value := os.environ.get(name, "").strip()):
        raise UserError(f"{name} is not set: a launcher must set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT")
    return value


def number(name: str, allowed: range, default: int | None = None) -> int:
    """A variable that is a whole number; raises UserError if it is not, or is missing and has no default."""
    if default is not None and not os.environ.get(name):
        return default
    value = variable(name)
    if not (value.isdecimal() and len(value) < 20 and int(value) in allowed):
        raise UserError(f"the variable {name} must be a number from {allowed[0]} to {allowed[-1]}, not '{value}'")
    return int(value)


def arrival() -> tuple[int, str] | None:
    """This host's place in the order of arrival, and its address. None unless the launcher can go on without a host."""
    if ARRIVAL not in os.environ:
        return None
    place, address = os.environ[ARRIVAL].split()
    return int(place), address


def report_use() -> None:
    """Tell ``manyhands launch``, if it has started this process, that the script trains with manyhands."""
    _touch(USE_FILE)


def report_managed_checkpoints() -> None:
    """Tell ``manyhands launch``, if it has started this process, that manyhands saves and loads the checkpoints."""
    _touch(MANAGED_FILE)


def _touch(variable: str) -> None:
    if variable in os.environ:
        with suppress(OSError):  # the launcher has ended
            Path(os.environ[variable]).touch()


def stay_out(reason: str) -> None:
    """Tell a launcher that has set the `arrival` not to start the script on this host again."""
    with Path(os.environ[REFUSAL_FILE]).open("a", encoding="utf-8") as file:
        file.write(f"{reason}\n")
