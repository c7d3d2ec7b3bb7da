"""A simulation that writes no file, and computes everything in the calling thread. Rehearsals use it."""

import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from manyhands.clusters.simulated.footprint import Footprint, MemoryBudget
from manyhands.clusters.simulated.simulation import Simulation
from manyhands.runs.folder import RunFolder
from manyhands.trainer.callback import Row
from manyhands.trainer.evaluator import PERSONAL, Compute
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import NodeReport, Run, RunWriter
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.system.machine_memory import free_memory
from manyhands.utils.system.spill import LEAST, NO_SPILL

OnWeights = Callable[[Tensor, list[Tensor], Sequence[float]], None]
"""gets the initial weights, the run's weights and then the clients' own, and the workers' mean training losses"""


def simulate(runtime: Runtime, on_weights: OnWeights, on_row: Callable[[Row], None]) -> None:
    """Train to the end. Each evaluation first calls ``on_weights``, and then ``on_row`` with the row of the history."""
    simulation = _Unrecorded(runtime, Run(_Nowhere(), on_row))
    assert isinstance(simulation.writer, _Evaluating)
    simulation.writer.on_weights = on_weights
    simulation.writer.write_own_results = lambda: None
    simulation.executor.computes_at_once = True  # the caller has seeded the global generators, and holds their lock
    simulation.run()


class _Nowhere(RunFolder):
    """A folder that forgets what is written."""

    def __init__(self) -> None:
        super().__init__(Path(os.devnull))

    def write_bytes(self, name: str, data: bytes | Iterable[bytes | memoryview]) -> None:
        pass

    def append_row(self, name: str, row: dict[str, Any]) -> None:
        pass

    def read_run(self) -> dict[str, Any]:
        return {}


class _Evaluating(RunWriter):
    """Evaluates like any run, but saves nothing."""

    on_weights: OnWeights

    def end_round(
        self,
        completed: int,
        now: int,
        weights: Tensor,
        reports: Sequence[NodeReport],
        cluster: Json | None = None,
        compute: Compute | None = None,
    ) -> bool:
        personal = [report.tensors[PERSONAL] for report in reports if PERSONAL in report.tensors]
        personal += self._own.tested_weights(self._lead).values()
        losses = [loss for report in reports if (loss := report.account.mean_loss) is not None]
        self.on_weights(self._tester.initial_weights, [weights, *personal], losses)
        return super().end_round(completed, now, weights, reports, cluster, compute)

    def _conclude_round(self, *_: Any, **__: Any) -> None:
        self.experiment.observe(self.scores)


class _Unrecorded(Simulation):
    writer_class = _Evaluating
    counts_own_work = False  # that is slow, and a product in a print would change the time

    def _plan_memory(self) -> MemoryBudget:
        """Raise UserError if the nodes do not fit into the free memory, because there is no folder to move them to."""
        layout = self.experiment.layout
        if 4 * (layout.parameters + layout.frozen) >= LEAST:
            need = Footprint.of(self.runtime)
            if need.least + need.state > free_memory():
                raise UserError("too little memory is free")
        return MemoryBudget(None, NO_SPILL)
