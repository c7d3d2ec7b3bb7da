"""What pytest runs and says without a library, and in each tier."""

import shutil
import subprocess
from pathlib import Path

import pytest

import forked

pytestmark = pytest.mark.slow

WITHOUT_LIBRARIES = """
import pytest
from manyhands.utils.machine.packages import optional

def test_import(): import absent
def test_importorskip(): pytest.importorskip("absent")
def test_advice(): optional("absent", "this needs it", install="absent")

@pytest.mark.needs("json", "absent")
def test_mark(): pass

@pytest.mark.needs("json")
def test_present(): pass

def test_other_reason(): pytest.skip("no GPU")
def test_other_environment(): pytest.skip("could not import 'timm'")
"""
REAL_FAILURES = """
import manyhands

def test_the_package_imports_it(): exec(compile("import absent", manyhands.__file__, "exec"))
def test_a_module_has_moved(): import manyhands.absent
def test_the_advice_is_wrong(): raise manyhands.UserError("this needs it: pip install torch")
"""
TIERS = """
import pytest

@pytest.mark.fast_cases("0", "1")
@pytest.mark.parametrize("size", range(50))
def test_some(size): pass
"""


@pytest.fixture
def pytest_prints(tmp_path):
    for plugin in ("tiers.py", "missing_libraries.py"):
        shutil.copy(Path(__file__).parents[1] / plugin, tmp_path)
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["tiers", "missing_libraries"]')

    def run(*options, **modules):
        for name, text in modules.items():
            (tmp_path / f"{name}.py").write_text(text)
        command = [*forked.python(), "-m", "pytest", "--continue-on-collection-errors", *options]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout

    return run


def test_tests_are_skipped_with_one_line_and_fail_if_libraries_are_required(pytest_prints):
    printed = pytest_prints("-n", "2", test_cases=WITHOUT_LIBRARIES, test_module="import absent")
    assert "= 1 passed, 7 skipped" in printed
    assert printed.count('pip install -c constraints.txt ".[dev]"') == 1
    assert "= 3 failed, 1 passed, 2 skipped, 2 errors" in pytest_prints("--require-libraries")
    assert "= 5 passed in" in pytest_prints(
        "@.pytest_cache/d/libraries/skipped.txt", absent="", test_module="def test(): pass"
    )


def test_faults_of_the_package_are_not_skipped(pytest_prints):
    printed = pytest_prints(test_cases=REAL_FAILURES)
    assert "= 3 failed in" in printed
    assert "[dev]" not in printed


def test_the_fast_tier_has_the_named_cases_and_imports_no_slow_module(pytest_prints):
    slow = "raise ImportError\npytestmark = pytest.mark.slow\n"
    printed = pytest_prints("-m", "not slow", test_cases=TIERS, test_slow=slow)
    assert "= 2 passed, 48 deselected" in printed
    assert "error" not in printed.splitlines()[-1]
