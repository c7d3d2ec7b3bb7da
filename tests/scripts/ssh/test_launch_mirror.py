"""The mirrors of ``manyhands launch --ssh --copy``."""

import json
import os
import re
import secrets
import shutil
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands.scripts.job.project import Project
from manyhands.scripts.launch.earlier_files import EARLIER
from manyhands.scripts.ssh.channel import KeeperMessage
from manyhands.scripts.ssh.connection import News
from manyhands.scripts.ssh.copying import Copier
from manyhands.scripts.ssh.host_list import SshHost
from manyhands.scripts.ssh.journal import Journal
from manyhands.scripts.ssh.mirror import Mirror, Original, ProjectOffer
from manyhands.scripts.ssh.results import ResultReceiver
from manyhands.scripts.ssh.transfer import send_files
from manyhands.utils.errors import UserError

pytestmark = [pytest.mark.slow, pytest.mark.unix]

BOOKS = (".manyhands-mirror", EARLIER)


@pytest.fixture
def project(tmp_path, monkeypatch):
    write(tmp_path / "project", {"train.py": "pass"})
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "project")
    (tmp_path / "home").mkdir()
    return tmp_path / "project"


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


def files_in(folder):
    files = {path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()}
    return {name: path.read_text() for name, path in files.items() if not name.startswith(BOOKS)}


def earlier_in(mirror):
    return {name.partition("/")[2]: text for name, text in files_in(mirror.root / EARLIER).items()}


def deliver(root, entries, receiver, *, until=None):
    """``until``: the kind of message before which the power goes."""

    def send(kind, content=None, payload=b""):
        if kind == until:
            raise EOFError
        receiver.take(KeeperMessage(kind, json.loads(json.dumps(content)), payload))
        return True

    send_files(SimpleNamespace(send=send), root, entries, lambda _: None)


def update(script="train.py", *, excluded=(), checkpoints=(), until=None):
    """Return the mirror, and the names of what was sent."""
    original = Original(script, excluded)
    mirror, offer = Mirror(original.name), ProjectOffer.read(json.loads(json.dumps(original.offer(checkpoints)[0])))
    receiver, wanted = mirror.claim(secrets.token_hex()), mirror.wanted(offer)
    try:
        deliver(original.root, {name: offer.entries[name] for name in wanted}, receiver, until=until)
        mirror.note(offer)
    except EOFError:
        receiver._arriving[2].close()
    return mirror, wanted


def test_a_mirror_has_data_and_checkpoints_but_no_environment(project):
    kept = {".gitignore": "*", "data/é $x.bin": "1", "runs/a/checkpoints/last.pt": "2", "wandb/__init__.py": ""}
    others = ["env/pyvenv.cfg", "lib/__pycache__/x.pyc", ".git/HEAD", ".manyhands-saving-1/x", "old/x", "data/all.zip"]
    write(project, kept | dict.fromkeys(others, ""))
    os.mkfifo(project / "pipe")
    (project / "train.py").chmod(0o750)
    mirror, _ = update(excluded=["old", "data/*.zip"])
    assert files_in(mirror.root) == kept | {"train.py": "pass"}
    copied, own = (mirror.root / "train.py").stat(), (project / "train.py").stat()
    assert (copied.st_mode, copied.st_mtime_ns) == (own.st_mode, own.st_mtime_ns)


def test_only_changes_are_sent_and_what_the_user_deletes_goes(project):
    write(project, {"data/x": "1", "old.py": "", "out/rank0": ""})
    mirror, _ = update()
    write(mirror.root, {"out/rank1": "", "own.log": "", "data/x": "spoilt"})
    write(project, {"train.py": "print()"})
    (project / "old.py").unlink()
    shutil.rmtree(project / "out")
    assert update()[1] == ["train.py", "data/x"]
    assert files_in(mirror.root) == {"train.py": "print()", "data/x": "1", "own.log": ""}
    assert earlier_in(mirror) == {"out/rank1": "", "data/x": "spoilt"}
    write(mirror.root, {"out/rank1": "of the new run"})
    assert update()[1] == []
    assert (mirror.root / "out" / "rank1").exists()


