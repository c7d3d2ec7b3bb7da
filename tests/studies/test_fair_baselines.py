"""A speedup compares a run with one worker that has its kernels, precision and threads, and a divided model's batch."""

import csv
import json
from dataclasses import replace

import pytest
import torch
from torch import nn

from manyhands import Specification, Study, Task, compare, train
from manyhands.cli.compare import Compare, study_of
from manyhands.cli.main import main
from manyhands.cli.parser.flags import parse
from manyhands.report.contents import Contents
from manyhands.report.findings.first_table import first_table
from manyhands.report.views import study_sentences
from manyhands.studies.baselines import with_baselines

SMALL = {"task": "mnist-mini/mlp", "samples": 96, "test_samples": 50, "epochs": 1, "evaluate_early": False}
WORDS = "compare --task mnist-mini/mlp --samples 96 --test-samples 50 --epochs 1 --no-evaluate-early --workers 2"
NAMES = ("single", "all-reduce")
REAL = "--cluster processes --device cpu"


def singles_of(words):
    runs = study_of(parse(Compare, words.split(), "compare", ""), words.split()).specifications
    return [run for run in runs if run.strategy.name == "single"], runs


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--strategy all-reduce zero", [(16, "auto")]),
        ("--strategy tensor-parallel", [(64, "auto")]),
        ("--strategy single pipeline", [(16, "auto"), (64, "auto")]),
        ("--strategy pipeline --micro-batch 4", [(64, "auto")]),
        ("--strategy pipeline --accumulate 3", [(192, "auto")]),
        ("--strategy all-reduce pipeline --workers 2 4", [(16, "auto"), (32, "auto"), (64, "auto")]),
        ("--strategy all-reduce --mesh data=2,tensor=2", [(64, "auto")]),
        ("--strategy all-reduce zero pipeline --total-batch 30 50", [(30, "auto"), (50, "auto")]),
        ("--strategy zero --cluster processes", [(16, "torch")]),
        ("--strategy all-reduce zero pipeline --cluster processes", [(16, "auto"), (64, "torch")]),
    ],
)
def test_the_baselines_that_are_known_in_advance(words, expected):
    singles, _ = singles_of(f"--task mnist-mini/mlp --workers 4 {words}")
    assert [(run.joint_batch, run.kernels) for run in singles] == expected


@pytest.mark.parametrize(
    "words",
    [
        "--strategy all-reduce --total-batch 64",
        "--strategy all-reduce --mesh pipeline=2 --workers 2",
        "--task cifar10/quicknet --strategy zero --total-batch 200",
        "--task cifar10/quicknet --strategy tensor-parallel --workers 2",
    ],
)
def test_defaults_give_an_exact_run_and_its_baseline_one_optimizer(words):
    (single,), (*_, run) = singles_of(words)
    assert (single.chosen_optimizer, single.chosen_lr) == (run.chosen_optimizer, run.chosen_lr)


def test_a_list_of_runs_keeps_its_own_baselines():
    single, pipeline = Specification(strategy="single"), Specification(strategy="pipeline", workers=2)
    whole = replace(single, batch_size=64)
    assert with_baselines([single, pipeline], keeps_unused=True) == [single, pipeline, whole]
    assert with_baselines([whole, pipeline], keeps_unused=True) == [whole, pipeline]
    assert with_baselines([pipeline], keeps_unused=True) == [pipeline]


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", "--lr-scaling sqrt --warm-up 0.5 --accumulate 2"])
def test_a_divided_model_costs_no_accuracy(more, tmp_path, capsys):
    words = f"{WORDS} --batch-size 8 --strategy pipeline tensor-parallel {more} --out {tmp_path}"
    assert main(words.split()) == 0
    single, *others = (run.history[-1]["test_loss"] for run in Study.read(tmp_path).runs)
    assert others == pytest.approx([single, single], rel=1e-5)
    printed = " ".join(capsys.readouterr().out.split())
    assert "The weights are those of one worker" in printed
    assert "base-" not in printed


@pytest.mark.slow
def test_a_report_of_loose_runs_blames_the_batch(tmp_path):
    for strategy, workers in [("single", 1), ("tensor-parallel", 4)]:
        run = Specification(**SMALL | {"samples": 512}, strategy=strategy, workers=workers, batch_size=16)
        train(run, out=tmp_path / strategy, quiet=True)
    said = " ".join(study_sentences(Contents.read(sorted(tmp_path.iterdir()))))
    assert "for one worker with another batch" in said
    assert "batch 16 instead of 64" in said


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", ["--strategy tensor-parallel --batch-size 8", "--strategy all-reduce --total-batch 15"]
)
def test_a_prediction_has_the_speedup_of_the_comparison(words, tmp_path, capsys):
    words = f"--task mnist-mini/mlp --samples 96 --epochs 1 --workers 2 --network 1G --json {words}".split()
    assert main(["predict", *words, "--out", str(tmp_path / "predicted")]) == 0
    (predicted,) = json.loads(capsys.readouterr().out)["predictions"]
    assert main(["compare", *words, "--out", str(tmp_path / "compared")]) == 0
    _, compared = json.loads(capsys.readouterr().out)["rows"]
    assert compared["baseline"] == "single"
    assert predicted["speedup"]["value"] == pytest.approx(compared["speedup_per_epoch"]["mean"], rel=0.01)


