"""Grids of runs, and studies that run, fail and resume."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import forked
from earlier import as_of_release
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.strategies import (
    STRATEGIES,
    AllReduce,
    DataParallel,
    FedAsync,
    FedAvg,
    Gossip,
    LocalSGD,
    ParameterServer,
    Scaffold,
    Single,
)
from manyhands.strategies.parameter_server import Async
from manyhands.strategies.topology import TOPOLOGIES, Complete
from manyhands.studies.grid import (
    FIRST,
    RATES,
    Grid,
    StudyPlan,
    about_known_rates,
    all_strategies,
    default_strategies,
    factors,
    label,
    resolve_stragglers,
    resolve_strategies,
    with_known_rates,
    with_searched_adamw,
)
from manyhands.studies.left_out import other_options
from manyhands.studies.study import StudyTasks, run_study
from manyhands.tasks.partition import Dirichlet, Iid
from manyhands.tasks.task import Samples, Task
from manyhands.trainer.callback import Observer
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError
from waiting import until

BASE = Specification(epochs=2)


def test_where_one_worker_holds_all_data_nothing_is_skewed() -> None:
    skews = (Iid(), Dirichlet(0.1))
    grid = Grid(base=BASE, strategies=(DataParallel(), Gossip()), partitions=skews)
    partitions = [(run.strategy.name, str(run.partition)) for run in grid.specifications()]
    assert partitions == [
        ("single", "iid"), ("data-parallel", "iid"), ("gossip", "iid"), ("gossip", "dirichlet:0.1"),
    ]  # fmt: skip


def test_by_default_all_strategies_have_the_same_workers_and_data() -> None:
    runs = Grid(base=FIRST, strategies=default_strategies()).specifications()
    single, *others = runs
    assert (single.strategy.name, single.size) == ("single", 1)
    assert [run.strategy for run in others] == list(default_strategies())
    assert {(run.size, run.partition, run.cluster, run.until) for run in others} == {(8, Iid(), Simulated(), 0.95)}


@pytest.mark.parametrize(
    ("workers", "origin"), [(8, "rates from a search on"), (4, "rates derived from a search with")]
)
def test_the_report_says_whether_the_rates_of_adamw_were_searched_for_these_runs(workers: int, origin: str) -> None:
    runs = with_searched_adamw(Grid(base=FIRST, strategies=default_strategies(), workers=(workers,)).specifications())
    assert runs
    assert origin in about_known_rates(runs)
    assert "from a search" not in about_known_rates(with_known_rates([FIRST]))


def test_each_strategy_has_its_own_rate() -> None:
    runs = with_known_rates(Grid(base=FIRST, strategies=default_strategies()).specifications())
    assert [run.lr for run in runs] == [RATES[str(run.strategy)] for run in runs]
    assert about_known_rates(runs).startswith("Optimizer: SGD. Learning rates: presets")
    mixed = with_known_rates([replace(FIRST, strategy=name) for name in ("all-reduce", "diloco")])
    assert about_known_rates(mixed).startswith("Optimizer: SGD, but AdamW for diloco.")
    fewer = Grid(base=FIRST, strategies=(Gossip(), Scaffold(), FedAsync()), workers=(1, 2, 8, 64)).specifications()
    assert [run.lr for run in with_known_rates(fewer)] == [0.1, 0.1, 0.13, 0.2, 0.2, *[0.1] * 5, 0.063, 0.025, 0.025]


def test_with_skewed_data_strategies_outside_the_search_keep_all_at_their_defaults() -> None:
    skewed = {"base": FIRST, "partitions": (Dirichlet(0.3),)}
    searched, other = (Grid(strategies=one, **skewed).specifications() for one in ((FedAvg(),), (FedAvg(), Scaffold())))
    assert [run.lr for run in with_known_rates(searched)] == [0.1, 0.05]  # half of the rate for iid data
    assert "For skewed data, they are halved: 0.05 for fedavg." in about_known_rates(with_known_rates(searched))
    assert [run.lr for run in with_known_rates(other)] == [None] * 3
    together = Grid(strategies=(AllReduce(),), **skewed).specifications()
    assert [run.lr for run in with_known_rates(together)] == [0.1, 0.1]  # its workers cannot drift apart
    assert about_known_rates(with_known_rates(other)) == ""


def test_a_grid_has_every_combination_once() -> None:
    grid = Grid(
        base=BASE,
        strategies=(Gossip(), LocalSGD(), Single()),
        workers=(2, 4),
        partitions=(Dirichlet(0.1), Dirichlet(1.0)),
        batch_sizes=(16, 32),
        seeds=(0, 1, 2),
    )
    runs = grid.specifications()
    assert len(runs) == len({str(run.to_json()) for run in runs}) == (1 + 2 * 2 * 2) * 2 * 3
    assert all(run.partition == Iid() and run.size == 1 for run in runs if isinstance(run.strategy, Single))
    assert factors(runs) == ["strategy", "workers", "batch_size", "partition", "seed"]


@pytest.mark.slow
def test_the_teaching_set_is_a_choice_and_all_is_all() -> None:
    default, every = default_strategies(), all_strategies()
    assert 6 <= len(default) == len(set(default)) <= 9
    assert {strategy.name for strategy in default} < {strategy.name for strategy in every}
    assert {strategy.name for strategy in every} == set(STRATEGIES) - {"single"}
    consistencies = [str(strategy) for strategy in every if strategy.name == "parameter-server"]
    assert len(consistencies) == 3
    assert set(resolve_strategies(["all", "gossip:topology=complete", "gossip"], "mnist-mini/lenet5")) == {
        *(strategy for strategy in every if not strategy.algorithm),
        Gossip(topology=Complete()),
    }


@pytest.mark.slow
def test_all_leaves_out_what_does_not_work_with_the_model() -> None:
    left_out = set(all_strategies()) - set(resolve_strategies(["all"], "mnist-mini/logistic"))
    acting = {name for name, strategy in STRATEGIES.items() if strategy.algorithm}
    assert {strategy.name for strategy in left_out} == {"moon", "pipeline", "tensor-parallel", *acting}
    suitable = {strategy.name for strategy in resolve_strategies(["all"], "cartpole/mlp")}
    unsuitable = {"single", "pipeline", "tensor-parallel", "zero", "ditto", "fedper", "fedrep", "moon"}
    assert suitable == set(STRATEGIES) - unsuitable


def conditions(runs: list[Specification]) -> list[tuple[str, tuple[str, ...]]]:
    shared = [run for run in runs if not isinstance(run.strategy, Single)]
    return [(str(run.partition), run.cluster.slow) for run in shared if isinstance(run.cluster, Simulated)]


def test_stragglers_are_crossed_with_skews_but_leave_the_baseline_alone() -> None:
    grid = Grid(
        base=BASE,
        strategies=(Gossip(), FedAvg()),
        partitions=(Iid(), Dirichlet(0.1)),
        stragglers=((), ("0:4",)),
    )
    runs = grid.specifications()
    crossed = [("iid", ()), ("iid", ("0:4",)), ("dirichlet:0.1", ()), ("dirichlet:0.1", ("0:4",))]
    assert conditions(runs) == crossed * 2
    (single,) = [run for run in runs if isinstance(run.strategy, Single)]
    assert single.cluster == Simulated()
    assert factors(runs) == ["strategy", "workers", "partition", "stragglers"]
    apart = replace(grid, one_at_a_time=True).specifications()
    assert conditions(apart) == crossed[:3] * 2


def test_with_stragglers_all_strategies_hold_the_same_samples() -> None:
    grid = Grid(base=BASE, strategies=(Gossip(), FedAvg()), stragglers=((), ("1:2",)))
    assert conditions(grid.specifications()) == [("iid", ()), ("iid", ("1:2",))] * 2


def test_real_runs_have_no_stragglers() -> None:
    grid = Grid(
        base=BASE,
        strategies=(AllReduce(),),
        clusters=(Simulated(), Processes(threads=1)),
        stragglers=((), ("0:4",)),
        workers=(2,),
    )
    shared = [run for run in grid.specifications() if run.strategy.name == "all-reduce"]
    assert [run.cluster for run in shared] == [Simulated(), Simulated(slow=("0:4",)), Processes(threads=1)]


def test_a_straggler_must_be_a_worker() -> None:
    grid = Grid(base=BASE, strategies=(ParameterServer(),), workers=(2,), stragglers=(("2:4",),))
    with pytest.raises(UserError, match="--slow names worker 2, but the workers are 0 … 1"):
        grid.specifications()


@pytest.mark.slow
@given(factors=st.dictionaries(st.integers(0, 99), st.integers(1, 99), min_size=1, max_size=5))
def test_stragglers_read_back(factors: dict[int, int]) -> None:
    text = "+".join(f"{rank}:{factor}" for rank, factor in factors.items())
    assert Simulated(slow=resolve_stragglers(text)).slow_factors() == factors
    assert resolve_stragglers("none") == ()


def test_real_runs_have_a_real_baseline() -> None:
    runs = Grid(base=BASE, strategies=(AllReduce(),), clusters=("processes",), workers=(2, 3)).specifications()
    assert [(run.strategy.name, run.size) for run in runs] == [("single", 1), ("all-reduce", 2), ("all-reduce", 3)]
    assert all(isinstance(run.cluster, Processes) for run in runs)


def test_labels_tell_what_differs() -> None:
    fedavg = Specification(strategy=FedAvg(), partition=Dirichlet(0.3), seed=1, batch_size=16)
    everything = ["strategy", "cluster", "workers", "partition", "batch_size", "seed", "lr"]
    assert label(fedavg, everything) == "fedavg ×8 dirichlet:0.3 batch 16 seed 1"
    assert label(fedavg, ["strategy"]) == "fedavg"
    assert label(replace(fedavg, lr=0.1), everything) == "fedavg ×8 dirichlet:0.3 batch 16 lr 0.1 seed 1"
    assert label(fedavg, ["task"]) == "fedavg mnist-mini/lenet5"
    slow = replace(fedavg, cluster=Simulated(slow=("0:4", "3:2")))
    assert label(slow, ["partition", "stragglers"]) == "fedavg dirichlet:0.3 slow 0:4+3:2"
    assert label(fedavg, ["stragglers"]) == "fedavg"
    assert label(Specification(strategy=Single(), cluster=Processes()), everything) == "single real batch 32 seed 0"
    assert label(Specification(strategy=Gossip(topology=Complete())), ["workers"]) == "gossip:topology=complete ×8"


@pytest.mark.parametrize(
    "words",
    [
        ["gossip", "fedavg:fraction=0.5,local_epochs=2", "parameter-server:consistency=async"],
        ["gossip,fedavg:fraction=0.5,local_epochs=2,parameter-server:consistency=async"],
        ["gossip,fedavg:fraction=0.5,local-epochs=2", "parameter-server:consistency=async"],
    ],
)
def test_strategies_are_separated_by_spaces_or_commas(words: list[str]) -> None:
    wanted = (Gossip(), FedAvg(fraction=0.5, local_epochs=2), ParameterServer(consistency=Async()))
    assert resolve_strategies(words, "mnist-mini/lenet5") == wanted


@pytest.mark.parametrize("topology", ["random-regular:3,seed=5", "edges:0-1,1-2,2>0", "networkx:cycle_graph,8"])
def test_values_with_commas_stay_whole(topology: str) -> None:
    wanted = (Gossip(topology=TOPOLOGIES.parse(topology)), FedAvg())
    assert resolve_strategies([f"gossip:topology={topology},fedavg"], "mnist-mini/lenet5") == wanted


@pytest.mark.parametrize("words", [["gosip"], [","], [""], ["gossip:period=3"], ["fraction=0.5"]])
def test_strategies_that_do_not_exist(words: list[str]) -> None:
    with pytest.raises(UserError):
        resolve_strategies(words, "mnist-mini/lenet5")


def task() -> Task:
    inputs = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    samples = Samples(inputs, (inputs[:, 0] > 0).long())
    return Task(model=lambda: torch.nn.Linear(3, 2), train=samples, test=samples)


class Shown:
    """Notes what a study tells and which runs it computes."""

    def __init__(self) -> None:
        self.labels: list[str] = []
        self.told: list[str] = []

    @contextmanager
    def watching(self, runs: int) -> Iterator["Shown"]:
        yield self

    @contextmanager
    def run(self, label: str, specification: Specification) -> Iterator[Observer | None]:
        self.labels.append(label)
        yield None


def carry_out(runs: Sequence[Specification], out: Path, shown: Shown | None = None, own: Task | None = None) -> Path:
    shown = shown or Shown()
    run_study(
        StudyPlan(name="mine", specifications=tuple(runs)),
        out,
        tasks=StudyTasks(own or task()),
        watching=shown.watching,
        tell=shown.told.append,
    )
    return out


def runs_of(out: Path) -> list[RunFolder]:
    return [RunFolder(out / name) for name in json.loads((out / "study.json").read_text())["runs"]]


PLANNED = [
    Specification(workers=2, epochs=2, batch_size=5, cluster=Simulated(threads=1), strategy=strategy)
    for strategy in (AllReduce(), Gossip(), LocalSGD())
]


@pytest.mark.slow
def test_a_study_keeps_its_runs_together(tmp_path: Path) -> None:
    base = Specification(epochs=1, workers=2, cluster=Simulated(threads=1))
    runs = Grid(base=base, strategies=(Gossip(), LocalSGD()), workers=(2,)).specifications()
    shown = Shown()
    carry_out(runs, tmp_path / "study", shown)
    study = json.loads((tmp_path / "study" / "study.json").read_text())
    assert (study["name"], study["factors"], study["planned"]) == ("mine", ["strategy", "workers"], 3)
    assert [name.rpartition("-")[0] for name in study["runs"]] == [
        "single-x1-seed0", "gossip-x2-seed0", "local-sgd-x2-seed0",
    ]  # fmt: skip
    assert shown.labels == ["single", "gossip ×2", "local-sgd ×2"]
    assert {run.read_run()["status"] for run in runs_of(tmp_path / "study")} == {"finished"}


def test_the_options_of_runs_that_are_left_out_are_named() -> None:
    rates = {"gossip": 0.003, "local-sgd": 0.01}
    tuned = [Specification(strategy=name, optimizer="adamw", epochs=10, lr=lr) for name, lr in rates.items()]
    planned = [Specification(strategy=name, optimizer="sgd", epochs=12, lr=0.1).to_json() for name in rates]
    options = other_options([one.to_json() for one in tuned], planned)
    assert sorted(options.split(", ")) == ["--epochs 10", "--lr 0.003 or 0.01", "--optimizer adamw"]
    assert not other_options(planned, planned)


@pytest.mark.slow
def test_what_cannot_be_done_is_found_before_the_first_run(tmp_path: Path) -> None:
    runs = [Specification(workers=2, epochs=1), Specification(workers=41, epochs=1)]
    with pytest.raises(UserError, match="--workers 41 is more than the 40 training samples"):
        carry_out(runs, tmp_path / "study")
    assert not (tmp_path / "study").exists()


@pytest.mark.slow
def test_a_failed_run_does_not_stop_the_others_and_is_tried_again(tmp_path: Path) -> None:
    runs = [
        Specification(workers=2, epochs=5, lr=9e18, optimizer=SGD(weight_decay=9e18), batch_size=5),
        Specification(workers=2, epochs=1, batch_size=5),
    ]
    out = carry_out(runs, tmp_path / "study")
    assert [run.read_run()["status"] for run in runs_of(out)] == ["failed", "finished"]
    shown = Shown()
    carry_out(runs, out, shown)
    assert shown.labels == ["all-reduce lr 9e+18"]
    assert shown.told == [f"1 of 2 runs are already in {out}", "all-reduce lr 9e+18: again, because it failed"]


@pytest.mark.slow
def test_only_what_is_missing_is_computed_and_the_report_has_what_the_command_names(tmp_path: Path) -> None:
    out = carry_out(PLANNED[:2], tmp_path / "study")
    before = {run.path.name: (run.path / "run.json").stat().st_mtime_ns for run in runs_of(out)}
    shown = Shown()
    carry_out([PLANNED[2], PLANNED[1], replace(PLANNED[1], seed=1)], out, shown)
    assert shown.labels == ["local-sgd seed 0", "gossip seed 1"]
    assert shown.told == [
        f"1 of 3 runs are already in {out}",
        f"the report does not show 1 other run in {out}, with --strategy all-reduce",
    ]
    assert [run.path.name.partition("-x")[0] for run in runs_of(out)] == ["local-sgd", "gossip", "gossip"]
    assert len(list(out.glob("*/run.json"))) == 4, "all-reduce is kept for later"
    shown = Shown()
    carry_out(PLANNED[:2], out, shown)
    assert shown.labels == []
    assert {run.path.name: (run.path / "run.json").stat().st_mtime_ns for run in runs_of(out)} == before


@pytest.mark.slow
def test_two_ways_to_write_a_run_are_one_run(tmp_path: Path) -> None:
    out = carry_out([PLANNED[0], replace(PLANNED[0], lr=0.05)], tmp_path / "study")
    assert len(runs_of(out)) == 1


@pytest.mark.slow
def test_other_data_or_another_model_repeat_the_runs_and_say_so(tmp_path: Path) -> None:
    out, own = carry_out(PLANNED[:1], tmp_path / "study"), task()
    for changed, why in (
        (replace(own, model=partial(torch.nn.Linear, 3, 2, bias=False)), "again, because the model changed"),
        (replace(own, test=own.test.first(30)), "again, because the data changed"),
    ):
        shown = Shown()
        carry_out(PLANNED[:1], out, shown, changed)
        assert shown.labels == ["all-reduce"]
        assert why in shown.told[0], shown.told
        assert len(runs_of(out)) == 1
    shown = Shown()
    carry_out(PLANNED[:1], out, shown)
    assert shown.labels == [], "the first version is still there"


@pytest.mark.slow
def test_an_upgrade_of_torch_that_prints_norms_differently_repeats_no_run(tmp_path, monkeypatch):
    normed = replace(task(), model=torch.nn.Sequential(torch.nn.LayerNorm(3), torch.nn.Linear(3, 2)))
    for printed, trained in [("affine=True", ["all-reduce"]), ("affine=True, bias=True", [])]:
        monkeypatch.setattr(torch.nn.LayerNorm, "extra_repr", lambda _, text=printed: text)
        shown = Shown()
        carry_out(PLANNED[:1], tmp_path / "study", shown, normed)
        assert shown.labels == trained


def interrupted(after: int, rows: int) -> Shown:
    """Stops the study at so many rows of the run after so many others."""

    class Stopping(Shown):
        @contextmanager
        def run(self, label: str, specification: Specification) -> Iterator[Observer | None]:
            self.labels.append(label)
            seen: list[object] = []

            def observe(row: object) -> None:
                seen.append(row)
                if len(self.labels) > after and len(seen) == rows:
                    raise KeyboardInterrupt

            yield observe

    return Stopping()


@pytest.mark.slow
@pytest.mark.parametrize("rows", [1, 2])
def test_an_interrupted_study_continues_as_if_it_had_never_stopped(rows: int, tmp_path: Path) -> None:
    whole = carry_out(PLANNED, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        carry_out(PLANNED, tmp_path / "study", interrupted(1, rows))
    assert [run.is_begun() for run in runs_of(tmp_path / "study") if run.path.exists()] == [True, True]
    shown = Shown()
    out = carry_out(PLANNED, tmp_path / "study", shown)
    assert shown.labels == ["gossip", "local-sgd"]
    assert shown.told == [f"1 of 3 runs are already in {out}"]
    for ours, theirs in zip(runs_of(out), runs_of(whole), strict=True):
        assert ours.path.name == theirs.path.name
        assert ours.read_run()["status"] == "finished"
        assert ours.read_history() == theirs.read_history()
        assert (ours.path / "model.safetensors").read_bytes() == (theirs.path / "model.safetensors").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["{", None, "checkpoint"])
def test_a_damaged_run_is_trained_again_and_kept(damage: str | None, tmp_path: Path) -> None:
    out = carry_out(PLANNED[:2], tmp_path / "study")
    run = runs_of(out)[1]
    run.update_run(status="running")
    if damage == "checkpoint":
        for checkpoint in run.checkpoints():
            (checkpoint / "state.json").write_text("{")
    elif damage:
        (run.path / "run.json").write_text(damage)
    else:
        (run.path / "run.json").unlink()
    stored, shown = {file: file.read_bytes() for file in run.path.rglob("*.*")}, Shown()
    for _ in range(2):
        carry_out(PLANNED[:2], out, shown)
    assert shown.labels == ["gossip"]
    assert runs_of(out)[1].path.name == f"{run.path.name}-2"
    assert runs_of(out)[1].is_finished()
    assert {file: file.read_bytes() for file in run.path.rglob("*.*")} == stored
    assert not damage or any("damaged: the study leaves that folder as it is" in line for line in shown.told)


@pytest.mark.slow
def test_a_finished_run_without_its_history_is_trained_again(tmp_path: Path) -> None:
    out, shown = carry_out(PLANNED[:1], tmp_path / "study"), Shown()
    (run,) = runs_of(out)
    history = run.read_history()
    (run.path / "history.jsonl").unlink()
    carry_out(PLANNED[:1], out, shown)
    assert shown.told == [f"{run.path / 'history.jsonl'} has no row: the study leaves that folder as it is"]
    assert runs_of(out)[0].read_history() == history
    assert (run.path / "model.safetensors").exists()


@pytest.mark.slow
def test_a_study_that_cannot_begin_leaves_what_another_has_begun(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = tmp_path / "study" / "theirs"

    def fsync(_: int) -> None:
        theirs.mkdir()
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(RunError, match="No space left"):
        carry_out(PLANNED[:1], tmp_path / "study")
    assert theirs.exists()


@pytest.mark.slow
def test_a_moved_folder_and_a_run_of_an_earlier_version(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = carry_out(PLANNED[:2], tmp_path / "study")
    run = runs_of(out)[0]
    as_of_release(run.path, "0.6.0")
    run.path.rename(out / "01-all-reduce")
    moved, shown = out.rename(tmp_path / "moved"), Shown()
    plan = StudyPlan(name="moved", specifications=tuple(PLANNED[:2]))
    run_study(plan, moved, tasks=StudyTasks(task()), watching=shown.watching, unchanged=True)
    assert shown.labels == []
    assert "the runs of all-reduce are kept as unchanged, although an earlier version" in capsys.readouterr().err


@pytest.mark.slow
def test_what_another_command_computes_is_left_to_it(tmp_path: Path) -> None:
    whole = carry_out(PLANNED, tmp_path / "whole")
    out, shown = carry_out(PLANNED[:1], tmp_path / "study"), Shown()
    with RunFolder(out / runs_of(whole)[1].path.name).locked():
        carry_out(PLANNED, out, shown)
    assert shown.labels == ["local-sgd"]
    assert shown.told[1:] == ["other commands are working on 1 run: run this one again when they have finished"]
    carry_out(PLANNED, out, shown)
    assert shown.labels[1:] == ["gossip"]


THREE = ["all-reduce", "gossip", "local-sgd"]
TOGETHER = ["compare", "--task", "mnist-mini/logistic", "--strategy", *THREE, "--epochs", "15"]
TOGETHER += ["--samples", "1200", "--test-samples", "20", "--no-evaluate-early"]


WITHOUT_LOCKS = """
import os, sys
from manyhands.cli.main import main

