"""Formulas of the bytes that strategies send."""

import pytest

from manyhands.strategies import AllReduce, Strategy
from manyhands.strategies.formula import is_bound, read, total
from manyhands.trainer.options.traits import traits_of

SYMBOLS = {"n": 4.0, "P": 100.0, "G": 80.0, "k": 5.0, "f": 0.25}


@pytest.mark.parametrize(
    ("text", "role", "expected"),
    [
        ("nothing", "worker", 0),
        ("G per step", "worker", 80 * 30),
        ("2 (n − 1)/n · G per step", "worker", 120 * 30),
        ("2(n − 1)/n · G per step", "worker", 120 * 30),
        ("P every k steps", "worker", 100 * 6),
        ("P per round", "worker", 300),
        ("P per epoch, and 2 · G once", "worker", 300 + 160),
        ("(f · G + (1 − f) · P/k) per step", "worker", (20 + 15) * 30),
        ("log₂ n · G per step", "worker", 160 * 30),
        ("at most 2 · P per step", "worker", 200 * 30),
        ("P per step; server: n · P per step; root: 3 once", "server", 400 * 30),
        ("P per step; server: n · P per step; root: 3 once", "root", 3),
    ],
)
def test_formulas_are_evaluated(text: str, role: str, expected: float) -> None:
    """For a training with three epochs or rounds of ten steps."""
    assert total(read(text)[role], SYMBOLS, steps=10, units=3) == expected


@pytest.mark.parametrize("text", ["", "P", "P per day", "P per step; n · P per step", "worker: P per step"])
def test_invalid_formulas_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="must"):
        read(text)


@pytest.mark.parametrize("text", ["n P per step", "P ** 2 per step", "[P] per step", "P.real per step", "'P' per step"])
def test_only_arithmetic_is_evaluated(text: str) -> None:
    with pytest.raises(ValueError, match="formula"):
        total(read(text)["worker"], SYMBOLS, steps=1, units=1)


def test_symbols_must_have_a_value() -> None:
    with pytest.raises(KeyError):
        total(read("Q per step")["worker"], SYMBOLS, steps=1, units=1)


def test_bounds_are_recognised() -> None:
    assert is_bound("at most 2 · P per step")
    assert not is_bound("2 · P per step")


def test_a_formula_can_depend_on_options() -> None:
    assert AllReduce().sends != AllReduce(combine="adasum").sends


def test_paper_and_formula_are_optional() -> None:
    class Mine(Strategy):
        """Mine alone."""

    assert traits_of(Mine()).method() == {"about": "Mine alone."}
