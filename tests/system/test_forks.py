"""Errors that come from copies of this process."""

import pytest

from manyhands.errors import RunError, UserError
from manyhands.system.forks import portable


def test_errors_stay_as_they_are_if_they_can_be_sent() -> None:
    error = UserError("wrong")
    assert portable(error) is error
    assert portable(None) is None


def test_other_errors_keep_their_message() -> None:
    class Unknown(Exception):
        """Other processes do not find it."""

    with pytest.raises(RunError, match=r"^Unknown: strange$"):
        raise portable(Unknown("strange")) or AssertionError
