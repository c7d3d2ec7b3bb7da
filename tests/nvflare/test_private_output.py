"""NVFlare logs the whole traceback of what a site raises."""

import sys
import traceback

import pytest

pytest.importorskip("nvflare")

from manyhands.nvflare.private_output import run_privately
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow

CELL = "MARKED"


@pytest.mark.parametrize("failure", [UserError, KeyError, SystemExit, BaseException])
@pytest.mark.parametrize("can_write", [True, False])
def test_the_error_has_no_trace_of_the_first_one(failure, can_write, tmp_path):
    def work():
        if not can_write:
            sys.stdout.close()
        raise failure(CELL)

    with pytest.raises(RunError, match="says why" if can_write else "cannot write") as raised:
        run_privately(work, tmp_path / "site.out")
    assert CELL not in "".join(traceback.format_exception(raised.value))
    assert (CELL in (tmp_path / "site.out").read_text()) == can_write
