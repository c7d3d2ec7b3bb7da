"""The page in Chromium, clicked through: skipped where there is no Chromium or no playwright to drive it."""

import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from xml.etree import ElementTree

import pandas
import pytest
from PIL import Image

import forked
from manyhands.cli.main import main
from manyhands.cli.ui import forms
from manyhands.report.live import launching
from manyhands.report.live.server import Application, LiveServer, bind
from manyhands.report.views import write_report
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.utils.machine.network import LOOPBACK
from manyhands.utils.processes.processes import Background
from ports import free_port
from waiting import PATIENCE, until

pytestmark = pytest.mark.slow
TOKEN = "a-token-of-tests"


class Running:
    """The server in a thread, which can be stopped and started again at the same address."""

    def __init__(self, root: Path, *, allow_launch: bool = True) -> None:
        self.root, self.allow_launch, self.port = root, allow_launch, free_port()
        self.start()

    def start(self) -> None:
        self.listener = bind(self.port)
        self.port = self.listener.getsockname()[1]
        self.application = Application(self.root, forms(), allow_launch=self.allow_launch)
        self.server = LiveServer(self.application, TOKEN, self.port)
        self.thread = threading.Thread(target=self.server.run, kwargs={"sockets": [self.listener]})
        self.thread.start()

    def stop(self) -> None:
        self.server.should_exit = True
        self.thread.join()
        self.listener.close()

    @property
    def base(self) -> str:
        return f"http://{LOOPBACK}:{self.port}"


