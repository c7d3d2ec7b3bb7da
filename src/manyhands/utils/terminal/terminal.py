"""Output to the terminal: consoles for text and tables, and progress bars on standard error.

All bars share one display. Bars are not drawn if standard error is not a terminal, if the terminal cannot move its
cursor (TERM=dumb), or while `silenced`. NO_COLOR switches off colours and styles (https://no-color.org). In a notebook,
the bars are an output of the cell.
"""

import errno
import io
import os
import re
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from html import escape
from math import isfinite
from typing import TYPE_CHECKING, Literal

from manyhands.utils import limits
from manyhands.utils.terminal import jupyter
from manyhands.utils.terminal.pace import Pace

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

COLUMNS = 80
REFRESHES = 4
"""per second"""
WIDTH = 12
"""columns of the bar itself"""
_WARNING = "manyhands: warning:"

Gauge = Callable[[], float]
"""returns the progress from 0 to 1, or NaN before the start; any thread may call it at any time"""


def console(*, stderr: bool = False) -> "Console":
    """A console for tables and text on standard output, or on standard error. It reads no text as markup."""
    from rich.console import Console

    colours: Literal["auto"] | None = None if os.environ.get("NO_COLOR") else "auto"
    return Console(force_jupyter=False, stderr=stderr, color_system=colours, highlight=False, markup=False, emoji=False)


def printable(text: str) -> str:
    """The text with question marks for the characters that would control the terminal, except new lines and tabs."""
    return re.sub("[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff]", "?", text)


