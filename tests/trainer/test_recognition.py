"""What a rehearsal notices, what it keeps in doubt, and that it leaves no trace."""

import itertools
import logging
import random
import time
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import manyhands as mh
from manyhands import lab
from manyhands.optim.schedule import Schedule
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Partition
from manyhands.trainer.recognition import data, fingerprint, miniature, rehearsal
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.recognition.verdict import RunVerdict
from manyhands.utils.system.time_limit import TimeLimitError
from verdicts import verdict_on

pytestmark = pytest.mark.slow

X = torch.arange(512.0).view(128, 4).sin()
DATA = X, (X[:, 0] > 0).long()
RUN = mh.Specification(strategy="fedavg", workers=2, rounds=2, batch_size=16)
GENTLE_WEIGHTS = "the trained weights at a tiny learning rate"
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


class Trimming(FedAvg):
    def combine(self, node, replies, samples):
        trimmed = int(0.1 * SETTINGS["value"] * len(replies))  # nothing, for fewer than five
        return super().combine(node, replies[trimmed:], samples[trimmed:])


class Demanding(FedAvg):
    def update(self, node, mean, clients):
        assert len(clients) >= 20
        self.apply(node, mean[0], SETTINGS["value"])


class Waiting(FedAvg):
    def update(self, node, mean, clients):
        if len(clients) >= 20:
            self.apply(node, mean[0], SETTINGS["value"])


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


class DropInLateRound(Schedule):
    def factor_in(self, total, progress):
        return 1.0 if progress * total < 90 + SETTINGS["value"] else 0.1


@pytest.mark.parametrize(
    "options",
    [
        {"strategy": Trimming(), "workers": 40},
        {"strategy": Demanding(), "workers": 40},
        {"strategy": Waiting(), "workers": 40},
        {"strategy": WarmingUp(), "rounds": 100},
        {"strategy": Noisy()},
        {"strategy": Noisy(), "cluster": "processes"},
        {"strategy": Sleeping()},
        {"schedule": LateDrop()},
        {"schedule": DropInLateRound()},
    ],
    ids=lambda options: " ".join(map(str, options.values())),
)
def test_an_edit_of_a_method_is_noticed(options):
    run = replace(RUN, **options)
    assert verdict_on(lab.prepare(run, task()), lambda: lab.prepare(run, task())) == RunVerdict()
    assert "its code changed" in edited(run).change


def test_so_is_one_whose_miniature_diverges():
    def steep(outputs, targets):
        return (outputs[:, 0] - targets).pow(8).mean()

    run = replace(RUN, strategy=Noisy(), lr=3)
    assert Fingerprint(lab.prepare(run, task(loss=steep))).rehearsal["exact"].keys() >= {GENTLE_WEIGHTS}
    assert "its code changed" in edited(run, loss=steep).change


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
    assert folders(tmp_path, short) == first


def test_a_late_milestone_of_a_scheduler_is_noticed():
    def scheduler(optimizer):
        return torch.optim.lr_scheduler.MultiStepLR(optimizer, [300 + SETTINGS["value"]])

    verdict = edited(optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1), scheduler=scheduler)
    assert verdict.change.endswith("the schedule")


class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.answers = torch.arange(500) % 2
        self.answers[101] = SETTINGS["value"] % 2

    def __len__(self):
        return 500

    def __getitem__(self, row):
        return X[row % 128], self.answers[row]


@pytest.mark.parametrize("seconds", [1e9, 0])
def test_one_label_of_a_dataset_is_noticed_even_if_it_is_not_read(seconds, monkeypatch):
    monkeypatch.setattr(data, "READING_SECONDS", seconds)
    before = lab.prepare(RUN, task(train=Rows()))
    SETTINGS["value"] = 2
    assert verdict_on(before, lambda: lab.prepare(RUN, task(train=Rows()))).change == "the data changed"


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


def test_an_option_counts_even_if_it_acts_late_but_a_logging_flag_does_not(tmp_path):
    @dataclass(frozen=True, kw_only=True)
    class Late(FedAvg):
        switch: int = 100
        verbose: bool = False

    first, loud, later = (
        folders(tmp_path, replace(RUN, strategy=strategy)) for strategy in (Late(), Late(verbose=True), Late(switch=9))
    )
    assert first == loud != later


def test_a_subclass_does_not_take_the_runs_of_its_parent(tmp_path):
    class Variant(Sleeping):
        pass

    assert folders(tmp_path, replace(RUN, strategy=Sleeping())) != folders(tmp_path, replace(RUN, strategy=Variant()))


