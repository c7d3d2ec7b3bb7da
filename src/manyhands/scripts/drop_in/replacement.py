"""The patches of PyTorch for ``manyhands launch --strategy`` and ``--balance``.

They apply as soon as torch is imported, by a module that is then only half imported itself. So this module, and those
that it imports, need no other module that imports torch.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import torch.nn.parallel.distributed

from manyhands.scripts.drop_in.balance.loaders import LoaderPatch
from manyhands.scripts.drop_in.wrapper import DistributedDataParallel
from manyhands.utils.terminal.notices import inform_on_host

if TYPE_CHECKING:
    from manyhands.scripts.drop_in.balance.balancer import Balancer


def replace_ddp(strategy: str, out: str | None = None, use_file: str = "") -> None:
    """Call this before any library takes PyTorch's class. The first model makes the ``use_file``.

    That includes torch's compiler, which asks the class that it has imported whether it is within a forward pass.
    """

    def report_use() -> None:
        inform_on_host(f"the script uses manyhands' DDP instead of PyTorch's, with the strategy {strategy}")
        if use_file:
            with suppress(OSError):  # the script's first process has ended
                Path(use_file).touch()

    DistributedDataParallel.launch_options = strategy, out
    DistributedDataParallel.until_made.callback(report_use)
    for module in (torch.nn.parallel, torch.nn.parallel.distributed):
        vars(module)["DistributedDataParallel"] = DistributedDataParallel


def balance_batches(shares: Sequence[float]) -> None:
    """Let the ranks divide each total batch by these shares or, without any, by their speeds."""
    loaders = LoaderPatch()

    @cache
    def get_balancer() -> "Balancer":
        from manyhands.scripts.drop_in.balance.balancer import Balancer

        inform_on_host(
            "--balance patches DataLoader and weights the gradients. The loss must be a mean, and len(batch) differs "
            "between the ranks"
        )
        return Balancer(loaders, shares)

    DistributedDataParallel.get_balancer = staticmethod(get_balancer)
