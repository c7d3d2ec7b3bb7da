"""What scripts for DDP often do: they miscount their steps, and evaluate, save and resume in their own way."""

import copy
import gc
import io
import pickle
from dataclasses import dataclass
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from hosts import LivingHosts, on_hosts, own_rank
from manyhands import Strategy, distribute
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.distribute.watchers import watcher
from manyhands.strategies.auto import StrategyChoice
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as hosts:
        yield hosts


def build():
    gc.freeze()  # each run searches the heap for a DDP, and need not visit all of torch
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 1))
    return model, torch.optim.AdamW(model.parameters(), 0.01)


def inputs(step):
    return torch.randn(4, 16, generator=torch.Generator().manual_seed(2 * step + own_rank()))


def take_step(run, optimizer, step):
    optimizer.zero_grad()
    run.model(inputs(step)).square().mean().backward()
    nn.utils.clip_grad_norm_(run.model.parameters(), 0.5)
    optimizer.step()


def catch_warnings():
    warnings = []
    patch.object(watcher, "notify", warnings.append).start()
    return warnings


# ---- more steps than planned


@dataclass(frozen=True, kw_only=True)
class ByEpochs(Strategy):
    """Averages after each epoch."""

    async def worker(self, node):
        async for _ in node.epochs():
            for _ in range(node.plan.steps_per_epoch):
                await node.learn(node.next_batch())
            node.weights = await node.all_reduce(node.weights)


def train_for(strategy, steps, length, *, saves_at=None, trains_in_eval_mode=False):
    """The final weights, and the warnings about the length. It resumes if there is a checkpoint."""
    (model, optimizer), warnings = build(), catch_warnings()
    model.train(not trains_in_eval_mode)
    with distribute(model, optimizer, ByEpochs() if strategy == "by epochs" else strategy, **length) as run:
        for step in range(run.load("saved"), steps):
            take_step(run, optimizer, step)
            if step + 1 == saves_at:
                run.save("saved")
    return model.state_dict(), [warning for warning in warnings if "planned" in warning]


def train_too_long(strategy, planned, right):
    """For ten steps: with the right length, with too short a one, and with that from a checkpoint beyond it."""
    whole = train_for(strategy, 10, right)
    in_eval_mode = train_for(strategy, 10, planned, trains_in_eval_mode=True)
    return whole, in_eval_mode, train_for(strategy, 10, planned, saves_at=6), train_for(strategy, 10, planned)


BY_STEPS = {"steps": 4}, {"steps": 10}
BY_EPOCHS = {"epochs": 2, "steps_per_epoch": 2}, {"epochs": 5, "steps_per_epoch": 2}


@pytest.mark.parametrize(
    ("strategy", "lengths"),
    [
        ("all-reduce", BY_STEPS),
        ("all-reduce:compression=top-k:0.1", BY_STEPS),
        ("gossip", BY_STEPS),
        ("diloco:period=2,compression=int8", BY_STEPS),
        ("local-sgd", BY_EPOCHS),
        ("streaming-diloco:period=4,fragments=1,overlap=0", BY_STEPS),
        ("by epochs", BY_EPOCHS),
    ],
)
def test_steps_beyond_the_plan_are_ordinary_steps(strategy, lengths, hosts, tmp_path):
    first, second = hosts.call(tmp_path, train_too_long, strategy, *lengths)
    (expected, no_warnings), (_, (warning,)), *_ = first
    for weights, _ in (*first, *second):
        assert_close(weights, expected, atol=0, rtol=0)
    assert not no_warnings
    assert "beyond its 4 planned steps: correct `" in warning


def train_beyond_the_switch():
    """The two schedules are the same: two steps of all-reduce, and then local SGD."""
    planned = train_for("post-local-sgd:period=2,switch=0.5", 10, {"steps": 4})
    return planned[0], train_for("post-local-sgd:period=2,switch=0.2", 10, {"steps": 10})[0]


def test_a_strategy_that_needs_the_length_keeps_its_schedule(hosts, tmp_path):
    for weights, expected in hosts.call(tmp_path, train_beyond_the_switch):
        assert_close(weights, expected, atol=0, rtol=0)


# ---- one worker's weights


def evaluate(model):
    with torch.no_grad():
        model.eval()(inputs(0))
    model.train()


