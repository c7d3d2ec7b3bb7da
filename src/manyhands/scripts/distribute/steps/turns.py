"""How a script and its strategy take turns. They never run at the same time."""

import threading
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from queue import SimpleQueue
from types import coroutine
from typing import Any, Literal, NamedTuple, Protocol

import torch
from torch import Tensor

UNREAD = torch.empty(0, dtype=torch.float32, device="cpu")
"""in the place of a gradient that stays in the model, because the strategy only passes it on to its step"""
Watch = Callable[[threading.Thread, Callable[[Exception], None] | None], None]
"""see `ScriptJob.watch`"""


class ScriptRequest(NamedTuple):
    """What the strategy needs from the script to go on."""

    kind: Literal["start", "local gradient", "gradient", "mean gradient", "step", "nothing"]
    """start: that the script begins its next step. local gradient: one that only this worker's optimizer needs.
    gradient: this worker's own. mean gradient: the mean over all workers. step: that the optimizer steps.
    nothing: the strategy has ended, or is running"""
    reads: bool = False
    """whether it needs the gradient as a vector"""
    gradient: Tensor = UNREAD
    """with which the optimizer must step"""
    scale: float = 1.0
    """of the step's learning rate"""


class _Cancelled(BaseException):
    """Ends a strategy whose script has stopped early."""


class Turns(Protocol):
    """The script calls the first two methods, and the strategy the others. It begins with the first `resume`."""

    def resume(self, gradient: Tensor) -> ScriptRequest:
        """Answer the last request, and let the strategy run until its next one. Raise what it raises."""

    def cancel(self) -> None:
        """End the strategy wherever it waits for the script."""

    async def ask(self, request: ScriptRequest) -> Tensor:
        """Give the script its turn, and return its answer."""

    def ask_for_step(self, request: ScriptRequest) -> None:
        """`ask` from `Node.step`, which cannot be awaited."""

    async def end_step(self) -> None:
        """Return when the script has taken that step."""


class ThreadTurns:
    """The strategy has a thread, so it can wait for the script anywhere. ``run`` runs it to its end."""

    def __init__(
        self, run: Callable[[], None], name: str, device: torch.device, script_thread: threading.Thread, watch: Watch
    ) -> None:
        self._run, self._device, self._script_thread, self._watch = run, device, script_thread, watch
        self._requests = SimpleQueue[ScriptRequest | BaseException]()
        self._answers = SimpleQueue[tuple[Tensor | None, torch.cuda.Stream | None]]()
        self._is_running = False
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def resume(self, gradient: Tensor) -> ScriptRequest:
        self._is_running = True
        self._watch(self._thread, self._requests.put)  # which leaves the strategy in its wait for a lost rank
        try:
            stream = torch.cuda.current_stream(self._device) if self._device.type == "cuda" else None
            self._answers.put((gradient, stream))
            request = self._requests.get()
        finally:
            self._watch(self._script_thread, None)
        if isinstance(request, BaseException):
            raise request
        self._is_running = False
        return request

    def cancel(self) -> None:
        self._answers.put((None, None))
        if not self._is_running:  # otherwise it may wait for a lost rank
            self._thread.join()

    async def ask(self, request: ScriptRequest) -> Tensor:
        self._requests.put(request)
        return self._wait_for_answer()

    def ask_for_step(self, request: ScriptRequest) -> None:
        self._requests.put(request)
        self._wait_for_answer()

    async def end_step(self) -> None:
        pass

    def _serve(self) -> None:
        try:
            self._wait_for_answer()
            self._run()
            self._requests.put(ScriptRequest("nothing"))
        except _Cancelled:
            pass
        except BaseException as error:
            self._requests.put(error)

    def _wait_for_answer(self) -> Tensor:
        answer, stream = self._answers.get()
        if answer is None:
            raise _Cancelled
        if stream:  # each thread has its own
            torch.cuda.set_device(stream.device)
            torch.cuda.set_stream(stream)
        return answer


class InlineTurns:
    """For a strategy that never waits for other ranks, and whose loop ends with its step: plain all-reduce.

    It runs in the script's thread. To wake another one three times would cost a small model a tenth of each step.
    """

    def __init__(self, begin: Callable[[], Coroutine[ScriptRequest, Any, None]]) -> None:
        self._begin = begin
        self._strategy: Coroutine[ScriptRequest, Any, None] | None = None
        self._step: ScriptRequest | None = None

    def resume(self, gradient: Tensor) -> ScriptRequest:
        answer = gradient if self._strategy else None
        self._strategy = self._strategy or self._begin()
        try:
            return self._strategy.send(answer)
        except StopIteration:
            return ScriptRequest("nothing")

    def cancel(self) -> None:
        if self._strategy:
            with suppress(_Cancelled, RuntimeError):  # the second if it has ended
                self._strategy.throw(_Cancelled())

    async def ask(self, request: ScriptRequest) -> Tensor:
        return await _suspended(request)

    def ask_for_step(self, request: ScriptRequest) -> None:
        self._step = request

    async def end_step(self) -> None:
        if request := self._step:
            self._step = None
            await _suspended(request)


@coroutine
def _suspended(request: ScriptRequest) -> Generator[ScriptRequest, Tensor, Tensor]:
    return (yield request)
