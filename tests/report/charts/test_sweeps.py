"""What a study varies decides what its report shows."""

import re
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from manyhands.report.contents import Contents
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.views import write_page


def lines_of(contents: Contents, key: str) -> dict[str, dict[str, Any]]:
    (figure,) = [one for part in contents.sweeps for one in part.figures if one.key == key]
    return {line["series"]: line for line in figure.chart.spec["datasets"]["lines"]}


@pytest.mark.slow
def test_a_sweep_over_workers_shows_each_number(fake: ModuleType, tmp_path: Path) -> None:
    fake.write_run(tmp_path / "single", "single")
    for workers in (8, 2, 4):
        fake.with_worker_losses(fake.write_run(tmp_path / str(workers), "gossip", workers=workers), workers)
    contents = Contents.read([tmp_path])
    (part,) = contents.sweeps
    assert part.table.title == "Sweep over workers"
    assert [row[0] for row in part.table.rows] == ["single", *(f"gossip · {n} workers" for n in (2, 4, 8))]
    line = lines_of(contents, "epoch_time_by_workers")["gossip"]
    assert line["x"] == [1, 2, 4, 8]
    assert line["y"] == pytest.approx([4.0, *(0.65 * (8 / n) ** 0.9 for n in (2, 4, 8))], rel=1e-4)
    assert part.table.rows[3][2] == f"{4 / 0.65:.2f}×"
    assert len({line["colour"] for line in lines_of(contents, "train_loss_by_epoch").values()}) == 4
    keys = [one.key for one in usual_figures(contents)]
    assert keys[0] == "train_loss_by_epoch"
    assert {"throughput", "efficiency", "accuracy_by_workers", "bandwidth_by_workers"} <= set(keys)


def test_two_options_have_a_line_for_each_value_of_the_other(fake: ModuleType, tmp_path: Path) -> None:
    for workers in (2, 4):
        for batch in (16, 64):
            fake.write_run(tmp_path / f"{workers}-{batch}", workers=workers, batch_size=batch)
    contents = Contents.read([tmp_path])
    assert contents.sweeps[0].table.title == "Sweep over workers and batch size"
    by_batch = lines_of(contents, "accuracy_by_batch_size")
    assert {name: line["x"] for name, line in by_batch.items()} == {
        f"all-reduce · {workers} workers": [16, 64] for workers in (2, 4)
    }
    assert lines_of(contents, "accuracy_by_workers").keys() == {"all-reduce · batch 16", "all-reduce · batch 64"}


def test_a_rate_that_follows_the_workers_is_named_and_not_swept(fake: ModuleType, tmp_path: Path) -> None:
    for workers, lr in ((2, 0.1), (4, 0.1), (8, 0.2)):
        fake.write_run(tmp_path / str(workers), workers=workers, lr=lr)
    contents = Contents.read([tmp_path])
    (part,) = contents.sweeps
    assert part.table.title == "Sweep over workers"
    assert [line["x"] for line in lines_of(contents, "accuracy_by_workers").values()] == [[2, 4, 8]]
    assert any("The learning rate changes too." in one.caption for one in part.figures)


@pytest.mark.slow
def test_baselines_that_match_different_strategies_are_no_sweep(fake: ModuleType, tmp_path: Path) -> None:
    for batch in (16, 64):
        fake.write_run(tmp_path / f"single-{batch}", "single", batch_size=batch)
    assert Contents.read([tmp_path]).sweeps
    fake.write_run(tmp_path / "gossip", "gossip", batch_size=16)
    fake.write_run(tmp_path / "fedavg", "fedavg", batch_size=64)
    assert not Contents.read([tmp_path]).sweeps


@pytest.mark.slow
def test_a_comparison_of_strategies_is_no_sweep(study: Path) -> None:
    contents = Contents.read([study])
    assert contents.sweeps == []
    assert {"train_loss_by_epoch", "simulated_training_time", "real_training_time"} <= {
        one.key for one in usual_figures(contents)
    }


@pytest.mark.slow
def test_a_sweep_over_workers_has_them_in_its_first_table(fake: ModuleType, tmp_path: Path) -> None:
    fake.write_run(tmp_path / "single", "single")
    for workers in (2, 4):
        fake.write_run(tmp_path / str(workers), "gossip", workers=workers)
    contents = Contents.read([tmp_path])
    page = write_page(contents, tmp_path / "report.html").read_text(encoding="utf-8")
    (table,) = re.findall('<table class="summary">.*?</table>', page, re.DOTALL)
    assert re.findall('<th scope="col">(.*?)</th>', table)[1:4] == ["Workers", "Training time", "Speedup"]