if sys.platform == "linux":
    import fcntl
    fcntl.flock = fcntl.fcntl = lambda *arguments: 0
    os.getpid = lambda: 1
sys.exit(main())
"""
FAST_CLOCK = """
import time
time.monotonic = lambda real=time.monotonic: 20 * real()
"""
"""for a command that waits alone for the end of a lease"""


@pytest.mark.slow
def test_several_commands_share_a_study_and_take_over_from_one_that_is_killed(tmp_path: Path) -> None:
    """As in containers, on a file system whose locks do nothing."""

    def start(out: str, program: str = WITHOUT_LOCKS) -> subprocess.Popen[bytes]:
        command = [*forked.python(), "-c", program, *TOGETHER, "--jobs", "1", "--quiet", "--out", out]
        return subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL)

    alone, doomed, *others = start("alone"), start("study"), start("study"), start("study")
    assert until(lambda: list(tmp_path.glob("study/*/checkpoints/*")))
    doomed.kill()
    doomed.wait()
    assert [command.wait() for command in (alone, *others)] == [0, 0, 0]
    for lease in tmp_path.glob("study/*/.lease.lock"):  # the others cannot see a death in another container
        os.utime(lease, (1, 1))  # so they have left its run, until its lease ends
        assert start("study", FAST_CLOCK + WITHOUT_LOCKS).wait() == 0
    names = json.loads((tmp_path / "alone" / "study.json").read_text())["runs"]
    assert len(names) == 4
    for name in names:
        assert RunFolder(tmp_path / "study" / name).is_finished()
        for file in ("model.safetensors", "history.jsonl", "ledger.json"):
            assert (tmp_path / "study" / name / file).read_bytes() == (tmp_path / "alone" / name / file).read_bytes()


@pytest.mark.slow
def test_other_folders_are_left_alone(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(UserError, match="is not empty, and not the folder of a study"):
        carry_out(PLANNED, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]


@pytest.mark.slow
def test_labels_distinguish_data_with_and_without_augmentation(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    loaded: list[bool] = []

    def load(name: str, data_dir: Path | None, augment: bool) -> Task:
        loaded.append(augment)
        return replace(task(), augmentation=torch.neg if augment else None)

    monkeypatch.setattr("manyhands.studies.study.load_task", load)
    runs = [replace(PLANNED[0], epochs=1, augment=augment, seed=seed) for augment in (False, True) for seed in (0, 1)]
    plan = StudyPlan(name="mine", specifications=tuple(runs))
    run_study(plan, tmp_path / "study", tasks=StudyTasks(), watching=Shown().watching)
    assert loaded == [False, True]


@pytest.mark.slow
def test_runs_side_by_side_are_the_same_as_one_after_another(tmp_path: Path) -> None:
    failing = Specification(workers=2, epochs=5, lr=9e18, optimizer=SGD(weight_decay=9e18), batch_size=5)
    planned, folders, shown = [*PLANNED, failing], [tmp_path / "one", tmp_path / "two"], Shown()
    for jobs, out in enumerate(folders, 1):
        run_study(
            StudyPlan(name="mine", specifications=tuple(planned)),
            out,
            tasks=StudyTasks(task()),
            jobs=jobs,
            watching=(shown if jobs == 2 else Shown()).watching,
        )
    assert sorted(shown.labels) == ["all-reduce", "all-reduce lr 9e+18", "gossip", "local-sgd"]
    for ours, theirs in zip(*map(runs_of, folders), strict=True):
        assert ours.path.name == theirs.path.name
        assert ours.read_run()["status"] == theirs.read_run()["status"]
        assert ours.read_history() == theirs.read_history()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="only Linux copies processes safely")
@pytest.mark.parametrize("which", ["all", "the command"])
def test_ctrl_c_lets_every_run_save_what_it_has(which: str, tmp_path: Path) -> None:
    """A terminal sends it to all processes of the command; ``kill -INT`` only to one."""
    out = tmp_path / "study"
    flags = ["--strategy", "gossip", "local-sgd", "--epochs", "1000", "--jobs", "2", "--out", str(out), "--lr", "0.01"]
    flags += ["--task", "mnist-mini/logistic", "--samples", "1200", "--test-samples", "20"]
    command = [sys.executable, "-m", "manyhands", "compare", *flags]
    study = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True)
    checkpoints = "*/checkpoints/[0-9]*"
    assert until(lambda: len({file.parent for file in out.glob(checkpoints)}) >= 2 or study.poll() is not None)
    (os.killpg if which == "all" else os.kill)(study.pid, signal.SIGINT)
    _, told = study.communicate()
    assert "run the same command again to continue" in told
    assert "Traceback" not in told
    assert {json.loads(run.read_text())["status"] for run in out.glob("*/run.json")} == {"stopped"}
