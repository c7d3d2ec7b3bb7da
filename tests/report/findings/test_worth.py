"""``manyhands report one two`` says what the second host is worth to a script."""

import json

import pytest

from manyhands.cli.main import main
from manyhands.report.contents import Contents
from manyhands.report.findings.ledger import ledger_tables
from manyhands.runs.reading import RunView

ONE = {10: 4.0, 20: 3.0, 30: 2.4, 40: 2.0, 50: 1.6, 60: 1.5}
"""the test loss, by seconds"""


@pytest.fixture
def script(fake, tmp_path):
    """Writes the run of a script into a folder with the name that Trainer gives it."""

    def script(name, workers, losses, device="cpu", **hardware):
        strategy = "single" if workers == 1 else "local-sgd"
        folder = fake.write_run(tmp_path / name / "manyhands-run", strategy, workers=workers, clock="real")
        record = fake.read_json(folder / "run.json")
        record |= {"script": {"file": "train.py", "run": name}, "device": {"chosen": device}}
        record["hardware"] |= hardware
        fake.write_json(folder / "run.json", record)
        rows = [
            {"seconds": seconds, "step": 10 * number, "completed": 0, "test_loss": loss}
            for number, (seconds, loss) in enumerate(losses.items(), start=1)
        ]
        (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        ledger = fake.read_json(folder / "ledger.json")
        ledger["nodes"][0]["overheads"] = {"start": {"bytes": 0, "seconds": 1}}
        fake.write_json(folder / "ledger.json", ledger)

    return script


def table_in(folder):
    return Contents.read([folder]).scripts[0]


@pytest.mark.parametrize(
    ("one", "two", "expected"),
    [
        pytest.param(ONE, {15: 2.5, 30: 1.5}, "2.00×", id="the same loss in half the time"),
        pytest.param(ONE, {15: 2.5, 30: 1.8}, "1.50×", id="one host had that loss after 45 s"),
        pytest.param(ONE, {22: 1.7, 26: 1.3}, "2.50×", id="two hosts had the loss of one after 24 s"),
        pytest.param(ONE, {15: 2.5, 30: 1.8, 31: None}, "1.50×", id="steps after the last evaluation"),
        pytest.param(ONE, {30: 3.5}, "0.33–0.67×", id="few evaluations"),
        pytest.param({60: 1.5}, {30: 1.8}, "≤ 2.00×", id="only a worse final loss"),
        pytest.param({60: 1.5}, {30: 1.4}, "≥ 2.00×", id="only a better final loss"),
        pytest.param(ONE, {30: None}, "–", id="no loss"),
        pytest.param({0: 4.0, 60: 1.5}, {0: 4.0, 30: 9.0}, "–", id="diverged"),
    ],
)
def test_the_worth_is_the_ratio_of_the_times_at_the_worse_final_loss(one, two, expected, script, tmp_path):
    script("one", 1, one)
    script("two", 2, two)
    assert table_in(tmp_path).rows[1][-1].replace("\u00a0", " ") == expected


@pytest.mark.parametrize(
    ("device", "other", "is_compared"),
    [
        ("cpu", {"cores": 1, "accelerator": None, "memory_gib": 4.0}, True),
        ("cpu", {"cpu": "Atom"}, False),
        ("cuda", {"cpu": "Atom", "accelerator": "2 × A100"}, True),
        ("cuda", {"accelerator": "H100"}, False),
    ],
)
def test_only_the_processor_that_trains_must_be_the_same(device, other, is_compared, script, tmp_path):
    script("one", 1, ONE, device, accelerator="A100")
    script("two", 2, {30: 1.5}, device, **other)
    assert (table_in(tmp_path).rows[1][-1] == "2.00×") == is_compared
    assert any("other hardware" in reason for reason in Contents.read([tmp_path]).uncompared) != is_compared
    assert ("OMP_NUM_THREADS" in table_in(tmp_path).words) == ("cores" in other)


def test_memory_that_a_script_has_not_counted_is_not_shown_as_zero(script, fake, tmp_path):
    script("two", 2, ONE)
    file = tmp_path / "two/manyhands-run/ledger.json"
    ledger = fake.read_json(file)
    ledger["nodes"][0]["memory"] = {"weights": 2000}
    fake.write_json(file, ledger)
    _, memory, _ = ledger_tables(RunView.read(file.parent), "two")
    assert memory.rows[0][2:7] == ["2.00\u00a0kB", "–", "–", "–", "–"]


@pytest.mark.slow
def test_the_terminal_shows_the_losses_and_tells_the_runs_apart(script, tmp_path, capsys):
    script("one", 1, ONE)
    script("two", 2, {15: 2.5, 30: 1.8}, cores=1)
    assert main(["report", str(tmp_path)]) == 0
    shown = " ".join(capsys.readouterr().err.split())
    assert "one/manyhands-run 1 60.0 s 1.5000" in shown
    assert "two/manyhands-run 2 30.0 s 1.8000 1.50×" in shown
    assert "one/manyhands-run needs 45.0 s" in shown
    assert "The whole cost of one/manyhands-run" in shown
    assert "The whole cost of two/manyhands-run" in shown


@pytest.mark.slow
def test_a_report_without_one_worker_says_how_to_get_a_speedup(script, tmp_path):
    script("two", 2, {30: 1.5})
    script("four", 4, {20: 1.5})
    assert "also run your script with one worker" in table_in(tmp_path).words
    script("one", 1, ONE)
    assert "also run" not in table_in(tmp_path).words
