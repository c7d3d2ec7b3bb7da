"""A test fails if the trial of a fast path fails in any of its processes. The fallback to PyTorch would hide a bug.

A path may still refuse a task that it does not support. A test that provokes a failure has the mark ``fails_a_trial``.
"""

from collections.abc import Generator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from manyhands.learner import fallback

LOG = pytest.StashKey[Path]()


def pytest_configure(config: pytest.Config) -> None:
    """All tests have one log, because the servers that start their processes keep their first environment."""
    config.addinivalue_line("markers", "fails_a_trial: a fast path may raise an error or compute something else")
    folder, patch = TemporaryDirectory(), pytest.MonkeyPatch()
    config.stash[LOG] = Path(folder.name) / "failed-trials.txt"
    patch.setenv(fallback.LOG, str(config.stash[LOG]))
    config.add_cleanup(folder.cleanup)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        if (log := item.config.stash[LOG]).exists():
            failures = log.read_text(encoding="utf-8")
            log.unlink()
            if not item.get_closest_marker("fails_a_trial"):
                pytest.fail(f"a fast path has failed its trial: {failures}", pytrace=False)