def in_averaged(run, model):
    with run.averaged():
        evaluate(model)
        return model.state_dict(), torch.export.export(copy.deepcopy(model), (inputs(0),))


def write(content):
    torch.save(content, file := io.BytesIO())
    return io.BytesIO(file.getvalue())


def writes_in_averaged(run, model):
    with run.averaged():
        write(model.state_dict())


def loads_and_evaluates(run, model):
    model.load_state_dict(build()[0].state_dict())
    evaluate(model)


def saves_and_loads(run, model):
    run.save("saved", {"model": model})
    run.load("saved", {"model": model})


HABITS = {
    "evaluates": lambda run, model: evaluate(model),
    "evaluates through the run": lambda run, model: evaluate(run.model),
    "saves": lambda run, model: model.state_dict(),
    "saves a part": lambda run, model: model[:1].state_dict(),
    "saves a copy": lambda run, model: write(copy.deepcopy(model.state_dict())),
    "saves after the block": lambda run, model: (in_averaged(run, model), model.state_dict()),
    "averages": in_averaged,
    "saves with the run": saves_and_loads,
    "saves in one file": lambda run, model: (write(model.state_dict()), write(run.state_dict()), write(model)),
    "writes beside run.save": lambda run, model: (write(model.state_dict()), run.save("beside")),
    "writes in the block": writes_in_averaged,
    "evaluates a copy": lambda run, model: evaluate(copy.deepcopy(model)),
    "loads": loads_and_evaluates,
    "makes targets": lambda run, model: torch.no_grad()(model)(inputs(0)),
}


def train_with(habit, strategy, interval):
    (model, optimizer), warnings = build(), catch_warnings()
    with distribute(model, optimizer, strategy) as run:
        for step in range(7):
            if step % interval == 0:
                HABITS[habit](run, model)
            take_step(run, optimizer, step)
    return warnings


@pytest.mark.parametrize(
    ("habit", "strategy", "interval", "action"),
    [
        ("evaluates", "local-sgd:period=3", 2, "evaluates"),
        ("evaluates through the run", "streaming-sgd", 2, "evaluates"),
        ("saves", "local-sgd:period=3", 2, "saves"),
        ("saves a part", "eager-diloco:period=3", 3, "saves"),
        ("saves a copy", "local-sgd:period=3", 2, "saves"),
        ("saves after the block", "local-sgd:period=3", 4, "saves"),
        ("evaluates", "local-sgd:period=3", 3, None),
        ("saves", "all-reduce", 2, None),
        *((habit, "local-sgd:period=3", 4, None) for habit in list(HABITS)[6:]),
    ],
)
def test_one_warning_if_a_script_uses_the_weights_of_one_worker(habit, strategy, interval, action, hosts, tmp_path):
    first, second = hosts.call(tmp_path, train_with, habit, strategy, interval)
    assert not second
    assert len(first) == bool(action), first
    if action:
        assert first[0].startswith(f"the script {action} one worker's weights")
        assert "`with run.averaged():`" in first[0]
        assert "run.save()" in first[0]


def write_at_rank_0(is_whole):
    """Return the step that rank 0 reaches, and its error."""
    model, optimizer = build()
    try:
        with distribute(model, optimizer, "local-sgd:period=9") as run:
            for step in range(4):
                if step == 2 and run.rank == 0:
                    file = write(model if is_whole else {"model": model.state_dict()})
                    loaded = torch.load(file, weights_only=not is_whole)
                    assert_close(loaded.state_dict() if is_whole else loaded["model"], model.state_dict())
                take_step(run, optimizer, step)
    except (UserError, RunError) as error:
        return step, str(error)
    return None


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_script_that_writes_the_weights_of_one_worker_is_stopped(is_whole, tmp_path):
    step, error = on_hosts(tmp_path, write_at_rank_0, is_whole)[0].result
    assert step == 2
    assert "saves one worker's weights" in error
    assert "--skip-checks" in error


def pickle_at_the_end():
    (model, optimizer), warnings = build(), catch_warnings()
    with distribute(model, optimizer, "local-sgd:period=3") as run:
        take_step(run, optimizer, 0)
        pickled, expected = pickle.dumps(model), model(inputs(0)).detach()
    return pickled, inputs(0), expected, warnings


