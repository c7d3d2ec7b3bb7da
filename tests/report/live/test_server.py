"""What the server sends to pages: lists, runs, comparisons, forms; and what pages may not do."""

import json
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from starlette.testclient import TestClient

from manyhands.cli.main import main
from manyhands.cli.ui import forms
from manyhands.report.contents import Contents
from manyhands.report.live.server import Application

TOKEN, PORT = "a-token-of-tests", 8765


def test_the_list_has_everything_and_what_is_damaged(client: TestClient) -> None:
    content = client.get("/api/runs").json()
    by_id = {run["id"]: run for run in content["runs"]}
    assert by_id["damaged"]["problem"].startswith("run.json is damaged: it must hold one JSON object, but line 1")
    assert by_id["done"]["score"][1].endswith("%")
    assert [study["title"] for study in content["studies"]] == ["Six ways to share the training"]


@pytest.mark.parametrize(("scale", "words"), [("epoch", "by epoch"), ("time", "by time"), ("bytes", "by bytes")])
def test_a_run_is_drawn_by_epoch_time_or_bytes(client: TestClient, scale: str, words: str) -> None:
    content = client.get("/api/run", params={"id": "done", "scale": scale}).json()
    accuracy, loss, train_loss, *others = content["figures"]
    x = {"epoch": "epoch", "time": "simulated_time", "bytes": "bytes"}[scale]
    assert (accuracy["key"], loss["key"]) == (f"accuracy_by_{x}", f"loss_by_{x}")
    assert train_loss["key"] == f"train_loss_by_{x}"
    assert words in accuracy["title"]
    assert [figure["key"] for figure in others] == ["consensus_by_epoch", "rate_by_epoch", "bytes_by_epoch"]
    (line,) = accuracy["spec"]["datasets"]["lines"]
    assert len(line["x"]) == (10 if scale == "bytes" else 11)
    assert content["problems"] == []
    assert [figure["key"] for figure in content["nodes"]] == ["accounts"]
    whole = client.get("/api/whole", params={"id": "done"}).json()
    assert {"run_confusion_matrix", "run_per_class_accuracy", "partition"} <= {
        figure["key"] for figure in whole["figures"]
    }


def test_a_run_under_way_misses_nothing_that_comes_at_the_end(client: TestClient) -> None:
    content = client.get("/api/run", params={"id": "going"}).json()
    assert content["problems"] == []
    assert content["run"]["completed"] == 5
    assert [name for name, _, _ in content["tiles"]][:3] == ["Test accuracy", "Test loss", "Time"]


def ranked(content: dict) -> list[dict]:
    """Return the rows of the rankings on the page that compares runs."""
    return [row for block in content["document"] if block.get("is_ranking") for row in block["rows"]]


@pytest.mark.slow
def test_what_nodes_spent_is_known_from_the_checkpoint(client: TestClient, root: Path) -> None:
    checkpoint = root / "going" / "checkpoints" / "000005"
    checkpoint.mkdir(parents=True)
    ledger = {"compute": 3_000_000_000, "exposed": 1_000_000_000, "bytes_sent": 5000}
    nodes = {str(rank): {"ledger": ledger} for rank in range(2)}
    (checkpoint / "state.json").write_text(json.dumps({"nodes": nodes}))
    (figure,) = client.get("/api/run", params={"id": "going"}).json()["nodes"]
    assert figure["rows"][0][:4] == ["worker 0", "3.00\u00a0s", "1.00\u00a0s", "5.00\u00a0kB"]
    assert figure["caption"].startswith("Until the last checkpoint")
    (root / "going" / "checkpoints" / "000006").mkdir()
    (root / "going" / "checkpoints" / "000006" / "state.json").write_text('{"nodes": {"0": {"ledger": {"compute": 1}}}')
    assert client.get("/api/run", params={"id": "going"}).json()["nodes"] == []


@pytest.mark.slow
def test_a_damaged_run_has_a_page(client: TestClient) -> None:
    content = client.get("/api/run", params={"id": "damaged"}).json()
    (problem,) = content["problems"]
    assert problem.startswith("run.json is damaged: it must hold one JSON object")
    assert client.get("/api/whole", params={"id": "damaged"}).json() == {"figures": []}