@pytest.fixture(scope="module")
def server(fake: ModuleType, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    folder = tmp_path_factory.mktemp("browser") / "runs"
    fake.six_strategies(folder / "six", seeds=1)
    fake.write_run(folder / "done", "gossip", seed=3)
    fake.write_run(folder / "deep" / "<script>alert(1)<", "all-reduce", seed=5)
    fake.write_run(folder / "going", "local-sgd", seed=1, status="running")
    fake.write_run(folder.parent / "outside", "fedavg")
    (folder / "damaged").mkdir()
    (folder / "damaged" / "run.json").write_text('{"format": 1, "na')
    one = Running(folder)
    yield one
    one.stop()


@pytest.fixture
def running(server: Running) -> Iterator[Running]:
    """The server of all tests. What a test adds to its folder is removed again."""
    before = set(server.root.iterdir())
    yield server
    server.application.launcher.stop_all()
    server.application.launcher.jobs.clear()
    for folder in set(server.root.iterdir()) - before:
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def window(browser: Any, server: Running) -> Iterator[Any]:
    """One tab for all tests, because a new one costs a process. It was opened at the address with the token."""
    context = browser.new_context(reduced_motion="reduce")
    context.set_default_timeout(PATIENCE * 1000)
    tab = context.new_page()
    tab.complaints = []
    tab.on("pageerror", lambda error: tab.complaints.append(str(error)))
    tab.on("console", lambda said: tab.complaints.append(said.text) if "Content Security Policy" in said.text else None)
    tab.on("dialog", lambda dialog: tab.complaints.append(f"dialog: {dialog.message}"))
    tab.goto(f"{server.base}/?token={TOKEN}")
    yield tab
    context.close()


@pytest.fixture
def page(window: Any, running: Running) -> Iterator[Any]:
    """The tab, which remembers nothing of other tests, and must complain of nothing."""
    window.set_viewport_size({"width": 1280, "height": 900})
    window.emulate_media(color_scheme="light")
    yield window
    window.unroute_all(behavior="ignoreErrors")
    window.goto(f"{running.base}/static/app.js")
    window.evaluate("sessionStorage.clear()")
    complaints, window.complaints = window.complaints, []
    assert complaints == []


@pytest.fixture
def listed(page: Any, running: Running) -> None:
    page.goto(running.base)
    page.wait_for_selector("tr.run")


@pytest.fixture
def quick_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """The page starts commands without the import of torch."""
    monkeypatch.setattr(launching, "Background", lambda words: Background([*forked.python(), *words[1:]]))


def append(run: Path, **changes: Any) -> None:
    row = json.loads((run / "history.jsonl").read_text().splitlines()[-1])
    row |= {"epoch": row["epoch"] + 1, "completed": int(row["epoch"]) + 1, "seconds": row["seconds"] + 1} | changes
    with (run / "history.jsonl").open("a") as file:
        file.write(json.dumps(row) + "\n")


def test_the_token_is_needed_once_and_leaves_the_address(browser: Any, page: Any, running: Running) -> None:
    page.goto(f"{running.base}/?token={TOKEN}")
    page.wait_for_url(f"{running.base}/")
    page.reload()
    page.wait_for_selector("tr.run")
    stranger = browser.new_context().new_page()
    stranger.goto(running.base)
    assert "The address has no token" in stranger.inner_text("body")
    stranger.context.close()


@pytest.mark.usefixtures("listed")
def test_runs_are_filtered_ticked_and_compared(page: Any) -> None:
    assert page.locator("tr.run").count() == 11
    assert page.inner_text("tr.study th").startswith("Six ways to share the training")
    assert "run.json is damaged" in page.inner_text("tr.run.damaged")
    page.fill("input[type=search]", "GOSSIP dirichlet")
    assert until(lambda: page.locator("tr.run").count() == 2)
    for tick in page.locator("tr.run input[type=checkbox]").all():
        tick.check()
    page.fill("input[type=search]", "no such run")
    assert page.get_by_text("No matching runs.").is_visible()
    page.fill("input[type=search]", "single-0")
    page.locator("tr.run input[type=checkbox]").first.check()
    assert "3 selected" in page.inner_text(".tray")
    page.get_by_role("link", name="Compare").click()
    page.wait_for_selector(".plot svg")
    assert page.inner_text("h1") == "3 runs"
    rows = page.locator(".summary tbody tr:not(.group)")
    assert [text.split("\n")[0].strip() for text in rows.all_inner_texts()] == ["gossip", "single"]
    assert "2\u00a0seeds" in rows.first.inner_text()  # of gossip: one line with their mean
    assert page.locator("figure h3").first.inner_text() == "Test accuracy by epoch"
    (by_epoch := page.locator("figure[data-key=accuracy_by_epoch]")).scroll_into_view_if_needed()
    assert until(lambda: by_epoch.locator("svg .mark-line path").count() == 2)
    page.get_by_role("button", name="by bytes").click()
    assert until(lambda: page.locator(".chooser + * h3").first.inner_text() == "Test accuracy by bytes")


@pytest.mark.usefixtures("listed")
def test_a_phone_shows_the_task_and_the_workers(page: Any) -> None:
    page.set_viewport_size({"width": 390, "height": 844})
    row = page.locator("tr[data-id=done]")
    assert "8 workers" in row.inner_text()
    assert row.locator(".workers").is_visible()
    assert row.locator(".task").is_visible()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.usefixtures("listed")
def test_a_malicious_name_is_only_text(page: Any) -> None:
    row = page.locator("tr.run", has_text="alert(1)")
    assert "deep/<script>alert(1)<" in row.inner_text()
    row.get_by_role("link").click()
    page.wait_for_selector("figure")
    assert "<script>alert(1)<" in page.inner_text(".kind")


@pytest.mark.usefixtures("listed")
def test_sorting_by_a_column(page: Any) -> None:
    page.get_by_role("button", name="Test result").click()
    told = page.locator("tr.run td.accuracy").all_inner_texts()
    accuracies = [float(text.split("\u00a0")[0]) for text in told if "%" in text]
    assert accuracies == sorted(accuracies, reverse=True)
    page.reload()
    assert until(lambda: page.locator("tr.run td.accuracy").all_inner_texts() == told)


def test_a_new_row_is_seen_by_itself(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/run?id=going")
    page.wait_for_selector("figure[data-key=accuracy_by_epoch] svg")
    chart = page.locator("figure[data-key=accuracy_by_epoch] .plot")
    append(running.root / "going", test_accuracy=0.4321)
    assert until(lambda: "43.21" in page.inner_text(".tiles"))
    assert until(lambda: "43.21" in (chart.get_attribute("aria-label") or ""))
    page.goto(f"{running.base}/")
    page.wait_for_selector("tr.run")
    append(running.root / "going", test_accuracy=0.5555)
    assert until(lambda: "55.55" in page.locator("tr[data-id=going]").inner_text())


def held_back(page: Any, question: str) -> list[tuple[Any, Any]]:
    """The answers to a question from now on, none of which the page gets before it is given to it."""
    held: list[tuple[Any, Any]] = []
    page.route(question, lambda route: held.append((route, route.fetch())))
    return held


def test_an_answer_older_than_an_event_takes_nothing_back_of_a_run(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/run?id=going")
    page.wait_for_selector("figure[data-key=accuracy_by_epoch] svg")
    held = held_back(page, "**/api/run?*")
    append(running.root / "going", test_accuracy=0.6161, bytes=139e6)
    assert until(lambda: "61.61" in page.inner_text(".tiles") and len(held) == 1)
    assert "139\u00a0MB" in page.inner_text(".tiles")
    append(running.root / "going", test_accuracy=0.6262)
    assert until(lambda: "62.62" in page.inner_text(".tiles"))
    route, answer = held[0]
    route.fulfill(response=answer)
    chart = page.locator("figure[data-key=accuracy_by_epoch] .plot")
    assert until(lambda: "61.61" in (chart.get_attribute("aria-label") or ""))  # the answer has come
    assert "62.62" in page.inner_text(".tiles")


@pytest.mark.usefixtures("listed")
def test_an_answer_older_than_an_event_takes_nothing_back_of_the_list(page: Any, running: Running) -> None:
    held = held_back(page, "**/api/runs")
    page.reload()
    # The page asks at once, and again when events begin.
    assert until(lambda: page.locator(".link.on").count() == 1 and len(held) == 2)
    append(running.root / "going", test_accuracy=0.7171)
    assert until(lambda: "71.71" in page.inner_text("main"))
    assert page.locator("tr.run").count() == 1  # what the event told, nothing else is known yet
    for route, answer in held:
        assert "71.71" not in answer.text()
        route.fulfill(response=answer)
    page.wait_for_selector("tr[data-id=done]")
    assert "71.71" in page.locator("tr[data-id=going]").inner_text()


@pytest.mark.usefixtures("listed")
def test_a_new_run_appears_and_one_that_is_gone_leaves(page: Any, running: Running, fake: ModuleType) -> None:
    fake.write_run(running.root / "fresh", "diloco")
    page.wait_for_selector("tr[data-id=fresh]")
    shutil.rmtree(running.root / "fresh")
    page.wait_for_selector("tr[data-id=fresh]", state="detached")


@pytest.mark.usefixtures("listed")
def test_a_run_without_progress_is_marked(page: Any, running: Running, fake: ModuleType) -> None:
    silent = fake.write_run(running.root / "silent", "gossip", status="running")
    then = time.time() - 3 * 3600
    for file in silent.iterdir():
        os.utime(file, (then, then))
    page.reload()
    page.wait_for_selector("tr[data-id=silent]")
    assert "no progress for 3 h" in page.inner_text("tr[data-id=silent]")


def test_a_damaged_run_has_a_page(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/run?id=damaged")
    page.wait_for_selector(".problem")
    assert "run.json is damaged: it must hold one JSON object" in page.inner_text("main")


def test_an_error_is_shown_next_to_its_field(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/new")
    page.get_by_label("Workers").fill("0")
    error = page.locator("[data-for='--workers'] .error")
    error.wait_for()
    assert error.inner_text() == "--workers must be at least 1, not 0"
    assert page.get_by_label("Workers").get_attribute("aria-invalid") == "true"
    page.get_by_role("button", name="Start").click()
    page.wait_for_selector("[data-flag='--workers']:focus")
    assert page.url.endswith("/new")
    page.get_by_label("Workers").fill("4")
    error.wait_for(state="hidden")
    page.get_by_label("Strategy", exact=False).first.select_option("gossip")
    page.get_by_label("Topology").fill("complete")
    assert until(lambda: "--strategy gossip --strategy.topology complete" in page.inner_text(".told pre"))


TINY = ["--workers", "2", "--epochs", "1", "--samples", "128", "--test-samples", "64", "--quiet"]
TASK = """
import torch
import manyhands as mh

inputs = torch.randn(192, 4, generator=torch.Generator().manual_seed(0))
data = torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())
task = mh.Task(model=lambda: torch.nn.Linear(4, 2), train=data, test=data)
"""


def weights(folder: Path) -> list[dict[str, Any]]:
    runs = sorted(file.parent for file in folder.rglob("run.json"))
    return [{name: tensor.tolist() for name, tensor in RunFolder(run).read_model().items()} for run in runs]


@pytest.mark.usefixtures("quick_commands")
@pytest.mark.parametrize(
    "command",
    [
        "train --task own_for_page.py:task --loss.label-smoothing 0.3",
        "compare --task mnist-mini/logistic --strategy local-sgd --strategy.period 2 --loss.label-smoothing 0.3 "
        "--jobs 1",
    ],
)
def test_a_new_one_like_this_has_the_same_weights(
    command: str, page: Any, running: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own_for_page.py").write_text(TASK)
    assert main([*command.split(), *TINY, "--out", str(running.root / "first")]) == 0
    place = "run" if command.startswith("train") else "compare"
    page.goto(f"{running.base}/{place}?id=first")
    page.get_by_role("link", name="like this").click()
    assert page.input_value("[data-flag='--loss.label-smoothing']") == "0.3"
    page.get_by_role("button", name="Start").click()
    page.wait_for_url(f"**/{place}?id=*")
    page.goto("about:blank")  # its charts would only take time
    (job,) = running.application.launcher.all_jobs()
    job.process.finish(PATIENCE)
    assert job.error is None
    assert weights(job.folder) == weights(running.root / "first") != []


@pytest.mark.usefixtures("quick_commands")
def test_a_study_is_stopped_and_resumed_after_a_restart_with_the_keyboard(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/new?form=compare")
    page.get_by_text("More options").click()
    given = {"task": "mnist-mini/logistic", "strategy": "gossip", "epochs": "90000", "samples": "256", "jobs": "1"}
    for name, text in given.items():
        page.fill(f"[data-flag='--{name}']", text)
    page.keyboard.press("Enter")
    page.wait_for_url("**/compare?id=*")
    (job,) = running.application.launcher.all_jobs()
    assert until(lambda: list(job.folder.glob("*/history.jsonl")))
    page.get_by_role("button", name="Stop").press("Enter")
    page.wait_for_selector("button:has-text('Resume'):focus")
    running.stop()
    running.start()
    page.reload()
    assert "manyhands compare" in page.inner_text(".resume pre")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            launching, "Background", lambda words: Background([words[0], "-c", "import time; time.sleep(999)"])
        )
        page.get_by_role("button", name="Resume").dblclick()
        page.wait_for_selector("button:text-is('Stop')")
    assert running.application.launcher.jobs[job.id].words == job.words
    assert "already running" not in page.inner_text("main")


@pytest.mark.usefixtures("quick_commands")
def test_a_run_that_is_killed_in_a_terminal_has_failed_and_can_go_on(page: Any, running: Running) -> None:
    run = RunFolder(running.root / "killed")
    words = ["train", "--task", "mnist-mini/logistic", *TINY, "--epochs", "90000", "--out", str(run.path)]
    with subprocess.Popen([*forked.python(), "-m", "manyhands", *words]) as process:
        page.goto(running.base)
        page.wait_for_selector("tr[data-id=killed] .state:text-is('running')")
        assert until(run.checkpoints)
        process.kill()
    page.wait_for_selector("tr[data-id=killed] .state:text-is('failed')")
    page.goto(f"{running.base}/run?id=killed")
    assert page.inner_text(".problem").startswith("failed: its process was killed")
    assert "manyhands train --resume" in page.inner_text(".resume pre")
    page.get_by_role("button", name="Resume").click()
    page.wait_for_selector(".now .state:text-is('running')")
    running.application.launcher.jobs["killed"].process.finish(0)


def test_input_outlasts_other_forms_a_reload_and_going_back(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/new")
    page.select_option("[data-flag='--strategy']", "fedavg")
    page.fill("[data-flag='--strategy.fraction']", "0.5")
    page.fill("[data-flag='--cluster.bandwidth']", "10Mbit/s")
    page.get_by_role("button", name="A study").press("Enter")
    page.wait_for_selector("button:text-is('A study'):focus")
    assert page.is_visible("[data-flag='--network']")
    page.fill("[data-flag='--strategy']", "all-reduce fedavg")
    page.get_by_role("button", name="Advice").click()
    page.get_by_role("button", name="A study").click()
    page.reload()
    page.wait_for_selector(".told code:text-is('manyhands compare --strategy all-reduce fedavg')")
    page.goto(running.base)
    page.go_back()
    assert page.input_value("[data-flag='--strategy']") == "all-reduce fedavg"
    page.get_by_role("button", name="A run").click()
    command = "manyhands train --strategy fedavg --strategy.fraction 0.5 --cluster.bandwidth 10Mbit/s"
    page.wait_for_selector(f".told code:text-is('{command}')")
    page.get_by_role("button", name="Reset").click()
    page.wait_for_selector(".told code:text-is('manyhands train')")


def test_more_tabs_than_a_browser_has_connections_are_all_live(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/static/app.js")
    page.evaluate("for (let tab = 0; tab < 7; tab++) window.open('/?q=going')")
    assert until(lambda: page.evaluate("true") and len(page.context.pages) == 8)
    append(running.root / "going", test_accuracy=0.2468)
    for tab in page.context.pages[1:]:
        tab.wait_for_selector("tr[data-id=going]:has-text('24.68')")
    for tab in page.context.pages[1:]:
        tab.close()


@pytest.mark.usefixtures("listed")
def test_the_keyboard_keeps_its_place_in_the_list(page: Any) -> None:
    page.set_viewport_size({"width": 1280, "height": 400})
    page.get_by_role("button", name="finished").press("Enter")
    page.wait_for_selector("button[aria-pressed=true]:has-text('finished'):focus")
    page.locator("tr.run input").last.press("Space")
    for _ in range(12):
        page.keyboard.press("Shift+Tab")
        assert page.locator(":focus").bounding_box()["y"] >= page.locator(".bar").bounding_box()["height"]
    page.keyboard.press("Enter")
    page.wait_for_selector("a:text-is('Compare'):focus")


def saved(page: Any, control: Any, folder: Path) -> Path:
    with page.expect_download() as started:
        control.click()
    started.value.save_as(file := folder / started.value.suggested_filename)
    return file


@pytest.mark.parametrize("where", ["/compare", "/report", "disk"])
def test_figures_and_tables_are_saved_from_a_dark_phone(
    where: str, page: Any, running: Running, fake: ModuleType, tmp_path: Path
) -> None:
    name = "=1+1, “mine” with too long a name for a chart"
    runs = [fake.write_run(running.root / "two" / str(place), one) for place, one in enumerate([name, "gossip"])]
    fake.write_study(running.root / "two", runs)
    page.set_viewport_size({"width": 390, "height": 800})
    page.emulate_media(color_scheme="dark")
    is_file = where == "disk"
    page.goto(write_report(runs, tmp_path / "report.html").as_uri() if is_file else f"{running.base}{where}?id=two")
    figure = page.locator("figure", has_text="Test accuracy by epoch").first
    title = figure.locator("figcaption > :first-child").inner_text()

    svg = saved(page, figure.get_by_role("button", name="SVG"), tmp_path)
    texts = ["".join(text.itertext()) for text in ElementTree.parse(svg).iterfind(".//{*}text")]
    assert [text for text in texts if "=1+1" in text and len(text) < 60] == [name], texts
    assert {title, "gossip"} <= set(texts)
    assert "currentColor" not in svg.read_text(encoding="utf-8")
    with Image.open(saved(page, figure.get_by_role("button", name="PNG"), tmp_path)) as image:
        assert image.width > 1500
        assert image.convert("RGBA").getpixel((0, 0)) == (255, 255, 255, 255)
        assert image.convert("L").crop((0, 0, image.width, 100)).getextrema()[0] < 60  # the title is dark

    last = RunView.read(runs[1]).history[-1]
    curves = pandas.read_csv(saved(page, figure.get_by_role("link", name="CSV"), tmp_path))
    assert curves[curves["Series"] == "gossip"].iloc[-1, -1] == pytest.approx(100 * last["test_accuracy"])
    ranking = pandas.read_csv(saved(page, page.locator(".wide:has(.summary) + .save a"), tmp_path), index_col=0)
    assert ranking.loc["gossip", "Training time (s)"] == pytest.approx(last["seconds"])
    assert any(label.startswith("'=1+1, “mine”") for label in ranking.index)
    accuracy = page.locator(".summary td[data-column*=accuracy]").first.bounding_box()
    assert accuracy["x"] + accuracy["width"] <= page.evaluate("document.documentElement.scrollWidth") <= 390


def test_the_list_and_an_existing_pdf_are_saved(page: Any, running: Running, fake: ModuleType, tmp_path: Path) -> None:
    run = fake.write_run(running.root / "printed")
    (run / "report.pdf").write_bytes(b"%PDF-1.7")
    page.goto(running.base)
    runs = pandas.read_csv(saved(page, page.get_by_role("link", name="CSV"), tmp_path), index_col="Run")
    assert runs.loc["printed", "Test result"] == pytest.approx(RunView.read(run).history[-1]["test_accuracy"])
    page.goto(f"{running.base}/run?id=printed")
    assert saved(page, page.get_by_role("link", name="PDF"), tmp_path).read_bytes() == b"%PDF-1.7"


@pytest.mark.parametrize("what", ["run", "compare"])
def test_what_was_not_here_is_shown_once_it_is(page: Any, running: Running, fake: ModuleType, what: str) -> None:
    page.goto(f"{running.base}/{what}?id=late-{what}")
    page.wait_for_selector("text=Back to all runs")
    fake.write_run(running.root / f"late-{what}", "gossip")
    page.wait_for_selector("figure[data-key=accuracy_by_epoch]" if what == "run" else "table.summary")


@pytest.mark.parametrize("place", ["/run?id=done", "/new"])
def test_a_narrow_window_holds_all(page: Any, running: Running, place: str) -> None:
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(f"{running.base}{place}")
    page.locator("figure, .field").first.scroll_into_view_if_needed()  # charts are drawn when they are seen
    page.wait_for_selector("figure svg, .field")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_an_empty_folder_says_what_to_do(browser: Any, tmp_path: Path) -> None:
    empty = Running(tmp_path / "none yet", allow_launch=False)
    context = browser.new_context()
    window = context.new_page()
    window.goto(f"{empty.base}/?token={TOKEN}")
    window.wait_for_selector(".empty")
    assert "No runs here yet" in window.inner_text(".empty")
    assert f"manyhands train --strategy gossip --out '{tmp_path}/none yet'/first" in window.inner_text(".empty")
    context.close()
    empty.stop()


def test_a_lost_connection_comes_back(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/run?id=going")
    page.wait_for_selector(".tiles dd")
    running.stop()
    page.wait_for_selector("#lost:not([hidden])")
    assert "The connection is lost" in page.inner_text("#lost")
    append(running.root / "going", test_accuracy=0.6789)
    running.start()
    assert until(lambda: "67.89" in page.inner_text(".tiles"))
    page.wait_for_selector("#lost", state="hidden")


def test_the_states_of_sites_are_live_and_only_text(page: Any, running: Running, fake: ModuleType) -> None:
    image = "<img src=x onerror=alert(3)>"
    folder = fake.at_sites(fake.write_run(running.root / "real", "fedavg", workers=3, status="running"), why=image)
    page.goto(f"{running.base}/run?id=real")
    assert page.inner_text(".sites tr:has(.state.bad) td:last-child") == image
    states = folder / "sites.json"
    states.write_text(states.read_text().replace('"away"', '"connected"'), encoding="utf-8")
    assert until(lambda: page.locator(".sites .state.live").count() == 2)


@pytest.mark.usefixtures("listed")
def test_an_error_of_the_watcher_is_shown_and_updates_go_on(page: Any, running: Running) -> None:
    def fail() -> None:
        raise OSError("the disk is gone")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(running.application.launcher, "tidy", fail)
        page.wait_for_selector("#lost:has-text('OSError: the disk is gone')")
    page.wait_for_selector("#lost", state="hidden")
    append(running.root / "going", test_accuracy=0.4321)
    page.wait_for_selector("tr[data-id=going]:has-text('43.21')")


@pytest.mark.usefixtures("listed")
def test_a_long_task_and_its_progress_leave_room_for_all_columns(page: Any, running: Running, fake: ModuleType) -> None:
    task = f"{'stroke_data_' * 9}.csv/logistic:targets=stroke"
    fake.write_run(running.root / "long", task=task, epochs=2000, status="stopped")
    page.wait_for_selector("tr[data-id=long]:has-text('1,000 of 2,000 epochs')")
    assert "accuracy" in page.inner_text("tr[data-id=long] .accuracy")
    assert page.locator(".list").evaluate("list => list.scrollWidth <= list.clientWidth")


def test_the_form_begins_with_the_usual_options_and_offers_advice(page: Any, running: Running) -> None:
    page.goto(f"{running.base}/new")
    page.wait_for_selector(".field")
    flags = page.locator(".field code").all_text_contents()
    assert flags.index("--epochs") < flags.index("--strategy.compression")
    assert page.locator(".about").evaluate_all("texts => texts.every(text => text.scrollHeight <= text.clientHeight)")
    page.get_by_role("button", name="Advice").click()
    page.fill("[data-flag='--model']", "llama-3.2-1b")
    assert until(lambda: page.inner_text(".told pre") == "manyhands advise --model llama-3.2-1b")
