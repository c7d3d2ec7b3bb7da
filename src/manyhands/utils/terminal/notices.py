"""What a process tells its user. It goes through the logger ``manyhands``, so that a script can filter or store it."""

import logging
import os
import sys

LOGGER = logging.getLogger("manyhands")


class _Console(logging.Handler):
    """Prints a line, unless the script has its own handler for the console."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = [*LOGGER.handlers, *(logging.root.handlers if LOGGER.propagate else ())]
        if not any(getattr(handler, "stream", None) in (sys.stdout, sys.stderr) for handler in handlers):
            kind = "warning: " if record.levelno >= logging.WARNING else ""
            sys.stderr.write(f"manyhands: {kind}{record.getMessage()}\n")
            sys.stderr.flush()


LOGGER.addHandler(_Console())
LOGGER.setLevel(LOGGER.level or logging.INFO)


def notify(warning: str) -> None:
    """Show it at once, at any node and also with ``--quiet``: otherwise the command seems to hang."""
    LOGGER.warning(warning)


def inform(message: str) -> None:
    LOGGER.info(message)


def inform_on_host(message: str) -> None:
    """Show it only at the first process of each host. This works before the processes have met, too."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        inform(message)


def notify_on_host(warning: str) -> None:
    """Like `inform_on_host`, for a warning."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        notify(warning)
