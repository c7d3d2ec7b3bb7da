"""``--pretrained``: files of weights, and what a run inherits from the runs before it."""

import shutil
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file, save_model
from torch import nn

import manyhands as mh
from earlier import as_of_release
from manyhands.runs.folder import RunFolder
from manyhands.studies.retime import retime
from manyhands.trainer.options.networks import NetworkKind
from manyhands.trainer.options.specification import read_specification
from manyhands.updates.privacy import epsilon

INPUTS = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
TARGETS = (INPUTS[:, 0] > 0).long()
PRIVATE = "fedavg:fraction=0.5,privacy=dp:1,2"


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 2))


TASK = mh.Task(model=model, train=(INPUTS[:80], TARGETS[:80]), test=(INPUTS[80:], TARGETS[80:]))
OTHER_DATA = mh.Task(model=model, train=(INPUTS[:60], TARGETS[:60]), test=(INPUTS[80:], TARGETS[80:]))
STATE = {"0.weight": torch.arange(8.0).view(2, 4) / 8, "0.bias": torch.tensor([0.5, -0.5])}


@pytest.fixture(autouse=True)
def examinations_are_shared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shared_profiling.STATELESS", (__name__,))


def train(out: Path, task: mh.Task = TASK, observer: Any = None, **options: Any) -> Path:
    defaults = {"strategy": "fedavg:fraction=0.5", "workers": 10, "rounds": 3, "batch_size": 3}
    return mh.train(mh.Specification(**defaults | options), task=task, out=out, observer=observer, quiet=True)


def cohorts(run: Path) -> list[list[int]]:
    return [row["ranks"] for row in RunFolder(run).read_rows("clients.jsonl")]


def read(run: Path, name: str) -> bytes:
    return (run / name).read_bytes()


def prefixed(prefix: str) -> dict[str, torch.Tensor]:
    return {prefix + name: tensor for name, tensor in STATE.items()}


# ---- files

FILES: dict[str, Callable[[Path], None]] = {
    "weights.pth": lambda file: torch.save(OrderedDict(STATE), file),
    "weights.safetensors": lambda file: save_file(STATE, file),
    "safetensors.bin": lambda file: save_file(STATE, file),
    "half.pt": lambda file: torch.save({name: tensor.half() for name, tensor in STATE.items()}, file),
    "ddp.pt": lambda file: torch.save(prefixed("module._orig_mod."), file),
    "last.ckpt": lambda file: torch.save({"epoch": 3, "model": STATE, "optimizer": {"state": {}}}, file),
}


@pytest.mark.slow
def test_a_file_gives_the_run_of_a_model_with_its_weights(tmp_path: Path) -> None:
    without_draws = {"strategy": "fedavg", "batch_size": 8, "rounds": 1}
    module = model()
    module.load_state_dict(STATE)
    expected = train(tmp_path / "expected", mh.Task(model=module, train=TASK.train, test=TASK.test), **without_draws)
    save_file(STATE, tmp_path / "same")
    same = train(tmp_path / "from-same", pretrained=tmp_path / "same", **without_draws)
    for name, write in FILES.items():
        write(tmp_path / name)
        run = RunFolder(train(tmp_path / f"from-{name}", pretrained=tmp_path / name, **without_draws))
        torch.testing.assert_close(run.read_model(), RunFolder(expected).read_model(), msg=name)
        assert run.read_run()["generation"] == RunFolder(same).read_run()["generation"], name


@pytest.mark.slow
def test_tied_weights_need_only_be_stored_once(tmp_path: Path) -> None:
    def tied() -> nn.Module:
        layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2))
        layers[1].weight = layers[0].weight
        return layers

    save_model(stored := tied(), str(tmp_path / "tied.safetensors"))
    task = mh.Task(model=tied, train=TASK.train, test=TASK.test)
    run = train(tmp_path / "run", task, pretrained=tmp_path / "tied.safetensors", lr=1e-20, rounds=1)
    torch.testing.assert_close(RunFolder(run).read_model(), dict(stored.state_dict()))


def cut(write: Callable[[Path], None]) -> Callable[[Path], None]:
    def write_most(file: Path) -> None:
        write(file)
        file.write_bytes(file.read_bytes()[:-9])

    return write_most


