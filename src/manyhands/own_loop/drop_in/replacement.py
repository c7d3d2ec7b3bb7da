"""Puts `DistributedDataParallel` in the place of PyTorch's class, for ``manyhands launch --strategy``."""

import atexit

import torch.nn.parallel.distributed
from torch.optim.optimizer import register_optimizer_step_post_hook

import manyhands.clusters.processes.ddp  # noqa: F401  it must keep PyTorch's class
from manyhands.clusters.processes.notices import inform_on_host
from manyhands.own_loop.drop_in.wrapper import DistributedDataParallel
from manyhands.own_loop.drop_in.wrapper import read_ddp_strategy as read_ddp_strategy
from manyhands.own_loop.job import ScriptJob


def replace_ddp(strategy: str, out: str | None = None) -> None:
    """Call this before the script and its libraries are imported. Raises UserError for an unsuitable ``strategy``.

    That includes torch's compiler, which asks the class that it has imported whether it is within a forward pass.
    """
    DistributedDataParallel.launch_options = read_ddp_strategy(strategy), out
    for module in (torch.nn.parallel, torch.nn.parallel.distributed):
        vars(module)["DistributedDataParallel"] = DistributedDataParallel
    inform_on_host(f"the script gets manyhands.DistributedDataParallel in the place of PyTorch's, with {strategy}")
    notice = _UnusedNotice()
    DistributedDataParallel.until_made.enter_context(register_optimizer_step_post_hook(notice.show))
    atexit.register(notice.show)


class _UnusedNotice:
    """Says at the first step of any optimizer, or else at the end, that the class has had nothing to do."""

    def __init__(self) -> None:
        self._is_due = True

    def show(self, *_: object) -> None:
        if not self._is_due:
            return
        self._is_due = False
        if DistributedDataParallel.has_been_made:
            return
        if ScriptJob.has_been_joined:
            inform_on_host("--strategy did nothing, because the script gives manyhands a strategy of its own")
        else:
            inform_on_host(
                "--strategy did nothing, because the script has made no DistributedDataParallel model; with FSDP, "
                "DeepSpeed or a single process, it runs as it is"
            )
