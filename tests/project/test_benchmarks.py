"""The scripts in ``benchmarks/`` still fit the package. They take too long to run them here."""

import ast
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

import forked
from manyhands.cli.main import COMMANDS

pytestmark = pytest.mark.slow

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
NOT_NEEDED = {"jax", "optax", "pfl"}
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
    variables = os.environ | {"PYTHONPATH": str(Path(forked.__file__).parent)}
    done = subprocess.run([*forked.python(), __file__], env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert {"speed.py", "run_manyhands.py"} <= set(done.stdout.split())


def test_each_command_is_timed_or_has_a_reason() -> None:
    script = "import commands; print(*{row.name for row in commands.ROWS}, *commands.LEFT_OUT)"
    printed = subprocess.check_output([sys.executable, "-c", script], cwd=BENCHMARKS, text=True)
    assert sorted(printed.split()) == sorted(COMMANDS)


def test_the_shares_of_the_peak_count_the_operations_that_torch_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(BENCHMARKS / "peers")
    for work in runpy.run_path(str(BENCHMARKS / "peers" / "work.py"))["WORKS"].values():
        with torch.device("meta"):
            module = work.model.build()
            sample = torch.zeros(1, *work.model.shape, dtype=torch.long if work.model.has_texts else torch.float)
        with FlopCounterMode(display=False) as counter:
            module(sample).sum().backward()
        assert counter.get_total_flops() == work.model.flops
        assert sum(parameter.numel() for parameter in module.parameters()) == work.model.parameters


if __name__ == "__main__":
    sys.path[:1] = [str(BENCHMARKS), str(BENCHMARKS / "peers")]
    for file in sorted(BENCHMARKS.rglob("*.py")):
        load(file)
        print(file.name)
