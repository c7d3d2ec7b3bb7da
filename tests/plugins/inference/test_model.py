"""A saved model scores new files without its training data, as its run has scored them."""

import json
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from manyhands import Specification, Task, train
from manyhands.cli.main import main
from manyhands.plugins.inference.model import load_model
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedPer
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

ROWS = np.arange(40)
VISITS = pd.DataFrame(
    {
        "id": [f"{row:04}" for row in ROWS],
        "dose": ROWS % 7 / 2,
        "ward": ["a", "b"] * 20,
        "label": np.where(ROWS % 7 > 3, "ill", "well"),
    }
)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    VISITS.to_csv("a.csv", index=False)


def trained(name="", task=None):
    """Train into the folder run, and return its last row."""
    return RunFolder(
        train(Specification(task=name, workers=1, epochs=2, batch_size=4), task=task, out="run")
    ).read_last_row()


@pytest.mark.parametrize("target", ["label", "dose"])
@pytest.mark.both_sides
def test_a_reordered_file_gets_the_score_of_the_run(target, capsys):
    last = trained(f"a.csv/logistic:test=a.csv,targets={target}")
    assert "categories ward (a, b)" in capsys.readouterr().err
    Path("a.csv").unlink()
    Path("run/run.json").unlink()
    shutil.move("run", "north.site/1")
    VISITS.iloc[::-1, ::-1].to_csv("new.csv", sep=";", decimal=",")
    assert main(["evaluate", "north.site", "--data", "new.csv:decimal=comma", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["loss"] == pytest.approx(last["test_loss"], rel=1e-5)


@pytest.mark.parametrize(("old", "new"), [('"ill", "well"', '"well", "ill"'), ('"a", "b"', '"b", "a"')])
def test_an_edited_schema_never_changes_what_a_model_means(old, new):
    trained("a.csv/logistic")
    loss, file = load_model("run").predict("a.csv").evaluation.loss, Path("run/schema.json")
    file.write_text(file.read_text().replace(old, new))
    assert load_model("run").predict("a.csv").evaluation.loss == loss
    Path("run/run.json").unlink()  # as at a site
    with pytest.raises(UserError, match="undo your changes"):
        load_model("run")


@pytest.mark.parametrize(("note", "begin"), [("size", b'"ID",ward'), ("größe", b'\xef\xbb\xbf"ID",ward')])
def test_excel_and_manyhands_can_read_predictions(note, begin, monkeypatch):
    monkeypatch.setattr("manyhands.plugins.inference.predictions._AT_ONCE", 1)
    trained("a.csv/logistic")
    Path("new.csv").write_text(f"ID,ward,dose,note\n1,b,3.0,\n2,c,1.0,{note}\n", encoding="utf-8")
    assert main(["evaluate", "run", "--data", "new.csv", "--predictions", "out.csv"]) == 0
    assert main(["evaluate", "run", "--data", "out.csv", "--predictions", "again.csv"]) == 0
    for name in ("out.csv", "again.csv"):
        assert Path(name).read_bytes().startswith(begin)
        assert pd.read_csv(name).set_index("ID").note.dropna().to_dict() == {2: note}


@pytest.mark.both_sides
def test_predictions_follow_from_the_saved_files_and_text_stays_text(capsys):
    trained("a.csv/logistic")
    Path("new.csv").write_text("ward,id,dose\nb,007,3.0\nc,=1+1,\n")
    assert main(["evaluate", "run", "--data", "new.csv", "--predictions", "out.csv"]) == 0
    dose, state = json.loads(Path("run/schema.json").read_text())["inputs"][0], load_file("run/model.safetensors")
    inputs = torch.tensor([[(3 - dose["mean"]) / dose["std"], 0, 1], [0, 0, 0]])
    expected = (inputs @ state["layers.1.weight"].T + state["layers.1.bias"]).softmax(1).numpy()
    written = pd.read_csv("out.csv")
    assert written.id.tolist() == ["007", "'=1+1"]
    assert written.prediction.tolist() == [["ill", "well"][place] for place in expected.argmax(1)]
    np.testing.assert_allclose(written[["probability ill", "probability well"]], expected, atol=1e-6)

    VISITS.assign(dose=VISITS.dose * 1000).to_csv("grams.csv")
    VISITS.drop(columns="dose").to_csv("lacking.csv")
    for words, said in {
        "--data new.csv": "no labels in a column 'label'",
        "--data new.csv --predictions new.csv": "would replace the data",
        "--data new.csv --predictions a.csv/out.csv": "cannot write",
        "--predictions out.csv": "add --data",
        "--data lacking.csv": "lacks the column 'dose'",
        "--data grams.csv": "check its unit",
    }.items():
        main(["evaluate", "run", *words.split()])
        assert said in capsys.readouterr().err
    found = load_model("run").predict(VISITS.assign(label=["ill", None, "other", "well"] * 10))
    assert (len(found), found.evaluation.samples) == (40, 20)


def test_a_file_without_a_header_can_lack_its_target():
    VISITS[["label", "dose", "ward"]].to_csv("a.csv", header=False, index=False)
    VISITS[["dose", "ward"]][:1].to_csv("new.csv", header=False, index=False)
    trained("a.csv/logistic:targets=1")
    model = load_model("run")
    np.testing.assert_allclose(
        model.predict("new.csv").probabilities, model.predict("a.csv").probabilities[:1], atol=1e-6
    )


@pytest.mark.parametrize("labels", [VISITS.label, ROWS % 2])
@pytest.mark.both_sides
def test_your_own_model_needs_only_its_code(labels):
    table = VISITS.assign(label=labels)
    last = trained(task=Task(model=nn.LazyLinear(2), train=table, test=table))
    with pytest.raises(UserError, match="give its task"):
        load_model("run")
    model = load_model("run", task=Task(model=nn.LazyLinear(2)))
    assert model.predict(table).evaluation.loss == pytest.approx(last["test_loss"], rel=1e-5)


def test_the_code_that_a_folder_names_needs_trust():
    trained("a.csv/logistic")
    Path("mine.py").write_text("open('ran', 'w').close()")
    Path("run/model.json").write_text(json.dumps({"task": "mine.py:task", "named": False, "classes": []}))
    with pytest.raises(UserError, match="--trust"):
        load_model("run")
    assert not Path("ran").exists()


def test_a_file_is_not_trusted_because_a_module_has_its_bare_name(monkeypatch):
    monkeypatch.setitem(sys.modules, "elsewhere", SimpleNamespace(__file__="mine.py"))  # as torch.ops has "_ops.py"
    test_the_code_that_a_folder_names_needs_trust()


@pytest.mark.both_sides
def test_each_client_has_its_model(capsys):
    Path("sites").mkdir()
    VISITS.to_csv("sites/north.csv")
    VISITS.assign(dose=-VISITS.dose).to_csv("sites/south.csv")
    shutil.copytree("sites", "a")
    train(Specification(task="sites/mlp:test=a", strategy=FedPer(), workers=2, rounds=1), out="run")
    losses = []
    for words in ("--client south", "--client south --data a/south.csv", "--client north --data a/south.csv"):
        assert main(["evaluate", "run", "--json", *words.split()]) == 0
        losses.append(json.loads(capsys.readouterr().out)["loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5) != losses[2]


@pytest.mark.both_sides
def test_a_folder_of_images_with_or_without_classes():
    from PIL import Image

    for row, pixels in enumerate(np.random.default_rng(0).integers(256, size=(12, 9, 12, 3), dtype=np.uint8)):
        (folder := Path("photos", "train" if row < 8 else "test", "ab"[row % 2])).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{row}.png")
    last = trained("photos/logistic:size=4")
    shutil.move("photos/test", "new")
    shutil.rmtree("photos")
    whole, part = map(load_model("run").predict, ("new", "new/b"))
    assert whole.evaluation.loss == pytest.approx(last["test_loss"], rel=1e-5)
    assert part.evaluation is None
    part.write("out.csv")
    assert pd.read_csv("out.csv").file.tolist() == ["11.png", "9.png"]
    np.testing.assert_allclose(part.probabilities, whole.probabilities[2:], atol=1e-6)
