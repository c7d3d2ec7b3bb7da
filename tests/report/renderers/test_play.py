"""The part of the page that readers can play with: trained runs, clicked through in Chromium."""

import json
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from math import nan
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from manyhands import lab
from manyhands.report.findings.play import NOT_RECORDED, playable
from manyhands.report.results.rows import Row
from manyhands.report.views import write_report
from manyhands.runs.reading import RunView
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification

pytestmark = pytest.mark.slow

EPOCHS = 2
SPECIFICATION = Specification(task="mnist-mini/logistic", samples=256, workers=4, epochs=EPOCHS)
STRATEGIES = ("all-reduce", "gossip", "local-sgd", "ad-psgd")
UNITS = {"s": 1.0, "ms": 1e-3, "µs": 1e-6}


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("play")
    for name in STRATEGIES:
        lab.train(replace(SPECIFICATION, strategy=parse_strategy(name)), out=folder / name)
    return folder


@pytest.fixture(scope="module")
def tab(browser: Any, runs: Path) -> Iterator[Any]:
    """A dark phone, where the charts have least room. The tests with their own pages have a wide window."""
    report = write_report([runs], runs / "report.html")
    context = browser.new_context(viewport={"width": 390, "height": 900}, color_scheme="dark", offline=True)
    page = context.new_page()
    said: list[str] = []
    page.on("console", lambda message: said.append(message.text))
    page.on("pageerror", lambda error: said.append(str(error)))
    page.goto(report.as_uri())
    page.locator("#play").scroll_into_view_if_needed()
    page.wait_for_function("document.querySelectorAll('#play .played svg').length === 2")
    yield page
    assert said == []
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    context.close()


@pytest.fixture(autouse=True)
def as_in_the_run(request: pytest.FixtureRequest) -> None:
    if "tab" in request.fixturenames:
        tab = request.getfixturevalue("tab")
        tab.locator("#play select").select_option("all-reduce")
        tab.locator("#play form button").click()
        tab.wait_for_function("document.querySelector('#play .outcome').textContent.includes('as in the run')")


def choose(tab: Any, name: str, text: str, key: str = "ArrowRight") -> str:
    """Move a slider with a key until it shows this text; what the page then says."""
    slider = tab.locator(f"#play input[name={name}]")
    for _ in range(30):
        tab.evaluate("() => new Promise(requestAnimationFrame)")
        tab.evaluate("() => new Promise(requestAnimationFrame)")
        if slider.get_attribute("aria-valuetext").replace("\u00a0", " ") == text:
            return str(tab.locator("#play .outcome").inner_text()).replace("\u00a0", " ")
        slider.press(key)
    raise AssertionError(f"{name} never shows {text}")


def seconds(outcome: str) -> float:
    found = re.search(r"one epoch takes ([\d.,]+) (\S+),", outcome)
    assert found
    return float(found[1]) * UNITS[found[2]]


def predicted(**changes: Any) -> float:
    """The time of an epoch in a dry run."""
    return lab.dry_run(replace(SPECIFICATION, **changes)).seconds / EPOCHS


def marks(tab: Any, chart: str) -> list[dict[str, Any]]:
    """The descriptions of all marks in a chart that have one."""
    script = "chart => [...document.querySelectorAll(`#play [data-chart=${chart}] [aria-label]`)].map(m => m.ariaLabel)"
    return list(tab.evaluate(script, chart))


def test_a_slower_network_makes_the_all_reduce_longer(tab: Any) -> None:
    outcome = choose(tab, "bandwidth", "100 Mbit/s", "ArrowLeft")
    assert seconds(outcome) == pytest.approx(predicted(cluster=Simulated(bandwidth="100Mbit/s")), rel=0.01)
    assert "times as long as in the run" in outcome
    outcome = choose(tab, "latency", "5 ms")
    cluster = Simulated(bandwidth="100Mbit/s", latency="5ms")
    assert seconds(outcome) == pytest.approx(predicted(cluster=cluster), rel=0.01)


@pytest.mark.usefixtures("operations", "early")
def test_the_winner_is_that_of_a_training_on_that_network(browser: Any, rows_of: Any, tmp_path: Path) -> None:
    networks = {"1 Gbit/s": tmp_path / "fast", "10 Mbit/s": tmp_path / "slow"}
    for bandwidth, folder in networks.items():
        for name in ("all-reduce", "local-sgd:period=2"):
            options = {"strategy": parse_strategy(name), "cluster": Simulated(bandwidth=bandwidth), "epochs": 8}
            lab.train(replace(SPECIFICATION, evaluate_every="1step", **options), out=folder / name[:5])
    with browser.new_page() as page:
        page.goto(write_report(tmp_path / "fast", tmp_path / "report.html", 0.65).as_uri())
        page.locator("#play").scroll_into_view_if_needed()
        page.wait_for_selector("#play .winner b")
        for bandwidth, folder in networks.items():
            choose(page, "bandwidth", bandwidth, "ArrowLeft")
            time, name = min((row.seconds_to_target.mean, row.series.label) for row in rows_of(folder, 0.65))
            winner, *_, number, unit = page.inner_text("#play .winner b").rstrip(".").split()
            assert (winner, float(number) * UNITS[unit]) == (name, pytest.approx(time, rel=0.02))
        choose(page, "workers", "8")
        assert "Not known for local-sgd" in page.inner_text("#play .winner")
        assert "first" not in page.inner_text("#play .winner")


