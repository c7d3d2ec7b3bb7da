"""Packages that only some users need."""

from importlib import import_module
from typing import Any

from manyhands.errors import UserError


def optional(module: str, extra: str, needs: str) -> Any:
    """Import a module. If it is missing, raise UserError: who ``needs`` it, and which ``extra`` installs it."""
    try:
        return import_module(module)
    except ImportError:
        raise UserError(f"{needs}: pip install 'manyhands[{extra}]'") from None
