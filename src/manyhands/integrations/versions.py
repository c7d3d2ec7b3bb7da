"""The versions of the libraries that the integrations work with."""

import re
from types import ModuleType

from manyhands.utils.errors import UserError

LOWEST = {
    "accelerate": "1.14",  # earlier ones wrap a model in DDP although it is prepared already
    "lightning": "2.5",
    "transformers": "5",
    "trl": "1.20",
}
"""pip does not check them if users install a library without our extra"""
TESTED = {"accelerate": "1.16.0", "lightning": "2.6.6", "transformers": "5.27.1", "trl": "1.21.1"}
"""the newest, as in ``constraints.txt``"""


def check_versions(*libraries: ModuleType) -> None:
    """Raise UserError if one of the libraries is too old."""
    for library in libraries:
        name, installed = library.__name__, library.__version__
        if not is_at_least(installed, LOWEST[name]):
            raise UserError(
                f"manyhands needs {name} {LOWEST[name]} or later, but {installed} is installed: "
                f'pip install "{name}>={LOWEST[name]}"'
            )


def is_at_least(version: str, lowest: str) -> bool:
    return _numbers(version) >= _numbers(lowest)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
