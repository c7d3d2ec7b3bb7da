"""`manyhands.DistributedDataParallel`, for a script that is not changed at all."""

import torch  # noqa: F401  under launch, this imports the modules of this folder, so none of them may be the first


def __getattr__(name: str) -> type:
    """A model that a script has saved whole with 0.4.0 names its class in this module."""
    if name != "DistributedDataParallel":
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    from manyhands.own_loop.drop_in.wrapper import DistributedDataParallel

    return DistributedDataParallel
