import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from manyhands.utils.processes.output import quietly
from manyhands.utils.terminal.notices import notify


def test_warnings_return_after_two_threads_have_hidden_them_in_turn(capsys):
    """The thread that begins first also ends first, so the other one finds the output hidden already."""
    has_begun, may_end = threading.Event(), threading.Event()

    def hide():
        with quietly():
            has_begun.set()
            may_end.wait()
            notify("hidden")

    with ThreadPoolExecutor() as threads:
        with quietly():
            other = threads.submit(hide)
            has_begun.wait()
        may_end.set()
        other.result()

    notify("logged")
    print("printed", file=sys.stderr)
    assert capsys.readouterr().err == "manyhands: warning: logged\nprinted\n"


def test_logs_that_the_program_has_switched_off_stay_off():
    logging.disable(logging.ERROR)
    try:
        with quietly():
            assert not logging.root.isEnabledFor(logging.ERROR)
        assert logging.root.manager.disable == logging.ERROR
    finally:
        logging.disable(logging.NOTSET)


def test_errors_reach_the_log_of_the_program_while_a_model_loads(caplog):
    with quietly():
        logging.getLogger("mine").warning("of the library")
        logging.getLogger("mine").error("the disk is full")
    assert caplog.messages == ["the disk is full"]
