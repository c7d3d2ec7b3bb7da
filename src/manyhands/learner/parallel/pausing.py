"""Runs a function that can pause in the middle, however deep in other people's code it is."""

import random
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

import numpy as np
import torch

from manyhands.utils import seeds
from manyhands.utils.pytorch.defaults import with_default_device


class _Closed(BaseException):
    """Ends a function that will never go on."""


class Pausing:
    """A thread that computes only while its caller waits for it.

    torch keeps autocast, the gradient mode and its hooks per thread, so they do not leak out of a paused function. The
    global random generators are shared, so the thread gets back their states whenever it goes on.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._orders: SimpleQueue[Callable[[], object] | bool] = SimpleQueue()
        """a function to start, True to go on, or False to end"""
        self._answers: SimpleQueue[BaseException | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._seed = 0
        self._states: list[Any] = []
        self._generators: list[tuple[Callable[[], Any], Callable[[Any], object]]] = [
            (torch.get_rng_state, torch.set_rng_state),
            (np.random.get_state, np.random.set_state),
            (random.getstate, random.setstate),
        ]
        if device.type != "cpu":
            module = torch.get_device_module(device)
            self._generators.append(
                (partial(module.get_rng_state, device), partial(module.set_rng_state, device=device))
            )

    def seed(self, seed: int) -> None:
        """Seed the random numbers of the functions that follow."""
        self._seed, self._states = seed, []

    def start(self, function: Callable[[], object]) -> None:
        """Run a function until it pauses or returns; raises what it raises."""
        if self._thread is None:
            serve = with_default_device(self._serve)
            self._thread = threading.Thread(target=serve, args=[torch.get_num_threads()], daemon=True)
            self._thread.start()
        self._order(function)

    def go_on(self) -> None:
        """Run the paused function until it pauses again or returns; raises what it raises."""
        self._order(True)

    def pause(self) -> None:
        """For the function: wait for `go_on`."""
        self._answers.put(None)
        if not self._orders.get():
            raise _Closed

    def close(self) -> None:
        """End the thread, and with it a paused function."""
        if self._thread:
            self._orders.put(False)
            if self._thread is not threading.current_thread():  # the garbage collector runs in any thread
                self._thread.join()

    def _order(self, order: Callable[[], object] | bool) -> None:
        with seeds.seeded(self._seed, self._device):
            for (_, restore), state in zip(self._generators, self._states, strict=False):
                restore(state)
            self._orders.put(order)
            if error := self._answers.get():
                raise error
            self._states = [save() for save, _ in self._generators]

    def _serve(self, threads: int) -> None:
        torch.set_num_threads(threads)  # OpenMP keeps this setting per thread
        if self._device.type == "cuda" and self._device.index is not None:
            torch.cuda.set_device(self._device)
        while callable(function := self._orders.get()):
            try:
                function()
            except _Closed:
                return
            except BaseException as error:
                self._answers.put(error)
            else:
                self._answers.put(None)
            del function
