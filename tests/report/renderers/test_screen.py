"""What ``compare`` prints fits a terminal, whatever the runs are."""

import json

import pytest

from manyhands.report.cells import Label
from manyhands.report.contents import Contents
from manyhands.report.renderers.short_names import shortened
from manyhands.report.views import screen
from manyhands.runs.reading import OWN_MODELS


def shown(folder, target=None):
    lines = screen(Contents.read([folder], target), 23)
    assert len(lines) <= 23
    assert max(map(len, lines)) <= 80
    assert sum(line.startswith("─") for line in lines) == 1
    return [" ".join(line.split()) for line in lines]


@pytest.mark.parametrize("target", [None, 0.9])
def test_each_row_is_one_line_with_its_means(study, target):
    lines = shown(study, target)
    table = lines[lines.index("") :]
    names = ["local-sgd", "parameter-server", "gossip", "fedavg", "single", "all-reduce"]
    assert all(any(line.startswith(name) and "%" in line for line in table) for name in names)
    assert not any("±" in line for line in table)
    assert "Not ranked: one worker, real processes; measured time" in table


def test_the_table_has_the_five_numbers(fake, tmp_path):
    for name in ("single", "gossip"):
        fake.reaches(fake.write_run(tmp_path / name, name), 0.9, 4)
    assert shown(tmp_path)[-6:] == [
        "training scaling final comm.",
        "strategy time speedup efficiency accuracy throughput share",
        "─" * 68,
        "gossip 6.50 s 6.15× 77 % 90.00 % 9,231/s 26 %",
        "For comparison: one worker",
        "single 40.0 s 1.00× 100 % 90.00 % 1,500/s 0 %",
    ]


def test_rows_that_differ_in_their_transport_have_short_names(fake, tmp_path):
    for transport in ("auto", "gloo"):
        file = fake.write_run(tmp_path / transport, "all-reduce", clock="real") / "run.json"
        record = json.loads(file.read_text())
        record["specification"]["cluster"]["transport"] = transport
        file.write_text(json.dumps(record))
    assert sorted(row.series.name for row in Contents.read([tmp_path]).rows) == ["all-reduce", "all-reduce · gloo"]


@pytest.mark.slow
@pytest.mark.parametrize("target", [None, 0.9])
def test_many_rows_with_long_names_keep_the_baseline_and_stay_distinct(fake, tmp_path, target):
    fake.write_run(tmp_path / "single", "single")
    for number in range(30):
        options = {"consistency": f"bounded-staleness:{number % 15}", "aggregation": f"trimmed-mean-{number // 15}"}
        fake.write_run(tmp_path / str(number), "parameter-server", workers=2 + number % 2, options=options)
    lines = shown(tmp_path, target)
    names = [line.split(" s ")[0] for line in lines[lines.index("") :] if line.startswith("par")]
    assert len(names) == len(set(names)) > 5
    assert any(line.startswith("single 1 ") for line in lines)
    assert lines[-1] == f"… and {30 - len(names)} more rows in the report"


def test_several_tasks_share_the_table_and_each_has_a_conclusion(fake, tmp_path):
    runs = [
        fake.write_run(tmp_path / f"{task[0]}-{name}", name, task=task, epochs=2)
        for task in ("mnist/mlp", "cifar10/cnn")
        for name in ("single", "all-reduce")
    ]
    lines = shown(fake.write_study(tmp_path, runs))
    assert Contents.read([tmp_path]).uncompared == []
    assert not any("(mnist/mlp)" in line for line in lines)
    assert sum(line.startswith(("mnist/mlp: ", "cifar10/cnn: ")) for line in lines) == 2
    assert sum(line.startswith(("single ", "all-reduce ")) for line in lines[lines.index("") :]) == 4


def test_own_models_are_marked_and_names_control_nothing(fake, tmp_path):
    fake.write_run(tmp_path / "a", "[red]a\x1b\nb", status="stopped", epochs=2)
    file = fake.write_run(tmp_path / "b", "fedper", epochs=2) / "run.json"
    fake.write_json(file, fake.read_json(file) | {"facts": {"tested": OWN_MODELS}})
    text = "\n".join(shown(tmp_path))
    assert text.count("%*") == 1
    assert "* Each client tests its own model" in text
    assert "[red]a? b (stopped)" in text


def test_shortened_names_keep_what_tells_them_apart():
    names = [
        "single",
        Label("parameter-server", "async", "128 workers"),
        Label("parameter-server", "sync", "16 workers"),
    ]
    assert shortened(names, 28) == ["single", "parameter… async 128 workers", "parameter-s… sync 16 workers"]
    assert len(set(shortened([f"{'1' * 20}{digit}{'1' * 20}" for digit in range(10)], 12))) == 10


def test_options_get_initials_if_their_names_do_not_fit(fake, tmp_path):
    for workers, batch_size, samples in ((2, 100, 8000), (8, 25, 2000)):
        fake.write_run(tmp_path / str(workers), "fedavg", workers=workers, batch_size=batch_size, samples=samples)
    fake.write_run(tmp_path / "single", "single")
    lines = shown(tmp_path)
    assert any(line.startswith("fedavg b100 s8000 2 ") for line in lines)
    assert lines[-1] == "b: batch, s: samples"


def test_after_a_crash_the_table_has_its_cost(fake, tmp_path):
    for name, faults in (("usual", []), ("crashed", ["crash:0@epoch:1"])):
        fake.write_run(tmp_path / name, "gossip", faults=faults, epochs=2, partition="iid")
    lines = shown(tmp_path)
    assert lines[0].startswith("Without crashes: ")
    assert "strategy accuracy while away at the end time samples missed" in lines


@pytest.mark.parametrize("target", [None, 0.9])
def test_on_several_networks_the_table_has_the_fastest_on_each(fake, tmp_path, target):
    for name, pace in (("single", 4), ("gossip", 1), ("all-reduce", 3)):
        file = fake.write_run(tmp_path / name, name, partition="iid") / "run.json"
        networks = [
            {"name": rate, "bandwidth": rate, "latency": "1ms", "seconds": [pace * slow * epoch for epoch in range(11)]}
            for rate, slow in (("100Mbit/s", 2), ("10Gbit/s", 1))
        ]
        fake.write_json(file, fake.read_json(file) | {"networks": networks})
    assert [line.split()[:2] for line in shown(tmp_path, target)[-2:]] == [
        ["100Mbit/s", "gossip"],
        ["10Gbit/s", "gossip"],
    ]


def test_names_leave_out_the_options_in_which_only_the_tasks_differ(fake, tmp_path):
    fake.write_run(tmp_path / "a", task="mnist/mlp", epochs=2)
    fake.write_run(tmp_path / "b", task="cifar10/cnn", epochs=3, samples=3000)
    assert sum("8 workers with all-reduce train" in line for line in shown(tmp_path)) == 2


def test_a_speedup_that_is_not_the_ratio_of_the_times_is_explained(fake, tmp_path):
    fake.write_run(tmp_path / "single", "single", epochs=4)
    fake.write_run(tmp_path / "fedavg", "fedavg", epochs=2)
    assert shown(tmp_path)[-1] == "The runs differ in length, so the speedup compares their throughput."