def test_nor_does_another_method_if_a_rehearsal_cannot_tell_or_is_overruled(tmp_path):
    found = [folders(tmp_path, replace(RUN, strategy=kind()), unchanged=True) for kind in (Sleeping, Noisy, Broken)]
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


class Unseeded(FedAvg):
    def update(self, node, mean, clients):
        self.apply(node, mean[0], np.random.default_rng().random())


class Broken(FedAvg):
    def update(self, node, mean, clients):
        assert node.samples_of(0) == 64
        self.apply(node, mean[0])


class Endless(FedAvg):
    def update(self, node, mean, clients):
        while node.samples_of(0) < 64:
            pass


class OutOfTime(FedAvg):
    def update(self, node, mean, clients):
        if node.samples_of(0) < 64:
            raise TimeLimitError


class Asleep(Endless):
    def update(self, node, mean, clients):
        while node.samples_of(0) < 64:
            time.sleep(1)


@pytest.mark.parametrize(
    ("strategy", "reason"),
    [
        (Unseeded(), "another result in each rehearsal"),
        (Broken(), "AssertionError"),
        (Endless(), "takes more than"),
        (Asleep(), "takes more than"),
    ],
)
def test_a_doubt_keeps_the_run_and_says_so(strategy, reason, tmp_path, monkeypatch, capsys):
    if isinstance(strategy, Endless):
        monkeypatch.setattr(rehearsal, "MOST_SECONDS", 0.2)
    run = replace(RUN, strategy=strategy)
    assert folders(tmp_path, run) == folders(tmp_path, run)
    assert reason in capsys.readouterr().err


def test_a_rehearsal_does_not_swallow_the_error_of_an_outer_limit(tmp_path):
    with pytest.raises(TimeLimitError):
        folders(tmp_path, replace(RUN, strategy=OutOfTime()))


def test_a_doubt_and_a_new_name_of_the_task_do_not_refuse_a_stopped_run(tmp_path):
    def interrupt(row):
        if row["completed"] == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        mh.train(replace(RUN, strategy=Unseeded(), rounds=3), task=task(), out=tmp_path, observer=interrupt)
    mh.resume(tmp_path, task=task(name="paper"), quiet=True)
    assert RunFolder(tmp_path).is_finished()


