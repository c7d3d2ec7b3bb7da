"""The checks with which a tuned path proves itself against a plain one, on the user's own machine.

A trial is a function that raises an error if the path is wrong. `SelfCheck.passes` runs it, lets the ranks agree, and
prints one line if the plain path must take over. The user can turn all these paths off, see `utils.machine.plain`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from manyhands.learner.fallback import Unsupported, trying
from manyhands.utils.terminal import terminal

FIRST_LOOKS, LONGEST_INTERVAL = (3, 6, 12, 24, 48, 96, 192), 384
"""steps. From step 6 on, the timing of steps waits for a GPU in the same ones"""


def next_look(step: int) -> int:
    """Return the first step after this one in which a repeated check is due. The intervals double, up to a limit."""
    regular = (step // LONGEST_INTERVAL + 1) * LONGEST_INTERVAL
    return next((look for look in FIRST_LOOKS if look > step), regular)


def is_look(step: int) -> bool:
    """Whether a repeated check is due in this step, from 1."""
    return step == next_look(step - 1)


def _warn(line: str) -> None:
    terminal.warn([line], always=True)


@dataclass(frozen=True, kw_only=True)
class SelfCheck:
    """What happens if a tuned path fails its trial."""

    consequence: str
    """a clause"""
    remedy: str
    """for a fault that does not name its own, see `KnownFault`"""

    def passes(
        self,
        trial: Callable[[], object],
        *,
        agree: Callable[[str], str] = str,
        say: Callable[[str], object] = _warn,
    ) -> bool:
        """Run the trial, and ``say`` one line if it fails.

        ``agree``: for a path that changes the messages. All ranks call it with their fault, which may be empty, and it
        returns one unless they have none.
        """
        fault = ""
        try:
            with trying():
                trial()
        except KnownFault as known:
            fault = str(known)
        except Unsupported as reason:
            fault = f"{str(reason).rstrip('.')}. {self.remedy}"
        if fault := agree(fault):
            say(f"{self.consequence}: {fault}")
        return not fault


class KnownFault(Unsupported):
    """A fault whose remedy is known."""

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(f"{cause}. {remedy}")


_REPORT = "please report this with the output of 'manyhands doctor'"
TRITON = SelfCheck(
    consequence="PyTorch compresses the messages, which is slower",
    remedy="Install a newer PyTorch with its own Triton; 'manyhands doctor' repeats the trial",
)
DEVICE_CODING = SelfCheck(
    consequence="the CPU compresses the messages, which is slower",
    remedy=f"Update PyTorch and the GPU's driver; if that does not help, {_REPORT}",
)
BACKEND = SelfCheck(
    consequence="cannot train, because its processes have failed to add up and gather a few numbers",
    remedy="Check the firewalls, and that GLOO_SOCKET_IFNAME names the network between the hosts, or is not set",
)
CODED_MEAN = SelfCheck(
    consequence="the gradients travel uncompressed from now on, which is slower",
    remedy=f"Install the same PyTorch and manyhands on all hosts; if that does not help, {_REPORT}",
)
