"""Whether a classifier is better than guessing, even if a class is so rare that its accuracy is not."""

from collections.abc import Iterable

import numpy as np

from manyhands.utils.measures import Measure

POOR_RESULT = "the training has not helped: "
"""the beginning of the warning for a run that is no better than a baseline"""
RARE = 0.25
"""a class is rare if it has fewer than so many samples for each of the most frequent class"""
CLEARLY = 0.02
"""the share by which a loss must be below that of guessing"""

BALANCED_ACCURACY = Measure(name="balanced accuracy", share=True)
AUC = Measure(name="AUC")
FOR_RARE_CLASSES = (BALANCED_ACCURACY, AUC)


def has_rare_class(counts: Iterable[float]) -> bool:
    """``counts`` are the samples of each class, or their shares."""
    present = [count for count in counts if count]
    return bool(present and min(present) < RARE * max(present))


def entropy(counts: np.ndarray) -> float:
    """The lowest cross-entropy that a model can have on so many samples of each class if it ignores its inputs."""
    shares = counts[counts > 0] / counts.sum()
    return float(-(shares * np.log(shares)).sum())


def beats_frequencies(cross_entropy: float | None, counts: np.ndarray) -> bool:
    """Whether a model's probabilities are clearly better than the frequencies of the classes."""
    return cross_entropy is not None and 0 <= cross_entropy < (1 - CLEARLY) * entropy(counts)


def tells_classes_apart(right: np.ndarray, counts: np.ndarray, predicted: np.ndarray) -> bool:
    """Whether the mean recall of the classes is above chance, by at least 0.1 and three standard errors.

    Such a model has learned, even if class weights make it less accurate than always guessing the most frequent class.
    The arguments count, for each class, the correct samples, all its samples, and those for which it was predicted.
    """
    if not (tested := np.flatnonzero(counts)).size:
        return False
    recalls = right[tested] / counts[tested]
    by_chance = predicted[tested] / counts.sum()  # the recalls of a model that ignores its inputs
    standard_error = np.sqrt((by_chance * (1 - by_chance) / counts[tested]).sum()) / len(tested)
    return bool((recalls - by_chance).mean() > max(0.1, 3 * standard_error))
