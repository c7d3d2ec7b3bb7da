"""Which runs a study keeps, which it trains again, and that recognising them leaves no trace."""

import itertools
import logging
import queue
import random
import threading
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import manyhands as mh
from earlier import as_of_release
from manyhands import lab
from manyhands.optim.schedule import Schedule
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Partition
from manyhands.trainer.recognition import fingerprint
from manyhands.trainer.recognition.verdict import RunVerdict
from verdicts import verdict_on

pytestmark = pytest.mark.slow

X = torch.arange(512.0).view(128, 4).sin()
DATA = X, (X[:, 0] > 0).long()
RUN = mh.Specification(strategy="fedavg", workers=2, rounds=2, batch_size=16)
SETTINGS = {"value": 1}


@pytest.fixture(autouse=True)
def _without_reports(monkeypatch):
    monkeypatch.setattr("manyhands.studies.comparison.write_page", lambda contents, path: path)
    monkeypatch.setitem(SETTINGS, "value", 1)


def task(**parts):
    return mh.Task(**{"model": partial(nn.Linear, 4, 2), "train": DATA, "test": DATA} | parts)


def folders(out, *runs, **options):
    study = mh.compare(runs, **{"task": task(), "out": out, "jobs": 1, "quiet": True} | options)
    return [run.folder for run in study.runs]


def edited(run=RUN, **parts):
    """Return the verdict on a run, after the value in `SETTINGS` has changed."""
    before = lab.prepare(run, task(**parts))
    return verdict_on(before, lambda: SETTINGS.update(value=2) or lab.prepare(run, task(**parts)))


# ---- edits


@dataclass(frozen=True, kw_only=True)
class WarmingUp(FedAvg):
    warm_up_rounds: int = 50

    def update(self, node, mean, clients):
        self.apply(node, mean[0], SETTINGS["value"] if node.round_number >= self.warm_up_rounds else 1)


class Noisy(FedAvg):
    def update(self, node, mean, clients):
        self.apply(node, mean[0] + 0.01 * SETTINGS["value"] * torch.randn_like(mean[0]))


class Sleeping(FedAvg):
    async def update(self, node, mean, clients):
        await node.sleep(SETTINGS["value"])
        self.apply(node, mean[0])


class LateDrop(Schedule):
    def factor(self, progress):
        return 1.0 if progress < 0.9 + 0.01 * SETTINGS["value"] else 0.1


@pytest.mark.parametrize(
    "options",
    [
        {"strategy": WarmingUp(), "rounds": 100},
        {"strategy": Noisy()},
        {"strategy": Noisy(), "cluster": "processes"},
        {"strategy": Sleeping()},
        {"schedule": LateDrop()},
    ],
    ids=lambda options: " ".join(map(str, options.values())),
)
def test_an_edit_of_a_method_is_noticed(options):
    run = replace(RUN, **options)
    assert verdict_on(lab.prepare(run, task()), lambda: lab.prepare(run, task())) == RunVerdict()
    assert edited(run).change == "SETTINGS['value'] changed"


class Remembering(FedAvg):
    def update(self, node, mean, clients):
        velocity = node.kept("velocity", torch.zeros_like(mean[0]))
        self.apply(node, velocity.mul_(0.1 * SETTINGS["value"]).add_(mean[0]))


def test_an_edit_for_round_two_is_noticed_after_a_run_of_one_round_has_grown(tmp_path):
    short, long = (replace(RUN, strategy=Remembering(), rounds=rounds) for rounds in (1, 3))
    first, grown = folders(tmp_path, short), folders(tmp_path, long)
    assert RunFolder(grown[0]).read_run()["grown_from"] == [1]
    assert folders(tmp_path, long) == grown
    SETTINGS["value"] = 2
    assert folders(tmp_path, long) != grown
    assert folders(tmp_path, short) != first


def test_a_late_milestone_of_a_scheduler_is_noticed():
    def scheduler(optimizer):
        return torch.optim.lr_scheduler.MultiStepLR(optimizer, [300 + SETTINGS["value"]])

    verdict = edited(optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1), scheduler=scheduler)
    assert verdict.change == "SETTINGS['value'] changed"


class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.answers = torch.arange(500) % 2
        self.answers[101] = SETTINGS["value"] % 2

    def __len__(self):
        return 500

    def __getitem__(self, row):
        return X[row % 128], self.answers[row]


