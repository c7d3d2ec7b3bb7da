"""A stored run reads its table as it did when it began."""

from dataclasses import replace
from pathlib import Path

import pytest

from earlier import as_of_release
from manyhands import Specification, lab
from manyhands.plugins.tabular.stored import stored_table
from manyhands.runs.folder import RunFolder
from manyhands.tasks.registry import load_task
from manyhands.trainer.preparation import with_task_defaults
from manyhands.trainer.stored.pretrained import check_pretrained
from manyhands.trainer.stored.stored_task import as_stored, load_as_stored, with_stored_defaults
from manyhands.utils.errors import UserError

NAME = "a.csv/logistic:missing=mean"
SPECIFICATION = Specification(task=NAME, workers=1, epochs=3, batch_size=8)
ROWS = [
    ["patient_id", "dose", "", "smoker", "label", "cost"],
    *(
        [1000 + row**2, row % 7 / 2 or "", row % 3, row % 5 == 0, ["no", "yes", "NA"][row % 3], row * 1.5]
        for row in range(40)
    ),
]


def write(order=range(6)):
    Path("a.csv").write_text("\n".join(",".join(str(row[place]) for place in order) for row in ROWS))


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write()


@pytest.mark.slow
@pytest.mark.parametrize("loads", [False, True])
def test_a_run_without_a_schema_goes_on_with_the_samples_of_its_release(loads, capsys):
    def stop(row):
        if row["completed"] == 2:
            raise KeyboardInterrupt

    task = stored_table({"specification": {"task": NAME}}, NAME)
    assert (task.train.digest, task.test.digest) == ("7bd5f1e1ead1987d", "f757974dc66e2b34")  # from that release
    whole, stopped = lab.train(SPECIFICATION, task=task, out="whole"), RunFolder(Path("stopped"))
    with pytest.raises(KeyboardInterrupt):
        lab.train(SPECIFICATION, task=task, out=stopped.path, observer=stop)
    as_of_release(stopped.path, "0.5.0", lambda record: record["understood"].pop("schema"))
    resumed = lab.resume(stopped.path, task=load_task(NAME) if loads else None)
    assert (resumed / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    assert "may give other results" in capsys.readouterr().err


@pytest.mark.slow
def test_columns_can_change_places_after_a_run():
    run = lab.train(SPECIFICATION, out="run")
    check_pretrained(run, load_task(NAME))
    write([0, 5, 2, 3, 4, 1])
    assert lab.evaluate(run).loss == RunFolder(run).read_last_row()["test_loss"]
    with pytest.raises(UserError, match="give the task schema="):
        check_pretrained(run, load_task(NAME))


@pytest.mark.parametrize("loads", [False, True])
def test_a_schema_of_the_first_format_keeps_its_split_its_rows_and_its_defaults(loads):
    visits = [
        f"P{row // 5},{['north', 'south'][row % 2]},{row % 7},{['0420', '420', '1'][row % 3]}" for row in range(60)
    ]
    Path("a.csv").write_text("\n".join(["patient_id,ward,dose,label", ",Response,,Response", *visits]))
    ward = {"name": "ward", "type": "category", "categories": ["Response", "north", "south"]}
    schema = {
        "format": 1,
        "target": {"name": "label", "type": "category", "classes": ["1", "420", "Response"]},
        "inputs": [ward],
    }
    specification = Specification(task="a.csv/logistic", epochs=3)
    record = {"specification": specification.to_json(), "understood": {"schema": schema}}
    loaded = load_task("a.csv/logistic") if loads else load_as_stored(record, specification, None)
    task = as_stored(record, specification, loaded)
    assert (task.train.digest, task.test.digest) == ("beda949044864f56", "51f491bb4b320b86")  # from that release
    assert len(task.with_validation(0.2).validation) == 11  # single rows
    assert task.schema.to_json()["format"] == 1
    assert str(with_task_defaults(specification, task).optimizer) == "sgd"
    assert str(with_stored_defaults(replace(specification, cluster="sites"), record).optimizer) == "sgd"
