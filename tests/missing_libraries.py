"""A test that misses a library is skipped, and one line says how to get it. With ``--require-libraries``, it fails.

A test simply imports what it needs, or meets the package's advice to install it. If only another process imports the
library, name it in a mark: ``@pytest.mark.needs("ray")``. A failed import inside the package is no reason to skip,
because users would get that traceback too.
"""

import re
import sys
from collections.abc import Generator
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import pytest

import manyhands

NOT_IN_DEV = {"Box2D", "mlflow", "omegaconf", "polars", "timm", "torchvision", "triton", "wandb"}
"""modules that may be missing although the extra ``dev`` is installed"""
if sys.platform == "win32":
    NOT_IN_DEV |= {"fcntl", "nvflare"}
PACKAGE = Path(manyhands.__file__).parent
ADVICE = re.compile(r': pip install "?(\w[\w-]*)')
REASON = re.compile(r"could not import '(\w+)")
"""as `pytest.importorskip` gives it"""

Report = pytest.CollectReport | pytest.TestReport


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--require-libraries", action="store_true", help="fail if a library of the extra dev is missing")
    parser.addoption("--except-library", metavar="MODULE", help="with --require-libraries, this one may be missing")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs(*modules): skipped without these libraries")


def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers("needs"):
        for module in mark.args:
            if not find_spec(module):
                pytest.skip(f"could not import {module!r}")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    report = yield
    if report.failed:
        error = report.call.excinfo.value
        _skip_if_library_is_missing(report, error.__cause__ or error)  # pytest wraps the errors of imports
    return _failed_if_required(report, collector.config)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo) -> Generator[None, Report, Report]:
    report = yield
    if report.failed and call.excinfo:
        _skip_if_library_is_missing(report, call.excinfo.value)
    return _failed_if_required(report, item.config)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    reports = terminalreporter.stats.get("skipped", [])
    skipped = sorted({report.nodeid for report in reports if _awaited_library(report)})
    if skipped:
        terminalreporter.write_line('Some tests need more libraries: pip install -c constraints.txt ".[dev]"')
    if skipped and hasattr(config, "cache"):  # .ci/run makes up for them when it has the libraries
        (config.cache.mkdir("libraries") / "skipped.txt").write_text("\n".join(skipped), encoding="utf-8")


def _skip_if_library_is_missing(report: Report, error: BaseException) -> None:
    if library := _missing_library(error):
        report.outcome = "skipped"
        report.longrepr = (report.fspath, None, f"could not import {library!r}")


def _missing_library(error: BaseException) -> str | None:
    if isinstance(error, ModuleNotFoundError) and error.name and "." not in error.name:
        importer = Path(pytest.ExceptionInfo.from_exception(error).traceback[-1].path)
        return None if importer.is_relative_to(PACKAGE) else error.name
    advice = ADVICE.search(str(error))
    if advice and not any(metadata.distributions(name=advice[1])):
        return advice[1]
    return None


def _failed_if_required(report: Report, config: pytest.Config) -> Report:
    library = _awaited_library(report)
    if config.option.require_libraries and library and library != config.option.except_library:
        report.outcome = "failed"
        report.longrepr = f"{report.longrepr[-1]}, which the extra dev should install"
    return report


def _awaited_library(report: Report) -> str | None:
    """The library of the extra ``dev`` for which a test was skipped."""
    if not report.skipped or not isinstance(report.longrepr, tuple | list):  # an expected failure has no such reason
        return None
    missing = REASON.search(report.longrepr[-1])
    if missing and missing[1] not in NOT_IN_DEV:
        return missing[1]
    return None
