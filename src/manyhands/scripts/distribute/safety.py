"""Lets a run whose gradients travel coded return to exact means."""

from torch.optim import LBFGS, Optimizer

from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.updates.codes.eden import bits_in_buckets
from manyhands.utils.machine.plain import IS_PLAIN, wants_plain
from manyhands.utils.terminal.notices import inform_on_host

COMPARES_GRADIENTS = "LBFGS, which compares the gradients of several passes"


def is_coded(node: ScriptNode) -> bool:
    """Whether its strategy lets several workers step with a mean gradient that travels with eden."""
    has_eden = bool(bits_in_buckets(node.strategy.compression))
    return has_eden and node.capabilities.steps_with_mean_gradient and len(node.workers) > 1


def needs_exact_mean(node: ScriptNode, optimizer: Optimizer) -> bool:
    """Return whether the strategy's compression of gradients would mislead the optimizer, and say so."""
    is_compressed = node.capabilities.steps_with_mean_gradient and not node.compressor.is_exact
    if is_misled := is_compressed and isinstance(optimizer, LBFGS):
        inform_on_host(f"the gradients travel exactly, because the script trains with {COMPARES_GRADIENTS}")
    return is_misled


def all_stay_plain(job: ScriptJob) -> bool:
    """Return whether any rank has turned the tuned paths off, and say so. All ranks must call this together."""
    wishes = job.gather("distribute()", wants_plain())
    if any(wishes):
        where = "" if all(wishes) else f" at rank {wishes.index(True)}"
        inform_on_host(f"the gradients travel exactly, as in PyTorch's DDP, because {IS_PLAIN}{where}")
    return any(wishes)