@pytest.mark.slow
def test_damaged_files_of_a_run_are_named(client: TestClient, root: Path) -> None:
    (root / "done" / "partition.json").write_text("{")
    with (root / "done" / "history.jsonl").open("a") as file:
        file.write("what\n")
    content = client.get("/api/run", params={"id": "done"}).json()
    assert content["problems"] == [
        "history.jsonl: line 12 is damaged and ignored",
        "partition.json is damaged and ignored",
    ]
    assert content["figures"]


@pytest.mark.slow
def test_runs_are_compared_whatever_is_among_them(client: TestClient) -> None:
    ids = ["done", "going", "damaged", "six/single-0"]
    content = client.get("/api/compare", params={"id": ids}).json()
    assert [row["cells"][0][0] for row in ranked(content)] == ["gossip", "single", "local-sgd"]
    assert len(content["problems"]) == 1
    assert content["problems"][0].startswith("damaged: ")
    assert "run.json is damaged" in content["problems"][0]
    accuracy = content["figures"][0]
    names = {line["series"] for line in accuracy["spec"]["datasets"]["lines"]}
    assert names == {"single", "gossip", "local-sgd (running)"}
    differ = {line[0]: line[1:] for line in content["differ"]["lines"]}
    assert differ["strategy"] == ["gossip", "local-sgd", "single"]
    assert "task" not in differ


@pytest.mark.slow
def test_a_study_is_compared_by_its_name(client: TestClient) -> None:
    content = client.get("/api/compare", params={"id": "six", "scale": "time"}).json()
    assert content["study"]["title"] == "Six ways to share the training"
    assert len(content["runs"]) == 7
    keys = [figure["key"] for figure in content["figures"]]
    assert {"accuracy_by_real_time", "accuracy_by_simulated_time"} <= set(keys)  # the clocks are never in one chart


@pytest.mark.slow
def test_a_run_on_other_data_is_in_the_headline_and_the_first_chart(
    client: TestClient, root: Path, fake: ModuleType
) -> None:
    fake.write_run(root / "even", "all-reduce", partition="iid")
    fake.write_run(root / "skewed", "fedavg", partition="dirichlet:0.1")
    content = client.get("/api/compare", params={"id": ["even", "skewed"]}).json()
    headline = next(block["text"] for block in content["document"] if block["kind"] == "headline")
    assert "With skewed data (dirichlet:0.1), and so not ranked: fedavg" in headline
    lines = content["first"][0]["spec"]["datasets"]["lines"]
    assert {"all-reduce", "fedavg"} <= {line["series"].split()[0] for line in lines if line["series"]}


def test_too_many_runs_are_too_many(client: TestClient) -> None:
    answer = client.get("/api/compare", params={"id": ["done"] * 61})
    assert answer.status_code == 404
    assert "select 60 or fewer" in answer.json()["error"]


def test_nothing_ticked_is_nothing_to_compare(client: TestClient) -> None:
    assert ranked(client.get("/api/compare").json()) == []


@pytest.mark.slow
def test_reports_of_runs_and_of_a_study(client: TestClient) -> None:
    assert "Six ways to share the training" in client.get("/report", params={"id": "six"}).text
    both = client.get("/report", params={"id": ["done", "damaged"]}).text
    assert "run.json is damaged" in both
    alone = client.get("/report", params={"id": "damaged"}).text
    assert "No report" in alone
    assert client.get("/report").status_code == 404


@pytest.mark.slow
def test_names_are_escaped(client: TestClient) -> None:
    wicked = "deep/er/<script>alert(1)<"
    assert "<script>alert" not in client.get("/report", params={"id": wicked}).text
    assert "<script>alert" not in client.get("/run", params={"id": wicked}).text


def test_files_are_sent_once(client: TestClient) -> None:
    first = client.get("/vega.js")
    assert "window.vegaEmbed" in first.text
    again = client.get("/vega.js", headers={"if-none-match": first.headers["etag"]})
    assert (again.status_code, again.content) == (304, b"")


