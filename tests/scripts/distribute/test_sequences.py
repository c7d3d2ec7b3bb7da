"""Any sequence of a script's calls gives the weights of a plain loop, or a clear error at both ranks.

To search for long, and with new seeds:
``SEQUENCES=2000 pytest -m slow --timeout 0 tests/scripts/distribute/test_sequences.py``.
"""

import json
import os
import subprocess

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch.testing import assert_close

import forked
from ports import free_port

from . import sequences
from .sequences import RANKS, STRATEGIES, PlainLoop
from .test_ranks import variables_of_ranks

pytestmark = [pytest.mark.slow, pytest.mark.unix]
LONG_SEARCH = int(os.environ.get("SEQUENCES", 0))


class Ranks:
    """Two processes with a folder each. If they wait for each other, manyhands ends them; then new ones start."""

    def __init__(self, new_folder):
        self._new_folder, self._processes = new_folder, []

    def _start(self):
        shared = os.environ | variables_of_ranks()
        shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
        command, pipes = [*forked.python(), sequences.__file__], {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._processes = [
            subprocess.Popen(command, env=shared | {"RANK": str(rank)}, cwd=self._new_folder(), text=True, **pipes)
            for rank in RANKS
        ]

    def outcomes(self, *case):
        if not self._processes:
            self._start()
        for process in self._processes:
            print(json.dumps(case), file=process.stdin, flush=True)
        lines = [process.stdout.readline() for process in self._processes]
        if not all(lines):
            self.stop()
            pytest.fail("a rank has ended with an unexpected error")
        return list(map(json.loads, lines))

    def stop(self):
        while self._processes:
            with self._processes.pop() as process:
                process.kill()


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    ranks = Ranks(lambda: tmp_path_factory.mktemp("host"))
    yield ranks
    ranks.stop()


def call(name, *arguments):
    return st.tuples(st.just(name), *arguments)


def scripts(*, scales):
    """Most loops are made of steps, so these are too, with any other calls in between."""
    overflowing = st.sampled_from([(), (), (), (0,), (1,), RANKS] if scales else [()])
    backward = call("backward", st.integers(0, 99), st.booleans(), st.booleans(), overflowing)
    last_backward = call("backward", st.integers(0, 99), st.just(True), st.booleans(), overflowing)
    other = st.one_of(
        *map(call, ("averaged", "state_dict", "save", "step", "drop")),
        call("load_state_dict", st.booleans()),
        call("load", st.booleans()),
        call("load_weights", st.integers(1, 9)),
        backward,
    )
    ending = st.sampled_from([("step",), ("step",), ("step",), ("drop",)])
    step = st.builds(
        lambda before, last, after, end: [*before, last, *after, end],
        *(st.lists(other, max_size=3), last_backward, st.lists(other, max_size=2), ending),
    )
    return st.builds(
        lambda steps, rest: [one for calls in (*steps, rest) for one in calls],
        st.lists(step, min_size=1, max_size=8),
        st.lists(other, max_size=2),
    )


def check(ranks, strategy, scales, script):
    plain, calls, refusals = PlainLoop(strategy, scales=scales), [], []
    for name, *arguments in [*script, ("finish",)]:
        if plain.can(name):
            calls.append((name, *arguments))
            refusals.append(plain.possible_refusal(name))
            getattr(plain, name)(*arguments)
    (seen, refusal), (seen_by_other, refusal_of_other) = ranks.outcomes(strategy, scales, calls)
    assert (seen, refusal) == (seen_by_other, refusal_of_other)
    expected = plain.seen
    if refusal:
        place, text = refusal
        assert refusals[place], text
        assert refusals[place] in text
        expected = expected[: len(seen)]
    assert_close(torch.tensor(seen), torch.tensor(expected), atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("scales", [False, True], ids=["float32", "scaler"])
@pytest.mark.parametrize("strategy", STRATEGIES)
@settings(max_examples=LONG_SEARCH or 5, derandomize=not LONG_SEARCH, suppress_health_check=[HealthCheck.too_slow])
@given(data=st.data())
def test_a_sequence_gives_the_weights_of_a_plain_loop(strategy, scales, ranks, data):
    check(ranks, strategy, scales, data.draw(scripts(scales=scales)))


BACKWARD, OVERFLOW, STEP = ("backward", 0, True, True, ()), ("backward", 1, True, True, (1,)), ("step",)
RARE = {
    "a dropped step that is saved": [BACKWARD, ("state_dict",), ("drop",), BACKWARD, STEP],
    "a meeting after one rank's overflow": [BACKWARD, STEP, OVERFLOW, ("averaged",), STEP],
    "an overflow that grows and is dropped": [OVERFLOW, BACKWARD, ("drop",), BACKWARD, STEP, BACKWARD, STEP],
    "a loaded gradient": [BACKWARD, ("save",), ("load", True), STEP],
}


@pytest.mark.parametrize("name", RARE)
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_rare_sequences(strategy, name, ranks):
    check(ranks, strategy, OVERFLOW in RARE[name], RARE[name])
