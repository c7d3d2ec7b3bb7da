"""Copies of this process: their errors and their cores."""

import atexit
from tempfile import TemporaryDirectory

import pytest

from manyhands.runs.environment import hardware
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine.cores import available_cores, own_cores
from manyhands.utils.pytorch.forks import pool_of_copies, portable, stand_apart


def test_errors_stay_as_they_are_if_they_can_be_sent() -> None:
    error = UserError("wrong")
    assert portable(error) is error
    assert portable(None) is None


def test_other_errors_keep_their_message() -> None:
    class Unknown(Exception):
        """Other processes do not find it."""

    with pytest.raises(RunError, match=r"^Unknown: strange$"):
        raise portable(Unknown("strange")) or AssertionError


@pytest.mark.slow
@pytest.mark.linux
def test_a_copy_on_one_core_records_the_cores_of_the_machine() -> None:
    with pool_of_copies(1, stand_apart, own_cores()[:1]) as pool:
        assert pool.submit(available_cores).result() == 1
        assert pool.submit(hardware).result()["cores"] == available_cores()


@pytest.mark.slow
@pytest.mark.linux
def test_a_copy_neither_drops_nor_runs_the_exit_handlers(tmp_path) -> None:
    atexit.register(TemporaryDirectory(dir=tmp_path).cleanup)
    with pool_of_copies(1, int) as pool:
        pool.submit(int).result()
    assert len(list(tmp_path.iterdir())) == 1