WRONG: dict[str, tuple[Callable[[Path], object], str]] = {
    "missing": (lambda file: None, "does not exist"),
    "empty": (Path.touch, "is damaged, or has no weights"),
    "text": (lambda file: file.write_text("version https://example.org\n"), "no (file of )?weights"),
    "old": (lambda file: torch.save(STATE, file, _use_new_zipfile_serialization=False), "before PyTorch 1.6"),
    "cut": (cut(FILES["weights.pth"]), "is damaged"),
    "cut safetensors": (cut(FILES["weights.safetensors"]), "is damaged"),
    "whole model": (lambda file: torch.save(model(), file), r"more than tensors.*Sequential.*model\.state_dict\(\)"),
    "one tensor": (lambda file: torch.save(torch.ones(3), file), "has no state_dict"),
    "two models": (
        lambda file: torch.save({"model": STATE, "ema": STATE | {"0.bias": torch.ones(2)}}, file),
        "such as 'model' and 'ema'",
    ),
    "other names": (lambda file: torch.save(prefixed("1"), file), "it lacks '0.weight'"),
    "more": (lambda file: torch.save(STATE | {"head.bias": torch.ones(5)}, file), "the model lacks 'head.bias'"),
    "shape": (lambda file: torch.save(STATE | {"0.bias": torch.ones(3)}, file), r"\[3\] instead of \[2\]"),
    "meta": (lambda file: torch.save(model().to("meta").state_dict(), file), "has no plain values"),
}


@pytest.mark.parametrize("case", WRONG)
def test_a_wrong_file_gets_one_line(case: str, tmp_path: Path) -> None:
    write, message = WRONG[case]
    write(tmp_path / "weights.pth")
    with pytest.raises(mh.UserError, match=f"^--pretrained .*weights.pth .*{message}") as refusal:
        train(tmp_path / "run", pretrained=tmp_path / "weights.pth")
    assert "\n" not in str(refusal.value)
    assert not (tmp_path / "run").exists()


# ---- random numbers


@pytest.mark.slow
def test_each_run_of_a_chain_draws_new_clients_and_keeps_the_partition(tmp_path: Path) -> None:
    runs = [train(tmp_path / "0", partition="dirichlet:1")]
    for number, name in enumerate(("", "model.safetensors"), 1):
        runs.append(train(tmp_path / str(number), partition="dirichlet:1", pretrained=runs[-1] / name))
    assert len({str(cohorts(run)) for run in runs}) == 3
    assert len({read(run, "partition.json") for run in runs}) == 1
    again = train(tmp_path / "again", partition="dirichlet:1", pretrained=runs[0])
    assert read(again, "model.safetensors") == read(runs[1], "model.safetensors")


@pytest.mark.slow
def test_a_chain_through_copied_files_draws_new_clients(tmp_path: Path) -> None:
    runs, file = [train(tmp_path / "0")], tmp_path / "copy.safetensors"
    for number, is_copied in enumerate((False, False, True, False, True, True), 1):
        file.write_bytes(read(runs[-1], "model.safetensors"))
        runs.append(train(tmp_path / str(number), pretrained=file if is_copied else runs[-1]))
    assert len({str(cohorts(run)) for run in runs}) == len(runs)
    assert cohorts(train(tmp_path / "again", pretrained=file)) == cohorts(runs[-1])


