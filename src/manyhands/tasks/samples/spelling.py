"""How the names of columns, classes and categories are compared, and how messages show lists and errors."""

import unicodedata
from collections.abc import Iterable


def tidy(name: str) -> str:
    """A name without stray spaces, and with its accents in the form that Windows and Linux use."""
    return unicodedata.normalize("NFC", " ".join(name.replace("\u200b", "").split()))


def listed(names: Iterable[str], most: int = 12) -> str:
    """Join at most ``most`` names for a message: ``a, b, c and 7 more``."""
    names = list(names)
    shown = ", ".join(names[:most])
    if len(names) > most:
        return f"{shown} and {len(names) - most:,} more"
    return shown


def shortened(error: Exception) -> str:
    """The message of another library's error, in one line of at most 200 characters."""
    return " ".join(str(error).split())[:200]
