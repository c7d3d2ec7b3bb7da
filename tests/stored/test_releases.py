"""What the releases have stored opens, and means what it meant. The expected values are theirs; see ``make.py``."""

import json
import shutil
import sys
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import torch
from packaging.version import Version

import forked
from manyhands import RunView, Specification, __version__, lab
from manyhands.advice.predict.calibrate import write_profile
from manyhands.cli.main import main
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report.builders.bench import BenchView
from manyhands.report.builders.prediction import read_prediction
from manyhands.report.folders import read_run
from manyhands.report.results.series import collect_series
from manyhands.runs.folder import RunFolder
from manyhands.runs.format import FORMAT
from manyhands.runs.migrations import migrated_specification
from manyhands.runs.reading import StudyView
from manyhands.strategies import FedAsync, Gossip, parse_strategy
from manyhands.studies.retime import retime
from manyhands.trainer.options.specification import read_specification
from manyhands.utils.errors import UserError
from ports import free_port
from stored.loopback import OWN_TASKS, SITES, joined, started
from waiting import until

FIRST, SECOND, THIRD, FOURTH = "a678b81", "b173861", "ac1191d", "a73ddda8"
FILES = {file.name.removesuffix(".tar.xz"): file for file in Path(__file__).parent.glob("*.tar.xz")}
NUMBERED = sorted(FILES.keys() - {FIRST, SECOND, THIRD, FOURTH}, key=Version)
ARCHIVES = {release: FILES[release] for release in (FIRST, SECOND, THIRD, FOURTH, *NUMBERED)}
"""the oldest first"""
NEWEST = NUMBERED[-1]
WITH_SITES = [release for release in ARCHIVES if release not in (FIRST, SECOND)]
BEGIN_AGAIN = [release for release in WITH_SITES if release != THIRD]
"""the releases whose runs begin again if a model changes a buffer late"""
OTHER_WEIGHTS = {
    *((FIRST, case) for case in ("ad-psgd", "all-reduce+uneven", "diloco+fragments", "elastic-averaging")),
    *((THIRD, case) for case in ("own+cumulative_norm", "own+surrogate")),
}
"""the stopped runs that end with other weights, because they go on with a correction"""
OTHER_HISTORY = {
    (FIRST, "diloco+top-k"),
    *((THIRD, case) for case in ("own+bytes_by_name", "own+constant_buffer", "own+late_buffer")),
}
"""those that end with the same weights, but at other times"""
MIGRATED = {
    *((FIRST, case) for case in ("fedasync", "fedbuff", "fedper", "fedavg+noise", "scaffold+real")),
    *((SECOND, case) for case in ("ditto", "eager-diloco")),
    *((THIRD, case) for case in ("own+bytes_by_literal", "own+dropout")),
    (FOURTH, "zero+stage3"),
}
"""more stopped runs of earlier formats, with each kind of state that a checkpoint can have"""
GOES_ON = "goes on with today's behaviour"
FAST = {
    *((FIRST, case) for case in ("gossip", "scaffold", "diloco+top-k", "local-sgd+scaled", "all-reduce+uneven")),
    *((SECOND, case) for case in ("all-reduce+momentum", "streaming-diloco")),
    (THIRD, "scaffold"),
}
Stored = Callable[[str, str], Path]
Enter = Callable[[str], None]


def stopped_runs() -> list[Any]:
    """Each case of the last release of formats 2 and 3, and those of others that a migration or a correction concerns.

    Other tests have the runs at sites, those on processes whose results depend on time, and those that begin again.
    """
    found = FAST | OTHER_WEIGHTS | OTHER_HISTORY | MIGRATED
    for release in ("0.6.0", NEWEST):
        with tarfile.open(ARCHIVES[release]) as tar:
            cases = {name.removesuffix("/stopped") for name in tar.getnames() if name.endswith("/stopped")}
        found |= {(release, case) for case in cases - {"sites", "ad-psgd+real", "fedasync+real", "own+late_buffer"}}
    return [pytest.param(*one, marks=[] if one in FAST else [pytest.mark.slow]) for one in sorted(found)]


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("releases")
    for release, archive in ARCHIVES.items():
        with tarfile.open(archive) as tar:
            tar.extractall(folder / release, filter="data")
    return folder


