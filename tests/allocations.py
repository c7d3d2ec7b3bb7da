"""Counts the bytes in the tensors that are made in a block, also by a script's strategy and by DDP.

with counting_allocations() as memory:
    ...
    memory.now, memory.peak
"""

from contextlib import contextmanager
from unittest.mock import patch

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from emulated_gpu import OnGPU, emulated_gpu
from manyhands.scripts.distribute.steps.node import ScriptNode


class Allocations:
    def __init__(self):
        self._sizes = {}
        self.peak = 0
        self.written = 0
        """numbers in the results of all operations that are no views"""

    @property
    def now(self):
        self._sizes = {storage: size for storage, size in self._sizes.items() if not storage.expired()}
        return sum(self._sizes.values())

    def note(self, tensor):
        storage = tensor.untyped_storage()
        self._sizes[StorageWeakRef(storage)] = storage.nbytes()
        if sum(self._sizes.values()) > self.peak:  # it includes freed tensors, but is faster
            self.peak = max(self.peak, self.now)


class _Watching(TorchDispatchMode):
    def __init__(self, memory):
        super().__init__()
        self._memory = memory

    def __torch_dispatch__(self, function, types, arguments=(), named=None):
        result = function(*arguments, **(named or {}))
        if function.is_view or function.overloadpacket is torch.ops.aten.set_:
            return result
        for leaf in tree_leaves(result):
            tensor = getattr(leaf, "_local_tensor", leaf)
            if isinstance(tensor, torch.Tensor) and tensor.is_cpu and tensor.layout == torch.strided:
                self._memory.written += tensor.numel()
                self._memory.note(tensor)
        return result


@contextmanager
def counting_allocations():
    """Make the model in this block too. It does not see FSDP2 resize a storage, or tensors in a mapped file."""
    memory, run = Allocations(), ScriptNode._run

    def watched(node):
        with _Watching(memory):
            run(node)

    with patch.object(ScriptNode, "_run", watched), _Watching(memory):
        yield memory


@contextmanager
def counting_on_gpu():
    """Yields an emulated GPU, and the allocations on it."""
    memory, make = Allocations(), OnGPU.__new__

    def counted(cls, host):
        memory.note(host)
        return make(cls, host)

    with emulated_gpu("cuda") as gpu, patch.object(OnGPU, "__new__", staticmethod(counted)):
        yield gpu, memory
