"""Sites with their own tables agree on a schema, with a server that has no data."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from federation import NAMES, PATIENT, Federation, Killed, events, finish, in_thread, specified, split, weights
from torch import nn

from manyhands import Task, lab, load_model
from manyhands.plugins.sites.at_server import agreement
from manyhands.plugins.sites.at_server.backend import SitesBackend
from manyhands.plugins.sites.at_site.consent import Consent
from manyhands.plugins.sites.at_site.site_task import SiteTask
from manyhands.plugins.tabular import defaults
from manyhands.plugins.tabular.summary import merge
from manyhands.runs.folder import RunFolder
from manyhands.tasks.registry import load_task
from manyhands.tasks.samples.schema import Schema
from manyhands.trainer.trainer import Trainer
from manyhands.utils.errors import RunError, UserError
from waiting import PATIENCE, until

pytestmark = pytest.mark.slow

SERVER = "table/logistic:targets=grade"


@pytest.fixture
def federation(tmp_path, monkeypatch):
    """North has rare cells, south another order of columns, and west one class, one ward and a constant column."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Consent, "check_words", lambda *_: None)  # as if each site joined with --job
    Path("all").mkdir()
    random = np.random.default_rng(0)
    for name, rows, kinds in zip(NAMES, (60, 50, 40), (3, 2, 1), strict=True):
        table = pd.DataFrame(
            {
                "patient": [f"MARKED-{name}-{row}" for row in range(rows)],
                "age": random.normal(rows, 9, rows).round(1),
                "dose": random.normal(2, kinds - 1, rows).round(2),
                "ward": random.choice(["heart", "lung", "skin"][:kinds], rows),
                "grade": random.choice(["low", "mid", "high"][:kinds], rows),
            }
        )
        if name == "north":
            table.loc[:3, "ward"], table.loc[7, "grade"], table.loc[9, "dose"] = "MARKED", "MARKED", np.nan
        table.iloc[:, :: -1 if name == "south" else 1].to_csv(f"all/{name}.csv", index=False)
    return Federation(tmp_path)


def serve(federation, task=SERVER, cluster=PATIENT, observer=None, strategy="scaffold"):
    trainer = Trainer(federation.out, backend=SitesBackend(federation), observer=observer)
    experiment = trainer.prepare(specified(strategy, 2, task=task, cluster=cluster, workers=len(federation.invited)))
    return in_thread(trainer.run, experiment)


def join(federation, *names):
    return [federation.join(name, f"all/{name}.csv/logistic") for name in names]


def simulate(task="all/logistic:targets=grade"):
    return lab.train(specified("scaffold", 2, task=task), out="simulated")


def kinds_sent(federation):
    return {json.loads(message[0])["kind"] for end in federation.connections[::2] for message in split(end.sent)}


def assert_no_mark(federation):
    assert b"MARKED" not in b"".join(part for end in federation.connections for part in end.sent)
    assert b"MARKED" not in b"".join(file.read_bytes() for file in federation.out.rglob("*") if file.is_file())


@pytest.mark.parametrize("target", ["grade", "age"])
def test_sites_get_the_schema_and_the_weights_of_the_simulation(target, federation):
    finish(serve(federation, f"table/logistic:targets={target}"), *(sites := join(federation, *NAMES)))
    simulated = simulate(task := f"all/logistic:targets={target}")
    for folder in (federation.out, *(site.result() for site in sites), lab.replay("real", task=load_task(task))):
        assert (weights(folder), Schema.read(folder)) == (weights(simulated), Schema.read(simulated))
    assert Schema.read(simulated).classes == (("high", "low", "mid") if target == "grade" else ())
    assert_no_mark(federation)


def test_a_word_for_missing_cells_holds_only_at_the_site_that_states_it(federation, capsys):
    """A dose of 2 is missing at south, but it is every dose at west."""
    south = pd.read_csv("all/south.csv").replace({"dose": {2: 2.5}})
    for file, cells in (("all/south.csv", [None] * 3), ("coded.csv", [2, -999, "MARKED"])):
        south.assign(dose=[*cells, *south.dose[3:]]).to_csv(file, index=False)
    site = federation.join("south", "coded.csv/logistic:na=2+-999+MARKED")
    finish(serve(federation), site, *join(federation, "north", "west"))
    assert weights(federation.out) == weights(simulate())
    assert_no_mark(federation)
    model = load_model(federation.out)
    expected = model.predict("all/south.csv").probabilities
    np.testing.assert_array_equal(load_model(site.result()).predict("coded.csv").probabilities, expected)
    capsys.readouterr()
    model.predict("coded.csv:na=dose:MARKED")
    assert "add na=dose:-999" in capsys.readouterr().err


