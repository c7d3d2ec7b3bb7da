"""What a model says of new samples."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from manyhands.learner.scores.evaluation import Evaluation
from manyhands.utils.errors import UserError
from manyhands.utils.files.csv_text import csv_text, write_csv
from manyhands.utils.files.files import replacing

if TYPE_CHECKING:
    from manyhands.plugins.tabular.reading.rows import Rows

_AT_ONCE = 10_000
"""rows that are written together"""


@dataclass(frozen=True, kw_only=True, eq=False)
class Predictions:
    """One prediction for each row or image, in their order."""

    values: NDArray[Any]
    """the `labels`, if the model was trained on plain class numbers. Otherwise, as in a regression or for a yes-or-no
    model, these are the model's outputs, with shape [n] or [n, k]"""
    labels: NDArray[np.str_] | None = None
    """the predicted class names, with shape [n]; None in a regression"""
    probabilities: NDArray[np.float32] | None
    """the probability of each class, [n, classes]; None in a regression"""
    classes: tuple[str, ...]
    """the names of the classes, in the order of the probabilities"""
    evaluation: Evaluation | None
    """the scores on the samples that have a target; None if no sample has one"""
    rows: "Rows" = field(repr=False)

    def __len__(self) -> int:
        return len(self.values)

    def write(self, file: Path | str) -> None:
        """Write CSV with the columns of the data, the prediction, and the probability of each class.

        Cells are copied unchanged, but a cell that a spreadsheet would run as a formula gets a leading apostrophe.
        Raises UserError if this would overwrite the input file.
        """
        file = Path(file).expanduser()
        if file.suffix.lower() != ".csv":
            raise UserError(f"predictions are written as CSV, so the name {file} must end in .csv")
        if os.path.exists(file) and os.path.exists(self.rows.file) and file.samefile(self.rows.file):
            raise UserError(f"the predictions would replace the data in {file}: choose another name")
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            with replacing(file) as scratch:
                write_csv(scratch, self._texts)
        except OSError as error:
            raise UserError(f"cannot write {file}: {error.strerror}") from None

    def _texts(self) -> Iterator[str]:
        from manyhands.plugins.tabular.reading.cells import as_text

        given = dict(self.rows.columns) if self.rows.index is None else {"": self.rows.index, **self.rows.columns}
        found = {"prediction": self.values}
        if self.values.ndim > 1:
            found = {f"prediction {place}": one for place, one in enumerate(self.values.T, 1)}
        if self.labels is not None and self.labels is not self.values:
            found["predicted class"] = self.labels
        if self.probabilities is not None:
            found |= {f"probability {name}": one for name, one in zip(self.classes, self.probabilities.T, strict=True)}
        prefix = ""
        while any(prefix + name in given for name in found):
            prefix += "new "
        yield csv_text([[*given, *(prefix + name for name in found)]])
        for start in range(0, len(self), _AT_ONCE):
            some = slice(start, start + _AT_ONCE)
            columns = [as_text(cells[some]).to_pylist() for cells in given.values()]
            yield csv_text(zip(*columns, *(values[some] for values in found.values()), strict=True))