def test_a_check_says_the_command_and_what_is_wrong(client: TestClient) -> None:
    given = {"--strategy": "gossip", "--workers": "4"}
    told = client.post("/api/check", json={"form": "train", "given": given}).json()
    assert told == {
        "command": "manyhands train --strategy gossip --workers 4",
        "errors": {},
        "note": "10 epochs on 4 nodes",
    }
    told = client.post("/api/check", json={"form": "train", "given": {"--workers": "0"}}).json()
    assert told["errors"] == {"--workers": "--workers must be at least 1, not 0"}


@pytest.mark.parametrize(
    "body", [{}, {"form": "train"}, {"form": "x", "given": {}}, {"form": "train", "given": {"--x": 1}}]
)
def test_a_form_must_be_whole(client: TestClient, body: object) -> None:
    assert client.post("/api/check", json=body).status_code == 422


@pytest.mark.parametrize("content", [b"", b"[]", b"{", b"\xff", b"[" * 60_000])
def test_what_is_sent_must_be_an_object(client: TestClient, content: bytes) -> None:
    answer = client.post("/api/check", content=content, headers={"content-type": "application/json"})
    assert answer.status_code == 422
    assert answer.json()["error"].startswith("the request is damaged: it must hold one JSON object")


@pytest.mark.slow
def test_a_run_is_filled_in_again(client: TestClient) -> None:
    like = client.get("/api/form", params={"like": "done"}).json()["like"]["texts"]
    assert like["--strategy"] == "gossip"
    assert like["--seed"] == "3"
    assert client.get("/api/form", params={"like": "damaged"}).status_code == 404


def test_code_that_only_a_folder_names_is_not_run(client: TestClient, root: Path) -> None:
    record = json.loads((root / "done" / "run.json").read_text())
    record["specification"]["task"] = "theirs.py:task"
    (root / "done" / "run.json").write_text(json.dumps(record))
    assert "uses the code in theirs.py" in client.get("/api/form", params={"like": "done"}).json()["error"]
    for path in ("/api/check", "/api/launch", "/api/resume"):
        answer = client.post(path, json={"form": "train", "given": {}, "like": "done", "id": "done"})
        assert "uses the code in theirs.py" in answer.json()["error"]


def test_errors_in_a_launch_start_nothing(client: TestClient, application: Application, root: Path) -> None:
    before = sorted(root.iterdir())
    answer = client.post("/api/launch", json={"form": "train", "given": {"--epochs": "-1"}})
    assert answer.status_code == 422
    assert list(answer.json()["errors"]) == ["--epochs"]
    assert application.launcher.jobs == {}
    assert sorted(root.iterdir()) == before


def test_an_error_of_the_started_command_is_shown_at_its_field(client, application, monkeypatch):
    failed = SimpleNamespace(state="ended", error="--samples 9 is more than the 5 training samples of x")
    monkeypatch.setattr(application.launcher, "start", lambda reading: failed)
    answer = client.post("/api/launch", json={"form": "train", "given": {}})
    assert (answer.status_code, answer.json()) == (422, {"errors": {"--samples": failed.error}})


def test_only_what_was_started_here_can_be_stopped(client: TestClient) -> None:
    answer = client.post("/api/stop", json={"id": "going"})
    assert answer.status_code == 422
    assert answer.json()["error"] == "going was not started here: stop it in the terminal that started it"


@pytest.mark.parametrize("path", ["/api/launch", "/api/stop", "/api/resume"])
def test_without_leave_nothing_can_be_started_or_stopped(root: Path, path: str) -> None:
    application = Application(root, forms(), allow_launch=False)
    with TestClient(application.guarded(TOKEN, PORT), base_url=f"http://127.0.0.1:{PORT}") as reader:
        page = reader.get(f"/?token={TOKEN}").text
        assert "data-launch" not in page
        headers = {"origin": f"http://127.0.0.1:{PORT}"}
        assert reader.post(path, json={"form": "train", "given": {}}, headers=headers).status_code == 404
        assert reader.post("/api/check", json={"form": "train", "given": {}}, headers=headers).status_code == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"created": "yesterday", "hardware": {"cpu": [3]}, "facts": {"spectral_gap": None}, "command": None},
        {"method": {"url": 3}, "model": {"parameters": "m"}, "revision": {}, "versions": {}},
    ],
)
def test_nonsense_in_a_record_breaks_nothing(client: TestClient, root: Path, changes: dict[str, object]) -> None:
    file = root / "done" / "run.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    assert client.get("/api/run", params={"id": "done"}).json()["figures"]
    assert client.get("/api/whole", params={"id": "done"}).status_code == 200
    assert ranked(client.get("/api/compare", params={"id": ["done", "going"]}).json())
    assert "done" in {run["id"] for run in client.get("/api/runs").json()["runs"]}


