"""What makes commands start sooner."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, sys
from manyhands.cli.main import main

sys.argv[1:] = ["--version"]
main()
assert "torch" not in sys.modules
import torch

frozen = gc.get_freeze_count()
assert frozen > 100_000 and gc.isenabled()

from manyhands.tasks.shapes import on_meta
assert on_meta(lambda: torch.nn.init.kaiming_normal_(torch.empty(4, 4))).is_meta
import manyhands.advice.advisor
assert "torch._dynamo" not in sys.modules, "its import takes a second"

import torch._dynamo
assert gc.get_freeze_count() <= frozen and gc.isenabled()
"""


@pytest.mark.slow
def test_a_command_hides_only_torch_from_the_collector_and_imports_its_compiler_only_if_needed() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