@pytest.mark.slow
def test_another_seed_warns_of_another_partition(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = train(tmp_path / "first", partition="dirichlet:1", seed=3)
    train(tmp_path / "kept", partition="dirichlet:1", seed=3, pretrained=first)
    train(tmp_path / "other", OTHER_DATA, partition="dirichlet:1", pretrained=first)
    train(tmp_path / "iid", pretrained=first)
    assert "to keep its partition" not in capsys.readouterr().err
    second = train(tmp_path / "second", partition="dirichlet:1", pretrained=first)
    assert capsys.readouterr().err.count("to keep its partition, use --seed 3") == 1
    assert RunFolder(second).read_run()["warnings"][-1].endswith("--seed 3")


@pytest.mark.slow
def test_it_draws_new_batches_and_masks(tmp_path: Path) -> None:
    task = replace(TASK, model=lambda: nn.Sequential(nn.Dropout(0.5), nn.Linear(4, 2)))
    options = {"strategy": "single", "workers": 1, "rounds": None, "epochs": 1, "lr": 1e-20}
    first = train(tmp_path / "first", task, **options)
    second = train(tmp_path / "second", task, pretrained=first, **options)
    assert read(first, "model.safetensors") == read(second, "model.safetensors")
    assert mh.RunView.read(first).history[1]["train_loss"] != mh.RunView.read(second).history[1]["train_loss"]
    points = [mh.StartingPoint(mh.Specification(**options, pretrained=before), task) for before in ("", first)]
    assert not points[0].batch(0)[0].equal(points[1].batch(0)[0])


@pytest.mark.slow
def test_other_data_keep_their_random_numbers_until_they_return(tmp_path: Path) -> None:
    first = train(tmp_path / "first")
    other = train(tmp_path / "other", OTHER_DATA, pretrained=first)
    assert cohorts(other) == cohorts(first)
    assert cohorts(train(tmp_path / "third", pretrained=other)) != cohorts(first)


@pytest.mark.slow
def test_such_a_run_grows_and_is_retimed_with_its_own_clients(tmp_path: Path) -> None:
    options = {"pretrained": train(tmp_path / "first"), "partition": "dirichlet:1"}
    train(tmp_path / "grown", **options)
    grown, whole = (train(tmp_path / name, rounds=5, **options) for name in ("grown", "whole"))
    assert read(grown, "history.jsonl") == read(whole, "history.jsonl")
    cluster = mh.Specification().cluster
    retimed = retime(whole, NetworkKind("same", cluster.bandwidth, cluster.latency), out=tmp_path / "same", task=TASK)
    assert read(retimed, "history.jsonl") == read(whole, "history.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["", "model.safetensors"])
def test_a_run_finds_its_weights_after_the_earlier_run_has_grown(name: str, tmp_path: Path) -> None:
    weights = train(tmp_path / "a") / name
    run, whole = train(tmp_path / "b", pretrained=weights), train(tmp_path / "whole", pretrained=weights, rounds=5)
    train(tmp_path / "a", rounds=4)
    kept = tmp_path / "a/shorter/3-rounds" / name
    assert read_specification(RunFolder(run)).pretrained == str(kept)
    mh.resume(run, task=TASK, quiet=True)
    for rounds, pretrained in ((3, weights), (4, kept), (5, weights)):
        train(run, pretrained=pretrained, rounds=rounds)
    assert read(run, "model.safetensors") == read(whole, "model.safetensors")

    shutil.rmtree(tmp_path / "a/shorter")
    with pytest.raises(mh.UserError, match=r"because the weights of --pretrained .* changed: restore them"):
        train(run, pretrained=weights, rounds=5)


@pytest.mark.slow
def test_a_run_of_an_earlier_release_goes_on_as_it_began(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop(row: dict[str, Any]) -> None:
        if row["completed"] == 2:
            raise KeyboardInterrupt

    first = train(tmp_path / "first")
    with monkeypatch.context() as earlier:
        earlier.setattr("manyhands.trainer.stored.earlier_runs.may_have_had_the_data", lambda run, task: False)
        whole = train(tmp_path / "whole", pretrained=first)
        with pytest.raises(KeyboardInterrupt):
            train(tmp_path / "run", pretrained=first, observer=stop)
    as_of_release(tmp_path / "run", "0.5.0", lambda record: [record.pop(key) for key in ("generation", "earlier_runs")])

    run = mh.resume(tmp_path / "run", task=TASK, quiet=True)
    assert read(run, "model.safetensors") == read(whole, "model.safetensors")
    assert any("may give other results" in warning for warning in RunFolder(run).read_run()["warnings"])


# ---- privacy


def lacking(run: Path) -> list[str]:
    return [warning for warning in RunFolder(run).read_run()["warnings"] if "ε does not include" in warning]


@pytest.mark.slow
def test_epsilon_covers_a_chain_of_three_also_when_it_grows_or_stops_early(tmp_path: Path) -> None:
    second = train(tmp_path / "1", strategy=PRIVATE, pretrained=train(tmp_path / "0", strategy=PRIVATE, rounds=2))
    for name, options, rounds in (("2", {}, 8), ("2", {"rounds": 5}, 10), ("early", {"until": 0.01}, 6)):
        run = train(tmp_path / name, strategy=PRIVATE, pretrained=second, **options)
        facts = mh.RunView.read(run).facts
        assert (facts["epsilon"], facts["earlier_rounds"]) == (pytest.approx(epsilon(2, 0.5, rounds, 1e-5)), 5)
        assert not lacking(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    "earlier", [{}, {"strategy": PRIVATE, "workers": 8}, {"strategy": PRIVATE, "task": OTHER_DATA}]
)
def test_epsilon_says_which_run_it_lacks(earlier: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = train(tmp_path / "first", **earlier)
    second = train(tmp_path / "second", strategy=PRIVATE, pretrained=first)
    assert f"ε does not include the training of {first};" in capsys.readouterr().err
    assert mh.RunView.read(second).facts["epsilon"] == epsilon(2, 0.5, 3, 1e-5)
    third = train(tmp_path / "third", strategy=PRIVATE, pretrained=second)
    assert f"training of {first};" in lacking(third)[0]
    assert mh.RunView.read(third).facts["earlier_rounds"] == 3


@pytest.mark.slow
def test_the_epsilon_of_dp_sgd_says_that_it_lacks_the_earlier_run(tmp_path: Path) -> None:
    options = {"strategy": "fedavg:privacy=dp-sgd:3", "workers": 2, "rounds": 1, "batch_size": 100}
    assert lacking(train(tmp_path / "second", pretrained=train(tmp_path / "first", **options), **options))
