"""What a strategy does before it asks for a gradient, as gossip sends its weights.

A checkpoint within a step has the state from before that. The strategy does it again when the script resumes.
"""

from torch import Tensor

from manyhands.nodes.node import Node
from manyhands.scripts.distribute.steps.weights_part import WeightsPart
from manyhands.scripts.distribute.torch_private import version_of

WEIGHTS = "weights"


class StepStart:
    """Copies only the tensors that the start of the last step has changed, so most strategies pay nothing for it."""

    def __init__(self) -> None:
        self._steady: set[str] = set()
        """the names of the tensors that the start of the last step has left alone"""
        self._versions: dict[str, tuple[Tensor, int]] = {}
        self.is_open = False
        self._messages = 0
        self.clear()

    def clear(self) -> None:
        """Forget the step that has ended."""
        self.has_sent = False
        self.changed: set[str] = set()
        """the names of the kept tensors that the strategy has changed or made, and perhaps `WEIGHTS`"""
        self.made: set[str] = set()
        self.before: dict[str, Tensor] = {}
        """the earlier values of those that have changed, as far as they were copied"""
        self.buffers: Tensor | None = None
        """as they were before the step's first forward pass, if the strategy has looked at them then"""

    def open(self, node: Node) -> None:
        """Note what the strategy keeps when it begins a step."""
        tensors, self.is_open = _tensors(node), True
        self._versions = {name: (tensor, version_of(tensor)) for name, tensor in tensors.items()}
        self._messages = node.account.ledger.messages_sent
        self.before = {name: tensor.clone() for name, tensor in tensors.items() if name not in self._steady}

    def close(self, node: Node, weights: WeightsPart) -> None:
        """Note what it has changed when it asks for the gradient. The ``weights`` must still be open."""
        tensors, versions = _tensors(node), self._versions
        self._versions, self.is_open = {}, False
        self.has_sent = node.account.ledger.messages_sent > self._messages
        same = {
            name for name, (old, version) in versions.items() if tensors.get(name) is old and version_of(old) == version
        }
        self.changed, self.made = tensors.keys() - same, tensors.keys() - versions.keys()
        self.before = {name: value for name, value in self.before.items() if name in self.changed}
        self._steady = same
        if weights.is_used:
            self.buffers = weights.in_model[node.layout.parameters :]
        if weights.is_changed:
            self.changed.add(WEIGHTS)
            if not weights.has_written:
                self.before[WEIGHTS] = weights.in_model[:]

    @property
    def can_be_undone(self) -> bool:
        return self.changed <= self.before.keys() | self.made


def _tensors(node: Node) -> dict[str, Tensor]:
    """Return what the strategy keeps, with the names that `Node.saved_tensors` has."""
    return {f"state/{name}": tensor for name, tensor in node.state.items()}
