"""The share of a core that real processes get, and what reports say about it."""

import json
import subprocess

import pytest

import forked
from manyhands import RunView, Specification, train
from manyhands.cli.main import main
from manyhands.clusters.processes import core_clock
from manyhands.report.builders.run import run_sentence
from manyhands.report.findings.shared_cores import about_shared_cores, core_shares, in_words, lacking
from manyhands.runs.folder import RunFolder
from manyhands.studies.bench import sharing
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.machine import cores

pytestmark = pytest.mark.usefixtures("shared_cores")
SAID = "had to share cores"


def process(running=10.0, queued=0.0, helpers=0.0, threads=1, cores=2, group=0):
    """The account of a process in a run of ten seconds."""
    seconds = {"elapsed": 10.0, "running": running, "all_threads": running + helpers}
    if queued is not None:
        seconds["queued"] = queued
    return {"processor": seconds | {"threads": threads, "cores": cores, "group": group}}


@pytest.mark.parametrize(
    ("accounts", "shares"),
    [
        ([process()] * 2, []),
        ([process(5, 5)] * 4, [0.5] * 4),
        ([process(), process(6, 4)], [0.6]),
        ([process(2)] * 8, []),
        ([process(9.5, 0.3), process(9.5, 0.3), process(0.3, 0.4)], []),
        ([process(7, 2.5, helpers=2.5)] * 2, []),
        ([process(cores=1)] * 2, [0.5] * 2),
        ([process(cores=1, group=0), process(cores=1, group=1)], []),
        ([process(5, 5, helpers=5, threads=2)], [0.5]),
        ([process(5, None)] * 4, [0.5] * 4),
        ([process(2, None)] * 4, []),
        ([{}, process(0)], []),
    ],
    ids=[
        *("a core each", "two on each core", "another program", "asleep", "an idle server", "threads of Gloo"),
        *("hyperthreads", "two machines", "two threads", "no queue", "no queue, asleep", "not measured"),
    ],
)
def test_only_a_process_that_waits_for_a_core_lacks_one(accounts, shares):
    assert [one.share for one in lacking(accounts)] == pytest.approx(shares)


def test_the_sentence_has_the_share_and_the_cause_unless_the_user_has_set_the_quota():
    (crowded,) = in_words(lacking([process(5, 5)] * 4))
    assert "50\u00a0% of a core. There were 4 threads for 2 physical cores" in crowded.replace("2\u00a0", "2 ")
    assert "Other programs or a quota" in in_words(lacking([process(5, 5)]))[0]
    assert lacking([process(5, 5)], quota=0.5) == []


def test_hyperthreads_count_once(tmp_path, monkeypatch):
    for number in range(4):
        (folder := tmp_path / f"cpu{number}" / "topology").mkdir(parents=True)
        (folder / "thread_siblings_list").write_text(f"{number % 2},{number % 2 + 2}\n")
    assert [cores._count_physical(own, tmp_path) for own in ((0, 1, 2, 3), (0, 2), (0, 1))] == [2, 1, 2]
    monkeypatch.setattr("psutil.cpu_count", lambda logical: 3)
    assert cores._count_physical(tuple(range(6)), tmp_path / "absent") == 3


def test_the_clock_leaves_out_pauses_and_goes_on_after_a_stop(monkeypatch):
    readings = iter([0, 1, 3, 10, 14])
    monkeypatch.setattr(core_clock, "_read", lambda: {"running": next(readings)})
    clock = core_clock.CoreClock()
    clock.go_on_from({"running": 100, "cores": 64})
    for _ in range(2):
        with clock.running():
            pass
    assert clock.record()["running"] == 106
    assert clock.record()["cores"] == cores.own_physical_cores()


def test_a_benchmark_names_its_device_and_a_shared_gpu_but_not_one_disturbed_repeat(monkeypatch):
    monkeypatch.setattr(sharing, "accelerators", lambda: {"Tesla T4": 2})
    run, use = Specification(cluster=Processes(), workers=2), sharing.HardwareUse()
    for account in (process(), process(5, 5), process()):
        use.note(run, "cuda", [account])
    assert (use.conditions, use.sentences()) == ({"device": "cuda (Tesla T4)"}, [])
    use.note(Specification(cluster=Processes(), workers=4), "cuda", [process(5, 5)])
    about_cores, about_gpus = use.sentences()
    assert SAID in about_cores
    assert "4 workers shared 2 GPUs" in about_gpus.replace("\u00a0", " ")


@pytest.mark.slow
def test_the_notebook_the_page_and_the_pdf_say_it_only_if_it_is_so(tmp_path):
    from pypdf import PdfReader

    run = Specification(
        task="mnist-mini/logistic", samples=64, test_samples=20, workers=2, epochs=1, cluster=Processes()
    )
    folder = RunFolder(train(run, out=tmp_path / "run", quiet=True))
    assert all(0 < one.share <= 1 for one in core_shares(RunView.read(folder.path).ledger["nodes"]))
    for account, is_shared in ((process(), False), (process(4, 6), True)):
        ledger = folder.read_json("ledger.json")
        folder.write_json("ledger.json", ledger | {"nodes": [node | account for node in ledger["nodes"]]})
        assert main(["report", str(folder.path), "--pdf"]) == 0
        pdf = " ".join(page.extract_text() for page in PdfReader(folder.path / "report.pdf").pages)
        page = (folder.path / "report.html").read_text("utf-8")
        assert "Share of a core" in page
        for text in (run_sentence(RunView.read(folder.path)), page, pdf):
            assert (SAID in " ".join(text.split())) == is_shared


ON_ONE_CORE = """
import contextlib, os, sys
from manyhands.cli.main import main

os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # as in Slurm's default job
options = "--task mnist-mini/cnn --samples 256 --test-samples 20 --workers 2 --cluster processes --device cpu"
for command in sys.argv[1:]:
    name = command.split()[0]
    with open(f"{name}.txt", "w", encoding="utf-8") as log:
        with contextlib.redirect_stdout(log), contextlib.redirect_stderr(log):
            assert main([*command.split(), *options.split(), "--out", name]) == 0, command
"""


@pytest.mark.slow
@pytest.mark.linux
def test_two_processes_on_one_core_get_at_most_about_half(tmp_path):
    commands = ["train --epochs 1", "compare --strategy all-reduce --epochs 1"]
    commands += ["bench scaling --parts strong --repeats 1"]
    subprocess.run([*forked.python(), "-c", ON_ONE_CORE, *commands], cwd=tmp_path, check=True)
    for name in ("train", "compare", "bench"):
        assert SAID in " ".join((tmp_path / f"{name}.txt").read_text("utf-8").split()), name

    conditions = json.loads((tmp_path / "bench" / "result.json").read_text("utf-8"))["conditions"]
    assert conditions["device"] == "cpu"
    assert "shared memory" in conditions["transport"]
    run = RunView.read(tmp_path / "train")
    assert all(one.share < 0.75 for one in core_shares(run.ledger["nodes"]))
    assert "2 threads for 1" in about_shared_cores([run])[0]
