"""Host files, copies and descriptions of ``manyhands launch``. tests/cli/test_launch_ssh.py has whole jobs."""

import io
import shutil
import subprocess
from pathlib import Path

import pytest

from manyhands.cli.script_command import shares_of_ranks
from manyhands.clusters.launch.descriptions import HostDescription, describe_hosts
from manyhands.clusters.launch.ssh import folder_copy
from manyhands.clusters.launch.ssh.host_list import read_hosts
from manyhands.utils.errors import UserError


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("worker-1 slots=4\nworker-2 slots=2\n", [("worker-1", 4), ("worker-2", 2)]),
        ("# MPI\n\na slots = 2 max_slots=8 # fast\r\nme@b max-slots=3\nc", [("a", 2), ("me@b", 3), ("c", None)]),
        ("\ufeffa:2\nb\nb\n", [("a", 2), ("b", 2)]),
        ("fd00::2\nssh://me@a:2222", [("fd00::2", None), ("ssh://me@a:2222", None)]),
    ],
    ids=["deepspeed", "open mpi", "mpich", "colons"],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_host_files(text, hosts, encoding, tmp_path):
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    assert read_hosts(str(tmp_path / "hosts")) == hosts


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a,-oProxyCommand=x", "which is no host"),
        ("a;b", "which is no host"),
        ("$(b)@a", "which is no host"),
        ("lab[1-4]", "which is no host"),
        ("lab1,2", "'2', which is no host"),
        ("ssh://a:99999", "which is no host"),
        ("lab1:two", "which is no host"),
        ("a:2 slots=3", "slots twice"),
        pytest.param(",".join(f"a{number}" for number in range(301)), "at most 300 hosts", id="many"),
        ("a b", "has 'b' after a host"),
        ("a:2222", "write ssh://a:2222"),
        ("a:22", "write ssh://a:22"),
        ("a:0", "0 slots"),
        ("a,b,a", "names a twice"),
        (",", "names no host"),
        ("absent.txt", "no host file"),
    ],
)
def test_wrong_hosts_are_refused(text, expected):
    with pytest.raises(UserError, match=expected):
        read_hosts(text)


def test_a_long_host_file_is_not_cut(tmp_path):
    (tmp_path / "hosts").write_text(f"a\n{'#' * 1_000_000}\nb")
    with pytest.raises(UserError, match="too large"):
        read_hosts(str(tmp_path / "hosts"))


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)


def copied(script, target):
    """Return the copy, and the files that arrive."""
    copy = folder_copy.FolderCopy(script)
    target.mkdir()
    folder_copy.receive(io.BytesIO(copy.pack()), target)
    return copy, {path.relative_to(target).as_posix() for path in target.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.unix
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
@pytest.mark.parametrize("repository", ["none", "the folder", "above", "above, which ignores all"])
def test_a_copy_leaves_out_environments_runs_and_what_git_ignores(repository, tmp_path, monkeypatch):
    project = tmp_path / "above" / "my project"
    kept = {".gitignore": "*.pt\n/data/\ntrain.py", "train.py": "", "lib/runs/__init__.py": "", "lib/é $x.yaml": "1"}
    others = ["lib/old.pt", "data/x", "env/pyvenv.cfg", "runs/x", "first/history.jsonl", "lib/__pycache__/x.pyc"]
    write(project, kept | dict.fromkeys(others, ""))
    (project / "link").symlink_to(project / "lib")
    if repository != "none":
        subprocess.run(["git", "init", "-q", project if repository == "the folder" else project.parent], check=True)
    if repository.endswith("all"):
        write(project.parent, {".gitignore": "*"})
    monkeypatch.chdir(project)
    copy, files = copied("train.py", tmp_path / "copy")
    assert files == set(kept)
    assert copy.left_out == ["data", "env", "first", "lib/old.pt", "runs"]
    assert (tmp_path / "copy" / "link").resolve() == tmp_path / "copy" / "lib"


@pytest.mark.slow
@pytest.mark.unix
@pytest.mark.parametrize(("here", "script"), [(".", "code/train.py"), ("work", "../code/train.py"), ("code", None)])
def test_relative_paths_lead_to_the_same_files_in_a_copy(here, script, tmp_path, monkeypatch):
    write(tmp_path / "project", {"code/train.py": "pass", "work/notes": ""})
    monkeypatch.chdir(tmp_path / "project" / here)
    copy, files = copied(script or str(Path("train.py").absolute()), tmp_path / "copy")
    assert copy.script == (script or "./train.py")
    (tmp_path / "copy" / copy.working_folder).mkdir(exist_ok=True)
    assert (tmp_path / "copy" / copy.working_folder / copy.script).read_text() == "pass"
    assert len(files) == 1


@pytest.mark.slow
@pytest.mark.unix
def test_a_huge_folder_and_the_home_are_refused_by_name(tmp_path, monkeypatch):
    write(tmp_path, {"train.py": "", "images/a": "", "images/b": "", "weights.bin": "x" * 2000})
    script = str(tmp_path / "train.py")
    monkeypatch.setattr(folder_copy, "MOST_BYTES", 1000)
    with pytest.raises(UserError, match=r"has 2 kB, but .* largest part is 'weights.bin'"):
        folder_copy.FolderCopy(script)
    monkeypatch.setattr(folder_copy, "MOST_FILES", 3)
    with pytest.raises(UserError, match=r"more than the 3 files .* largest part is 'images'"):
        folder_copy.FolderCopy(script)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(UserError, match="would copy all of"):
        folder_copy.FolderCopy(script)


def test_many_hosts_take_a_few_lines():
    hosts = [HostDescription(f"lab{number}", "1 process on 1 GPU", 1, (1e7 + number, 1e-3)) for number in range(60)]
    hosts += [HostDescription(f"big{gpus}", f"{gpus} processes on {gpus} GPUs", gpus) for gpus in (2, 3, 4)]
    assert list(describe_hosts(hosts)) == [
        "60 hosts each have 1 process on 1 GPU: lab0, lab1, lab2 and 57 more",
        "1 host has 2 processes on 2 GPUs: big2",
        "2 hosts each have other devices: big3, big4",
        "lab0 has the slowest link: 80 Mbit/s, round trip 1 ms",
    ]


def test_the_share_of_a_larger_host_is_divided_among_its_ranks():
    assert shares_of_ranks([1, 6], host_sizes=[1, 3]) == [1, 2, 2, 2]
    assert shares_of_ranks([1, 2, 3, 4], host_sizes=[1, 3]) == [1, 2, 3, 4]
    assert shares_of_ranks([1, 6], host_sizes=[2, 2]) == [1, 6]
    with pytest.raises(UserError, match="3 numbers for 2 hosts with 4 ranks"):
        shares_of_ranks([1, 2, 3], host_sizes=[1, 3])
