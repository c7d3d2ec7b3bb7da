"""The end of a command that starts a script: ``--strategy auto train.py --lr 0.001``."""

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf

from manyhands.scripts.job.agent_options import AgentOptions
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import file_of, split_name

RUNNER = "manyhands.cli.runner"


@dataclass(frozen=True, kw_only=True)
class ScriptCommand:
    """What each rank runs."""

    name: str
    """the path of a script, or the name of a module"""
    is_module: bool = False
    arguments: Sequence[str] = ()
    strategy: str = ""
    """what takes the place of DDP; empty if the script runs as it is"""
    out: str | None = None
    """the run folder"""
    balance: bool = False
    shares: Sequence[float] = ()
    """of the hosts or ranks in each batch, if the user has stated them"""
    with_local_rank: bool = False
    agent: AgentOptions = field(default_factory=AgentOptions)

    @property
    def method(self) -> list[str]:
        """The words after ``--strategy``, which all hosts must have in common."""
        if self.shares:
            return [self.strategy, "--shares", ",".join(f"{share:.10g}" for share in self.shares)]
        return [self.strategy, "--balance"] if self.balance else [self.strategy]

    def words(self) -> list[str]:
        """The command as ``manyhands launch`` takes it."""
        words = self.agent.words()
        if self.strategy:
            words += ["--strategy", *self.method]
        if self.out:
            words += ["--out", self.out]
        if self.with_local_rank:
            words.append("--with-local-rank")
        if self.is_module:
            words.append("-m")
        return [*words, self.name, *self.arguments]

    def python_words(self) -> list[str]:
        """The words after ``python``. torchrun's agent fills in ``${local_rank}``."""
        if self.with_local_rank:
            arguments = ["--local_rank=${local_rank}", *self.arguments]
            return replace(self, with_local_rank=False, arguments=arguments).python_words()
        words = replace(self, agent=AgentOptions()).words()
        return ["-m", RUNNER, *words] if self.strategy else words


def is_in_file(strategy: str) -> bool:
    """Whether a strategy is the user's ``FILE.py:NAME``, which each rank must load itself."""
    return file_of(split_name(strategy)[0]) is not None


def with_absolute_file(strategy: str) -> str:
    return os.path.join(os.getcwd(), strategy) if is_in_file(strategy) else strategy


def read_shares(text: str) -> list[float]:
    """The numbers of ``--shares``; none for an empty text."""
    if not text:
        return []
    with suppress(ValueError):
        shares = [float(share) for share in text.split(",")]
        if len(shares) > 1 and min(shares) > 0 and sum(shares) < inf:
            return shares
    raise UserError(f"--shares takes a positive number for each host, such as 3,1, not '{text}'")


def shares_of_ranks(shares: Sequence[float], host_sizes: Sequence[int]) -> list[float]:
    """Divide each host's share among its ranks, if the hosts have different numbers of them. Otherwise keep them."""
    if not shares or len(set(host_sizes)) < 2 or len(shares) == sum(host_sizes):
        return list(shares)
    if len(shares) != len(host_sizes):
        raise UserError(
            f"--shares has {len(shares)} numbers for {len(host_sizes)} hosts with {sum(host_sizes)} ranks: give one "
            "for each host, or each rank"
        )
    return [share / size for share, size in zip(shares, host_sizes, strict=True) for _ in range(size)]


def split_at_script(argv: Sequence[str], switches: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the words up to the script or module, with ``--module`` for ``-m``, and the arguments after it.

    ``switches``: the options that take no value.
    """
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        flag, has_value, _ = argv[index].replace("_", "-").partition("=")
        end = index + (1 if has_value or flag in switches else 2)
        if argv[index] == "-m":
            return [*argv[:index], "--module", *argv[index + 1 : end]], list(argv[end:])
        if flag in ("--module", "--"):
            return list(argv[:end]), list(argv[end:])
        index = end
    return list(argv[: index + 1]), list(argv[index + 1 :])
