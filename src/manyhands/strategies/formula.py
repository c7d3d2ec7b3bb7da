"""The formulas that say how many bytes a strategy sends: people read them, and the program evaluates them.

``2 (n − 1)/n · G per step`` is what each worker sends. ``, and`` joins several amounts. Other roles follow after a
semicolon: ``P per step; server: n · P/s per step``. An amount can contain numbers, the `SYMBOLS`, ``+ − · /``,
``log₂ n`` and brackets. Amounts do not include compression. They are means over the nodes of a role: in a star, the
centre sends more than the others, and the clients of a cohort take turns.
"""

import ast
import operator
import re
from collections.abc import Callable, Mapping
from math import ceil, log2
from typing import NamedTuple

SYMBOLS = {
    "n": "number of workers",
    "P": "bytes of the weights (4 per parameter and per value of a buffer)",
    "G": "bytes of a gradient (4 per parameter)",
    "A": "bytes of a batch's activations, summed over all points where workers exchange them",
    "B": "bytes of the buffers (P − G; 0 without batch norm)",
    "H": "bytes of the layers that stay with each client",
    "X": "bytes of the samples and targets in a worker's batch",
    "C": "share of the clients that take part in a round",
    "d": "number of neighbours to which a worker sends in a step",
    "f": "share of the training before post-local SGD begins its local steps",
    "k": "steps of a worker between two exchanges",
    "s": "number of servers",
}
"""the meaning of the symbols in the formulas"""
UNITS = ("per step", "per epoch", "per round", "every k steps", "once")
"""how often an amount is sent; the strategy counts in rounds or in epochs"""
NOTHING = "nothing"
_BOUND = "at most "
_OPERATIONS: dict[type[ast.operator], Callable[[float, float], float]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
}


class Amount(NamedTuple):
    """A number of bytes, and how often they are sent."""

    expression: str
    """such as ``2 (n − 1)/n · G``"""
    unit: str

    def bytes(self, symbols: Mapping[str, float]) -> float:
        """The number of bytes. Raises ValueError for an invalid formula, KeyError for a symbol without a value."""
        text = re.sub(r"(?<=[\w)]) ?(?=\()", "*", self.expression)
        text = re.sub(r"log₂ (\w)", r"log2(\1)", text).replace("·", "*").replace("−", "-")
        try:
            statements = ast.parse(text).body
        except SyntaxError:
            statements = []
        match statements:
            case [ast.Expr(value=expression)]:
                return _value(expression, symbols)
        raise ValueError(f"'{self.expression}' is not a valid formula")


def read(text: str) -> dict[str, list[Amount]]:
    """The amounts that each role sends, ``worker`` first; raises ValueError for an invalid formula."""
    roles = {}
    for place, part in enumerate(text.split("; ")):
        role, _, amounts = part.rpartition(": ")
        if bool(role) != bool(place):
            raise ValueError(f"'{text}' must start with what a worker sends, without 'worker:', and name other roles")
        amounts = amounts.removeprefix(_BOUND)
        roles[role or "worker"] = [] if amounts == NOTHING else [_amount(each) for each in amounts.split(", and ")]
    return roles


def is_bound(text: str) -> bool:
    """Whether a formula is an upper bound."""
    return text.startswith(_BOUND)


def total(amounts: list[Amount], symbols: Mapping[str, float], *, steps: int, units: int) -> float:
    """The bytes of a whole run that has ``units`` epochs or rounds with ``steps`` steps each."""
    often: dict[str, float] = {"per step": steps * units, "per epoch": units, "per round": units, "once": 1}
    if "k" in symbols:
        often["every k steps"] = ceil(steps * units / symbols["k"])  # the last period may be shorter
    return sum(amount.bytes(symbols) * often[amount.unit] for amount in amounts)


def _amount(text: str) -> Amount:
    for unit in UNITS:
        if text.endswith(f" {unit}"):
            return Amount(text.removesuffix(f" {unit}"), unit)
    raise ValueError(f"'{text}' must end with one of: {', '.join(UNITS)}")


def _value(node: ast.expr, symbols: Mapping[str, float]) -> float:
    match node:
        case ast.Constant(value=int() | float() as number):
            return float(number)
        case ast.Name(id=name):
            return symbols[name]
        case ast.BinOp(left=left, op=op, right=right) if type(op) in _OPERATIONS:
            return _OPERATIONS[type(op)](_value(left, symbols), _value(right, symbols))
        case ast.Call(func=ast.Name(id="log2"), args=[argument]):
            return log2(_value(argument, symbols))
    raise ValueError(f"'{ast.unparse(node)}' is not allowed in a formula")