@pytest.mark.parametrize("options", ["targets=grade,na=skin+mid", "schema=simulated"])
def test_the_words_of_the_server_hold_at_all_sites(options, federation):
    simulated = simulate("all/logistic:targets=grade,na=skin+mid")
    finish(serve(federation, f"table/logistic:{options}"), *join(federation, *NAMES))
    assert (weights(federation.out), Schema.read(federation.out).missing) == (weights(simulated), ("mid", "skin"))


def test_the_class_weights_of_the_server_hold_at_all_sites(federation):
    finish(serve(federation, f"{SERVER},weights=balanced"), *join(federation, *NAMES))
    assert weights(federation.out) == weights(simulate("all/logistic:targets=grade,weights=balanced"))
    assert 0 < RunFolder(federation.out).read_last_row()["test_AUC"] <= 1


def test_the_server_cannot_choose_how_sites_read_their_files(federation):
    with pytest.raises(UserError, match="only a site can choose least and dates"):
        serve(federation, f"{SERVER},least=20,dates=dmy")


def test_show_lists_the_statistics_and_sends_none(federation, capsys):
    server = serve(federation)
    federation.take_part("north", "all/north.csv/logistic", show=True)
    shown = capsys.readouterr().err
    assert kinds_sent(federation) == {"hello"}
    finish(server, *(sites := join(federation, *NAMES)))
    summary = RunFolder(sites[0].result()).read_rows("sent.jsonl")[0]["summary"]
    for column in (summary["target"], *summary["columns"]):
        (line,) = [line for line in shown.splitlines() if line.startswith(f"  {column['name']}:")]
        assert all(f"{number:g}" in line for number in column.get("sums", {}).values())
        assert all(f"{value} ({rows})" in line and rows >= 5 for value, rows in column.get("values", {}).items())


def test_with_a_given_schema_no_statistics_leave(federation):
    simulated = simulate()
    server = serve(federation, "table/logistic:schema=simulated/schema.json")
    with pytest.raises(UserError, match="the server's schema contradicts skip=ward"):
        federation.take_part("west", "all/west.csv/logistic:skip=ward")
    west = federation.join("west", "all/west.csv/logistic:schema=simulated/schema.json")
    finish(server, west, *join(federation, "north", "south"))
    assert "offer" not in kinds_sent(federation)
    assert weights(federation.out) == weights(simulated)


def test_a_site_with_a_schema_sends_no_statistics_even_if_it_is_asked(federation):
    simulate()
    server = serve(federation, cluster=replace(PATIENT, quorum=1))
    with pytest.raises(RunError, match="give the server's task the same schema="):
        federation.take_part("west", "all/west.csv/logistic:schema=simulated/schema.json")
    assert b"age" not in b"".join(federation.connections[0].sent)
    finish(server, *join(federation, "north"))


def test_one_site_that_does_not_fit_is_told_and_can_return(federation):
    server, sites = serve(federation), join(federation, "north", "south")
    table = pd.read_csv("all/west.csv")
    table.rename(columns={"dose": "weight"}).to_csv("renamed.csv", index=False)
    with pytest.raises(RunError, match=r"west lacks 'dose'.*lack 'weight'"):
        federation.take_part("west", "renamed.csv/logistic")
    table.assign(age=["MARKED", *table.age[1:]]).to_csv("wrong.csv", index=False)
    with pytest.raises(UserError, match="MARKED"):
        federation.take_part("west", "wrong.csv/logistic")
    table.to_csv("bare.csv", index=False, header=False)
    with pytest.raises(UserError, match="grade"):
        federation.take_part("west", "bare.csv/logistic")
    finish(server, *sites, *join(federation, "west"))
    assert weights(federation.out) == weights(simulate())
    assert_no_mark(federation)


