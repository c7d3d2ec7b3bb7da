"""`manyhands.DistributedDataParallel`, for a script that is not changed at all."""

import torch  # noqa: F401  under launch, this imports the modules of this folder, so none of them may be the first
