"""The studies in this repository have the published settings, and they run."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from manyhands import load_task
from manyhands.cli.main import main
from manyhands.optim.optimizers import SGD
from manyhands.strategies import FedAvg
from manyhands.studies.grid import StudyPlan, load_study
from manyhands.studies.reproduction import reproductions
from manyhands.tasks.partition import Dirichlet, Iid, Shards
from manyhands.tasks.task import Augmentation
from manyhands.trainer.options.specification import Specification

STUDIES = Path(__file__).parents[2] / "studies"
OTHERS = ("lunar_lander", "low_communication", "low_communication_large", "low_communication_quick", "mcmahan_rates")
"""without published numbers"""
NIID_BENCH = {"niid_bench_mnist": "mnist", "niid_bench_fashion": "fashion-mnist", "niid_bench_cifar10": "cifar10"}


def load(name: str) -> StudyPlan:
    return load_study(STUDIES / f"{name}.py")


@pytest.mark.slow
def test_every_file_is_a_study_or_what_studies_share() -> None:
    repeated = {one.path.stem for one in reproductions().values()}
    assert {path.stem for path in STUDIES.glob("*.py")} == {*NIID_BENCH, *repeated, "niid", *OTHERS}
    assert "--from studies/lunar_lander.py" in (STUDIES / "lunar_lander.py").read_text()
    for name in (*NIID_BENCH, "mcmahan_2nn", *OTHERS):
        study = load(name)
        for one in study.specifications:
            assert Specification.from_json(one.to_json()) == one


@pytest.mark.slow
@pytest.mark.parametrize(("name", "dataset"), NIID_BENCH.items())
def test_niid_bench_has_the_settings_of_its_paper(name: str, dataset: str) -> None:
    runs = load(name).specifications
    assert [(one.strategy.name, one.seed) for one in runs] == [
        (method, seed) for seed in (0, 1, 2) for method in ("fedavg", "fedprox", "scaffold", "fednova")
    ]
    for one in runs:
        assert one.task.endswith(":cifar10" if dataset == "cifar10" else f"{dataset}/niid-cnn:normalise=false")
        assert (one.size, one.batch_size, one.lr, one.epochs) == (10, 64, 0.01, None)
        assert one.chosen_optimizer == SGD(momentum=0.9, weight_decay=1e-5)
        assert one.partition == Dirichlet(0.5, least=10, balanced=True)
        assert one.strategy.local_epochs == 10  # type: ignore[attr-defined]
        assert one.strategy.fraction == 1  # type: ignore[attr-defined]
    pulls = {one.strategy.name: getattr(one.strategy, "mu", 0.0) for one in runs}
    assert pulls == {
        "fedavg": 0,
        "fedprox": 0.001 if dataset == "cifar10" else 0.01,
        "scaffold": 0,
        "fednova": 0,
    }


@pytest.mark.real_data("cifar10")
def test_niid_bench_pads_by_reflection() -> None:
    task = load_task(load("niid_bench_cifar10").specifications[0].task)
    assert task.augmentation == Augmentation(padding=4, flip=True, reflect=True)


@pytest.mark.slow
def test_the_table_of_mcmahan_et_al_is_whole() -> None:
    study = load("mcmahan_2nn")
    assert study.target == 0.97
    published = {  # rounds by share, batch size and whether skewed
        (0.01, 10): (316, 3275), (0.1, 10): (87, 664), (0.2, 10): (77, 619), (0.5, 10): (75, 443), (1.0, 10): (70, 380),
        (0.01, 600): (1455, 4278), (0.1, 600): (1474, 1796), (0.2, 600): (1658, 1528),
    }  # fmt: skip
    assert len(study.specifications) == 2 * len(published)
    for one in study.specifications:
        assert isinstance(one.strategy, FedAvg)
        rounds = published[one.strategy.fraction, one.batch_size]
        assert one.rounds == rounds[one.partition == Shards(2)]
        assert one.partition in (Iid(), Shards(2))
        assert (one.task, one.size, one.strategy.local_epochs) == ("mnist/mlp:normalise=false", 100, 1)
        assert replace(one.strategy, fraction=1.0) == FedAvg()


@pytest.mark.slow
def test_scaffold_tunes_every_cell_on_validation_images() -> None:
    study = load("scaffold_emnist")
    assert study.tuning
    assert study.tuning.task.endswith(":validation")
    assert len(study.specifications) == 3 * 15
    assert [one.lr for one in study.tuning.stages[0](study.specifications[0])] == [0.03, 0.1, 0.3, 1.0]


@pytest.mark.slow
def test_only_published_rounds_to_a_test_accuracy_stop_on_the_test_set() -> None:
    names = [*OTHERS, *(one.path.stem for one in reproductions().values() if one.study)]
    stopping = {name for name in names for one in load(name).specifications if one.until and not one.validation}
    assert stopping == {"mcmahan_2nn", "scaffold_emnist"}


@pytest.mark.real_data("mnist")
def test_a_study_runs_and_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["compare", "--from", str(STUDIES / "niid_bench_mnist.py"), "--out", str(tmp_path / "study"), "--json"]
    assert main([*argv, "--rounds", "1", "--samples", "300", "--seed", "0"]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert [(row["strategy"], row["accuracy"]["n"]) for row in rows] == [
        (method, 1) for method in ("fedavg", "fedprox", "scaffold", "fednova")
    ]
