"""The base of the modes that see each operator of PyTorch."""

from torch.utils._python_dispatch import TorchDispatchMode


class EagerDispatchMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A mode that also takes operators such as ``torch.cond``, and does not make PyTorch import its compiler."""

    supports_higher_order_operators = True

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # skipping it would import it