@pytest.mark.usefixtures("operations")
def test_the_verdict_agrees_with_the_table_and_the_chart(browser: Any, rows_of: Any, tmp_path: Path) -> None:
    for name in ("single", "all-reduce", "fedavg"):
        options = {"strategy": parse_strategy(name), "workers": 1 if name == "single" else 4, "epochs": 8}
        lab.train(replace(SPECIFICATION, evaluate_early=False, **options), out=tmp_path / name)
    target = RunView.read(tmp_path / "single").history[1]["test_accuracy"] - 0.01
    (single,) = (row for row in rows_of(tmp_path, target) if row.series.is_baseline)
    assert single.seconds_to_target is None  # the table has only an interval
    with browser.new_page() as page:
        page.goto(write_report(tmp_path, tmp_path / "report.html", target).as_uri())
        page.locator("#play").scroll_into_view_if_needed()
        page.wait_for_selector("#play .winner b")
        choose(page, "bandwidth", "1 Mbit/s", "Home")
        verdict = page.inner_text("#play .winner").replace("\u00a0", " ")
        rows = page.evaluate("document.querySelector('[data-chart=learning]').parentNode.drawing().spec.datasets.lines")
    assert (first := re.match(r"single reaches .* first, in at most ([\d.]+) (\S+)\.", verdict))
    assert float(first[1]) * UNITS[first[2]] == pytest.approx(single.time.at_most, rel=0.01)
    others = re.findall(r"(\S+) needs ([\d.]+) (\w+)", verdict)
    assert len(others) == 2
    for name, number, unit in others:
        in_chart = min(row["seconds"] for row in rows if row["name"] == name and row["score"] >= target)
        assert float(number) * UNITS[unit] == pytest.approx(in_chart, rel=0.01)


def test_the_others_wait_for_a_slow_worker(tab: Any) -> None:
    assert not any("kind: waiting" in str(mark) for mark in marks(tab, "timeline"))
    outcome = choose(tab, "slow", "3×")
    assert seconds(outcome) == pytest.approx(predicted(cluster=Simulated(slow=("0:3",))), rel=0.01)
    assert any("kind: waiting" in str(mark) for mark in marks(tab, "timeline"))


def test_curves_follow_the_workers_only_where_the_steps_stay_the_same(tab: Any) -> None:
    outcome = choose(tab, "workers", "8")
    assert seconds(outcome) == pytest.approx(predicted(workers=8, batch_size=16), rel=0.01)
    assert "Each worker has batch 16" in outcome
    missing = tab.locator("#play figure:has([data-chart=learning]) figcaption p").inner_text()
    assert "No curve with 8 workers: gossip, local-sgd." in missing
    assert "all-reduce" not in missing


def test_the_timeline_reaches_the_first_communication(tab: Any) -> None:
    tab.locator("#play select").select_option("local-sgd")
    tab.wait_for_function("document.querySelector('#play .outcome').textContent.includes('local-sgd')")
    tab.wait_for_function("document.querySelector('#play [data-chart=timeline] [aria-label*=\"kind: exposed\"]')")


def test_the_page_says_what_cannot_be_played(tab: Any) -> None:
    assert "Not available for ad-psgd: the speed of each node changes" in tab.locator("#play").inner_text()
    assert tab.locator("#play option").all_inner_texts() == ["all-reduce", "gossip", "local-sgd"]


def test_a_much_slower_strategy_does_not_squeeze_the_chart(runs: Path, rows_of: Callable[[Path], list[Row]]) -> None:
    play = playable(rows_of(runs))
    assert play is not None
    marks = [layer["mark"] for layer in play.content["charts"]["learning"]["layer"]]
    assert all(mark["clip"] for mark in marks)  # the chart makes room for marks outside unless they are cut off


@pytest.mark.parametrize(("part", "wrong"), [("nodes", 99), ("operations", [{}]), ("operations", ["compute", nan, ""])])
def test_a_damaged_recording_is_ignored(
    part: str, wrong: Any, runs: Path, rows_of: Callable[[Path], list[Row]]
) -> None:
    file = runs / "gossip" / "operations.json"
    whole = file.read_text()
    content = json.loads(whole)
    content["workers"]["4"][part][0] = wrong
    file.write_text(json.dumps(content))
    play = playable(rows_of(runs))
    file.write_text(whole)
    assert play is not None
    assert list(play.names.values()) == ["all-reduce", "local-sgd"]
    assert play.others[NOT_RECORDED] == ["gossip"]


def test_a_recording_of_other_numbers_of_workers_is_ignored(
    runs: Path, rows_of: Callable[[Path], list[Row]], tmp_path: Path
) -> None:
    copy = shutil.copytree(runs, tmp_path / "runs")
    file = copy / "gossip" / "operations.json"
    content = json.loads(file.read_text())
    del content["workers"]["4"]
    file.write_text(json.dumps(content))
    play = playable(rows_of(copy))
    assert play is not None
    assert play.others[NOT_RECORDED] == ["gossip"]


def test_a_network_that_cannot_be_is_replaced(runs: Path, tmp_path: Path) -> None:
    shutil.copytree(runs / "gossip", tmp_path / "run")
    file = tmp_path / "run" / "run.json"
    file.write_text(file.read_text().replace('"slow": []', '"slow": ["0:nan"]'))
    assert '"slow":{}' in write_report([tmp_path], tmp_path / "report.html").read_text(encoding="utf-8")


def test_a_page_without_sliders_says_why(fake: ModuleType, tmp_path: Path) -> None:
    fake.write_run(tmp_path / "real", clock="real")
    page = write_report([tmp_path], tmp_path / "report.html").read_text(encoding="utf-8")
    assert "Not available for all-reduce: the run was on real processes" in page
    assert 'type="range"' not in page
