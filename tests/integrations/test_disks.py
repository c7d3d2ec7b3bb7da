"""The libraries' checkpoints on hosts with a disk each, compared with a training that nothing disturbs."""

import shutil
import signal
from functools import cache

import pytest
import torch

from hosts import LIBRARIES, on_hosts
from manyhands import UserError
from manyhands.scripts.distribute.checkpoints.library_files import LibraryCheckpoint

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]
each_library = pytest.mark.parametrize("library", ["trainer", "lightning", "accelerate"])
"""The libraries share the code for disks. So the variants of a test are divided among them."""
KEPT = {
    "trainer": {"checkpoint-2"},
    "lightning": {"best-score=0.0.ckpt", "epoch=3-step=8.ckpt", "last.ckpt"},
    "accelerate": {"checkpoint_3"},
}


def script(library, options):
    from integrations.resumable import Script  # only the ranks import the libraries
    from manyhands.scripts.distribute.checkpoints import disks

    disks.CHUNK = 1000
    torch.distributed.init_process_group("gloo")
    return Script(library, **options).run()


def train(folder, library, disks="ab", per_host=1, **options):
    return on_hosts(folder, script, library, options, imported=LIBRARIES, disks=disks, per_host=per_host)


def checkpoints(disk):
    paths = [*disk.glob("out/**/checkpoint[-_]*"), *disk.glob("out/*.ckpt")]
    return {path.name for path in paths if "_other-runs" not in path.parts}


def contents(disk):
    return {path.read_bytes() for path in disk.glob("out/**/*") if path.is_file() and "manyhands-run" not in str(path)}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Gives the folder and the results of a training, which must stay as they are."""

    @cache
    def once(library, **options):
        folder = tmp_path_factory.mktemp(library)
        return folder, [rank.result for rank in train(folder, library, **options)]

    return once


def copy(trained, target, disks="ab"):
    for disk in disks:
        shutil.copytree(trained[0] / disk, target / disk, symlinks=True)


def assert_continues(ranks, step, undisturbed):
    for rank, expected in zip(ranks, undisturbed[1], strict=True):
        assert rank.result["steps"] == list(range(step + 1, 9))
        assert (rank.result["last"], rank.result["end"]) == (expected["last"], expected["end"])
        assert f"continuing from step {step}," in rank.printed


@each_library
def test_each_host_keeps_the_limit_and_ends_with_the_best_model(library, trained):
    folder, results = trained(library)
    assert checkpoints(folder / "a") == checkpoints(folder / "b") == KEPT[library]
    if library != "accelerate":
        assert results[0]["end"] == results[1]["end"] == results[0]["best"] != results[0]["last"]


@pytest.mark.parametrize(("library", "disks", "per_host"), [("trainer", "aa", 1), ("accelerate", "ab", 2)])
def test_ranks_may_share_a_disk(library, disks, per_host, tmp_path):
    train(tmp_path, library, disks, per_host, event="stop")
    shutil.rmtree(tmp_path / "b", ignore_errors=True)
    first, *others = (rank.result for rank in train(tmp_path, library, disks, per_host))
    assert first["steps"][0] == 5
    assert all(other == first for other in others)
    assert all(checkpoints(tmp_path / disk) == KEPT[library] for disk in disks)


@pytest.mark.parametrize(
    ("library", "survivor"), [("trainer", "b"), ("lightning", "a"), ("lightning", "b"), ("accelerate", "b")]
)
def test_either_host_may_return_empty(library, survivor, trained, tmp_path):
    copy(stopped := trained(library, event="stop"), tmp_path, survivor)
    first, second = (rank.result for rank in train(tmp_path, library))
    assert first == second
    assert first["steps"][0] == 5
    assert checkpoints(tmp_path / "a") == checkpoints(tmp_path / "b") == KEPT[library]
    if library != "accelerate":
        assert first["end"] == stopped[1][0]["best"]


def test_the_link_to_the_last_checkpoint_survives_the_first_host(trained, tmp_path):
    copy(trained("lightning", event="stop", save_last="link"), tmp_path, "b")
    assert [rank.result["steps"][0] for rank in train(tmp_path, "lightning", save_last="link")] == [5, 5]


@pytest.mark.parametrize(
    ("library", "today", "stale"), [("trainer", "b", "a"), ("lightning", "b", "a"), ("accelerate", "a", "b")]
)
def test_a_stale_folder_is_neither_used_nor_lost(library, today, stale, trained, tmp_path):
    copy(stopped := trained(library, event="stop", lr=0.003), tmp_path, today)
    copy(trained(library), tmp_path, stale)
    before = contents(tmp_path / stale)
    for rank in train(tmp_path, library, lr=0.003):
        assert rank.result["steps"][0] == 5
        assert library == "accelerate" or rank.result["end"] == stopped[1][0]["best"]
        assert "another run stay unused" in rank.printed
    assert before <= contents(tmp_path / stale)


@each_library
def test_a_stale_folder_beside_an_empty_one_stops_the_job(library, trained, tmp_path):
    copy(trained(library), tmp_path, "b")
    before = contents(tmp_path / "b")
    for rank in train(tmp_path, library, lr=0.003):
        assert rank.status == 1
        assert "lr=0.01 instead of 0.003" in rank.printed
        assert "Traceback" not in rank.printed
    assert (contents(tmp_path / "a"), contents(tmp_path / "b")) == (set(), before)


@each_library
def test_a_new_training_in_the_same_folder_keeps_the_old_checkpoints(library, trained, tmp_path):
    copy(trained(library), tmp_path)
    before = {disk: contents(tmp_path / disk) for disk in "ab"}
    train(tmp_path, library, resumes=False, event="stop")
    assert_continues(train(tmp_path, library), 4, trained(library))
    assert all(before[disk] <= contents(tmp_path / disk) for disk in "ab")


@pytest.mark.parametrize(
    ("library", "event"),
    [
        ("trainer", "full_disk"),
        ("trainer", "late_kill"),
        ("lightning", "full_disk"),
        ("lightning", "late_kill"),
        ("accelerate", "full_disk"),
        ("accelerate", "kill"),
    ],
)
def test_a_failed_save_leaves_a_checkpoint(library, event, trained, tmp_path):
    for rank in train(tmp_path, library, event=event):
        assert rank.status != 0
        assert "Traceback" not in rank.printed
        assert event != "full_disk" or "No space left on device" in rank.printed
    is_saved = event == "late_kill" and library != "lightning"  # which had not come to last.ckpt
    assert_continues(train(tmp_path, library), 6 if is_saved else 4, trained(library))
    assert not list(tmp_path.glob("**/unfinished.json"))


def test_a_trainer_that_has_ended_takes_no_further_step(tmp_path):
    for rank in train(tmp_path, "ended_trainer"):
        assert rank.result["steps"] == [3, 3]
        assert "that training had already ended" in rank.printed


def test_a_file_that_a_host_has_received_does_not_count_as_changed(trained, tmp_path):
    """It is newer than its checkpoint there, as a script's own file is."""
    copy(trained("trainer", event="stop"), tmp_path)
    shutil.copy(tmp_path / "b/out/checkpoint-4/rng_state_1.pth", tmp_path / "a/out/checkpoint-4")
    for rank in train(tmp_path, "trainer"):
        assert rank.result["steps"][0] == 5
        assert "differs between the hosts" not in rank.printed


