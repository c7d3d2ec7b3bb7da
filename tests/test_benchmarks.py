"""The scripts in ``benchmarks/`` still fit the package. They take too long to run them here."""

import ast
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import forked

pytestmark = pytest.mark.slow

BENCHMARKS = Path(__file__).parents[1] / "benchmarks"
NOT_NEEDED = {"blazefl", "flwr", "jax", "optax", "pfl", "playwright", "stable_baselines3"}
"""packages that only benchmarks use"""


def load(script: Path) -> None:
    """Import a script, and what it imports from the package within its functions."""
    try:
        runpy.run_path(str(script))
    except ModuleNotFoundError as error:
        if error.name not in NOT_NEEDED:
            raise
    for statement in ast.walk(ast.parse(script.read_text(encoding="utf-8"))):
        if isinstance(statement, ast.Import | ast.ImportFrom) and "manyhands" in ast.unparse(statement):
            exec(compile(ast.Module([statement], []), script, "exec"), {})


@pytest.mark.linux
def test_every_script_can_be_imported() -> None:
    """In another process, because they change the path of imports and the settings of torch."""
    done = subprocess.run([*forked.python(), __file__], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert {"peers.py", "run_manyhands.py"} <= set(done.stdout.split())


if __name__ == "__main__":
    with_libraries = sorted((BENCHMARKS / "libraries").glob("*.py"))
    for file in with_libraries:  # first, because benchmarks/kernels.py hides a package that transformers imports
        load(file)
        print(file.name)
    sys.path[:1] = [str(BENCHMARKS), str(BENCHMARKS / "peers")]
    for file in sorted(set(BENCHMARKS.rglob("*.py")).difference(with_libraries)):
        load(file)
        print(file.name)