def test_one_label_of_a_dataset_is_noticed_even_if_it_is_not_read():
    before = lab.prepare(RUN, task(train=Rows()))
    SETTINGS["value"] = 2
    assert verdict_on(before, lambda: lab.prepare(RUN, task(train=Rows()))).change


def test_a_rewritten_trace_of_availability_is_noticed(tmp_path):
    trace = tmp_path / "trace.json"
    trace.write_text('{"0": [[0, 1]], "1": [[0, 1]]}')
    run, found = replace(RUN, strategy=FedAvg(fraction=0.5, cohort=f"available:{trace}")), []
    for end in (100, 100, 200):
        trace.write_text(f'{{"0": [[0, {end}]], "1": [[0, 50]]}}')
        found += folders(tmp_path / "study", run)
    assert found[0] == found[1] != found[2]


# ---- what you state


def test_a_version_trains_again_and_unchanged_does_not(tmp_path, monkeypatch, capsys):
    runs = RUN, replace(RUN, strategy=Sleeping())
    baseline, first = folders(tmp_path, *runs)
    SETTINGS["value"] = 2
    assert folders(tmp_path, *runs, unchanged=True) == [baseline, first]
    assert "the runs of sleeping are kept as unchanged" in capsys.readouterr().err
    assert folders(tmp_path, *runs) == [baseline, first]
    monkeypatch.setattr(Sleeping, "version", 2, raising=False)
    kept, second = folders(tmp_path, *runs)
    assert (kept, second != first) == (baseline, True)
    assert folders(tmp_path, RUN, task=task(version="b")) != [baseline]


def test_an_option_counts_even_if_it_acts_late_but_a_marked_flag_does_not(tmp_path):
    @dataclass(frozen=True, kw_only=True)
    class Late(FedAvg):
        switch: int = 100
        verbose: bool = field(default=False, compare=False)

    first, loud, later = (
        folders(tmp_path, replace(RUN, strategy=strategy)) for strategy in (Late(), Late(verbose=True), Late(switch=9))
    )
    assert first == loud != later


def test_a_subclass_does_not_take_the_runs_of_its_parent(tmp_path):
    class Variant(Sleeping):
        pass

    assert folders(tmp_path, replace(RUN, strategy=Sleeping())) != folders(tmp_path, replace(RUN, strategy=Variant()))


def test_nor_does_another_method_if_its_code_is_declared_unchanged(tmp_path):
    found = [
        folders(tmp_path, replace(RUN, strategy=kind()), unchanged=True) for kind in (Sleeping, Noisy, Remembering)
    ]
    assert len({folder for (folder,) in found}) == 3


def test_objects_with_other_attributes_are_other_runs(tmp_path, capsys):
    class Scaled(FedAvg):
        def __init__(self, scale):
            super().__init__()
            self.scale = scale

        def update(self, node, mean, clients):
            self.apply(node, mean[0], self.scale)

    runs = [replace(RUN, strategy=Scaled(scale)) for scale in (1, 2)]
    study = mh.compare(runs, task=task(), out=tmp_path, jobs=1)
    assert [row.series.label for row in study.contents.rows] == ["scaled", "scaled (2)"]
    assert "runs of scaled differ, but not in their options" in capsys.readouterr().err
    assert folders(tmp_path, runs[1]) == [study.runs[1].folder]


# ---- doubts


def test_code_that_cannot_be_pickled_trains_again_unless_it_is_declared_unchanged(tmp_path, capsys):
    numbers = (number for number in itertools.count(1))

    class Counting(FedAvg):
        def update(self, node, mean, clients):
            self.apply(node, mean[0], 1 / next(numbers))

    runs = RUN, replace(RUN, strategy=Counting())
    baseline, first = folders(tmp_path, *runs)
    kept, second = folders(tmp_path, *runs, quiet=False)
    assert (kept, second != first) == (baseline, True)
    assert "again, because numbers cannot be compared (cannot pickle 'generator' object)" in capsys.readouterr().err
    assert folders(tmp_path, *runs, unchanged=True) == [baseline, second]


