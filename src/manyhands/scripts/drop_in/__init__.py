"""`manyhands.DistributedDataParallel`, for a script that is not changed at all.

Of `scripts`, it may import `distribute`, `stalls` and `job`.
"""

import torch  # noqa: F401  under launch, this imports the modules of this folder, so none of them may be the first
