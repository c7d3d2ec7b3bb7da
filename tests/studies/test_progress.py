"""What a person sees while runs go on."""

import threading
from dataclasses import replace
from itertools import count
from math import inf, nan
from types import SimpleNamespace

import pytest

from manyhands import compare
from manyhands.studies import progress
from manyhands.studies.progress import Forecast, Saying, Watcher, counting
from manyhands.trainer.callback import Row, RunProgress
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError
from manyhands.utils.terminal import terminal
from manyhands.utils.terminal.terminal import Bar

SPECIFICATION = Specification(workers=2, epochs=4)
ROW: Row = {"test_accuracy": 0.5, "seconds": 1.0, "completed": 3}


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[Bar]:
    """All bars that are opened."""
    bars: list[Bar] = []

    class Noted(Bar):
        def __init__(self, *arguments: object) -> None:
            super().__init__(*arguments)  # type: ignore[arg-type]
            bars.append(self)

    monkeypatch.setattr(terminal, "Bar", Noted)
    return bars


@pytest.mark.parametrize(
    ("figures", "said"),
    [({}, ""), ({"figures": {"late": 3}}, ""), ({"figures": {"skipped": 2.0}}, ", 2\u00a0rounds skipped")],
)
def test_a_run_has_a_bar_and_in_a_log_a_line(
    figures: Row, said: str, opened: list[Bar], capsys: pytest.CaptureFixture[str]
) -> None:
    with Watcher(4, Bar("all", 4, "runs")).run("fedavg", SPECIFICATION) as observe:
        observe(ROW | figures)
    assert opened[0].state == f"50.0\u00a0% at 1.00\u00a0s (simulated){said}"
    assert (opened[0].completed, opened[0].total, opened[0].unit) == (3, 4, "epochs")
    assert capsys.readouterr().err == f"1/4 fedavg: final test accuracy 50.00\u00a0%{said} (measured wall time 0 s)\n"


def test_one_run_needs_no_line(capsys: pytest.CaptureFixture[str]) -> None:
    with Watcher(1, Bar("", 1, "runs")).run("fedavg", SPECIFICATION) as observe:
        observe(ROW)
    assert capsys.readouterr().err == ""


def test_between_rows_a_gauge_moves_the_run_and_all_of_them(opened: list[Bar]) -> None:
    whole = Bar("all", 4, "runs")
    watcher = Watcher(4, whole)
    for _ in range(2):
        with watcher.run("gossip", SPECIFICATION) as observe:
            observe.on_train_begin({}, map(RunProgress, [0.0, 0.25, 0.5]).__next__)
            for _ in range(3):
                opened[-1].look()
                whole.look()
        assert opened[-1].completed == 2
    assert whole.completed == 1.5
    whole.look()
    assert whole.completed == 2


def test_an_evaluation_shows_how_far_it_is(opened: list[Bar]) -> None:
    seen = [RunProgress(0.5, 3000, 10_000), RunProgress(0.5, 10_000, 10_000)]
    with Watcher(1, Bar("", 1, "runs")).run("gossip", SPECIFICATION) as observe:
        observe.on_train_begin({}, iter(seen).__next__)
        opened[0].look()
        assert opened[0].state == "evaluating 3,000 of 10,000"
        observe(ROW)
        opened[0].look()
        assert opened[0].state.startswith("50.0")


def test_runs_that_differ_in_the_seed_warn_once(capsys: pytest.CaptureFixture[str]) -> None:
    watcher = Watcher(0, Bar("all", 3, "runs"))
    for specification in (SPECIFICATION, replace(SPECIFICATION, seed=1), replace(SPECIFICATION, lr=9)):
        with watcher.run("gossip", specification) as observe:
            observe.on_start({"warnings": [f"seed {specification.seed}"]}, resumed=False)
    assert capsys.readouterr().err == "manyhands: warning: gossip: seed 0\n" * 2


def test_failures_are_printed(capsys: pytest.CaptureFixture[str]) -> None:
    watcher = Watcher(2, Bar("all", 2, "runs"))
    with pytest.raises(RunError), watcher.run("gossip", SPECIFICATION):
        raise RunError("it diverged")
    with pytest.raises(KeyboardInterrupt), watcher.run("gossip", SPECIFICATION):
        raise KeyboardInterrupt
    assert (
        capsys.readouterr().err == "1/2 gossip: failed: it diverged (measured wall time 0 s)\n"
        "2/2 gossip: stopped (measured wall time 0 s)\n"
    )


