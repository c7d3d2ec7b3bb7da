"""The state from which a run can go on."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from safetensors.torch import load, save
from torch import Tensor

from manyhands.errors import UserError
from manyhands.nodes.node import Node
from manyhands.runs.folder import RunFolder
from manyhands.runs.migrations import migrated


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """All that a run needs to resume: numbers and vectors of each node, and numbers of the cluster."""

    completed: int
    rows: int
    """number of rows of the history written before it"""
    cluster: dict[str, Any]
    nodes: dict[int, dict[str, Any]]
    tensors: dict[str, Tensor]
    """named RANK/NAME"""

    @property
    def now(self) -> int:
        """The time on the cluster's clock (ns)."""
        return int(self.cluster["now"])

    @property
    def begun(self) -> int:
        """The steps that were done in the current epoch, if the workers have changed in the middle of it."""
        steps: list[int] = [numbers.get("begun", 0) for numbers in self.nodes.values()]
        return max(steps)

    def restore(self, node: Node) -> None:
        """Give a node its state. Its ledger then ends at the time of the checkpoint."""
        if node.rank in self.nodes:
            node.restore(self.nodes[node.rank], self.tensors_of(node.rank))
        node.restored = True
        node.account.ledger.fill(self.now)

    def tensors_of(self, rank: int) -> dict[str, Tensor]:
        return self._by_rank.get(str(rank), {})

    @cached_property
    def _by_rank(self) -> dict[str, dict[str, Tensor]]:
        by_rank: dict[str, dict[str, Tensor]] = {}
        for key, tensor in self.tensors.items():
            rank, _, name = key.partition("/")
            by_rank.setdefault(rank, {})[name] = tensor
        return by_rank

    def save(self, folder: RunFolder) -> None:
        data = {
            "completed": self.completed,
            "rows": self.rows,
            "cluster": self.cluster,
            "nodes": {str(rank): numbers for rank, numbers in self.nodes.items()},
        }
        tensors = {key: value.detach().cpu().contiguous().clone() for key, value in self.tensors.items()}
        folder.write_checkpoint(data, save(tensors))

    @classmethod
    def load(cls, folder: RunFolder) -> "Checkpoint":
        """Read the newest checkpoint from which the run can go on; raises UserError if there is none."""
        state, tensors = folder.read_last_checkpoint()
        data = migrated("checkpoint", state | {"tensors": load(tensors)}, folder.path / "checkpoints")
        return cls(
            completed=data["completed"],
            rows=data["rows"],
            cluster=data["cluster"],
            nodes={int(rank): numbers for rank, numbers in data["nodes"].items()},
            tensors=data["tensors"],
        )

    def check(self, weights: Sequence[int]) -> None:
        """Raise UserError unless the checkpoint has as many nodes, each with this number of weights."""
        count, nodes = self.cluster.get("nodes", len(self.nodes)), len(weights)  # nodes that only waited are not saved
        if count != nodes or not self.nodes.keys() <= set(range(nodes)):
            raise UserError(f"the checkpoint is of another run, with {count} nodes instead of {nodes}")
        for rank, expected in enumerate(weights):
            saved = self.tensors_of(rank).get("weights")
            if saved is not None and saved.shape != (expected,):
                raise UserError(
                    f"the checkpoint is of another model, with {saved.numel():,} weights instead of {expected:,}"
                )