def test_another_version_of_python_trains_your_code_again_and_no_built_in_run(tmp_path, monkeypatch, capsys):
    built_in = replace(RUN, task="mnist-mini/logistic", samples=64, test_samples=16)
    runs = built_in, replace(built_in, strategy=Noisy())
    baseline, first = folders(tmp_path, *runs, task=None)
    monkeypatch.setattr(fingerprint, "PYTHON", "cpython 4.0")
    kept, second = folders(tmp_path, *runs, task=None, quiet=False)
    assert (kept, second != first) == (baseline, True)
    assert "cannot be compared under cpython 4.0" in capsys.readouterr().err


def test_unchanged_prefers_the_finished_run_to_one_that_you_have_stopped_for_it(tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    run = replace(RUN, strategy=Noisy())
    first = folders(tmp_path, run)
    SETTINGS["value"] = 2
    with monkeypatch.context() as patch:
        patch.setattr(FedAvg, "apply", interrupt)
        with pytest.raises(KeyboardInterrupt):
            folders(tmp_path, run)
    assert len(list(tmp_path.glob("*/run.json"))) == 2
    assert folders(tmp_path, run, unchanged=True) == first == folders(tmp_path, run)


def test_a_partition_with_its_own_chance_trains_again_unless_it_is_declared_unchanged(tmp_path):
    class Shuffled(Partition):
        def _owners(self, targets, workers, rng):
            return np.random.permutation(len(targets)) % workers

    run = replace(RUN, partition=Shuffled())
    first, second = folders(tmp_path, run), folders(tmp_path, run)
    assert first != second == folders(tmp_path, run, unchanged=True)


def test_a_model_that_loads_its_weights_keeps_each_seed(tmp_path):
    def loading():
        model = nn.Linear(4, 2)
        nn.init.constant_(model.bias, SETTINGS["value"] * float(model.weight.detach().sum()))  # this needs real weights
        return model

    first = folders(tmp_path, RUN, seeds=[0, 1], task=task(model=loading))
    assert folders(tmp_path, RUN, seeds=[1], task=task(model=loading)) == first[1:]
    SETTINGS["value"] = 2
    assert folders(tmp_path, RUN, seeds=[1], task=task(model=loading)) != first[1:]


def test_a_run_without_a_digest_trains_again_unless_it_is_declared_unchanged_once(tmp_path, capsys):
    run = replace(RUN, strategy=Sleeping())
    (replaced,) = folders(tmp_path, run)
    SETTINGS["value"] = 2
    (shown,) = folders(tmp_path, run)
    for folder in (shown, replaced):
        as_of_release(folder, "0.6.0")
    record = (shown / "run.json").read_bytes()
    for unchanged in (True, False):
        assert folders(tmp_path, run, unchanged=unchanged) == [shown]
        assert capsys.readouterr().err.count("stored no digest") == unchanged
    assert (shown / "run.json").read_bytes() == record
    SETTINGS["value"] = 3
    assert folders(tmp_path, run)[0] not in (shown, replaced)


# ---- cost and traces


def test_a_trial_that_has_diverged_is_not_repeated(tmp_path):
    def squares(outputs, targets):
        return (outputs[:, 0] - targets).square().mean()

    def trials():
        run = replace(RUN, rounds=6)
        study = mh.compare([run], task=task(loss=squares), out=tmp_path, jobs=1, tune={"lr": [0.1, 10, 1e30]})
        assert [trial.get("outcome") for trial in study.trials] == [None, "diverged", "diverged"]
        return {file: file.stat().st_mtime_ns for file in tmp_path.glob("tuning/*/run.json")}

    assert trials() == trials()


def loader_with_a_generator():
    samples = torch.utils.data.TensorDataset(torch.linspace(0.5, 1.5, 64))
    loader = torch.utils.data.DataLoader(samples, 4, shuffle=True, generator=torch.Generator().manual_seed(0))
    return lambda: float(next(iter(loader))[0].mean())


def counter():
    calls = 0

    def draw():
        nonlocal calls
        calls += 1
        return 1 / calls

    return draw


def filled_queue():
    waiting = queue.Queue()
    for number in range(1, 99):
        waiting.put(1 / number)
    return waiting.get


def open_file():
    Path("rates.txt").write_text("".join(f"{1 / number}\n" for number in range(1, 99)))
    file = open("rates.txt")  # noqa: SIM115
    return lambda: float(file.readline())


def counter_in_a_file():
    Path("count.txt").write_text("")
    return lambda: 1 / Path("count.txt").write_text(Path("count.txt").read_text() + "x")


def far_entry():
    clients = {number: {"seen": []} for number in range(300)}
    return lambda: clients[len(clients) - 50]["seen"].append(1) or 1 / len(clients[len(clients) - 50]["seen"])


def server_optimizer():
    rate = nn.Parameter(torch.ones(()))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(torch.optim.Adam([rate], 0.1), 0.9)

    def step():
        rate.grad = rate.detach().square()
        scheduler.optimizer.step()
        scheduler.step()
        return rate.item()

    return step


def generators():
    of_numpy, of_python = np.random.default_rng(0), random.Random(0)
    return lambda: of_numpy.random() + of_python.random()


def outlets():
    lock, log, file = threading.Lock(), logging.getLogger("mine"), open("log.txt", "a")  # noqa: SIM115

    def draw():
        with lock:
            log.info("round")
            print("round", file=file, flush=True)
        return 1.0

    return draw


def growing_table():
    table = pytest.importorskip("pandas").DataFrame(columns=["seen"])

    def draw():
        table.loc[len(table)] = 1
        return 1 / len(table)

    return draw


def frozen_distribution():
    distribution = pytest.importorskip("scipy.stats").uniform(0.5)
    distribution.random_state = np.random.default_rng(0)
    return distribution.rvs


HABITS = [
    *(loader_with_a_generator, counter, filled_queue, open_file, counter_in_a_file, far_entry, server_optimizer),
    *(generators, outlets, growing_table, frozen_distribution),
]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # for the open files
@pytest.mark.parametrize("habit", HABITS)
def test_a_method_starts_with_fresh_objects_and_is_not_called_again(habit, tmp_path, monkeypatch):
    def method(draw):
        class Drawing(FedAvg):
            def update(self, node, mean, clients):
                node.log(factor=(factor := draw()))
                self.apply(node, mean[0], factor)
                torch.save(node.weights, "server.pt")

        return replace(RUN, strategy=Drawing())

    monkeypatch.chdir(tmp_path)
    fresh = habit()
    expected = [fresh() for _ in range(5)]
    draw = habit()
    first = folders("study", method(draw), seeds=[0, 1])
    histories = [mh.RunView.read(folder).history for folder in first]
    seen = [row["logged"]["factor"] for history in histories for row in history if row.get("logged")]
    assert seen == pytest.approx(expected[:4], rel=1e-5)

    files = {file: file.read_bytes() for file in tmp_path.iterdir() if file.is_file()}
    assert folders("study", method(draw), seeds=[0, 1]) == first, "a repeated cell"
    assert files == {file: file.read_bytes() for file in files}
    assert draw() == expected[4]
    assert folders("study", method(habit()), seeds=[0, 1]) == first, "a new start"


def test_an_edit_to_the_state_that_training_leaves_is_noticed_after_a_restart(tmp_path, monkeypatch):
    class Switching(FedAvg):
        def update(self, node, mean, clients):
            self.apply(node, mean[0], SETTINGS["value"])
            SETTINGS["value"] = 2

    run = replace(RUN, strategy=Switching())
    first = folders(tmp_path, run)
    assert folders(tmp_path, run) == first
    monkeypatch.setattr("manyhands.trainer.recognition.snapshot._earlier", {})
    assert folders(tmp_path, run) != first


def test_the_trials_of_a_tuning_are_kept_although_they_change_what_the_code_holds(tmp_path):
    def trained(draw):
        class Drawing(FedAvg):
            def update(self, node, mean, clients):
                self.apply(node, mean[0], draw())

        folders(tmp_path, replace(RUN, strategy=Drawing()), tune={"lr": [0.1, 0.3]})
        return len(list(tmp_path.rglob("run.json")))

    draw = counter()
    assert [trained(draw), trained(draw), trained(counter())] == [3, 3, 3]


def test_other_sampling_is_a_change():
    rows = torch.utils.data.TensorDataset(torch.zeros(20, 4), torch.arange(20) % 2)
    tasks = [
        mh.Task(model=nn.Linear(4, 2), train=torch.utils.data.DataLoader(rows, 8, drop_last=drops), test=rows)
        for drops in (False, True)
    ]
    before, now = (lab.prepare(mh.Specification(strategy="fedavg", workers=2, batch_size=8), task) for task in tasks)
    assert verdict_on(before, lambda: now).change == "the DataLoader changed"
