"""Which SVG a report may show: pictures can come from files of strangers."""

import re

_SHAPES = "g|path|rect|circle|ellipse|line|polyline|polygon|text|image"
_ATTRIBUTES = r""" (?!on|style|href)[a-z-]+="[\w .,#%()+-]*"| href="data:image/png;base64,[A-Za-z0-9+/=]+\""""
_SVG = re.compile(f"(?:<(?:{_SHAPES})(?:{_ATTRIBUTES})*/?>|</(?:{_SHAPES})>|[^<>&])+")
"""markup that only draws: no scripts, and nothing from elsewhere"""


def is_picture(value: object) -> bool:
    """Whether this is text that a page can show as a picture."""
    return isinstance(value, str) and bool(_SVG.fullmatch(value))
