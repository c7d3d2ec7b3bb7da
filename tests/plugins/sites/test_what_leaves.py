"""A recording of all messages shows what the server gets to know."""

import json
import logging
import warnings
from pathlib import Path

import pytest
from federation import (
    IMPATIENT,
    NAMES,
    TEST,
    TRAIN,
    Federation,
    at_answer,
    everything,
    finish,
    own,
    specified,
    split,
    states,
)

from manyhands import RunView, lab
from manyhands.cli import train
from manyhands.cli.parser.flags import Output
from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import RunError, UserError
from waiting import PATIENCE

pytestmark = pytest.mark.slow


def has_a_sample(content: bytes) -> bool:
    """Whether any number of any input is in it, as bytes or as text, or the labels of a site."""
    data = [*TRAIN.values(), *TEST.values()]
    numbers = [number for inputs, _ in data for number in inputs.flatten().numpy()]
    labels = [targets.numpy().tobytes() for _, targets in data]
    return any(
        one in content
        for one in [*labels, *(n.tobytes() for n in numbers), *(repr(float(n)).encode() for n in numbers)]
    )


@pytest.mark.parametrize("strategy", ["scaffold", "local-sgd"])
def test_no_message_and_no_file_of_the_server_has_a_sample(strategy: str, tmp_path: Path) -> None:
    federation = Federation(tmp_path)
    real = federation.train(specified(strategy, 2), metrics="confusion")
    assert not has_a_sample(b"".join(part for end in federation.connections for part in end.sent))
    assert not has_a_sample(b"".join(file.read_bytes() for file in real.rglob("*") if file.is_file()))
    assert has_a_sample(b"-" + TRAIN["south"][0][3].numpy().tobytes())


@pytest.mark.filterwarnings("ignore:MARKED")
@pytest.mark.parametrize("failure", [UserError, RunError, KeyError])
def test_errors_and_warnings_stay_at_the_site(failure, tmp_path):
    def careless(packet):
        warnings.warn("MARKED", stacklevel=1)
        logging.getLogger("mine").error("MARKED")
        raise failure("MARKED")

    federation = Federation(tmp_path, NAMES[:2])
    north = federation.join("north")
    south = federation.join("south", own("south", notes=("MARKED",)), tamper=at_answer(1, careless))
    real = federation.serve(specified("fedavg", 1, workers=2), IMPATIENT)
    finish(north)
    assert "MARKED" in str(south.exception(PATIENCE))
    assert states(real)["south"]["why"]
    assert b"MARKED" not in b"".join(part for end in federation.connections for part in end.sent)
    assert b"MARKED" not in b"".join(file.read_bytes() for file in real.rglob("*") if file.is_file())


def test_personal_layers_stay_and_the_site_lists_all_that_it_sends(tmp_path: Path) -> None:
    federation = Federation(tmp_path, NAMES[:1])
    federation.train(specified("fedper", 2, workers=1))
    heads = [json.loads(message[0]) for message in split(federation.connections[0].sent)]
    listed = [json.loads(line) for line in next(tmp_path.glob("north/*/sent.jsonl")).read_text().splitlines()]
    assert [{key: row[key] for key in row if key != "time"} for row in listed] == heads[1:]  # all but its version
    assert [tensor["shape"] for head in heads for tensor in head["tensors"]] == [[115 - 27]] * 2


def test_each_site_decides_about_its_metrics(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    federation, specification = Federation(tmp_path), specified("fedavg", 1)
    shared = dict(zip(NAMES, ("confusion", "summary", "none"), strict=True))
    sites = [federation.join(name, metrics=shared[name]) for name in NAMES]
    real = RunFolder(federation.serve(specification))
    finish(*sites)
    simulated = RunFolder(lab.train(specification, task=everything(), out=tmp_path / "simulated"))
    north, south, _ = simulated.read_rows("clients.jsonl")[-1]["accuracy"]
    assert real.read_rows("clients.jsonl")[-1]["accuracy"] == [north, south, None]
    assert real.read_rows("clients.jsonl")[-1]["ranks"] == [0, 1]
    assert real.read_last_row()["test_accuracy"] == pytest.approx((9 * north + 10 * south) / 19, abs=1e-4)
    assert states(real.path)["south"]["test"]["metrics"]["accuracy"] == pytest.approx(south, abs=1e-4)
    assert "confusion" not in real.read_json("evaluation.json")
    assert not RunView.read(real.path).problems
    train._show(real.path, Output(), {})
    assert "the last evaluation lacks the test samples of west\n" in capsys.readouterr().out


def test_all_share_their_confusion_matrices(tmp_path: Path) -> None:
    real = Federation(tmp_path).train(specified("fedavg", 1), metrics="confusion")
    simulated = lab.train(specified("fedavg", 1), task=everything(), out=tmp_path / "simulated")
    found, expected = (RunFolder(folder).read_json("evaluation.json") for folder in (real, simulated))
    assert found["confusion"] == expected["confusion"]


@pytest.mark.parametrize("strategy", ["fedper", "local-sgd"])
def test_without_any_metrics_the_run_claims_none(strategy: str, tmp_path: Path) -> None:
    real = Federation(tmp_path).train(specified(strategy, 1), own, metrics="none")
    row = RunFolder(real).read_last_row()
    assert row["test_accuracy"] is row["test_loss"] is row["train_loss"] is None
    assert not RunView.read(real).problems
