"""Stops a strategy of your own if it ignores an option of the run, such as privacy or an attack.

A subclass accepts all options of its parent, even if it replaces the methods that apply them. So the code of each
option notes its effect (`manyhands.updates.effects`), and a node looks for these notes after each exchange.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.updates.effects import EFFECTS
from manyhands.utils.errors import RunError

FEW_NUMBERS = 32
"""bytes up to which a worker has only sent something like its loss, and no update"""


class OptionError(RunError):
    """A strategy does not do what an option of the run asks for."""


@dataclass(frozen=True)
class Duty:
    """What a node has to do because of an option."""

    option: str
    """its name in Python, such as ``over_selection``"""
    value: object
    role: Literal["worker", "server"]
    effect: str
    """what the option's code notes"""
    call: str
    """a call that has this effect"""
    recurs: bool = False
    """whether every exchange needs the effect. Otherwise the first one is proof enough"""

    @property
    def flag(self) -> str:
        return "--faults" if self.option == "faults" else f"--strategy.{self.option.replace('_', '-')}"


@dataclass(eq=False)
class Duties:
    """The duties of one node."""

    strategy: str
    duties: Sequence[Duty]
    effects: Counter[str]
    """shared by the run's nodes in this process, because their coroutines take turns in one thread"""
    has_loaded: bool = False
    """whether the strategy has loaded a batch for its own code since the last check"""
    sampled: frozenset[int] | None = None
    """the clients that a server has last drawn at random"""
    _earlier: Counter[str] = field(default_factory=Counter)
    """the effects at the last check"""
    _samples: int | None = None
    """on which the node had trained at the last check; None before its strategy has begun"""
    _sent: int = 0
    """the node's bytes at the start of the current exchange"""

    def begin(self, account: NodeAccount) -> None:
        """Start to watch an exchange: an epoch, a round, or the answer to a server's message."""
        EFFECTS.set(self.effects)
        self._sent = account.ledger.bytes_sent
        if self._samples is None:
            self._samples = account.samples

    def check(self, account: NodeAccount) -> None:
        """End an exchange. Raises OptionError if it lacks the effect of an option."""
        if self._samples is None:
            return
        has_used_data = self.has_loaded or account.samples > self._samples
        has_sent_update = has_used_data and account.ledger.bytes_sent > self._sent + FEW_NUMBERS
        due = [duty for duty in self.duties if has_sent_update or duty.role == "server"]
        if not due:
            return
        for duty in due:
            before = self._earlier[duty.effect] if duty.recurs else 0
            if self.effects[duty.effect] == before:
                raise OptionError(
                    f"{self.strategy} ignores {duty.flag} {duty.value}: remove the option, or let the {duty.role} call "
                    f"{duty.call}. If your own code applies it, say so with node.applied({duty.option!r})",
                    option=duty.flag,
                )
        self.has_loaded = False
        self._earlier, self._samples, self._sent = self.effects.copy(), account.samples, account.ledger.bytes_sent

    def check_sampled(self, clients: Iterable[int]) -> None:
        """Raise OptionError if a client takes part in a private round although it was not drawn."""
        if self.sampled is not None and (added := set(clients) - self.sampled):
            raise OptionError(
                f"the ε of --strategy.privacy relies on the random choice of the clients, but {self.strategy} adds "
                f"client {min(added)} to it: remove the option, or set --strategy.fraction 1",
                option="--strategy.privacy",
            )

    def fulfil(self, option: str) -> None:
        """Take the strategy's word that it has applied an option."""
        self.effects.update(duty.effect for duty in self.duties if duty.option == option)