@pytest.fixture
def stored(unpacked: Path, tmp_path: Path) -> Stored:
    """Copies a folder or file of a release, and returns the copy."""

    def copy(release: str, name: str) -> Path:
        source, target = unpacked / release / name, tmp_path / release / name
        target.parent.mkdir(parents=True, exist_ok=True)
        return Path((shutil.copytree if source.is_dir() else shutil.copyfile)(source, target))

    return copy


@pytest.fixture(autouse=True)
def trials_are_short() -> None:
    """Replaces the shared fixture: the models of stored runs get the whole trial, as those of users do."""


@pytest.fixture
def enter(unpacked: Path, stored: Stored, monkeypatch: pytest.MonkeyPatch) -> Iterator[Enter]:
    """Copies the task file of a release, if it has one, and changes to that folder: runs name it by a relative path."""

    def change_folder(release: str) -> None:
        if (unpacked / release / OWN_TASKS).exists():
            monkeypatch.chdir(stored(release, OWN_TASKS).parent)

    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield change_folder
    sys.modules.pop(Path(OWN_TASKS).stem, None)


def contents(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def assert_same_weights(run: Path, expected: Path) -> None:
    """Up to rounding, which differs between processors."""
    torch.testing.assert_close(RunFolder(run).read_model(), RunFolder(expected).read_model(), rtol=0, atol=2e-5)


def assert_same_history(run: Path, expected: Path) -> None:
    columns = ["completed", "samples", "bytes", "test_loss"] + ["seconds"] * (RunView.read(run).clock == "simulated")
    ours, theirs = ([row[key] for row in RunView.read(one).history for key in columns] for one in (run, expected))
    assert ours == pytest.approx(theirs, rel=1e-4)


@pytest.mark.parametrize(("release", "case"), stopped_runs())
def test_a_stopped_run_goes_on_and_says_so_once(
    release: str, case: str, stored: Stored, enter: Enter, capsys: pytest.CaptureFixture[str]
) -> None:
    run, whole = RunFolder(stored(release, f"{case}/stopped")), stored(release, f"{case}/whole")
    created, rows = run.read_run()["created"], run.read_history()[:2]
    if case == "own+dropout" and not torch.backends.mkl.is_available():
        pytest.skip("without MKL, PyTorch draws other masks for dropout")
    if is_own := case.startswith("own+"):
        enter(release)
    lab.resume(run.path, trust=is_own, quiet=True)
    assert (run.read_run()["created"], run.read_history()[:2]) == (created, rows), "it has not begun again"
    assert run.is_finished()
    warnings = [line for line in capsys.readouterr().err.splitlines() if GOES_ON in line]
    assert len(warnings) == (release != __version__)
    if (release, case) in OTHER_WEIGHTS | OTHER_HISTORY:
        assert "may give other results" in warnings[0]
    if (release, case) in OTHER_WEIGHTS or read_specification(run).strategy.evaluates_while_training:
        return
    assert_same_weights(run.path, whole)
    if (release, case) not in OTHER_HISTORY:
        assert_same_history(run.path, whole)


@pytest.mark.slow
def test_a_run_that_is_stopped_again_does_not_repeat_the_warning(stored: Stored, capsys) -> None:
    run = RunFolder(stored("0.6.0", "gossip/stopped"))
    lab.resume(run.path, quiet=True)
    assert capsys.readouterr().err.count(GOES_ON) == 1
    assert json.loads((run.path / "run.json").read_text())["format"] == FORMAT
    run.update_run(status="stopped")
    lab.resume(run.path, quiet=True)
    assert GOES_ON not in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("release", "case"), list(zip(ARCHIVES, cycle(["scaffold", "gossip"]))))
def test_a_stopped_run_can_grow(release: str, case: str, stored: Stored) -> None:
    run, whole = stored(release, f"{case}/stopped"), RunView.read(stored(release, f"{case}/whole")).history
    specification = read_specification(RunFolder(run))
    longer = replace(specification, **{"epochs": None, f"{specification.strategy.unit}s": specification.total + 2})
    history = RunView.read(lab.train(longer, out=run, quiet=True)).history
    assert len(history) == len(whole) + 2
    for key in ("completed", "samples", "bytes", "test_loss"):
        assert [row[key] for row in history[:-2]] == pytest.approx([row[key] for row in whole], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("release", BEGIN_AGAIN)
def test_a_run_whose_model_changes_a_buffer_after_the_stop_begins_again_as_in_its_release(
    release, stored, enter, capsys
):
    run, whole = stored(release, "own+late_buffer/stopped"), stored(release, "own+late_buffer/whole")
    enter(release)
    lab.resume(run, trust=True, quiet=True)
    assert "begins again, because the model has changed 'shift'" in capsys.readouterr().err
    assert_same_weights(run, whole)
    assert_same_history(run, whole)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["own+bytes_by_name", "own+bytes_by_literal", "own+late_buffer"])
