"""What the conformance tests share.

This folder is on the path of imports, where the processes of a cluster find the toy task, too.
"""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import torch

from shared_profiling import Definitions, SharedProfiling

if TYPE_CHECKING:
    from pool import ProcessPool

sys.path.insert(0, str(Path(__file__).parent))
pytest.register_assert_rewrite("table")


@pytest.fixture(scope="module")
def pool() -> Iterator[Callable[[int], "ProcessPool"]]:
    """Processes by their number. They end with the module, because other tests check that no process is left."""
    from pool import pools

    with pools() as given:
        yield given


@pytest.fixture(scope="session")
def unpatched_profiling() -> SharedProfiling:
    return SharedProfiling()


@pytest.fixture
def examined_once(unpatched_profiling: SharedProfiling, monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that patch nothing that examines a task. To look for patches would take a tenth of a tiny run."""
    monkeypatch.setattr("manyhands.trainer.preparation.profile_task", unpatched_profiling)
    monkeypatch.setattr(Definitions, "are_unchanged", lambda _: True)


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """For tensors of a hundred numbers a second thread only makes the first one wait."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)
