"""Tables in a JSON file that is a single object: as pandas writes them, and as the federated benchmark LEAF does."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from manyhands.utils.errors import UserError
from manyhands.utils.machine.packages import optional

USER, TARGET = "user", "y"
"""the columns of LEAF's clients and targets"""
_FORMS = (
    "write a list with an object for each row, or one object on each line; pandas' to_json() without options, and "
    "LEAF's form with users and user_data work too"
)


def is_leaf(document: Mapping[str, Any]) -> bool:
    return "users" in document and "user_data" in document


def leaf_rows(file: Path, document: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield an object for each sample of LEAF (Caldas et al. 2018, https://arxiv.org/abs/1812.01097)."""
    users, widths = document["user_data"], set[int]()
    if not (isinstance(users, dict) and isinstance(document["users"], list)):
        raise UserError(f"{file}: in LEAF's form, users is a list, and user_data has an object for each user")
    for user in dict.fromkeys([*map(str, document["users"]), *users]):
        samples = users.get(user)
        inputs, targets = (samples.get(key) if isinstance(samples, dict) else None for key in ("x", TARGET))
        if not (isinstance(inputs, list) and isinstance(targets, list) and len(inputs) == len(targets)):
            raise UserError(f"{file}: in LEAF's user_data, the user {user!r:.40} needs lists x and y of one length")
        for sample, target in zip(inputs, targets, strict=True):
            values = list(_flat(sample))
            widths.add(len(values))
            if len(widths) > 1:
                raise UserError(
                    f"{file}: the samples have {min(widths)} and {max(widths)} values in x, the first time at the user "
                    f"{user!r:.40}: make them equally long"
                )
            yield {USER: user, **{f"x{place}": value for place, value in enumerate(values, 1)}, TARGET: target}


def _flat(value: Any) -> Iterator[Any]:
    if isinstance(value, list):
        for part in value:
            yield from _flat(part)
    else:
        yield value


def frame_of(file: Path, text: str, document: Mapping[str, Any]) -> Any:
    """Return the DataFrame in a text with an object or a list for each column. Raises UserError for any other form."""
    columns = list(document.values())
    has_rows_first = all(map(str.isdecimal, document)) and not _are_numbered(columns[0])
    if has_rows_first or not _are_columns(columns):
        raise UserError(f"{file} is one JSON object, and its rows cannot be found: {_FORMS}")
    pandas = optional("pandas", f"{file} is in the form of pandas, which needs that package", install="pandas")
    try:
        return pandas.DataFrame(json.loads(text))
    except ValueError as error:
        raise UserError(f"pandas cannot read {file} ({error}): {_FORMS}") from None


def _are_columns(columns: list[Any]) -> bool:
    """Whether all are lists, or all objects, with equally many plain cells."""
    if set(map(type, columns)) not in ({list}, {dict}) or len(set(map(len, columns))) > 1:
        return False
    cells = (cell for column in columns for cell in (column.values() if isinstance(column, dict) else column))
    return not any(isinstance(cell, list | dict) for cell in cells)


def _are_numbered(column: Any) -> bool:
    return isinstance(column, dict) and all(map(str.isdecimal, column))
