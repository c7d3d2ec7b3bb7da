"""When workers crash and return, for strategies that count in steps, epochs and rounds."""

import pytest

from manyhands.learner.mesh import Mesh
from manyhands.nodes.faults import FAULTS
from manyhands.strategies import parse_strategy
from manyhands.trainer.membership import Membership, as_happened
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

STEPS = 10


def members(strategy: str, *crashes: str, workers: int = 4) -> Membership:
    faults = tuple(map(FAULTS.parse, crashes))
    specification = Specification(strategy=parse_strategy(strategy), workers=workers, faults=faults)
    return Membership.of(specification, STEPS, [100] * workers, Mesh().of(workers), {})


def test_moments_become_steps() -> None:
    gossip = members("gossip", "crash:1@epoch:2,rejoin@step:25", "crash:2@step:22")
    assert gossip.next_change(0, 0) == 20
    assert gossip.next_change(20, 0) == 0  # it is due
    assert [gossip.away_at(done, 0) for done in (0, 20, 22, 25)] == [(), (1,), (1, 2), (2,)]


def test_rounds_can_be_shorter_than_epochs() -> None:
    """With half of the clients in each round, an epoch takes two."""
    fedavg = members("fedavg:fraction=0.5", "crash:1@epoch:2,rejoin@round:5")
    assert fedavg.next_change(0, 0) == 40
    fedavg.away = (1,)
    assert fedavg.next_change(40, 0) == 50


def test_the_clock_decides_about_times() -> None:
    found = members("all-reduce", "crash:3@time:2s,rejoin@time:3s")
    assert found.next_change(0, 0) == float("inf")
    assert [found.away_at(10, round(seconds * 1e9)) for seconds in (1.9, 2, 3)] == [(), (3,), ()]
    assert found.changed(10, 2 * 10**9)
    assert not found.changed(0, 2 * 10**9)


@pytest.mark.parametrize(
    ("strategy", "crash", "problem"),
    [
        ("gossip", "crash:1@round:2", "gossip has no rounds: use epoch or step"),
        ("pipeline", "crash:1@epoch:2", "cannot go on without worker 1: say when it returns, e.g. rejoin@epoch:5"),
        ("data-parallel", "crash:0@epoch:2", "cannot go on without worker 0"),
        ("all-reduce", "crash:0+1+2+3@epoch:2", "at least one worker must stay"),
        ("gossip", "crash:1@epoch:10", "the training ends before that"),
        ("gossip", "crash:1@epoch:2,rejoin@step:5", "the workers would return at once"),
        ("all-reduce:combine=adasum", "crash:1@epoch:2", "must be a power of two, not 3"),
    ],
)
def test_a_training_that_could_not_go_on_is_refused(strategy: str, crash: str, problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        members(strategy, crash).check()


def test_workers_can_crash_one_after_another() -> None:
    members("gossip", "crash:0@epoch:1,rejoin@epoch:2", "crash:1@epoch:2,rejoin@epoch:3", workers=2).check()


def test_only_the_root_of_data_parallel_is_waited_for() -> None:
    found = members("data-parallel", "crash:2@epoch:1", "crash:0@epoch:2,rejoin@epoch:3")
    found.check()
    assert [found.must_wait(done, 0) for done in (10, 20)] == [False, True]


def test_a_repeated_run_has_the_crashes_that_happened() -> None:
    changes = [
        {"step": 10, "crashed": [1, 2], "away": [1, 2]},
        {"step": 20, "crashed": [], "away": [2]},
        {"step": 30, "crashed": [0], "away": [2], "waited": 1.5},
    ]
    written = [str(crash) for crash in as_happened(changes, STEPS, "epoch")]
    assert written == ["crash:1@step:10,rejoin@step:20", "crash:2@step:10", "crash:0@step:30,rejoin@step:31"]
    assert str(as_happened(changes, STEPS, "round")[0]) == "crash:1@round:1,rejoin@round:2"