def test_a_checkpoint_of_another_rank_stays_unless_the_first_host_saves_that_file_too(project):
    write(project, {"shard1.pt": "old"})
    mirror, _ = update()
    write(mirror.root, {"shard1.pt": "newer"})
    mirror.note_saved(str(mirror.root / "shard1.pt"))
    assert update()[1] == []
    assert update(checkpoints=["shard1.pt"])[1] == ["shard1.pt"]
    assert earlier_in(mirror) == {"shard1.pt": "newer"}


def test_a_newer_checkpoint_replaces_the_one_that_was_received(project):
    for step in ("1", "20", "300"):
        write(project, {"last.pt": step})
        mirror, _ = update(checkpoints=["last.pt"])
    assert (files_in(mirror.root)["last.pt"], earlier_in(mirror)) == ("300", {})


def test_what_a_script_has_written_makes_room_for_another_kind_of_entry(project):
    mirror, _ = update()
    write(mirror.root, {"file/last.pt": "1", "folder": "2", "link": "3"})
    write(project, {"file": "", "folder/x": ""})
    (project / "link").symlink_to("file")
    update()
    assert files_in(mirror.root) == files_in(project)
    assert earlier_in(mirror) == {"file/last.pt": "1", "folder": "2", "link": "3"}


def test_secrets_stay_here_and_what_is_excluded_later_leaves_the_mirror(project, tmp_path):
    secrets = [".env", "conf/.env.local", "north.invite", "server-keys/server.pem", "token", "vault/key"]
    write(project, dict.fromkeys([*secrets, "late/secret", "out/received", "saved.pt"], ""))
    write(tmp_path, {"outside": ""})
    (project / "link").symlink_to(tmp_path / "outside")
    for name in ("token", "vault", "link", "saved.pt"):
        (project / name).chmod(0o700)
    mirror, _ = update(checkpoints=["saved.pt"])
    assert set(files_in(mirror.root)) == {"train.py", "late/secret", "out/received", "saved.pt"}
    named = Original("train.py", []).offer([])[1].secrets
    assert set(named) == {".env", "conf/.env.local", "north.invite", "server-keys", "token", "vault", "link"}
    write(mirror.root, {"out/own": "1"})
    update(excluded=["late", "out"])
    assert files_in(mirror.root) == {"train.py": "pass", "out/own": "1", "saved.pt": ""}
    assert not (mirror.root / "late").exists()
    assert not earlier_in(mirror)


@pytest.mark.parametrize("script", ["train.py", ""], ids=["script", "module"])
def test_a_project_in_which_all_is_private_is_copied(script, project):
    write(project, {"data/x": "", ".env": ""})
    for path in (project, *project.rglob("*")):
        path.chmod(0o700)
    assert set(files_in(update(script)[0].root)) == {"train.py", "data/x"}


def test_a_private_script_does_not_take_private_files_with_it(project):
    write(project, {"token": ""})
    for name in ("train.py", "token"):
        (project / name).chmod(0o700)
    assert set(files_in(update()[0].root)) == {"train.py"}


def test_an_installed_module_does_not_take_private_files_with_it(project):
    (project / "train.py").rename("config.yaml")
    write(project, {"token": ""})
    (project / "token").chmod(0o600)
    assert set(files_in(update("")[0].root)) == {"config.yaml"}