def test_a_stored_model_scores_what_its_run_has_reported(case: str, stored: Stored, enter: Enter) -> None:
    run = stored(THIRD, f"{case}/whole")
    enter(THIRD)
    assert lab.evaluate(run, trust=True).loss == pytest.approx(RunView.read(run).history[-1]["test_loss"], rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["own+dropout", "own+bytes_by_literal", "own+late_buffer", "own+constant_buffer"])
def test_a_program_that_was_right_keeps_its_results(case: str, stored: Stored, enter: Enter) -> None:
    if case == "own+dropout" and not torch.backends.mkl.is_available():
        pytest.skip("without MKL, PyTorch draws other masks for dropout")
    run = stored(THIRD, f"{case}/whole")
    enter(THIRD)
    assert_same_weights(lab.train(read_specification(RunFolder(run), trust=True), out="again"), run)


@pytest.mark.slow
@pytest.mark.parametrize("release", [WITH_SITES[0], WITH_SITES[-1]])
def test_stopped_sites_continue_with_new_invitations(release: str, stored: Stored, enter: Enter) -> None:
    stopped, whole = stored(release, "sites/stopped"), stored(release, "sites/whole")
    enter(release)
    run = RunFolder(stopped / "server")
    created, rows = run.read_run()["created"], run.read_history()[:2]
    resume = "train", "--resume", str(run.path), "--trust", "--quiet"
    with joined(stopped, free_port(), forked.python()) as sites, started(*resume, python=forked.python()) as server:
        programs = [server, *sites]
        assert until(lambda: any(one.poll() for one in programs) or all(one.poll() == 0 for one in programs))
        assert [one.poll() for one in programs] == [0] * len(programs)
    assert (run.read_run()["created"], run.read_history()[:2]) == (created, rows), "it has not begun again"
    assert run.is_finished()
    others = [warning for warning in run.read_run()["warnings"] if GOES_ON not in warning]
    assert others == RunFolder(whole / "server").read_run()["warnings"]
    assert_same_weights(run.path, whole / "server")
    assert_same_history(run.path, whole / "server")
    for name in SITES:
        (ours,), (theirs,) = ((folder / name).glob("*/model.safetensors") for folder in (stopped, whole))
        assert_same_weights(ours.parent, theirs.parent)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "kind"), list(zip(WITH_SITES, cycle(["stopped", "whole"]))))
def test_a_run_at_sites_is_reported(release: str, kind: str, stored: Stored, tmp_path: Path) -> None:
    run, report = stored(release, f"sites/{kind}/server"), tmp_path / "report.html"
    before = contents(run)
    assert main(["report", str(run), "--out", str(report), "--quiet"]) == 0
    assert all(f">{name}<" in report.read_text() for name in SITES)
    assert contents(run) == before


@pytest.mark.slow
@pytest.mark.parametrize("release", WITH_SITES)
def test_a_run_at_sites_is_replayed(
    release: str, stored: Stored, enter: Enter, capsys: pytest.CaptureFixture[str]
) -> None:
    run = stored(release, "sites/whole/server")
    before = contents(run)
    enter(release)
    assert main(["train", "--replay", str(run), "--task", f"{OWN_TASKS}:all_sites", "--out", "again", "--quiet"]) == 0
    assert_same_weights(Path("again"), run)
    assert ("may end with other weights" in capsys.readouterr().err) == (release not in ("0.6.0", "0.7.0"))
    assert contents(run) == before


@pytest.mark.slow
def test_asynchronous_processes_that_were_killed_after_their_last_checkpoint_have_finished(
    stored: Stored, tmp_path: Path
) -> None:
    specification = read_specification(RunFolder(stored(SECOND, "fedasync+real/whole")))
    run = RunFolder(lab.train(specification, out=tmp_path / "run"))
    before = contents(run.path)
    run.update_run(status="running")
    lab.resume(run.path)
    assert contents(run.path) == before


