"""A partition of your own: classes and workers lie on a circle, and each worker gets the classes near it.

manyhands train --partition examples/own_partition.py:Circle:0.2 --strategy gossip --workers 5
"""

from dataclasses import dataclass
from typing import Annotated

import numpy as np

from manyhands import Bounds
from manyhands.tasks.partition import Partition


@dataclass(frozen=True)
class Circle(Partition):
    """Each worker holds the classes near its place on a circle."""

    reach: Annotated[float, Bounds(least=0, most=0.5)] = 0.1
    """how far a sample can land from its class, as a share of the circle, 0 to 0.5"""

    def _owners(self, targets, workers, rng):
        place = targets / (targets.max() + 1) + rng.uniform(-self.reach, self.reach, len(targets))
        return np.floor(place % 1 * workers).astype(np.int64)
