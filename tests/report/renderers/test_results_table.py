"""The table for a paper has the numbers that pandas computes from the runs, and a real TeX takes it."""

import json
import shutil
import subprocess
from pathlib import Path
from types import ModuleType

import pytest

from manyhands import Study
from manyhands.report.contents import Contents
from manyhands.report.results_table import results_table
from manyhands.utils.errors import UserError

ACCURACIES = {"fedavg": [0.851, 0.792, 0.82], "scaffold": [0.9, 0.91, 0.95], "fedprox": [0.6, 0.81, 0.7]}
"""of each seed from the round in `JUMPS` on; 0.5 before it"""
JUMPS = [2, 3, 7]


def study_with(fake: ModuleType, seeds: int, folder: Path) -> Study:
    for strategy, accuracies in ACCURACIES.items():
        for seed in range(seeds):
            run = fake.write_run(folder / f"{strategy}-{seed}", strategy, seed=seed, options={}, rounds=10)
            rows = [json.loads(line) for line in (run / "history.jsonl").read_text().splitlines()]
            for number, row in enumerate(rows):
                row |= {"round": number, "test_accuracy": accuracies[seed] if number >= JUMPS[seed] else 0.5}
                row |= {"logged": {"drift_%": seed / 10}}
            (run / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    names = sorted(run.name for run in folder.iterdir())
    (folder / "study.json").write_text(json.dumps({"format": 1, "name": "study", "runs": names, "target": 0.75}))
    return Study.read(folder)


def lines_of(markdown: str) -> list[str]:
    return markdown.replace("\u00a0", " ").splitlines()


def test_the_default_has_accuracy_and_rounds_with_their_deviations(fake: ModuleType, tmp_path: Path) -> None:
    lines = lines_of(study_with(fake, 3, tmp_path).table(labels={"fedavg": "FedAvg"}).to_markdown())
    assert "| Method | Test accuracy | Rounds to 75 % |" in lines
    assert "| FedAvg | 82.10 ± 2.95 % | 4.0 ± 2.6 |" in lines
    assert "| fedprox | 70.33 ± 10.50 % | 1 of 3 seeds |" in lines
    assert lines[-1].startswith("Mean ± standard deviation over 3 seeds.")


def test_two_seeds_show_both_values_in_the_table_and_in_the_report(fake: ModuleType, tmp_path: Path) -> None:
    study = study_with(fake, 2, tmp_path)
    assert "| fedavg | 82.15 % (79.20 and 85.10) | 2.5 (2.0 and 3.0) |" in lines_of(str(study.table()))
    assert not [cell for table in study.contents.results for row in table.rows for cell in row if "±" in cell]


def test_mistakes_are_one_line(fake: ModuleType, tmp_path: Path) -> None:
    study = study_with(fake, 1, tmp_path)
    with pytest.raises(UserError, match=r"unknown column 'acuracy'.*perhaps you meant accuracy"):
        study.table("acuracy")
    with pytest.raises(UserError, match="labels has 'FedAvg', but the methods are 'fedavg'"):
        study.table(labels={"FedAvg": "Ours"})
    with pytest.raises(UserError, match="the same name"):
        study.table(labels={"fedavg": "Ours", "fedprox": "Ours"})


@pytest.mark.slow
def test_the_frame_is_what_pandas_makes_of_the_runs(fake: ModuleType, tmp_path: Path) -> None:
    study, names = study_with(fake, 3, tmp_path), ["accuracy", "loss", "seconds", "bytes_per_worker", "drift_%"]
    frame, by_method = study.table([*names, "rounds_to_target"]).to_frame(), study.frame().groupby("strategy")
    for name in names:
        assert frame[name].to_dict() == pytest.approx(by_method[name].mean().to_dict())
        assert frame[f"{name}_std"].to_dict() == pytest.approx(by_method[name].std().to_dict())
    assert frame["rounds_to_target"].dropna().to_dict() == {"fedavg": 4, "scaffold": 4}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex")
def test_latex_compiles_it(fake: ModuleType, tmp_path: Path) -> None:
    from pypdf import PdfReader

    table = study_with(fake, 3, tmp_path / "runs").table(
        ["accuracy", "rounds_to_target", "drift_%"], labels={"fedavg": "A&B"}
    )
    document = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{table.to_latex()}\end{{document}}"
    (tmp_path / "paper.tex").write_text(document, encoding="utf-8")
    subprocess.run(["pdflatex", "-halt-on-error", "paper.tex"], cwd=tmp_path, check=True, stdin=subprocess.DEVNULL)
    text = "".join(PdfReader(tmp_path / "paper.pdf").pages[0].extract_text().split())
    assert "A&B82.10±2.95%4.0±2.6" in text
    assert "standarddeviationover3seeds" in text


def test_the_best_round_and_the_last_ones(fake, tmp_path):
    table = study_with(fake, 3, tmp_path).table(["lr", "best", "best_round", "last_5", "last_11"], rows="fedavg")
    last = (0.851 + 0.792 + (4 * 0.82 + 0.5) / 5) / 3
    (row,) = [line for line in lines_of(table.to_markdown()) if line.startswith("| fed")]
    assert f" | 82.10 ± 2.95 %† | 4.0 ± 2.6† | {100 * last:.2f} ± " in row
    assert row.endswith("| – |")
    assert "chosen on the test data" in table.to_markdown()


def test_the_baseline_is_only_in_the_column_of_one_worker(fake, rows_of, tmp_path):
    for strategy, workers in (("single", 1), ("gossip", 2), ("gossip", 4)):
        fake.write_run(tmp_path / str(workers), strategy, workers=workers)
    lines = lines_of(results_table(rows_of(tmp_path), ["epochs"], {}, by="workers").to_markdown())
    assert "| Method | 1 worker | 2 workers | 4 workers |" in lines
    assert "| single | 10.0 | – | – |" in lines
    assert "| gossip | – | 10.0 | 10.0 |" in lines


@pytest.mark.parametrize(("target", "ranked_by"), [(None, "seconds"), (0.8, "seconds_to_target")])
def test_the_default_has_what_the_headline_ranks_by(
    fake: ModuleType, tmp_path: Path, target: float | None, ranked_by: str
) -> None:
    fake.planned_study(tmp_path, ("single", "all-reduce", "local-sgd", "fedavg"), seeds=1)
    fake.with_clients(tmp_path / "fedavg-0")
    contents = Contents.read([tmp_path], target)
    frame = results_table(contents.rows, [], {}).to_frame()
    assert list(frame.columns[:6:2]) == ["accuracy", ranked_by, "epochs_to_target"]
    assert results_table(contents.rows, [], {}, by="partition").to_frame().columns[2][0] == ranked_by
    if target is None:
        assert frame[ranked_by].idxmin() == contents.answers[0].rows[0].series.label


def test_tildes_and_greek_letters_stay_text(fake: ModuleType, tmp_path: Path) -> None:
    table = study_with(fake, 1, tmp_path).table(labels={"fedavg": "~~old~~", "fedprox": "μ β₂ Ω"})
    assert r"| \~\~old\~\~ |" in table.to_markdown()
    assert r"$\mu$ $\beta$$_2$ $\Omega$ &" in table.to_latex()
