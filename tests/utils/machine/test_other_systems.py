"""What the parts of ``utils/`` do on Windows and macOS."""

import errno
import io
import os
import shlex
import shutil
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import ModuleType, SimpleNamespace

import psutil
import pytest
import torch
import torch.distributed as dist
from safetensors.torch import save_file

from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.strategies import STRATEGIES
from manyhands.studies.jobs import count_jobs
from manyhands.tasks.names import parse_name
from manyhands.tasks.partition import PARTITIONS
from manyhands.trainer.options.cluster import Processes
from manyhands.utils.errors import UserError
from manyhands.utils.files import files
from manyhands.utils.machine import cores, network
from manyhands.utils.processes import shell
from manyhands.utils.pytorch import forks
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import split_name

Pretend = Callable[..., None]


@pytest.fixture
def pretend(monkeypatch: pytest.MonkeyPatch) -> Pretend:
    """Make a module think that it runs on a system; ``others`` are further attributes of ``sys``."""

    def on(system: str, module: ModuleType, **others: object) -> None:
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform=system, **others))

    return on


# ---- processes


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_jobs_come_one_after_another_without_fork(system: str, pretend: Pretend, capsys: pytest.CaptureFixture) -> None:
    pretend(system, forks)
    assert [count_jobs(5, None), count_jobs(5, 1), count_jobs(1, 4)] == [1, 1, 1]
    assert not capsys.readouterr().err
    assert count_jobs(5, 4) == 1
    assert "--jobs 4 has no effect, because only Linux copies processes safely" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("system", "transport", "exact"),
    [("linux", None, False), ("darwin", None, True), ("win32", None, True), ("linux", "UV", True)],
)
def test_only_the_transport_of_linux_takes_shorter_messages(
    system: str, transport: str | None, exact: bool, pretend: Pretend, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(system, network)
    monkeypatch.setattr(os, "environ", {"GLOO_DEVICE_TRANSPORT": transport} if transport else {})
    assert network.gloo_needs_exact_lengths() == exact


def test_the_loopback_interface_is_found_by_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    found = {"Wi-Fi": ["192.0.2.7"], "Loopback Pseudo-Interface 1": ["::1", "127.0.0.1"]}
    addresses = {name: [SimpleNamespace(address=one) for one in own] for name, own in found.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    assert network.loopback_interface() == "Loopback Pseudo-Interface 1"
    Processes(interface="Wi-Fi").check(2)


def test_a_gloo_without_transport_gives_one_line(pretend: Pretend, monkeypatch: pytest.MonkeyPatch) -> None:
    def create_device(interface: str) -> None:
        raise RuntimeError("unsupported gloo device\nat line 3")

    pretend("win32", network)
    monkeypatch.setattr(dist, "ProcessGroupGloo", SimpleNamespace(create_device=create_device))
    with pytest.raises(UserError, match=r"\(unsupported gloo device\); use --cluster simulated"):
        ProcessPool(2, Processes())


def test_short_computations_take_some_time_on_windows(pretend: Pretend, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend("win32", cores)
    monkeypatch.setattr(cores, "time", SimpleNamespace(process_time=lambda: 0.0, perf_counter=lambda: 0.001))
    assert cores.processor_seconds() == 0.001


# ---- files


@pytest.mark.parametrize(
    ("system", "refusals", "done"), [("win32", 3, True), ("win32", 99, False), ("linux", 1, False)]
)
def test_windows_waits_a_while_for_a_reader(
    system: str, refusals: int, done: bool, pretend: Pretend, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    pauses: list[float] = []

    def replace(source: Path, target: Path) -> None:
        if len(pauses) < refusals:
            raise PermissionError(errno.EACCES, "Access is denied")
        source.replace(target)

    pretend(system, files)
    monkeypatch.setattr(files, "time", SimpleNamespace(sleep=pauses.append))
    (tmp_path / "new").touch()
    with nullcontext() if done else pytest.raises(PermissionError):
        files.when_closed(replace, tmp_path / "new", tmp_path / "old")
    assert (tmp_path / "old").exists() == done


@pytest.mark.linux
def test_tensors_do_not_keep_their_file_mapped_on_windows(pretend: Pretend, tmp_path: Path) -> None:
    save_file({"weight": torch.ones(3)}, tmp_path / "model.safetensors")
    pretend("win32", files)
    tensors = files.read_tensors(tmp_path / "model.safetensors")
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()
    assert tensors["weight"].tolist() == [1, 1, 1]


@pytest.mark.parametrize("folder", ["C:\\Users\\Zoë\\my work\\", "d:/work/", "\\\\server\\share\\", "..\\"])
def test_a_path_may_begin_with_a_drive(folder: str) -> None:
    assert split_name(f"{folder}mine.py:Mine:every=2") == (f"{folder}mine.py:Mine", "every=2")
    assert STRATEGIES.split(f"fedavg:fraction=0.5,{folder}mine.py:Mine") == [
        "fedavg:fraction=0.5",
        f"{folder}mine.py:Mine",
    ]
    assert str(PARTITIONS.parse(f"groups:{folder}who.txt")) == f"groups:{folder}who.txt"
    assert parse_name(f"hf:{folder}images/lenet5:size=32") == (f"hf:{folder}images", "lenet5", {"size": "32"})
    table, test = f"{folder}train.csv", {"test": f"{folder}test.csv"}
    assert parse_name(f"{table}/mlp:test={folder}test.csv") == (f"hf:{table}", "mlp", test)
    assert parse_name(f"{table}/hf:{folder}bert:test={folder}test.csv") == (f"hf:{table}", f"hf:{folder}bert", test)


# ---- the terminal


@pytest.mark.parametrize(
    ("system", "chosen", "written"),
    [("win32", False, "ε ±".encode()), ("win32", True, b"? \xb1"), ("linux", False, b"? \xb1")],
)
def test_any_character_can_be_printed(
    system: str, chosen: bool, written: bytes, pretend: Pretend, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipe = io.BytesIO()
    stream = io.TextIOWrapper(pipe, encoding="cp1252", write_through=True)
    pretend(system, terminal, stdout=stream, stderr=None)
    monkeypatch.setattr(os, "environ", {"PYTHONIOENCODING": "cp1252"} if chosen else {})
    terminal.accept_all_characters()
    stream.write("ε ±")
    assert pipe.getvalue() == written


@pytest.mark.parametrize("system", ["win32", "linux"])
def test_windows_has_its_own_signs_of_terminals_and_pipes(
    system: str, pretend: Pretend, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(system, terminal, stderr=SimpleNamespace(isatty=lambda: True))
    monkeypatch.delenv("TERM", raising=False)
    assert terminal.is_watched() == (system == "win32")
    assert terminal.is_closed_pipe(OSError(errno.EINVAL, "Invalid argument")) == (system == "win32")
    assert not terminal.is_closed_pipe(OSError(errno.EINVAL, "Invalid argument", "a file"))


# ---- commands to copy

IN_POWERSHELL = {
    "C:\\runs\\a-1": "C:\\runs\\a-1",
    "--cluster.network": "--cluster.network",
    "C:\\my runs\\Ann's": '"C:\\my runs\\Ann\'s"',
    "crash:1@epoch:2,rejoin": '"crash:1@epoch:2,rejoin"',
    "a;b&c|(d)": '"a;b&c|(d)"',
    "-a.b": '"-a.b"',
    "$HOME's": "'$HOME''s'",
    "`n’ 10%": "'`n’’ 10%'",
}
"""by the rules of about_Quoting_Rules in PowerShell's manual"""


@pytest.mark.parametrize(("system", "ending"), [("win32", "`"), ("linux", "\\")])
def test_commands_are_written_for_the_shell_of_the_system(system: str, ending: str, pretend: Pretend) -> None:
    pretend(system, shell)
    expected = list(IN_POWERSHELL.values() if system == "win32" else map(shlex.quote, IN_POWERSHELL))
    assert shell.join(IN_POWERSHELL) == " ".join(expected)
    assert shell.quoted_words(shell.join(IN_POWERSHELL)) == expected
    assert shell.join_lines("ab") == f"a {ending}\nb"


@pytest.mark.slow
@pytest.mark.parametrize(("name", "system"), [("powershell", "win32"), ("pwsh", "win32"), ("zsh", "darwin")])
def test_a_shell_reads_the_words_again(name: str, system: str, pretend: Pretend, tmp_path: Path) -> None:
    if not shutil.which(name):
        pytest.skip(f"no {name} on this machine")
    pretend(system, shell)
    (tmp_path / "words.py").write_text("import sys; print(ascii(sys.argv[1:]))")
    command = shell.join_lines([shell.join([sys.executable, "words.py"]), shell.join(IN_POWERSHELL)])
    if system == "win32":
        words = [name, "-NoProfile", "-EncodedCommand", b64encode(f"& {command}".encode("utf-16-le")).decode()]
    else:
        words = [name, "-f", "-c", command]
    silent = os.environ | {"POWERSHELL_TELEMETRY_OPTOUT": "1", "POWERSHELL_UPDATECHECK": "Off"}
    done = subprocess.run(words, cwd=tmp_path, env=silent, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == ascii(list(IN_POWERSHELL))
