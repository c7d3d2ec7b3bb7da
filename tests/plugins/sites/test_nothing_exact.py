"""What leaves a site is covered by ε, depends on no record, or has the site's consent. These tests use real sockets."""

import json
import re
from pathlib import Path

import pandas as pd
import pytest
import torch
from federation import PATIENT, finish, in_thread, own, specified, split
from torch import nn

from manyhands import Sites, Task, lab, load_task
from manyhands.cli.main import main
from manyhands.plugins.sites import websocket
from manyhands.plugins.sites.at_site import joining, outlet
from manyhands.plugins.sites.messages import Finished, Packet
from manyhands.plugins.sites.options import SiteOptions
from manyhands.runs.folder import RunFolder
from manyhands.utils.errors import UserError
from ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.needs("websockets", "cryptography")]

PRIVATE = "fedavg:privacy=dp-sgd:3"
SCHEMA = {
    "target": {"name": "fell", "type": "category", "classes": ["ill", "well"]},
    "inputs": [
        {"name": "income", "type": "number", "mean": 50_000, "std": 20_000},
        {"name": "ward", "type": "category", "categories": ["east", "west"]},
    ],
}
ROWS = [
    f"P-{row // 2},{20_000 + 311 * row},{('east', 'west')[row % 2]},{('ill', 'well')[row % 3 > 0]}"
    for row in range(122)
]


class Recording:
    """A connection that keeps all that is sent over it."""

    def __init__(self, connection, parts):
        self._connection, self._parts, self.receive = connection, parts, connection.receive

    def send(self, part):
        self._parts.append(bytes(part))
        self._connection.send(part)

    def close(self, why="", *, refused=False):
        self._parts.append(json.dumps({"closed": why, "tensors": []}).encode())
        self._connection.close(why, refused=refused)


class Trial:
    """A server and one site on loopback."""

    def __init__(self, monkeypatch):
        self.sent, self._runs, self._port = [], 0, free_port()
        assert main(["invite", "north", "--host", "127.0.0.1", "--port", str(self._port)]) == 0
        connect = websocket.connect
        monkeypatch.setattr(websocket, "connect", lambda *where: Recording(connect(*where), self.sent))

    def serve(self, strategy, task):
        self._runs += 1
        self.sent.clear()
        cluster = Sites(port=self._port, timeout=PATIENT.timeout, grace=PATIENT.grace)
        named = {"task": task} if isinstance(task, str) else {}
        options = specified(strategy, 2, workers=1, batch_size=16, cluster=cluster, **named)
        return in_thread(lab.train, options, task=None if named else task, out=f"run-{self._runs}")

    def join(self, task, **options):
        return joining.join("north.invite", task=task, options=SiteOptions(state=Path(f"site-{self._runs}"), **options))


