"""Keeps what a site prints, logs and raises out of NVFlare's logs.

Any such text may quote data. A provisioned NVFlare streams a client's log of errors to the server, and a job can ask
for its other logs.
"""

import logging
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any, TextIO

import nvflare
from manyhands.runs.folder import disk_errors
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.files.files import keep_private

OUTPUT = "site.out"
"""NVFlare's administrators can read a client's files that end in .log or .txt, but not this one"""
_NVFLARE = Path(nvflare.__file__).parent
_FORMAT = logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")


def run_privately(work: Callable[[], object], file: Path) -> None:
    """Do the work, with the output of this process appended to a file. A failure only names the file, in a RunError.

    NVFlare gives each job its own process, so this concerns no other job. This is no context manager, because an error
    that one raises keeps the first error as its context, and tracebacks show that.
    """
    with disk_errors(file.parent):
        file.parent.mkdir(parents=True, exist_ok=True)
        output = file.open("a", buffering=1, encoding="utf-8", errors="replace")
    keep_private(file)
    outcome = f"it cannot write to {file}"
    with suppress(OSError, ValueError), output, redirect_stdout(output), redirect_stderr(output), _logging_to(output):
        try:
            work()
            return
        except (UserError, RunError) as error:
            output.write(f"manyhands: error: {error}\n")
        except BaseException:
            output.write(traceback.format_exc())
        outcome = f"{file} says why"
    raise RunError(f"this site has stopped: {outcome}")


@contextmanager
def _logging_to(output: TextIO) -> Iterator[None]:
    """Take the text out of all records but NVFlare's own. A filter would be lost when NVFlare replaces its handlers."""
    usual = logging.getLogRecordFactory()

    def make(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = usual(*arguments, **options)
        if not Path(record.pathname).is_relative_to(_NVFLARE):
            handler.handle(record)
            record.msg = record.message = f"see {OUTPUT} at the site"
            record.args = record.exc_info = record.exc_text = record.stack_info = None
        return record

    handler = logging.StreamHandler(output)
    handler.setFormatter(_FORMAT)
    logging.setLogRecordFactory(make)
    try:
        yield
    finally:
        logging.setLogRecordFactory(usual)
