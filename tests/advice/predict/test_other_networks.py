"""The times of a study's runs on other networks are those that training there takes."""

from dataclasses import replace
from pathlib import Path

import pytest

from manyhands import Simulated, Specification, compare
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.tasks.partition import Dirichlet
from manyhands.utils.errors import UserError
from shortcuts import write_no_page


def specify(strategy: str, seed: int = 0, **cluster: str) -> Specification:
    return Specification(
        task="mnist-mini/logistic",
        strategy=parse_strategy(strategy),
        cluster=Simulated(**cluster),  # type: ignore[arg-type]
        workers=4,
        samples=600,
        epochs=2,
        seed=seed,
    )


@pytest.mark.slow
@pytest.mark.usefixtures("early")
def test_they_are_those_of_a_training_there(tmp_path: Path) -> None:
    strategies = ("all-reduce", "gossip", "elastic-averaging")
    runs = [specify(strategy, seed) for seed in (0, 1) for strategy in strategies]
    study = compare(runs, networks=["home-dsl", "10G"], target=0.5, out=tmp_path / "study", jobs=1, quiet=True)
    there = compare(
        [specify(strategy, bandwidth="10Mbit/s", latency="15ms") for strategy in strategies[:2]],
        out=tmp_path / "there",
        jobs=1,
        quiet=True,
    )
    trained = {run.strategy: [row["seconds"] for row in run.history] for run in there.runs}
    for run in study.runs:
        found = RunFolder(run.folder).read_run().get("networks")
        if run.strategy == "elastic-averaging":  # asynchronous
            assert found is None
        else:
            assert [one["name"] for one in found] == ["home-dsl", "10G"]
            assert found[0]["seconds"] == pytest.approx(trained[run.strategy], rel=1e-9)
            early = next([row["seconds"] for row in one.early] for one in there.runs if one.strategy == run.strategy)
            assert found[0]["early"] == pytest.approx(early, rel=1e-9)
            assert early
    figure, *curves = study.contents.sections["Other networks"]
    assert [one.title for one in curves] == ["Test accuracy by time on home-dsl", "Test accuracy by time on 10G"]
    assert figure.chart.header == ("Strategy", "home-dsl", "10G")
    assert sorted(row[0] for row in figure.chart.rows) == ["all-reduce", "gossip"]
    assert all(row[1].endswith("s") and not {"≤", "–"} & set(row[1]) for row in figure.chart.rows)
    page = study.report.read_text()
    assert page.count("<h1") == 1
    assert f'<h1 class="sentence">{study.contents.networks.sentence}</h1>' in page
    assert "Not compared: elastic-averaging." in page


@pytest.mark.slow
def test_seeds_that_divide_the_data_differently_have_their_own_times(tmp_path: Path) -> None:
    runs = [replace(specify("fedavg", seed), partition=Dirichlet(0.1)) for seed in (0, 1)]
    same = f"{Simulated().bandwidth},{Simulated().latency}"
    for run in compare(runs, networks=[same], out=tmp_path / "study", quiet=True).runs:
        assert run.record["networks"][0]["seconds"] == pytest.approx([row["seconds"] for row in run.history])


@pytest.mark.slow
def test_a_later_study_in_the_folder_answers_its_own_question(tmp_path: Path) -> None:
    runs = [specify("all-reduce"), specify("gossip")]
    assert compare(runs, networks=["1G", "10G"], out=tmp_path, jobs=1, quiet=True).contents.leading_networks
    later = compare(runs, out=tmp_path, jobs=1, quiet=True)
    assert later.contents.networks is None
    assert all(len(run.record["networks"]) == 2 for run in later.runs)


def test_an_unknown_network_stops_before_the_training(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="unknown network 'pigeon'"):
        compare([specify("all-reduce")], networks=["pigeon"], out=tmp_path / "study", quiet=True)
    assert not (tmp_path / "study").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("early")
def test_a_study_takes_over_its_runs_from_another_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_no_page(monkeypatch)
    runs = [replace(specify(name), until=0.6, epochs=6) for name in ("all-reduce", "fedavg", "elastic-averaging")]
    compare(runs, out=tmp_path / "moved", jobs=1, quiet=True)
    moved, fresh = (
        compare(runs, networks=["wan"], out=tmp_path / name, jobs=1, quiet=True) for name in ("moved", "new")
    )
    assert ["retimed_of" in run.record for run in moved.runs] == [True, True, False]
    for one, other in zip(moved.runs, fresh.runs, strict=True):
        assert (one.name, one.evaluations, one.ledger) == (other.name, other.evaluations, other.ledger)