@pytest.fixture
def trial(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(ROWS)
    Path("schema.json").write_text(json.dumps(SCHEMA))
    return Trial(monkeypatch)


def write(rows):
    Path("north.csv").write_text("\n".join(["patient_id,income,ward,fell", *rows]))


def test_one_row_changes_only_the_noised_updates(trial):
    """The noisy size is the other noised message. With one account, the site states the same one in each job."""
    recordings = []
    for first in ([ROWS[0]], ["P-77,9999999,Anna Weber,well"], ["P-0,5,east,"], [], ROWS[:5]):
        write([*first, *ROWS[1:]])
        server = trial.serve(PRIVATE, "table/logistic:schema=schema.json")
        trial.join("north.csv/logistic", account=Path("account"))
        finish(server)
        sent = list(split(trial.sent))
        assert sum(map(len, sent)) == len(trial.sent)
        assert {json.loads(head)["kind"] for head, *tensors in sent if tensors} == {"done"}
        of_server = re.compile(rb'"(order|file)":\d+')  # it numbers its orders at random
        recordings.append([(of_server.sub(b"", head), list(map(len, tensors))) for head, *tensors in sent])
    assert len(recordings[0]) > 5
    assert recordings[1:] == 4 * recordings[:1]


def test_a_private_site_shares_results_only_if_it_says_so(trial):
    server = trial.serve(PRIVATE, "table/logistic:schema=schema.json")
    trial.join("north.csv/logistic", metrics="summary")
    row = RunFolder(server.result()).read_last_row()
    assert (row["test_accuracy"] is None, row["train_loss"] is None) == (False, True)


def test_a_private_site_sends_no_summary_of_its_table(trial):
    server = trial.serve(PRIVATE, "north.csv/logistic:targets=fell")
    with pytest.raises(UserError, match="sends no statistics of its table: write a schema"):
        trial.join("north.csv/logistic:categories=ward+fell")
    assert [json.loads(part).get("kind") for part in trial.sent] == ["hello", None]
    Path("public.json").write_text(load_task("north.csv/logistic:targets=fell").schema.to_text())
    trial.join("north.csv/logistic:schema=public.json")
    finish(server)


def test_a_private_site_derives_no_schema_from_its_frames(trial):
    frame = pd.read_csv("north.csv")[["income", "fell"]].rename(columns={"fell": "label"})
    server = trial.serve(PRIVATE, Task(model=(model := nn.Linear(1, 2))))
    with pytest.raises(UserError, match="sends no statistics of its table"):
        trial.join(Task(model=model, train=frame, test=frame))
    samples = torch.zeros(20, 1), torch.arange(20) % 2
    trial.join(Task(model=model, train=samples, test=samples))
    finish(server)


def test_words_leave_only_with_consent(trial):
    server = trial.serve("fedavg", "table/logistic:targets=fell")
    with pytest.raises(UserError, match="the words in 'fell', 'ward' would leave") as refusal:
        trial.join("north.csv/logistic")
    with pytest.raises(UserError, match="the words in 'ward' would leave"):
        trial.join("north.csv/logistic:targets=fell")
    assert not re.search(b"east|well|ward", b"".join(trial.sent))
    trial.join("north.csv/logistic", job=re.search(r"--job (\w+)", str(refusal.value))[1])
    assert "east" in (server.result() / "schema.json").read_text()


def test_a_site_warns_once_of_the_words_that_stay(trial, capsys):
    frame = pd.read_csv("north.csv")
    frame.assign(doctor=[f"Dr. {'abcdefghijklmnopqrst'[row % 20]}" for row in range(len(frame))]).to_csv(
        "own.csv", index=False
    )
    server = trial.serve("fedavg", "table/logistic:targets=fell")
    trial.join("own.csv/logistic:categories=ward+fell,person=none")
    finish(server)
    assert capsys.readouterr().err.count("the words in 'doctor' may identify people") == 1


def test_every_field_of_a_message_has_a_rule():
    for kind, fields in outlet.FIELDS.items():
        assert fields.keys() - {outlet.TENSORS} == kind.__annotations__.keys()
    for packet in (Packet(Finished, {"order": 1, "new": 2}), Packet(Finished, {"order": 1}, (torch.ones(1),))):
        with pytest.raises(KeyError):
            outlet.Outlet(SiteOptions()).cleared(packet)


class Net(nn.Module):
    def __init__(self, activation, dropout=0.1):
        super().__init__()
        self.hidden, self.dropout, self.head = nn.Linear(6, 8), nn.Dropout(dropout), nn.Linear(8, 3)
        self.activation = activation

    def forward(self, inputs):
        return self.head(self.dropout(self.activation(self.hidden(inputs))))


def test_a_model_that_computes_something_else_is_refused(trial):
    server = trial.serve("fedavg", Task(model=Net(nn.LeakyReLU(0.1))))
    for activation in (torch.tanh, nn.LeakyReLU(0.3)):
        with pytest.raises(UserError, match="the models differ: they compute other outputs"):
            trial.join(own("north", model=Net(activation)))
    trial.join(own("north", model=Net(lambda x: torch.maximum(x, 0.1 * x), dropout=0.5)))
    finish(server)


@pytest.mark.parametrize("privacy", ["dp-sgd:3", "dp:1,1"])
def test_a_simulation_repeats_its_noise_only_for_public_data(privacy, tmp_path):
    def is_repeated(name, task):
        options = specified(f"fedavg:privacy={privacy}", 1, samples=20, batch_size=100)
        runs = [lab.train(options, task=task, out=tmp_path / f"{name}-{number}") for number in range(2)]
        return len({(run / "model.safetensors").read_bytes() for run in runs}) == 1

    assert not is_repeated("own", own("north", model=nn.Linear(6, 3)))
    assert is_repeated("public", own("north", model=nn.Linear(6, 3), public=True))
    assert is_repeated("built in", load_task("mnist-mini/logistic"))


@pytest.mark.parametrize("privacy", ["dp-sgd:3", "dp:1,1"])
@pytest.mark.parametrize("kind", ["file", "DataFrame"])
def test_a_private_simulation_saves_no_statistics_of_a_table(kind, privacy, trial):
    def train(schema=None):
        if kind == "file":
            task = load_task(f"north.csv/logistic:{f'schema={schema}' if schema else 'targets=fell'}")
        else:
            pair = frame[["income"]], (frame["fell"] == frame["fell"][0]).astype(int)
            task = Task(model=nn.Linear(1, 2), train=pair, test=pair, schema=schema)
        return lab.train(specified(f"fedavg:privacy={privacy}", 1, batch_size=200), task=task, out="run")

    write(ROWS)
    frame = pd.read_csv("north.csv")
    with pytest.raises(UserError, match="write a schema from public knowledge"):
        train()
    assert not Path("run").exists()
    classes = sorted(set(frame["fell"])) if kind == "file" else ["0", "1"]
    income = {"name": "income", "type": "number", "mean": 1234, "std": 1000}
    target = {"name": "fell", "type": "category", "classes": classes}
    Path("public.json").write_text(json.dumps({"target": target, "inputs": [income]}))
    assert json.loads((train("public.json") / "schema.json").read_text())["inputs"][0]["mean"] == 1234


def test_a_server_with_private_clients_needs_a_public_schema(trial):
    private = specified("fedavg:privacy=dp:1,1", 1, task="table/logistic", cluster="sites")
    with pytest.raises(UserError, match="write a schema from public knowledge"):
        lab.train(private, out="run")


def test_a_name_in_one_cell_stays_out_of_a_run(trial):
    write(["P-0,5,Anna Weber,ill", "P-0,5,east,Ben Okafor", *ROWS])
    run = lab.train(specified("single", 1, workers=1, task="north.csv/logistic:targets=fell"), out="alone")
    assert not re.search(b"Weber|Okafor", b"".join(file.read_bytes() for file in run.rglob("*") if file.is_file()))
    kept = load_task("north.csv/logistic:targets=fell,least=1").schema
    assert "Anna Weber" in kept.inputs[-1].categories


def test_a_name_in_one_cell_of_a_frame_stays_out_of_its_schema(trial):
    write(["P-0,5,Anna Weber,ill", *ROWS])
    frame = pd.read_csv("north.csv")[["income", "ward", "fell"]].rename(columns={"fell": "label"})
    task = Task(model=nn.Linear(4, 2), train=frame, test=frame)
    assert task.schema.inputs[1].categories == ("(rare 1)", "east", "west")
    run = lab.train(specified("single", 1, workers=1), task=task, out="alone")
    assert b"Weber" not in b"".join(file.read_bytes() for file in run.rglob("*") if file.is_file())
