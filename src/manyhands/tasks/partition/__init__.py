"""Partitions: which samples each worker holds, and how the workers' samples differ.

Every sample belongs to exactly one worker, and every worker has at least one sample.

It may import what `tasks` may.
"""

# These imports register the partitions, in the order in which users see them listed.
from manyhands.tasks.partition.base import (
    PARTITIONS,
    FeatureSkew,
    Iid,
    Indices,
    Mixed,
    Partition,
    class_counts,
    share_test_set,
)
from manyhands.tasks.partition.labels import Dirichlet, DirichletPerWorker, Labels, RandomLabels, Shards, Similarity
from manyhands.tasks.partition.sizes import ExponentialSizes, LinearSizes, Portions, QuantitySkew, SquareSizes

# isort: split
from manyhands.tasks.partition.features import Groups, Noise, Rotation, skewed

__all__ = [
    "PARTITIONS",
    "Dirichlet",
    "DirichletPerWorker",
    "ExponentialSizes",
    "FeatureSkew",
    "Groups",
    "Iid",
    "Indices",
    "Labels",
    "LinearSizes",
    "Mixed",
    "Noise",
    "Partition",
    "Portions",
    "QuantitySkew",
    "RandomLabels",
    "Rotation",
    "Shards",
    "Similarity",
    "SquareSizes",
    "class_counts",
    "share_test_set",
    "skewed",
]