def one_line(message: str) -> str:
    """A message as one line of bounded length. It keeps both ends, which say what is wrong and what to do."""
    words = message.split()
    if len(message) > limits.LINE:
        words = [_shortened(word, limits.LINE // 5) for word in words]
    return printable(_shortened(" ".join(words), limits.LINE))


def _shortened(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length // 2 - 1]}…{text[-(length // 2) :]}"


def is_watched() -> bool:
    """Whether bars are drawn."""
    kind = os.environ.get("TERM", "console" if sys.platform == "win32" else "")  # Windows does not set it
    can_draw = jupyter.in_notebook() or (sys.stderr.isatty() and kind not in ("", "dumb", "unknown"))
    return can_draw and not _screen.silent


def accept_all_characters() -> None:
    """Let this program print any text, such as ``ε``, whatever the encoding of its output is.

    On Windows, pipes and files get UTF-8 instead of the code page of the language, unless the user chooses an encoding.
    A character that an encoding lacks becomes ``?``.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            chosen = sys.platform != "win32" or "PYTHONIOENCODING" in os.environ
            encoding = stream.encoding if chosen else "utf-8"
            stream.reconfigure(encoding=encoding, errors=stream.errors if encoding == "utf-8" else "replace")


def is_closed_pipe(error: OSError) -> bool:
    """Whether an error says that nobody reads the output any more, as in ``manyhands strategies | head``."""
    on_windows = sys.platform == "win32" and error.errno == errno.EINVAL and error.filename is None
    return on_windows or isinstance(error, BrokenPipeError)


def wrapped(text: str, indent: str = "", hanging: str | None = None) -> str:
    """Text in lines of 80 columns; ``hanging`` is the indent of all lines but the first, by default the same."""
    return textwrap.fill(
        printable(text),
        COLUMNS,
        initial_indent=indent,
        subsequent_indent=indent if hanging is None else hanging,
        break_long_words=False,
        break_on_hyphens=False,
    )


@contextmanager
def silenced(silent: bool = True) -> Iterator[None]:
    """Draw no bars in this context, if ``silent``."""
    wishes = _screen.wishes_for_silence
    wishes.append(silent)
    try:
        yield
    finally:
        wishes.remove(silent)


class Bar:
    """One line: a label, a bar, the amount, the rate, the time left and a short text."""

    def __init__(self, what: str, total: float | None, unit: str, gauge: Gauge | None = None) -> None:
        self.what, self.total, self.unit, self.state = what, total, unit, ""
        self.completed = 0.0
        self.is_held_up = False
        """whether the work waits for something that may become rarer, such as an evaluation"""
        self._gauge: Gauge | None = None
        self._begin(0.0)
        if gauge:
            self.follow(gauge)

    def _begin(self, completed: float) -> None:
        self.completed = self._begun = completed
        self._start = self._moved = time.monotonic()
        self._pace = Pace()
        self._pace.see(completed, self._start)

    def move(
        self,
        completed: float | None = None,
        *,
        total: float | None = None,
        what: str | None = None,
        state: str | None = None,
    ) -> None:
        """Change the given attributes; ``completed`` never decreases."""
        self.total = self.total if total is None else total
        self.what = self.what if what is None else what
        self.state = self.state if state is None else state
        if completed is not None and completed > self.completed:
            self.completed, self._moved = completed, time.monotonic()
        if completed is not None:
            self._pace.see(self.completed, time.monotonic(), is_held_up=self.is_held_up)

    def follow(self, gauge: Gauge) -> None:
        """Read the progress from a gauge whenever the bar is drawn; the clock starts at its first value."""
        self._gauge, self._waits = gauge, True

    def look(self) -> None:
        """Update the progress from the gauge, if there is one."""
        if self._gauge is None or not isfinite(share := self._gauge()):
            return
        completed = share * (self.total or 0.0)
        if self._waits:
            self._begin(completed)
            self._waits = False
        self.move(completed)

    @property
    def share(self) -> float:
        """The completed share, from 0 to 1."""
        return self.completed / self.total if self.total else 0.0

    @property
    def rate(self) -> float | None:
        """Units per second, from the start to the last move."""
        seconds, done = self._moved - self._start, self.completed - self._begun
        return done / seconds if done and seconds else None

    @property
    def seconds_left(self) -> float | None:
        """None until the speed is steady."""
        if self.total is None or self.completed >= self.total:  # what still happens is not counted
            return None
        if (rate := self._pace.steady_rate(self.total)) is None:
            return None
        return max(0.0, (self.total - self.completed) / rate - (time.monotonic() - self._moved))

    def cells(self) -> "list[RenderableType]":
        """The columns of the line."""
        from rich.progress_bar import ProgressBar
        from rich.text import Text

        self.look()
        bar = ProgressBar(
            self.total or 1.0, self.completed, width=WIDTH, pulse=self._is_idle, animation_time=time.monotonic()
        )
        amount, rate, left = self._numbers()
        return [
            Text(self.what, no_wrap=True, overflow="ellipsis"),
            bar,
            Text(amount, style="progress.download"),
            Text(rate, style="progress.data.speed"),
            Text(left, style="progress.remaining"),
            Text(self.state, no_wrap=True, overflow="ellipsis"),
        ]

    def html(self) -> str:
        """The line for a notebook."""
        self.look()
        value = "" if self._is_idle else f' value="{self.share:.3f}"'
        words = " · ".join(filter(None, [self.what, *self._numbers(), self.state]))
        return f"<div><progress{value}></progress> {escape(printable(words))}</div>"

    @property
    def _is_idle(self) -> bool:
        return not self.total or (self._gauge is not None and self._waits)

    def _numbers(self) -> tuple[str, str, str]:
        """The amount, the rate and the time left."""
        from datetime import timedelta  # --help needs none of it

        rate, left = self.rate, self.seconds_left
        return (
            _amount(self.completed, self.total, self.unit),
            "" if rate is None or self.unit == "s" else _rate(rate, self.unit),
            "" if left is None else f"{timedelta(seconds=round(left))} left",
        )


@contextmanager
def bar(what: str, total: float | None, unit: str, gauge: Gauge | None = None) -> Iterator[Bar]:
    """Show a bar in this context; ``unit`` is a plural, or ``B`` for bytes."""
    line = Bar(what, total, unit, gauge)
    with _screen.showing(line):
        yield line


def tell(line: str, *, always: bool = False) -> None:
    """Print a line on standard error, above the bars; nothing while `silenced`, unless ``always``."""
    from rich.text import Text

    if _screen.silent and not always:
        return

    shown = _screen.console
    as_error = not jupyter.in_notebook() or line.startswith(_WARNING)  # a notebook shows standard error in red
    (shown or console(stderr=as_error)).print(Text(printable(line)), soft_wrap=shown is None)


def warn(warnings: Iterable[str], *, always: bool = False) -> None:
    """Print each warning on standard error, as `tell` does."""
    for warning in warnings:
        tell(one_line(f"{_WARNING} {warning}"), always=always)


class _Screen:
    """The display of all bars; it opens with the first and closes with the last."""

    def __init__(self) -> None:
        self.wishes_for_silence: list[bool] = []
        """one for each open block of `silenced`. Those of several threads can end in any order"""
        self.console: Console | None = None
        self._display: ExitStack | None = None
        self._bars: list[Bar] = []

    @property
    def silent(self) -> bool:
        return True in self.wishes_for_silence

    @contextmanager
    def showing(self, line: Bar) -> Iterator[None]:
        if not is_watched():
            yield
            return
        self._bars.append(line)
        try:
            if self._display is None:
                self._open()
            yield
        finally:
            self._bars.remove(line)
            if not self._bars:
                self._close()

    def _open(self) -> None:
        from rich.live import Live

        self._display = ExitStack()
        if jupyter.in_notebook():
            self._display.enter_context(jupyter.live_output(self._html, 1 / REFRESHES))
            return
        self.console = console(stderr=True)
        # Standard output may go to a file.
        live = Live(
            console=self.console,
            get_renderable=self._draw,
            refresh_per_second=REFRESHES,
            transient=True,
            redirect_stdout=False,
        )
        self._display.callback(live.stop)
        live.start(refresh=True)

    def _close(self) -> None:
        try:
            if self._display:
                self._display.close()
        finally:
            self._display = self.console = None

    def _html(self) -> str:
        return "".join(line.html() for line in list(self._bars))

    def _draw(self) -> "RenderableType":
        from rich.table import Column, Table

        fixed = [Column(no_wrap=True, justify="right") for _ in range(3)]
        table = Table.grid(Column(min_width=8), Column(no_wrap=True), *fixed, Column(), padding=(0, 1))
        for line in list(self._bars):
            table.add_row(*line.cells())
        return table


_screen = _Screen()


# ---- numbers


def _amount(completed: float, total: float | None, unit: str) -> str:
    """``3.4/10 epochs``, ``34.5 MB/170.5 MB``."""
    if unit == "B":
        return _size(completed) if total is None else f"{_size(completed)}/{_size(total)}"
    done = f"{completed:,.0f}" if completed == int(completed) else f"{completed:,.1f}"
    if total is None:
        return f"{done} {unit}" if completed else ""
    return f"{done}/{total:,.0f} {unit}".rstrip()


def _rate(rate: float, unit: str) -> str:
    """``5.2 MB/s``, ``3.4/s``, or ``12 s each`` if it is slow."""
    if unit == "B":
        return f"{_size(rate)}/s"
    return f"{rate:,.3g}/s" if rate >= 1 else f"{1 / rate:,.3g} s each"


def _size(size: float) -> str:
    from rich.filesize import decimal

    return decimal(round(size))