def created(folder):
    return {file: file.stat().st_mtime_ns for file in folder.glob("*/history.jsonl")}


def kernels_by_strategy(study):
    rows = [row.series for row in study.contents.rows if not row.series.is_baseline]
    return {one.strategy: [run.record["kernels"]["chosen"] for run in one.runs + one.baselines] for one in rows}


@pytest.mark.slow
def test_zero_gets_a_baseline_without_our_kernels(tmp_path, capsys, native_kernels):
    words = f"{WORDS} {REAL} --strategy all-reduce zero --out {tmp_path}".split()
    assert main(words) == 0
    study, trained = Study.read(tmp_path), created(tmp_path)
    assert kernels_by_strategy(study) == {"all-reduce": ["native", "native"], "zero": ["torch", "torch"]}
    table = first_table(study.contents.answers[0], with_workers=False)  # the terminal shows the one on sharding
    letters = {row[0].split()[0]: row[table.header.index("Baseline")] for row in table.rows if row[0] != "single"}
    assert letters == {"all-reduce": "A", "zero": "B"}
    assert "A: native kernels. B: PyTorch kernels." in " ".join(table.footnotes)

    assert main(["report", str(tmp_path), "--tables", "--quiet"]) == 0
    with (tmp_path / "tables" / "performance_comparison.csv").open(encoding="utf-8-sig") as file:
        baselines = {row["strategy"]: row["baseline"] for row in csv.DictReader(file)}
    assert baselines["zero"] == "single / PyTorch kernels"

    capsys.readouterr()
    assert main(words) == 0
    assert capsys.readouterr().err.splitlines() == [f"4 of 4 runs are already in {tmp_path}"]
    assert created(tmp_path) == trained


@pytest.mark.slow
def test_a_stored_fallback_gets_its_baseline(tmp_path, native_kernels):
    """Kernels that step aside during a run leave this in its record."""
    runs = [Specification(**SMALL, strategy=name, cluster="processes:threads=1", device="cpu") for name in NAMES]
    _, run = compare(runs, out=tmp_path, quiet=True).runs
    record = run.record | {"kernels": {"chosen": "torch", "why": "the model has changed"}}
    (run.folder / "run.json").write_text(json.dumps(record))
    assert "But one worker has other settings (native kernels)" in Study.read(tmp_path).summary
    study = compare(runs, out=tmp_path, quiet=True)
    assert kernels_by_strategy(study) == {"all-reduce": ["torch", "torch"]}
    assert "other settings" not in study.summary


def tiny():
    return nn.Sequential(nn.Linear(4, 3))


@pytest.mark.slow
def test_a_baseline_has_the_threads_of_one_process(tmp_path):
    task = Task(model=tiny, train=(torch.eye(4), torch.arange(4) % 3), test=(torch.eye(4), torch.arange(4) % 3))
    usual = {"epochs": 1, "device": "cpu", "kernels": "torch"}
    runs = [
        Specification(**usual, strategy="single", cluster="processes:threads=2"),
        Specification(**usual, strategy="all-reduce", cluster="processes:threads=1"),
    ]
    *_, row = compare(runs, task=task, out=tmp_path, quiet=True).contents.rows
    assert [run.record["device"]["threads"] for run in row.series.runs + row.series.baselines] == [1, 1]
    assert row.series.baseline_label == "single · 1 thread"


@pytest.mark.slow
def test_each_seed_and_a_longer_study_get_a_baseline_in_their_precision(tmp_path):
    def runs(epochs):
        usual = SMALL | {"epochs": epochs}
        return [Specification(**usual, strategy="single"), Specification(**usual, workers=2, precision="bf16")]

    compare(runs(1), out=tmp_path, quiet=True)
    *_, row = compare(runs(2), seeds=[0, 1], out=tmp_path, quiet=True).contents.rows
    baselines = [
        (run.seed, run.record["precision"]["chosen"], "grown_from" in run.record) for run in row.series.baselines
    ]
    assert baselines == [(0, "bf16", True), (1, "bf16", False)]