def test_a_script_may_replace_its_checkpoint_and_add_files(trained, tmp_path):
    train(tmp_path, "one_folder", event="kill")
    assert_continues(train(tmp_path, "one_folder"), 4, trained("accelerate"))
    assert_continues(train(tmp_path, "one_folder"), 8, trained("accelerate"))


@each_library
def test_sigterm_on_one_host_costs_no_step(library, trained, tmp_path):
    for rank in train(tmp_path, library, event="sigterm"):
        assert rank.status in (-signal.SIGTERM, 128 + signal.SIGTERM), rank.printed
        assert "step 5 is saved" in rank.printed
    assert_continues(train(tmp_path, library), 5, trained(library))


@pytest.mark.parametrize("name", ["../x", "/x", "a/../../x", "a//x", "", ".", "C:x", "..\\x"])
def test_only_plain_names_are_accepted(name, tmp_path):
    checkpoint = LibraryCheckpoint(tmp_path, "state.json")
    assert checkpoint.file("adapter/weights.bin") == tmp_path / "adapter" / "weights.bin"
    with pytest.raises(UserError, match="not a plain name"):
        checkpoint.file(name)


def test_deleting_a_link_leaves_the_archived_checkpoint(tmp_path):
    (tmp_path / "archive").mkdir()
    (tmp_path / "archive" / "state.json").touch()
    (tmp_path / "checkpoint-1").symlink_to("archive")
    LibraryCheckpoint(tmp_path / "checkpoint-1", "state.json").delete()
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["archive", "state.json"]
