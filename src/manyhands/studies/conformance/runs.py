"""Finished runs, and where two of them begin to differ."""

from dataclasses import dataclass
from math import isclose
from pathlib import Path

import torch
from safetensors.torch import load
from torch import Tensor

from manyhands.runs.client_models import CLIENT_MODELS
from manyhands.runs.folder import EARLY, RunFolder
from manyhands.runs.memory import peak_bytes
from manyhands.utils.config.json_files import Json


@dataclass(frozen=True)
class TrainedRun:
    """The results of a finished run. In a run with rounds, a step means a round."""

    folder: Path

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The final state dict of the model."""
        return load((self.folder / "model.safetensors").read_bytes())

    @property
    def weights(self) -> Tensor:
        """All floating-point numbers of the model in one vector, batch statistics included."""
        return flat(self.tensors)

    @property
    def all_weights(self) -> Tensor:
        """The `weights`, followed by those that clients keep for themselves."""
        files = sorted((self.folder / CLIENT_MODELS).glob("*.safetensors"))
        return torch.cat([self.weights, *(flat(load(file.read_bytes())) for file in files)])

    @property
    def history(self) -> list[Json]:
        """The rows of ``history.jsonl``."""
        return RunFolder(self.folder).read_history()

    @property
    def ledger(self) -> Json:
        """The content of ``ledger.json``."""
        return RunFolder(self.folder).read_json("ledger.json")

    @property
    def steps(self) -> int:
        """The number of steps."""
        last = self.history[-1]
        return int(last["step"] if "step" in last else last["completed"])

    @property
    def seconds(self) -> float:
        """The simulated time of a step."""
        return float(self.history[-1]["seconds"] / self.steps)

    @property
    def bytes(self) -> float:
        """The bytes that the busiest node sends in a step."""
        return float(max(node["bytes_sent"] for node in self.ledger["nodes"]) / self.steps)

    @property
    def links(self) -> dict[tuple[int, int], float]:
        """The bytes of a step, by the ranks of the sender and the receiver."""
        steps, nodes = self.steps, self.ledger["nodes"]
        return {(node["rank"], int(to)): size / steps for node in nodes for to, size in node["to"].items()}

    @property
    def memory(self) -> int:
        """The most bytes that a node holds at once."""
        return max(map(peak_bytes, self.ledger["nodes"]))

    def memory_of(self, kind: str) -> int:
        """Return the most bytes that a node holds of a kind, such as "weights", "gradients" or "optimizer"."""
        return int(max(node.get("memory", {}).get(kind, 0) for node in self.ledger["nodes"]))

    @property
    def losses(self) -> dict[str, float]:
        """The test loss of each evaluation in their order, by a name such as ``step 3`` or ``round 2``."""
        rows = sorted([*RunFolder(self.folder).read_rows(EARLY), *self.history], key=lambda row: row["completed"])
        return {_moment(row): row["test_loss"] for row in rows if row["test_loss"] is not None}


def _moment(row: Json) -> str:
    return f"step {row['step']}" if "step" in row else f"round {row['completed']}"


def flat(tensors: dict[str, Tensor]) -> Tensor:
    """The floating-point tensors as one vector, in the order of their names."""
    parts = [tensors[name].flatten() for name in sorted(tensors) if tensors[name].is_floating_point()]
    return torch.cat(parts or [torch.empty(0, dtype=torch.float32, device="cpu")])


def distance(one: Tensor, other: Tensor) -> float:
    """Relative to the first; NaN, which passes no comparison, if a number is not finite."""
    if not (one.isfinite().all() and other.isfinite().all()):
        return float("nan")
    return float((one.double() - other.double()).norm() / one.double().norm())


def difference(one: TrainedRun, other: TrainedRun, tolerance: float = 0.0) -> str:
    """Where two runs begin to differ, in words; empty if they end within a `distance` of ``tolerance``.

    Runs save only their last weights, so the test loss of each evaluation stands for the earlier ones.
    """
    weights, others = one.all_weights, other.all_weights
    if weights.shape == others.shape and distance(weights, others) <= tolerance:
        return ""
    theirs = other.losses
    for moment, loss in one.losses.items():
        if moment in theirs and not isclose(loss, theirs[moment], rel_tol=min(tolerance, 5e-7)):
            return f"the runs first differ after {moment}, with test losses of {loss:.8g} and {theirs[moment]:.8g}"
    return "the final weights differ, although no test loss does"
