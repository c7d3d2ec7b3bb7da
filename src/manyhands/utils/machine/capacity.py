"""What is too much for this machine. Limits that are the same everywhere are in `manyhands.utils.limits`."""

from contextlib import suppress
from pathlib import Path

from manyhands.utils import limits
from manyhands.utils.errors import UserError
from manyhands.utils.machine.cores import available_cores
from manyhands.utils.machine.machine_memory import check_memory, memory_gib


def most_processes() -> int:
    """How many processes manyhands starts on this machine, at most."""
    return limits.PROCESSES.most * available_cores()


def check_processes(count: int) -> None:
    """Raise UserError if this machine has too few cores or too little memory for so many processes."""
    advice = "use fewer --workers, or simulate them"
    cores = available_cores()
    unit = "cores" if cores > 1 else "core"
    limits.PROCESSES.check(count / cores, f"this needs {count:,} processes on {cores} {unit}", advice)
    check_memory(count * limits.BYTES_OF_A_PROCESS, f"{count:,} processes need at least", "number of --workers")


def check_rows(file: Path) -> None:
    """Raise UserError if the rows of a file of JSON lines would not fit into memory."""
    with suppress(OSError):  # reading it says what is wrong
        size, there = file.stat().st_size / 2**30, memory_gib()
        if there and size * limits.GROWTH_OF_ROWS > there:
            raise UserError(
                file,
                f" has {size:,.1f} GiB, but the limit is {there / limits.GROWTH_OF_ROWS:,.1f} GiB on this machine",
                advice=": remove some of its lines, or use a machine with more memory",
            )