@pytest.mark.slow
@pytest.mark.parametrize("case", ["gossip", "diloco", "local-sgd+scaled", "fedavg+stacked"])
def test_a_run_of_the_first_release_is_repeated_and_retimed_with_a_warning(
    case: str, stored: Stored, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = stored(FIRST, f"{case}/whole")
    before = contents(whole)
    assert main(["train", "--from", str(whole), "--out", str(tmp_path / "again"), "--quiet"]) == 0
    assert_same_weights(tmp_path / "again", whole)
    assert_same_history(tmp_path / "again", whole)
    assert_same_history(retime(whole, profile="nominal", out=tmp_path / "retimed"), whole)
    assert capsys.readouterr().err.count("corrections up to version 0.6.0") == 2
    assert contents(whole) == before


@pytest.mark.slow
@pytest.mark.parametrize("release", ARCHIVES)
def test_every_run_opens_whole_and_its_specification_loads_alone(release: str, unpacked: Path, enter: Enter) -> None:
    enter(release)
    before = contents(unpacked / release)
    for file in (unpacked / release).rglob("run.json"):
        run, specification = RunView.read(file.parent), read_specification(RunFolder(file.parent), trust=True)
        rows = map(json.loads, file.with_name("history.jsonl").read_text().splitlines())
        assert all(read.items() >= row.items() for read, row in zip(run.history, rows, strict=True))
        assert all(problem.endswith("is missing") for problem in run.problems)
        assert Specification.from_json(json.loads(file.read_text())["specification"]) == specification
        assert Specification.from_json(specification.to_json()) == specification
    assert contents(unpacked / release) == before


@pytest.mark.parametrize(
    ("case", "meant"),
    [
        ("gossip", "gossip:order=adapt-then-combine,consensus_step=1"),
        ("fedasync", "fedasync:rho=0"),
        ("diloco", "diloco"),
        ("diloco+fragments", "streaming-diloco:period=2,fragments=2,overlap=0"),
        ("scaffold", "scaffold:aggregation=mean"),
    ],
)
def test_a_strategy_of_the_first_release_means_what_it_meant(case: str, meant: str, unpacked: Path) -> None:
    assert read_specification(RunFolder(unpacked / FIRST / case / "whole")).strategy == parse_strategy(meant)


def test_a_subclass_of_the_first_release_means_what_it_meant_too(unpacked: Path) -> None:
    stored = json.loads((unpacked / FIRST / "gossip" / "whole" / "run.json").read_text())["specification"]
    stored["strategy"]["name"] = "my-gossip"
    assert migrated_specification(stored)["strategy"]["order"] == "adapt-then-combine"


def test_a_specification_written_by_hand_has_the_defaults_of_today() -> None:
    for strategy in (Gossip(), FedAsync()):
        assert Specification.from_json({"strategy": {"name": strategy.name}}).strategy == strategy


@pytest.mark.slow
@pytest.mark.parametrize("release", [FIRST, SECOND, NEWEST])
def test_a_report_shows_the_sample_images(release: str, stored: Stored, tmp_path: Path) -> None:
    run = stored(release, "fedavg+noise/whole")
    partition, before = json.loads((run / "partition.json").read_text()), contents(run)
    images = partition["portraits" if release == FIRST else "sample_images"]
    assert main(["report", str(run), "--out", str(tmp_path / "report.html"), "--quiet"]) == 0
    assert images[0]["png"] in (tmp_path / "report.html").read_text()
    assert contents(run) == before


@pytest.mark.slow
def test_a_replay_knows_which_methods_were_corrected(
    stored: Stored, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(UserError, match="its method was corrected"):
        lab.replay(stored(FIRST, "ad-psgd+real/whole"), out=tmp_path / "refused")
    assert not (tmp_path / "refused").exists()
    run = stored(SECOND, "ad-psgd+real/whole")
    assert_same_weights(lab.replay(run, out=tmp_path / "same", quiet=True), run)
    assert capsys.readouterr().err == ""
    lab.replay(stored(FIRST, "fedasync+real/whole"), out=tmp_path / "other")
    assert "may end with other weights" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "again"), [(FIRST, 3), *((release, 0) for release in ARCHIVES if release != FIRST)]
)
def test_a_study_trains_only_the_corrected_runs_again(
    release: str, again: int, stored: Stored, capsys: pytest.CaptureFixture[str]
) -> None:
    study = stored(release, "study")
    old = StudyView.read(study).folders
    before, task = [contents(run) for run in old], RunView.read(old[0]).specification["task"]
    options = "--samples 32 --epochs 1 --workers 2 --cluster simulated --batch-size 4 --strategy local-sgd ad-psgd"
    assert main(["compare", "--task", task, *options.split(), "--jobs", "1", "--out", str(study)]) == 0
    assert len({*StudyView.read(study).folders} - {*old}) == again
    assert "".join(capsys.readouterr()).count("again, because manyhands has made corrections") == again
    assert [contents(run) for run in old] == before


