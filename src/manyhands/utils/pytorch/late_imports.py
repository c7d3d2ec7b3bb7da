"""Modules that PyTorch and NumPy import only in the middle of training, where that takes as long as many steps."""

from contextlib import suppress
from importlib import import_module


def import_ahead() -> None:
    """Call this before a real clock starts, and before any process group, which the compiler would keep alive."""
    import_module("numpy.ma")  # for np.unique, in a client's first evaluation
    with suppress(OSError):  # it creates the folder of its cache, which most runs do not need
        import_module("torch._dynamo")  # for torch.func and checkpointing. It brings SymPy, for some backward passes
