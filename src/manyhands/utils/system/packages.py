"""The installed distribution, and packages that only some users need."""

from importlib import import_module, metadata
from typing import Any

from manyhands.utils.errors import UserError

DISTRIBUTION = "manyhands-lab"
EARLIER = "manyhands"
"""its name in earlier releases; on PyPI, that is an unrelated project, so no message may advise installing it"""


def installed() -> dict[str, metadata.Distribution]:
    """The installed distributions of this package by name, today's first. There is none if it runs from its source."""
    found: dict[str, metadata.Distribution] = {}
    for name in (DISTRIBUTION, EARLIER):
        for distribution in metadata.distributions(name=name):
            if any(entry.module == "manyhands.cli.main" for entry in distribution.entry_points):
                found.setdefault(name, distribution)
    return found


def optional(module: str, needs: str, *, install: str) -> Any:
    """Import a module. If that fails, raise UserError: who ``needs`` it, and what pip must ``install``."""
    try:
        return import_module(module)
    except ImportError as error:
        if error.name == module and isinstance(error, ModuleNotFoundError):
            raise UserError(f"{needs}: pip install {install}") from None
        reason = " ".join(str(error).split())[:200]
        raise UserError(f"{needs}, which is installed but cannot be imported: {reason}") from None