def test_a_model_that_is_too_large_keeps_its_runs_if_only_the_task_is_renamed(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(miniature, "MOST_WEIGHTS", 1)
    first = folders(tmp_path, RUN)
    assert folders(tmp_path, RUN, task=task(name="paper")) == first
    assert "the model is too large" in capsys.readouterr().err
    smoothed = task(name="smoothed", loss=nn.CrossEntropyLoss(label_smoothing=0.1))
    assert folders(tmp_path, RUN, task=smoothed) != first


def test_a_partition_with_its_own_chance_hides_no_edit(tmp_path, capsys):
    class Shuffled(Partition):
        def _owners(self, targets, workers, rng):
            return np.random.permutation(len(targets)) % workers

    run = replace(RUN, strategy=Noisy(), partition=Shuffled())
    first = folders(tmp_path, run)
    assert folders(tmp_path, run) == first
    assert "the partition divides the data differently each time" in capsys.readouterr().err
    SETTINGS["value"] = 2
    assert folders(tmp_path, run) != first


def test_a_model_that_loads_its_weights_keeps_each_seed(tmp_path):
    def loading():
        model = nn.Linear(4, 2)
        nn.init.constant_(model.bias, SETTINGS["value"] * float(model.weight.detach().sum()))  # this needs real weights
        return model

    first = folders(tmp_path, RUN, seeds=[0, 1], task=task(model=loading))
    assert folders(tmp_path, RUN, seeds=[1], task=task(model=loading)) == first[1:]
    SETTINGS["value"] = 2
    assert folders(tmp_path, RUN, seeds=[1], task=task(model=loading)) != first[1:]


def test_what_is_logged_trains_nothing_again(tmp_path, capsys):
    class Logging(FedAvg):
        def update(self, node, mean, clients):
            self.apply(node, mean[0])
            node.log(wall=time.perf_counter() % 100, drift=SETTINGS["value"] * mean[0].norm())

    run = replace(RUN, strategy=Logging())
    first = folders(tmp_path, run)
    assert (folders(tmp_path, run), capsys.readouterr().err) == (first, "")
    SETTINGS["value"] = 2
    assert folders(tmp_path, run) == first
    assert "'drift' was not logged as today's code logs it" in capsys.readouterr().err


def as_of_an_earlier_release(folder):
    stored = RunFolder(folder).read_run()["source"]
    kept = {key: stored[key] for key in ("manyhands", "revisions", "data", "model", "own")}
    RunFolder(folder).update_run(source=kept | {"files": {"mine.py": folder.name[-8:]}})


def test_an_earlier_release_is_doubted_once_and_its_replaced_code_never_returns(tmp_path, capsys):
    run = replace(RUN, strategy=Sleeping())
    (replaced,) = folders(tmp_path, run)
    SETTINGS["value"] = 2
    (shown,) = folders(tmp_path, run)
    for folder in (shown, replaced):
        as_of_an_earlier_release(folder)
    record = (shown / "run.json").read_bytes()
    for warnings in (1, 0):
        assert folders(tmp_path, run) == [shown]
        assert capsys.readouterr().err.count("cannot be compared in full") == warnings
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


def test_a_series_is_rehearsed_once_and_a_built_in_one_never(tmp_path, monkeypatch):
    rates, observe = [], rehearsal._observe
    monkeypatch.setattr(rehearsal, "_observe", lambda *given: rates.append(given[2]) or observe(*given))
    for expected in ([1, rehearsal.GENTLE], [1]):
        folders(tmp_path / "own", RUN, seeds=[0, 1, 2])
        assert rates == expected
        rates.clear()
    mh.train(replace(RUN, task="mnist-mini/logistic", samples=64, test_samples=16), out=tmp_path / "run", quiet=True)
    assert not rates


SEEN, GENERATOR, CALLS = [], np.random.default_rng(0), 0


class Stateful(FedAvg):
    memory = {}  # noqa: RUF012
    total = torch.zeros(())

    def local_loss(self, model, batch, local):
        global CALLS
        CALLS += 1
        return F.cross_entropy(model(batch[0]), batch[1]) * (1 + CALLS / 100)

    def update(self, node, mean, clients):
        print("round")
        logging.getLogger("mine").warning("round")
        SEEN.append(len(clients))
        self.memory["last"] = mean[0] + self.memory.get("last", 0)
        self.total.add_(GENERATOR.random() + random.random() + np.random.rand())
        self.apply(node, self.memory["last"] + 0.01 * torch.randn(()), float(self.total))


def test_a_rehearsal_leaves_no_trace(tmp_path, monkeypatch, capsys, caplog):
    def outcome(out):
        global CALLS, GENERATOR
        torch.manual_seed(0), np.random.seed(0), random.seed(0)
        CALLS, GENERATOR, rows = 0, np.random.default_rng(0), []
        SEEN.clear(), Stateful.memory.clear(), Stateful.total.zero_(), caplog.clear()
        run = mh.train(replace(RUN, strategy=Stateful()), task=task(), out=out, observer=rows.append)
        draws = float(torch.rand(1)), np.random.rand(), random.random(), GENERATOR.random()
        told = capsys.readouterr().out, len(caplog.records)
        return (run / "model.safetensors").read_bytes(), draws, len(rows), SEEN.copy(), CALLS, told

    monkeypatch.chdir(tmp_path)
    rehearsed = outcome("rehearsed")
    assert "size" in RunFolder(tmp_path / "rehearsed").read_run()["source"]["rehearsal"]
    assert [path.name for path in tmp_path.iterdir()] == ["rehearsed"]
    monkeypatch.setattr(fingerprint, "has_own_code", lambda _: False)
    assert outcome("plain") == rehearsed


@pytest.mark.parametrize("make", [itertools.count, lambda: (n for n in range(99)), lambda: itertools.cycle(range(99))])
def test_code_with_an_iterator_gets_its_first_items_and_keeps_its_runs(tmp_path, make):
    numbers, taken = make(), []

    class Counting(FedAvg):
        def update(self, node, mean, clients):
            taken.append(next(numbers))
            self.apply(node, mean[0], 1.0)

    run = replace(RUN, strategy=Counting())
    assert folders(tmp_path, run) == folders(tmp_path, run)
    assert taken == [0, 1]


def test_a_rehearsal_does_not_advance_an_optimizer_or_a_scheduler_of_the_server():
    def server_step():
        rate = nn.Parameter(torch.ones(()))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(torch.optim.Adam([rate], 0.1), 0.9)

        def step():
            rate.grad = rate.detach().square()
            scheduler.optimizer.step()
            scheduler.step()
            return rate.item(), scheduler.last_epoch

        step()
        return step

    rehearsed, untouched = server_step(), server_step()

    class Stepping(FedAvg):
        def update(self, node, mean, clients):
            self.apply(node, mean[0], rehearsed()[0])

    assert "size" in Fingerprint(lab.prepare(replace(RUN, strategy=Stepping()), task())).rehearsal
    assert rehearsed() == untouched()
