"""Makes commands start and end sooner."""

import gc
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from manyhands.utils.processes.import_hooks import during_import


def hide_gpus() -> None:
    """Keep torch from seeing any GPU, unless it is imported already.

    Its first backward pass starts a thread for each, also on the CPU. A copy of such a process cannot train.
    """
    if "torch" not in sys.modules:
        os.environ["CUDA_VISIBLE_DEVICES"] = "-1"


def hide_torch_from_collector() -> None:
    """When torch is imported, hide it from the garbage collector.

    The collector would visit all objects of torch several times during the import, and again when the program ends.
    That takes about a second, and frees nothing. torch imports its compiler later, when the user's objects may exist.
    These must not be hidden, so the collector only pauses then.
    """
    if "torch" not in sys.modules:
        during_import("torch", partial(_without_collector, then_hide=True))
        during_import("torch._dynamo", partial(_without_collector, then_hide=False))


@contextmanager
def _without_collector(*, then_hide: bool) -> Iterator[None]:
    with ExitStack() as undoing:
        if gc.isenabled():
            undoing.callback(gc.enable)
        gc.disable()
        yield
        if then_hide:
            gc.freeze()