def test_if_two_sites_differ_all_are_told(federation):
    federation.invited = NAMES[:2]
    pd.read_csv("all/south.csv").drop(columns="dose").to_csv("all/south.csv", index=False)
    for one in (serve(federation), *join(federation, "north", "south")):
        assert "south lacks 'dose'" in str(one.exception(PATIENCE))
    assert not federation.out.exists()


def test_a_server_that_is_restarted_keeps_the_schema(federation):
    def stop(row):
        if row["completed"]:
            raise Killed

    server, sites = serve(federation), join(federation, "north")
    assert until(lambda: federation.hub.events)
    federation.kill_server()
    assert isinstance(server.exception(PATIENCE), Killed)
    sites += join(federation, "south", "west")
    assert isinstance(serve(federation, observer=stop).exception(PATIENCE), Killed)
    federation.connections.clear()
    finish(serve(federation), *sites)
    assert "offer" not in kinds_sent(federation)
    assert weights(lab.resume(federation.out)) == weights(simulate())


def test_a_run_with_a_schema_of_the_first_format_keeps_its_split_and_its_optimizer(federation, monkeypatch):
    def stop(row):
        if row["completed"]:
            raise Killed

    for file in Path("all").iterdir():
        table = pd.read_csv(file)
        table.assign(patient_id=np.arange(len(table)) // 7).to_csv(file, index=False)
    with monkeypatch.context() as earlier:
        earlier.setattr(agreement, "merge", lambda summaries: replace(merge(summaries), format=1))
        earlier.setattr(defaults, "with_clipping", lambda specification: specification)
        sites = join(federation, *NAMES)
        assert isinstance(serve(federation, observer=stop).exception(PATIENCE), Killed)
    finish(serve(federation), *sites)
    record = RunFolder(federation.out).read_run()
    assert [node["samples"] for node in record["nodes"][:3]] == [53, 45, 36]
    assert (record["resumed"], record["specification"]["optimizer"]["clip_norm"]) == (True, None)


def test_a_site_with_a_part_keeps_the_split_of_the_first_format(federation):
    pd.read_csv("all/north.csv").assign(patient_id=np.arange(60) // 7).to_csv("visits.csv", index=False)
    name = "visits.csv/logistic:targets=grade"
    begun = load_task(f"{name},person=none")
    schema = replace(begun.schema, format=1).to_json()
    job = {"schema": schema, "before_schemas": False, "table": {}, "rank": 0, "task": {"classes": []}}
    site = SiteTask("north", name, part=True, data_dir=None)
    experiment = site.experiment(specified("fedavg", 2, task=name), job, "summary", account=None)
    assert experiment.task.train.digest == begun.train.digest


def test_a_late_site_gets_the_schema_of_the_others(federation):
    def come(row):
        if not row["completed"]:
            sites.extend(join(federation, "west"))
            assert until(lambda: len(federation.connections) == 6 and len(federation.connections[4].sent) == 2)

    sites = join(federation, "north", "south")
    finish(serve(federation, cluster=replace(PATIENT, quorum=2), observer=come))
    finish(*sites)
    assert weights(sites[2].result()) == weights(federation.out)
    assert "west has sent the summary of its table" not in events(federation.out)


def test_sites_can_take_their_parts_of_the_table_of_the_server(federation):
    task = "all/south.csv/logistic:targets=grade"
    finish(serve(federation, task), *(federation.join(name, task, part=True) for name in NAMES))
    assert weights(federation.out) == weights(simulate(task))


def test_dataframes_with_another_order_of_columns_are_refused(federation):
    def model():
        return nn.Linear(2, 2)

    def task(name, *columns):
        table = pd.read_csv(f"all/{name}.csv").dropna()
        data = table[list(columns)] / 50, (table.age > 55).astype(int)
        return Task(model=model, train=data, test=data)

    federation.invited = NAMES[:2]
    server = in_thread(federation.serve, specified("fedavg", 1, workers=2), task=Task(model=model))
    north = federation.join("north", task("north", "age", "dose"))
    assert until(lambda: federation.hub.connected)
    with pytest.raises(RunError, match="its table differs in its columns, their order"):
        federation.take_part("south", task("south", "dose", "age"))
    finish(server, north, federation.join("south", task("south", "age", "dose")))
