"""Decides whether another attempt follows one that has failed."""

from enum import Enum, auto
from typing import NamedTuple

from manyhands.scripts.job.supervision import STABLE, Cause
from manyhands.scripts.ssh.host_list import SshHost

STRIKES = {Cause.FAILED: 3, Cause.REFUSED: 3, Cause.KILLED: 5}
"""failures in a row after which a job gives up, by the cause of the last one"""
MOST_FAILURES = 20
"""of the script in the whole job; and losses of machines in a row without progress"""


class AttemptEnding(NamedTuple):
    """How an attempt has ended."""

    cause: Cause
    message: str = ""
    host: SshHost | None = None
    """to which the message belongs; None if several hosts have failed alike"""
    seconds: float = 0.0
    """for which the script has run"""
    has_saved: bool = False
    found_no_checkpoint: bool = False
    """whether the script has failed to resume before any checkpoint was seen. The next attempt begins anew"""


class Decision(Enum):
    END = auto()
    RESTART = auto()
    RESTART_WITHOUT_HOST = auto()


class RestartRule:
    """``retries_errors``: whether a script that has ended with an error of its own gets another try."""

    def __init__(self, *, retries_errors: bool) -> None:
        self._retries_errors = retries_errors
        self._has_run = False
        self._may_begin_anew = True
        """whether a start without the arguments for resuming is free. Each lost machine allows one"""
        self._failures = self._fruitless_losses = 0
        self._strikes: list[SshHost | None] = []
        """the hosts of the latest failures in a row"""

    def decide(self, ending: AttemptEnding, *, can_spare_host: bool) -> Decision:
        self._has_run |= ending.seconds > 0
        if ending.found_no_checkpoint and self._may_begin_anew:
            self._may_begin_anew = False
            return Decision.RESTART
        self._may_begin_anew |= ending.cause == Cause.LOST
        is_stable = ending.seconds > STABLE
        # A script that saves and then raises an error may do both again after each start.
        if is_stable or (ending.has_saved and ending.cause != Cause.FAILED):
            self._strikes, self._fruitless_losses = [], 0
        match ending.cause:
            case Cause.GROWING:
                return Decision.RESTART
            case Cause.LOST:
                self._fruitless_losses += 1
                return Decision.RESTART if self._fruitless_losses <= MOST_FAILURES else Decision.END
            case Cause.REFUSED if not self._has_run:  # later, a check may just have met a busy moment
                return Decision.RESTART_WITHOUT_HOST if can_spare_host else Decision.END
            case Cause.FAILED if not self._retries_errors:
                return Decision.END
            case Cause.FINISHED | Cause.STOPPED:
                return Decision.END
        return self._count_strike(ending, can_spare_host=can_spare_host)

    def _count_strike(self, ending: AttemptEnding, *, can_spare_host: bool) -> Decision:
        self._failures += 1
        self._strikes.append(ending.host)
        if self._failures >= MOST_FAILURES:
            return Decision.END
        if len(self._strikes) < STRIKES[ending.cause]:
            return Decision.RESTART
        if can_spare_host and len(set(self._strikes)) == 1:
            self._strikes = []
            return Decision.RESTART_WITHOUT_HOST
        return Decision.END