def test_a_model_that_is_pickled_during_the_run_loads_without_manyhands(hosts, tmp_path):
    (pickled, x, expected, (warning,)), _ = hosts.call(tmp_path, pickle_at_the_end)
    assert b"manyhands" not in pickled
    assert pickle.loads(pickled).eval()(x).equal(expected)
    assert "saves" in warning


# ---- a script's own snapshots


def resume_from(snapshots, *, gives_remaining_steps=False, goes_to_end=False):
    """Each rank has a snapshot after so many of ten steps. Returns all that the run says."""
    (model, optimizer), warnings, done = build(), catch_warnings(), snapshots[own_rank()]
    for step in range(done):
        model(inputs(step)).sum().backward()
        optimizer.step()
    try:
        with distribute(model, optimizer, "local-sgd:period=8", steps=10 - done * gives_remaining_steps) as run:
            for step in range(10 - done if goes_to_end else 3):
                take_step(run, optimizer, step)
    except (UserError, RunError) as error:
        warnings.append(str(error))
    return warnings


def resume_in_several_ways():
    told = resume_from((7, 7)), resume_from((7, 3)), resume_from((7, 3), gives_remaining_steps=True)
    return *told, resume_from((3, 7), goes_to_end=True)


def test_whatever_goes_wrong_with_a_scripts_own_snapshots_names_the_remedy(tmp_path):
    first, second = on_hosts(tmp_path, resume_in_several_ways)
    ((at_end,), (at_start, *_), (refusal,), _), (*_, (error,)) = first.result, second.result
    assert "finished after 3 of its 10 steps" in at_end
    assert "the optimizer of rank 1 has taken 3 steps, and that of rank 0 7" in at_start
    assert "rank 0 has steps=3, but rank 1 has steps=7" in refusal
    assert "must take the same number of steps" in error
    for message in (at_end, at_start, refusal, error):
        assert message.endswith("save with run.save() and resume with run.load()")


# ---- advice about the traffic


def average_after(steps, strategy):
    (model, optimizer), warnings = build(), catch_warnings()
    with distribute(model, optimizer, strategy) as run:
        for step in range(1, max(steps) + 1):
            take_step(run, optimizer, step)
            if step in steps:
                with run.averaged():
                    pass
    return [warning for warning in warnings if "traffic" in warning]


@pytest.mark.parametrize(
    ("steps", "remedy"),
    [
        ((10, 20), "use period=10, or evaluate"),
        ((18, 22), "evaluate"),  # period=2 would send more
        ((8, 16, 20, 30), "evaluate"),  # with period=10, the first two would not be free
    ],
)
def test_another_period_is_advised_only_if_it_sends_less(steps, remedy, hosts, tmp_path):
    (warning,), _ = hosts.call(tmp_path, average_after, steps, "local-sgd:period=8")
    assert f"of the traffic: {remedy}" in warning


def average_under_auto():
    choice = StrategyChoice(strategy="local-sgd:period=10", reason="the test says so", seconds_per_step=1, worth=1)
    patch.object(choosing, "measure_link", lambda *_: WorkersLink(500, 0, 1)).start()
    patch.object(choosing, "choose", lambda _: choice).start()
    return average_after((21, 28), "auto")


def test_under_auto_the_advice_names_the_intervals(hosts, tmp_path):
    (warning,), _ = hosts.call(tmp_path, average_under_auto)
    assert "`intervals=`" in warning
    assert "period=" not in warning


# ---- unequal workers


def own_and_averaged_states():
    """The second worker has three times the weight. The training ends before the first exchange."""
    model = nn.Sequential(nn.BatchNorm1d(16), build()[0])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with distribute(model, optimizer, "local-sgd:period=4", weight=1 + 2 * own_rank()) as run:
        take_step(run, optimizer, 0)
        own = copy.deepcopy(model.state_dict())
        with run.averaged():
            averaged = copy.deepcopy(model.state_dict())
    return own, averaged, model.state_dict()


def test_parameters_and_statistics_count_by_the_weight_of_their_worker(hosts, tmp_path):
    (first, *means), (second, *other_means) = hosts.call(tmp_path, own_and_averaged_states)
    expected = {name: ((first[name] + 3 * second[name]) / 4).to(first[name]) for name in first}
    assert_close([*means, *other_means], [expected] * 4)
