"""What a script must watch while its messages travel with eden, whose noise also falls on the zeros of a gradient."""

import json

from manyhands.clusters.processes.means.accumulation import SURVIVORS
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.torch_private import count_gradient_hooks
from manyhands.scripts.distribute.watchers.watcher import RunWarnings, StepView, StepWatcher
from manyhands.updates.codes.eden import bits_in_buckets

ACCUMULATES = "the script accumulates gradients, and each backward pass sends them: to save that traffic, {}"
HAS_NO_MASKS = (
    "a parameter has a gradient hook. If that masks single weights, eden adds noise to their zeros in this strategy: "
    "use all-reduce:compression=eden:2, or another compression"
)


class EdenWatcher(StepWatcher):
    """Gives a mask to each parameter that gets a gradient hook, as for pruning. Also advises ``no_sync``."""

    def __init__(self, job: ScriptJob, node: ScriptNode, warn: RunWarnings) -> None:
        self._job, self._node, self._warn = job, node, warn
        self._hooks = [0] * len(node.shared.parameters)
        """the most that each parameter has had"""

    def follow_strategy(self) -> None:
        self.is_done = not bits_in_buckets(self._node.compressor.compression) or len(self._node.workers) == 1

    def before_step(self) -> None:
        """A hook at only some ranks, as for a log, needs no mask, because the mean has no zeros from it."""
        node = self._node
        counts = list(map(count_gradient_hooks, node.shared.parameters))
        new = [number for number, count in enumerate(counts) if count > self._hooks[number]]
        self._hooks = list(map(max, counts, self._hooks))
        if not (new and (told := self._job.gather_if_all_come("a new gradient hook", json.dumps(new)))):
            return
        masked = {node.shared.parameters[number] for numbers in told for number in json.loads(numbers)}
        if node.request.kind == "mean gradient":
            node.compressor.masked |= masked
        elif any(parameter.any() and not parameter.all() for parameter in masked):  # it is pruned
            self._warn.stop(HAS_NO_MASKS)
        else:
            self._warn(HAS_NO_MASKS)

    def after_step(self, step: StepView) -> None:
        survivors = self._node.state.get(SURVIVORS)
        accumulates = survivors is not None and survivors.float().mean() > 0.5  # a few may just lack an optimizer
        if accumulates and (remedy := self._node.hints.accumulate):
            self._warn.for_all(ACCUMULATES.format(remedy))