def test_runs_that_act_are_drawn_by_environment_steps_first(client: TestClient, root: Path) -> None:
    rows = [
        {
            "seconds": 1.0 * epoch,
            "epoch": epoch,
            "completed": epoch,
            "samples": 9 * epoch,
            "environment_steps": 40 * epoch,
        }
        | {"test_loss": None, "test_accuracy": 0.5, "bytes": 0}
        for epoch in range(3)
    ]
    (root / "done" / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    content = client.get("/api/run", params={"id": "done"}).json()
    assert content["scales"] == ["steps", "epoch", "time", "bytes"]
    first, rate = content["figures"]
    assert first["key"] == "accuracy_by_environment_steps"
    assert (rate["title"], rate["rows"][-1][-1]) == ("Environment steps per second by epoch", "40")
    assert {name: value for name, value, _ in content["tiles"]}["Environment steps"] == "80"
    assert "Test loss" not in str(content["tiles"])


@pytest.mark.slow
def test_a_study_has_the_colours_and_the_sentence_of_its_report(
    client: TestClient, root: Path, fake: ModuleType
) -> None:
    kinds, folder = ("sync", "async", "ssp:4"), root / "servers"
    runs = [fake.write_run(folder / kind, "parameter-server", options={"consistency": kind}) for kind in kinds]
    report = Contents.read([fake.write_study(folder, runs[:2])])  # the third is left from an earlier command
    colours = {f"servers/{row.series.runs[0].folder.name}": row.series.colour for row in report.rows}
    assert len(set(colours.values())) == 2
    (study,) = (one for one in client.get("/api/runs").json()["studies"] if one["id"] == "servers")
    assert study["colours"] == colours
    assert {id_: client.get("/api/run", params={"id": id_}).json()["run"]["colour"] for id_ in colours} == colours
    for ids in (["servers"], sorted(colours)):
        shown = client.get("/api/compare", params={"id": ids}).json()
        assert [(row["cells"][0][0], row["colour"]) for row in ranked(shown)] == [
            (row.series.name, row.series.colour) for row in report.rows
        ]
        texts = [block["text"] for block in shown["document"] if "text" in block]
        assert report.answers[0].sentence in " ".join(texts)
        assert [figure["title"] for figure in shown["first"]] == [report.first_figures[0].title]
        assert not shown["target_leads"]  # so the learning curves come first
        assert "1\u00a0Gbit/s" in json.dumps(shown["document"], ensure_ascii=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "command"),
    [
        ("plan", "plan --model mnist-mini/lenet5 --gpu t4 --hosts 2 --per-host 1"),
        ("prediction", "predict --strategy all-reduce --workers 2 --samples 256"),
        (
            "benchmark",
            "bench scaling --task mnist-mini/logistic --cluster simulated --workers 2 --batch-size 32 --parts strong",
        ),
        ("advice", "advise --task mnist-mini/logistic --strategy all-reduce --workers 2 --samples 512 --target 0.5"),
    ],
)
def test_findings_are_listed_with_their_reports(kind: str, command: str, client: TestClient, root: Path) -> None:
    assert main([*command.split(), "--network", "100Mbit/s", "--out", str(root / "found"), "--quiet"]) == 0
    (found,) = client.get("/api/runs").json()["findings"]
    assert (found["id"], found["kind"]) == ("found", kind)
    assert kind == "benchmark" or "100 Mbit/s" in " ".join(found["sentence"].split())
    assert found["sentence"][:20] in client.get("/report", params={"id": "found"}).text
    (root / "found" / ("result.json" if kind == "benchmark" else f"{kind}.json")).write_text("{}")
    assert "is damaged" in client.get("/api/runs").json()["findings"][0]["problem"]
