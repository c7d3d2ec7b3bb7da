"""Simulated scaling with each kind of profile, against formulas and against the reports of comparisons."""

import csv
import json

import pytest

from manyhands.cli.main import main
from manyhands.clusters.simulated.hardware.gpus import PAYLOAD
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from shortcuts import draw_no_charts, write_no_page

SMALL = "--samples 256 --test-samples 20 --workers 2 4"
CNN_BYTES = 4 * 1_663_370
"""as in McMahan et al. 2017"""


@pytest.fixture(autouse=True)
def only_tables_are_read(monkeypatch):
    draw_no_charts(monkeypatch)
    write_no_page(monkeypatch)


def tables_of(options, out):
    line = f"bench scaling --cluster simulated {SMALL} {options} --quiet"
    assert main([*line.split(), "--out", str(out)]) == 0
    record = json.loads((out / "result.json").read_text("utf-8"))

    def plain(row):
        return {key: cell["value"] if isinstance(cell, dict) else cell for key, cell in row.items()}

    return {table["key"]: list(map(plain, table["rows"])) for table in record["tables"]}, record["sentences"]


def rows_of(path):
    with path.open(encoding="utf-8-sig") as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["a100", "file"])
def test_the_parts_of_a_step_add_up_with_any_profile(profile, tmp_path):
    is_gpu = profile == "a100"
    if profile == "file":
        profile = tmp_path / "mine.json"
        profile.write_text(json.dumps(DeviceProfile.load("nominal").scaled(compute=0.1).to_json()))
    options = f"--task mnist-mini/cnn --profile {profile} --parts strong weak overlap load"
    tables, sentences = tables_of(options, tmp_path / "bench")
    assert list(tables) == ["strong", "weak", "overlap", "load"]
    assert any("For GPUs in one machine" in sentence for sentence in sentences) == is_gpu
    for row in tables["strong"] + tables["weak"]:
        steps = row["time"] / row["step"]
        assert row["alone"] * steps == pytest.approx(row["compute"], rel=1e-3)
        assert row["compute"] + row["communication"] == pytest.approx(row["time"])
    for row, strong in zip(tables["overlap"], tables["strong"][1:], strict=True):
        ring = 2 * (row["workers"] - 1) / row["workers"] * CNN_BYTES / (125e6 * (PAYLOAD if is_gpu else 1))
        assert row["alone"] == pytest.approx(ring, rel=0.02)
        assert row["hidden"] == pytest.approx(strong["hidden"] * strong["step"] / strong["time"], rel=0.05)


@pytest.mark.slow
def test_a_comparison_has_the_same_bandwidth_and_its_throughput_is_a_rate(tmp_path):
    run = "--task mnist-mini/logistic --strategy data-parallel --epochs 1"
    tables, _ = tables_of(f"{run} --batch-size 64 --parts strong", tmp_path / "bench")
    study = tmp_path / "study"
    assert main([*f"compare {run} {SMALL} --batch-size 16 --quiet".split(), "--out", str(study)]) == 0
    assert main(["report", str(study), "--all-tables", "--quiet"]) == 0
    nodes = [row for row in rows_of(study / "tables" / "nodes.csv") if row["workers"] == "4"]
    expected = sum(int(node["bytes_sent"]) for node in nodes)
    expected /= sum(float(node["exposed_communication_seconds"]) for node in nodes)
    assert sum(float(node["waiting_seconds"]) for node in nodes) > 0
    assert tables["strong"][-1]["bandwidth"] == pytest.approx(expected)
    shown = list(rows_of(study / "tables" / "bandwidth_by_workers.csv")[-1].values())[-1]
    assert float(shown.split()[0]) in (pytest.approx(expected), pytest.approx(expected / 1e6, rel=0.01))
    for row in rows_of(study / "tables" / "performance_comparison.csv"):
        assert float(row["throughput"]) == pytest.approx(256 / float(row["seconds"]))