@pytest.mark.parametrize("tick", [100, 2 * 10**9])
def test_a_disk_with_coarse_times_gets_no_file_twice(tick, project, monkeypatch):
    usual = os.utime
    monkeypatch.setattr(os, "utime", lambda path, *, ns: usual(path, ns=tuple(time // tick * tick for time in ns)))
    mirror, _ = update()
    assert update()[1] == []
    assert mirror.results(Original("train.py", []).offer([])[0], []) == ({}, {})
    write(project, {"train.py": "print()"})
    assert (update()[1], earlier_in(mirror)) == (["train.py"], {})


def copy_while_editing(project, edits):
    """Update a mirror through a `Copier`. While it sends, the user makes the next of these edits."""
    original = Original("train.py", [])
    mirror = Mirror(original.name)

    class Connection:
        host, has_ended = SshHost("lab1"), False

        def __init__(self):
            self.answers, self.handlers, self.channel = {}, {}, SimpleNamespace(send=self.take)

        def send(self, _, offer):
            self._receiver, self.answers["wanted"] = mirror.claim(secrets.token_hex()), mirror.wanted(offer)
            self._offer = offer

        def take(self, kind, content=None, payload=b""):
            self._receiver.take(KeeperMessage(kind, content, payload))
            if kind == "sent":
                write(project, next(edits, {}))
                mirror.note(self._offer)
                self.answers["updated"] = None
            return True

    Copier(original, Journal([], print), News(), trains_here=True).update([Connection()], [])
    return mirror


def test_files_that_are_edited_during_the_copy_are_sent_again(project):
    mirror = copy_while_editing(project, iter([{"config.yaml": "lr: 1"}, {"train.py": "print()"}]))
    assert files_in(mirror.root) == {"config.yaml": "lr: 1", "train.py": "print()"}


def test_a_log_may_grow_for_ever_but_no_setting(project):
    assert not earlier_in(copy_while_editing(project, ({"nohup.out": "." * size} for size in count())))
    with pytest.raises(UserError, match=r"changes of config\.yaml"):
        copy_while_editing(project, ({"config.yaml": "." * size} for size in count()))


def test_an_update_that_breaks_off_leaves_the_old_file_and_is_repeated(project):
    mirror, _ = update()
    write(project, {"train.py": "print()"})
    update(until="whole")
    assert files_in(mirror.root) == {"train.py": "pass"}
    update()
    assert files_in(mirror.root) == {"train.py": "print()"}
    assert not list(mirror.root.glob(".manyhands-mirror/update-*/*"))


def test_nothing_outside_the_mirror_is_touched(project, tmp_path):
    write(tmp_path, {"outside/x": "theirs", "weights": "linked"})
    for name, target in {"data": tmp_path / "outside", "model": tmp_path / "weights", "last": "train.py"}.items():
        (project / name).symlink_to(target)
    mirror, _ = update()
    assert [(mirror.root / name).is_symlink() for name in ("data", "model", "last")] == [True, False, True]
    assert (mirror.root / "last").resolve() == mirror.root / "train.py"
    (project / "data").unlink()
    write(project, {"data/x": "ours", "data/y": ""})
    update()
    assert files_in(mirror.root / "data") == {"x": "ours", "y": ""}
    shutil.rmtree(project / "data")
    (project / "data").symlink_to(tmp_path / "outside")
    update()
    assert files_in(tmp_path / "outside") == {"x": "theirs"}


def test_machines_with_one_disk_get_the_files_once(project):
    first, second = Mirror("job"), Mirror("job")
    assert first.claim("1")
    assert not second.claim("1")


def test_a_second_job_does_not_break_the_update_of_the_first(project):
    mirror = Mirror("job")
    receiver = mirror.claim("first")
    mirror.claim("second", is_shared=True)
    deliver(project, Project.of_script("train.py").survey().entries, receiver)
    assert files_in(mirror.root) == {"train.py": "pass"}


def fetch(mirror, script="train.py"):
    """Return the files at home. A name that was set aside ends with a plus."""
    original = Original(script, [])
    offer = ProjectOffer.read(json.loads(json.dumps(original.offer([])[0])))
    with closing(ResultReceiver(original, offer)) as receiver:
        results, receiver.bases = mirror.results(offer, [])
        deliver(mirror.root, results, receiver)
    return {re.sub(r"\.fetched-[\d-]+", "+", name): text for name, text in files_in(original.root).items()}


def test_results_come_home_but_replace_nothing_that_the_user_has_changed(project):
    write(project, {"last.pt": "0", "best.pt": "0", "gone": "0", "settings": "0"})
    mirror, _ = update()
    write(mirror.root, {"last.pt": "100", "best.pt": "90", "train.py": "theirs", "out/model.pt": "1", "settings": ""})
    write(project, {"best.pt": "mine"})
    (project / "gone").unlink()
    kept = {"best.pt": "mine", "train.py": "pass", "settings": "0"}
    aside = {"best.pt+": "90", "train.py+": "theirs", "settings+": ""}
    assert fetch(mirror) == {"last.pt": "100", "out/model.pt": "1"} | kept | aside


def test_a_result_that_the_user_has_deleted_does_not_return(project):
    mirror, _ = update()
    write(mirror.root, {"last.pt": "100"})
    assert "last.pt" in fetch(mirror)
    (project / "last.pt").unlink()
    assert fetch(mirror) == files_in(mirror.root) == {"train.py": "pass"}


def test_a_result_comes_home_once_and_an_older_one_does_not_replace_it(project):
    mirror, _ = update()
    write(mirror.root, {"last.pt": "100"})
    fetch(mirror)
    write(mirror.root, {"last.pt": "5"})
    os.utime(mirror.root / "last.pt", (1, 1))
    assert fetch(mirror) == {"train.py": "pass", "last.pt": "100", "last.pt+": "5"}
    next(project.glob("*.fetched-*")).unlink()
    assert fetch(mirror) == {"train.py": "pass", "last.pt": "100"}


def test_results_beside_the_copied_folders_destroy_nothing_there(project, monkeypatch):
    write(project, {"code/a.py": "", "work/.keep": "", "last.pt": "mine", "latest/thesis": "mine", "out": "mine"})
    before = files_in(project)
    monkeypatch.chdir("work")
    mirror, _ = update("../code/a.py")
    write(mirror.root, {"last.pt": "1", "latest": "1", "out/x": "1", "new.pt": "1"})
    aside = {"last.pt+": "1", "latest+": "1", "out+/x": "1"}
    assert fetch(mirror, "../code/a.py") == before | aside | {"new.pt": "1"}
    write(mirror.root, {"new.pt": "20"})
    assert fetch(mirror, "../code/a.py") == before | aside | {"new.pt": "20"}


def test_a_mirror_without_its_record_follows_no_old_deletion(project):
    write(project, {"last.pt": "0"})
    update()
    (project / "last.pt").unlink()
    mirror, _ = update()
    write(mirror.root, {"last.pt": "100", ".manyhands-mirror/received.json": ""})
    assert fetch(mirror)["last.pt"] == "100"


@pytest.mark.parametrize("damage", ["", "[]", '{"entries": {"train', '{"entries": {"a": 1}, "time": "", "names": 1}'])
def test_damaged_records_cost_no_file(damage, project, tmp_path):
    update()
    for record in (tmp_path / "home").rglob("*.json"):
        record.write_text(damage)
    assert files_in(update()[0].root) == {"train.py": "pass"}


@pytest.mark.parametrize(("here", "script"), [(".", "code/a.py"), ("work", "../code/a.py"), ("code", None)])
def test_relative_paths_lead_to_the_same_files(here, script, project, monkeypatch):
    write(project, {"code/a.py": "a", "work/.keep": "", f"{here}/last.pt": "saved"})
    monkeypatch.chdir(here)
    script = script or str(Path("a.py").absolute())
    original, (mirror, _) = Original(script, []), update(script)
    folder = mirror.root / original.working_folder
    assert [(folder / name).read_text() for name in (original.script, "last.pt")] == ["a", "saved"]


def test_the_home_and_a_full_disk_are_refused_by_name(project, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1))
    with pytest.raises(UserError, match=r"needs 4 B, .* --exclude"):
        update()
    monkeypatch.setenv("HOME", str(project))
    with pytest.raises(UserError, match="would copy all of"):
        update()


def test_code_and_settings_are_compared_in_subfolders_but_no_data(project, monkeypatch):
    monkeypatch.setattr("manyhands.scripts.job.project.CROWDED", 2)
    others = [
        "last.pt",
        "env/pyvenv.cfg",
        ".idea/a.json",
        "runs/a.json",
        *(f"labels/{number}.json" for number in range(3)),
    ]
    write(project, dict.fromkeys(["configs/model/small.yaml", *others], ""))
    assert list(Project.of_script("train.py").checksums()) == ["train.py", "configs/model/small.yaml"]


def test_the_logs_that_each_host_writes_are_not_compared(project):
    compared = ["catalog.json", "config.json", "dropout.txt", "log.yaml", "train.py"]
    write(project, dict.fromkeys([*compared, "log.txt", "train_log_0.txt", "out1.txt", "eval_results.json"], ""))
    assert list(Project.of_script("train.py").checksums()) == compared
