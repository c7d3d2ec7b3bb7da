"""What a user has asked of the agent with those flags of torchrun for which ``launch`` has no option of its own."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from torch.distributed.elastic.multiprocessing import LogsSpecs

LOG_FLAGS = ("--log-dir", "--redirects", "--tee", "--local-ranks-filter")


@dataclass(frozen=True, kw_only=True)
class AgentOptions:
    """Without any such flag, all fields have their defaults."""

    flags: Mapping[str, str] = field(default_factory=dict)
    """the flags that all hosts should have, with their checked values; that of a switch is empty"""
    has_endpoint: bool = False
    """whether the command names the first host, so that the others need no invitation"""
    may_join: bool = False
    """whether this host joins if the store's port is taken, because another agent on this machine was faster"""
    node_rank: int | None = None
    port_of_ranks: int = 0
    """``MASTER_PORT`` in a job of one host; 0 for any free port"""

    @property
    def max_restarts(self) -> int | None:
        return int(self.flags["--max-restarts"]) if "--max-restarts" in self.flags else None

    @property
    def run_id(self) -> str:
        return self.flags.get("--rdzv-id", "")

    @property
    def is_program(self) -> bool:
        """Whether the script runs without Python before it."""
        return "--no-python" in self.flags

    def words(self) -> list[str]:
        """Return the `flags` as both torchrun and ``launch`` take them."""
        return [f"{flag}={value}" if value else flag for flag, value in self.flags.items()]

    def for_worker_spec(self) -> dict[str, Any]:
        """Return arguments for torch's ``WorkerSpec``."""
        arguments: dict[str, Any] = {
            "role": self.flags.get("--role", "default"),
            "monitor_interval": float(self.flags.get("--monitor-interval", 0.5)),
        }
        for stream in ("stdout", "stderr"):
            if filters := self.flags.get(f"--duplicate-{stream}-filters"):
                texts = re.findall("(?:[^,]|,,)+", filters)  # two commas stand for one within a text
                arguments[f"duplicate_{stream}_filters"] = [text.replace(",,", ",") for text in texts]
        return arguments

    def logs(self, scratch: Path) -> "LogsSpecs":
        """Return where the output of the ranks goes. The user's logs outlast the ``scratch`` folder."""
        from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, Std

        if self.flags.keys().isdisjoint(LOG_FLAGS):
            return DefaultLogsSpecs(log_dir=str(scratch))
        folder, shown_ranks = self.flags.get("--log-dir"), self.flags.get("--local-ranks-filter")
        try:
            return DefaultLogsSpecs(
                log_dir=folder,
                redirects=Std.from_str(self.flags.get("--redirects", "0")),
                tee=Std.from_str(self.flags.get("--tee", "0")),
                local_ranks_filter=set(map(int, shown_ranks.split(","))) if shown_ranks else None,
            )
        except OSError as error:
            reason = error.strerror or "it is a file"
            raise UserError(f"cannot make the folder {folder} ({reason}): choose another --log-dir") from None