@pytest.mark.slow
def test_seeds_of_an_earlier_release_share_a_row_with_new_ones_unless_they_were_corrected(
    stored: Stored, tmp_path: Path
) -> None:
    for release, case, rows in (
        (SECOND, "gossip", 1),
        ("0.6.0", "scaffold", 1),
        (FOURTH, "scaffold", 2),
        (FIRST, "gossip", 2),
    ):
        old = stored(release, f"{case}/whole")
        new = lab.train(replace(read_specification(RunFolder(old)), seed=1), out=tmp_path / f"{case}-{release}")
        assert len(collect_series([read_run(old), read_run(new)])) == rows


@pytest.mark.slow
@pytest.mark.parametrize("damage", [('"passes"', '"pauses"'), ('"now"', '"new"'), ('"rows"', '"rose"')])
def test_a_damaged_checkpoint_without_a_checksum_is_kept(damage: tuple[str, str], stored: Stored) -> None:
    run = stored(FIRST, "gossip/stopped")
    for file in run.glob("checkpoints/*/state.json"):
        file.write_text(file.read_text().replace(*damage))
    before = contents(run)
    with pytest.raises(UserError, match="its checkpoints are damaged"):
        lab.resume(run)
    assert contents(run) == before


def test_a_later_checkpoint_that_has_lost_its_checksum_is_damaged(stored: Stored) -> None:
    run = RunFolder(stored(SECOND, "gossip/stopped"))
    for file in run.path.glob("checkpoints/*/state.json"):
        file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "checksum"}))
    assert list(run.read_checkpoints()) == []


@pytest.mark.parametrize("release", ARCHIVES)
def test_profiles_predictions_and_benchmarks_open(release: str, unpacked: Path, tmp_path: Path) -> None:
    folder = unpacked / release

    def as_stored(name: str) -> Any:
        return json.loads((folder / name).read_text()) | {"format": FORMAT}

    assert read_prediction(folder) == as_stored("prediction.json")
    assert BenchView.read(folder).record.items() >= as_stored("result.json").items()
    profile = DeviceProfile.load(str(folder / "profile.json"))
    assert profile.flops_per_second == as_stored("profile.json")["flops_per_second"]
    write_profile(profile, tmp_path / "profile.json")
    assert json.loads((tmp_path / "profile.json").read_text())["format"] == FORMAT
    assert DeviceProfile.load(str(tmp_path / "profile.json")) == profile


@pytest.mark.parametrize(
    ("file", "command"),
    [
        ("profile.json", "predict --task mnist-mini/logistic --profile profile.json"),
        ("profile.json", "train --task mnist-mini/logistic --cluster.profile profile.json"),
        ("prediction.json", "report ."),
        ("result.json", "report ."),
        ("study/study.json", "report study"),
        ("study/study.json", "compare --task mnist-mini/logistic --strategy single --cluster simulated --out study"),
        ("study/*/run.json", "compare --task mnist-mini/logistic --strategy single --cluster simulated --out study"),
        ("gossip/whole/run.json", "retime gossip/whole --network 10G"),
        ("gossip/whole/run.json", "train --replay gossip/whole"),
        ("gossip/whole/run.json", "train --task mnist-mini/logistic --pretrained gossip/whole"),
        ("gossip/whole/run.json", "train --task mnist-mini/logistic --out gossip/whole"),
        ("gossip/whole/run.json", "generate gossip/whole"),
    ],
)
def test_a_newer_format_is_refused_in_one_line(
    file: str, command: str, stored: Stored, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(stored(SECOND, file.partition("/")[0]).parent)
    for path in Path().glob(file):
        path.write_text(json.dumps({"format": FORMAT + 1, "all": "is different"}))
    before = contents(Path())
    assert main(command.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(f"has format {FORMAT + 1}, but this manyhands reads formats up to {FORMAT}: update manyhands")
    assert contents(Path()) == before
