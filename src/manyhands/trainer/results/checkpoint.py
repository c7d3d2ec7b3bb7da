"""The state from which a run can go on."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from torch import Tensor

from manyhands.nodes.node import Node
from manyhands.runs.folder import RunFolder
from manyhands.runs.migrations import migrated
from manyhands.runs.tensor_file import TensorFile, pieces, repeated
from manyhands.utils.errors import UserError

_NUMBERS_BYTES = 500
"""about what the numbers of a node take in ``state.json``"""


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """All that a run needs to resume: numbers and vectors of each node, and numbers of the cluster."""

    completed: int
    rows: int
    """number of rows of the history written before it"""
    cluster: dict[str, Any]
    nodes: dict[int, dict[str, Any]]
    tensors: Mapping[str, Tensor]
    """named RANK/NAME; after `load`, each is read from the folder when it is needed"""

    @property
    def now(self) -> int:
        """The time on the cluster's clock (ns)."""
        return int(self.cluster["now"])

    @property
    def size(self) -> int:
        """About how many bytes `save` writes, at most. Nodes that share a tensor count it once."""
        sizes = {id(tensor): tensor.nbytes for tensor in self.tensors.values()}
        return sum(sizes.values()) + _NUMBERS_BYTES * len(self.nodes)

    @property
    def begun(self) -> int:
        """The steps that were done in the current epoch, if the workers have changed in the middle of it."""
        steps: list[int] = [numbers.get("begun", 0) for numbers in self.nodes.values()]
        return max(steps)

    def restore(self, node: Node) -> None:
        """Give a node its state. Its ledger then ends at the time of the checkpoint."""
        if node.rank in self.nodes:
            node.restore(self.nodes[node.rank], self.tensors_of(node.rank))
        node.timeline.restored = True
        node.account.ledger.fill(self.now)

    def tensors_of(self, rank: int) -> Mapping[str, Tensor]:
        keys = self._keys.get(str(rank), {})
        if isinstance(self.tensors, TensorFile):
            return self.tensors.under(keys)
        return {name: self.tensors[key] for name, key in keys.items()}

    @cached_property
    def _keys(self) -> dict[str, dict[str, str]]:
        """The keys of `tensors`, by rank and name."""
        keys: dict[str, dict[str, str]] = {}
        for key in self.tensors:
            rank, _, name = key.partition("/")
            keys.setdefault(rank, {})[name] = key
        return keys

    def save(self, folder: RunFolder) -> None:
        """Write it without copying its tensors. Of identical ones, only the first is stored."""
        tensors = dict(self.tensors)
        same = repeated(tensors)
        data = {
            "completed": self.completed,
            "rows": self.rows,
            "cluster": self.cluster,
            "nodes": {str(rank): numbers for rank, numbers in self.nodes.items()},
            **({"same": same} if same else {}),
        }
        folder.write_checkpoint(data, pieces({key: tensor for key, tensor in tensors.items() if key not in same}))

    @classmethod
    def load(cls, folder: RunFolder) -> "Checkpoint":
        """Read the newest checkpoint from which the run can go on; raises UserError if there is none."""
        state, path = folder.read_last_checkpoint()
        file = TensorFile(path)
        stored_as = {key: key for key in file} | state.get("same", {})
        data = migrated("checkpoint", state | {"tensors": stored_as}, folder.path / "checkpoints")
        return cls(
            completed=data["completed"],
            rows=data["rows"],
            cluster=data["cluster"],
            nodes={int(rank): numbers for rank, numbers in data["nodes"].items()},
            tensors=file.under(data["tensors"]),
        )

    def check(self, weights: Sequence[int]) -> None:
        """Raise UserError unless the checkpoint has as many nodes, each with this number of weights."""
        count, nodes = self.cluster.get("nodes", len(self.nodes)), len(weights)  # nodes that only waited are not saved
        if count != nodes or not self.nodes.keys() <= set(range(nodes)):
            raise UserError(f"the checkpoint is of another run, with {count} nodes instead of {nodes}")
        for rank, expected in enumerate(weights):
            if "weights" not in (own := self.tensors_of(rank)):
                continue
            saved = own.shape_of("weights") if isinstance(own, TensorFile) else own["weights"].shape
            if saved != (expected,):
                raise UserError(
                    f"the checkpoint is of another model, with {saved.numel():,} weights instead of {expected:,}"
                )
