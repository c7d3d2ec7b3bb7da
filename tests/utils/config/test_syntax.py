import gc
from pathlib import Path

import manyhands
from manyhands.utils.config import syntax


def test_a_finalizer_that_parses_does_not_disturb_it():
    """It stands for another thread, to which a finalizer would give way."""

    class Garbage:
        def __del__(self):
            syntax.parse("x")

    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    assert len(syntax.parse("f(1)\n" * 2000).body) == 2000
    assert gc.isenabled()


def test_the_package_parses_nowhere_else():
    files = Path(manyhands.__file__).parent.rglob("*.py")
    assert [file.name for file in files if "ast.parse(" in file.read_text(encoding="utf-8")] == ["syntax.py"]