def test_things_are_counted_as_they_begin(opened: list[Bar]) -> None:
    with counting(3, "predicting") as begin:
        begin("gossip")
        begin("fedavg")
    assert (opened[0].completed, opened[0].total, opened[0].state) == (1, 3, "fedavg")


def test_a_benchmark_says_how_much_is_to_come() -> None:
    line = Bar("scaling", None, "")
    say = Saying(line)
    say.expect(1)
    say("starting")
    say.expect(4)
    say("all-reduce, 4 KiB")
    assert (line.completed, line.total, line.state) == (1, 5, "all-reduce, 4 KiB")


def test_a_long_run_says_so_once_after_its_first_steps() -> None:
    forecast, news = Forecast(1), []
    for now, share in ((0, nan), *((500 + 2 * look, 0.5 + look / 10_000) for look in range(12))):  # resumed
        forecast.see("run", share, now)
        news.append(forecast.news(may_stop_early=False).partition(". ")[0])
    assert news == [*[""] * 11, "at this speed, this run will take about 2.8 hours more on this machine", ""]


def test_a_short_run_says_nothing() -> None:
    forecast = Forecast(1)
    forecast.see("run", 0.0, 0)
    forecast.see("run", 0.01, 30)
    assert not forecast.news(may_stop_early=False)


def test_many_short_runs_side_by_side_add_up() -> None:
    forecast = Forecast(1004)
    for pair, seconds in (("ab", 200), ("cd", 18)):  # the first two start slowly
        assert not forecast.news(may_stop_early=True)
        for run in pair:
            forecast.see(run, 0.0, 0)
        for run in pair:
            forecast.end(run, seconds)
    assert "these 1000 runs will take up to 2.5 hours" in forecast.news(may_stop_early=True)


def test_a_log_is_told_of_a_long_run_before_its_first_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each look at the run finds that a minute has passed, and a thousandth is done."""
    told, lines, looks, clock = threading.Event(), [], count(), SimpleNamespace(now=0.0)

    def look() -> RunProgress:
        clock.now = 60.0 * next(looks)
        return RunProgress(clock.now / 60_000)

    monkeypatch.setattr(progress, "PAUSE", 0.001)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(progress, "LOGGED", inf)
    monkeypatch.setattr(terminal, "tell", lambda line: (lines.append(line), told.set()))
    assert not terminal.is_watched()
    with Watcher(1, Bar("", 1, "runs")).run("gossip", SPECIFICATION) as observe:
        observe.on_train_begin({}, look)
        told.wait()
    (line,) = lines
    assert "this run will take about 17 hours" in line


@pytest.mark.parametrize("has_bar", [False, True])
def test_a_log_is_told_every_five_minutes_how_far_a_run_is(has_bar, monkeypatch):
    """Each look at the run finds that a minute has passed, until the twelfth."""
    over, lines, looks, clock = threading.Event(), [], count(1), SimpleNamespace(now=0.0)

    def look():
        clock.now = 60.0 * min(minutes := next(looks), 12)
        if minutes == 7:
            observe(ROW)
        if minutes > 12:
            over.set()
        return RunProgress(clock.now / 1200)

    monkeypatch.setattr(progress, "PAUSE", 0.001)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(terminal, "tell", lines.append)
    with Watcher(1, Bar("", 1, "runs")).run("gossip", SPECIFICATION) as observe:
        monkeypatch.setattr(terminal, "is_watched", lambda: has_bar)
        observe.on_train_begin({}, look)
        over.wait()
    said = "gossip: 50 % trained after 10 min; at the last evaluation, test accuracy 50.00\u00a0%"
    assert lines == ([] if has_bar else ["gossip: 25 % trained after 5 min", said])


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [1, 2])
def test_a_comparison_in_python_says_that_its_runs_have_diverged(jobs, tmp_path, capsys):
    options = {"task": "mnist-mini/mlp", "samples": 256, "workers": 2, "epochs": 2, "lr": 1e18}
    runs = [Specification(strategy=name, **options) for name in ("all-reduce", "gossip")]
    study = compare(runs, out=tmp_path, jobs=jobs)
    assert capsys.readouterr().err.count(": failed: the loss is") == 2
    assert "gossip has failed: the loss is" in study.summary
