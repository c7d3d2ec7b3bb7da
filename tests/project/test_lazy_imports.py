"""torch is not imported before it is needed. Who may import whom is in pyproject.toml, for ``lint-imports``."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "statement",
    [
        "main(['bench', 'scaling', '--help'])",
        "main(['strategies'])",
        "import manyhands.report.renderers.page",
        "import manyhands.report.live.server, manyhands.cli.ui",
    ],
)
def test_torch_is_not_imported_before_it_is_needed(statement: str) -> None:
    """``cli/test_main.py`` checks the help of each command."""
    program = f"""
import contextlib, sys
from manyhands.cli.main import main
with contextlib.suppress(SystemExit):
    {statement}
print("torch" in sys.modules, file=sys.stderr)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr == "False\n"
