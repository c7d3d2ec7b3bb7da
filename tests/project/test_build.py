"""The compilation of the kernels when the package is installed."""

import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from shutil import copytree, ignore_patterns, which
from types import SimpleNamespace
from typing import Any

import pytest
from packaging.tags import mac_platforms

from manyhands.kernels import missing, native
from manyhands.learner.fallback import Unsupported
from manyhands.utils.machine import packages

ROOT = Path(__file__).parents[2]


@pytest.fixture
def build(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`hatch_build.py`, which compiles a copy of the source."""
    specification = spec_from_file_location("hatch_build", ROOT / "hatch_build.py")
    assert specification
    assert specification.loader
    module = module_from_spec(specification)
    specification.loader.exec_module(module)
    copytree(module.FOLDER, tmp_path, ignore=ignore_patterns("kernels-*", "*.py", "__pycache__"), dirs_exist_ok=True)
    monkeypatch.setattr(module, "FOLDER", tmp_path)
    return module


@pytest.mark.slow
@pytest.mark.skipif(which("c++") is None, reason="no C++ compiler on this machine")
def test_the_package_finds_what_the_build_compiles(build: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the variant for this processor is compiled, and not optimised: nothing is computed with it."""
    try:
        expected = native.library_file().name
    except Unsupported as reason:
        pytest.skip(str(reason))
    needed = {
        processor: {name: flags for name, flags in variants.items() if f"-{name}-" in expected}
        for processor, variants in build.INSTRUCTIONS.items()
    }
    monkeypatch.setattr(build, "INSTRUCTIONS", needed)
    monkeypatch.setattr(build, "FLAGS", (*build.FLAGS, "-O0"))
    monkeypatch.delenv("CXX", raising=False)
    (tmp_path / "kernels-avx2-old.so").touch()
    build.for_this_machine()
    found = {file.name for file in tmp_path.glob("*.so")}
    assert expected in found
    assert "kernels-avx2-old.so" not in found


PRETENDER = """
import pathlib, sys
here = pathlib.Path(__file__).parent
if "-v" in sys.argv:
    sys.exit((here / "version").read_text())
pathlib.Path(sys.argv[-1]).touch()
(here / "compiled").touch()
"""


@pytest.mark.slow
def test_it_compiles_again_only_after_a_change(build, tmp_path, monkeypatch):
    (tmp_path / "compiler.py").write_text(PRETENDER)
    (tmp_path / "version").write_text("12")

    def compiles(*options, processor="x86_64"):
        (tmp_path / "compiled").unlink(missing_ok=True)
        build.compile_kernels([sys.executable, str(tmp_path / "compiler.py"), *options], processor)
        return (tmp_path / "compiled").exists()

    assert compiles()
    for change in (
        lambda: (tmp_path / "version").write_text("13"),
        lambda: (tmp_path / "vectors.h").write_text("// another source"),
        lambda: next(tmp_path.glob("*.so")).unlink(),
        lambda: (tmp_path / build.RECEIPT).unlink(),
        lambda: monkeypatch.setattr(build, "FLAGS", ("-O0",)),
    ):
        assert not compiles()
        change()
        assert compiles()
    assert compiles("-target", "x86_64-macos")
    assert compiles("-target", "x86_64-macos", processor="aarch64")
    assert len(list(tmp_path.glob("*.so"))) == 1


def test_nothing_is_left_if_the_compiler_fails_or_is_missing(build: Any, tmp_path: Path) -> None:
    (tmp_path / "kernels-avx2-old.so").touch()
    with pytest.raises(subprocess.CalledProcessError):
        build.compile_kernels([sys.executable, "-c", "raise SystemExit(1)"], "x86_64")
    with pytest.raises((FileNotFoundError, PermissionError)):  # the second if a folder in PATH is closed to us
        build.compile_kernels(["no-compiler"], "x86_64")
    assert not list(tmp_path.glob("*.so"))


@pytest.mark.parametrize(
    ("name", "version"),
    [("15.2", (15, 2)), ("14.0", (14, 0)), ("26", (26, 1)), ("13.6.1", (15, 0)), ("10.13", (14, 5))],
)
def test_installers_accept_the_wheel_of_a_mac(build: Any, name: str, version: tuple[int, int]) -> None:
    assert build.platform_tag(f"macosx-{name}-universal2") in mac_platforms(version, "arm64")


def test_the_wheels_of_other_systems_have_pythons_name(build: Any) -> None:
    assert [build.platform_tag(name) for name in ("linux-x86_64", "win-amd64")] == ["linux_x86_64", "win_amd64"]


def test_a_compiler_on_windows_keeps_its_path_and_does_not_count_on_an_aligned_stack(
    build: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    compilers = []
    monkeypatch.setattr(build, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(build, "sysconfig", SimpleNamespace(get_platform=lambda: "win-amd64"))
    monkeypatch.setattr(build, "compile_kernels", lambda compiler, processor, out: compilers.append(compiler))
    monkeypatch.setattr(build.shutil, "which", lambda name: name)
    monkeypatch.setenv("CXX", r'"C:\Program Files\g++.exe" -g')
    build.for_this_machine()
    assert compilers == [[r"C:\Program Files\g++.exe", "-g", "-Wa,-muse-unaligned-vector-move"]]


@pytest.mark.parametrize(
    ("cxx", "installed", "working", "chosen"),
    [
        ("", ["c++", "clang++"], ["c++", "clang++"], "c++"),
        ("", ["c++", "clang++"], ["clang++"], "clang++"),
        ("", ["g++"], [], None),
        ("", [], [], None),
        ("mine -g", ["mine", "c++"], ["c++"], "mine"),
        ("gone", ["c++"], ["c++"], "c++"),
        ("cl.exe", ["cl.exe"], [], None),
        ("ziglang", ["c++"], ["c++"], None),
        ("none", [], [], "none"),
    ],
)
def test_pip_fetches_ziglang_only_if_no_compiler_is_found(build, monkeypatch, cxx, installed, working, chosen):
    monkeypatch.setenv("CXX", cxx)
    monkeypatch.setattr(build, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(build, "shutil", SimpleNamespace(which=lambda name: name in installed))
    monkeypatch.setattr(build, "_works", lambda compiler: compiler[0] in working)
    assert (build.own_compiler() or [None])[0] == chosen
    assert build.build_requirements() == ([] if chosen else [build.ZIGLANG_REQUIREMENT])


@pytest.mark.parametrize(
    ("system", "processor", "target"),
    [
        ("win32", "AMD64", "x86_64-windows-gnu"),
        ("win32", "ARM64", "x86_64-windows-gnu"),
        ("darwin", "arm64", "aarch64-macos.11.0"),
        ("linux", "aarch64", "aarch64-linux-gnu"),
        ("linux", "ppc64le", None),
    ],
)
def test_ziglang_compiles_for_the_machine_on_which_it_runs(build, monkeypatch, system, processor, target):
    targets = []
    monkeypatch.setenv("CXX", "ziglang")
    monkeypatch.setattr(build, "sys", SimpleNamespace(platform=system, executable="python"))
    monkeypatch.setattr(build, "platform", SimpleNamespace(machine=lambda: processor))
    monkeypatch.setattr(build, "sysconfig", SimpleNamespace(get_platform=lambda: "win-amd64"))
    monkeypatch.setattr(
        build, "compile_kernels", lambda words, _, out: targets.append(words[words.index("-target") + 1])
    )
    build.for_this_machine()
    assert targets == ([target] if target else [])
    assert bool(build.build_requirements()) == bool(target)


def test_a_mac_without_xcode_does_not_start_the_stand_in_for_its_compiler(build, monkeypatch):
    started = []
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setattr(build, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(build, "_succeeds", lambda command: started.append(command[0]))
    assert build.own_compiler() is None
    assert started == ["/usr/bin/xcode-select"]


@pytest.fixture
def installed(build, tmp_path, monkeypatch):
    """The package finds the files of `build`."""
    monkeypatch.setattr(missing, "FAILURE", tmp_path / missing.FAILURE.name)
    monkeypatch.setattr(missing, "UNTOLD", tmp_path / missing.UNTOLD.name)


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    ("failed", "system", "remedy"),
    [
        (["no-compiler"], "linux", "CXX=ziglang pip install"),
        (["no-compiler"], "win32", '$env:CXX = "ziglang"; pip install'),
        (None, "darwin", "xcode-select --install, and then run this in the project's folder: CXX=clang++ pip install"),
    ],
)
def test_the_first_run_after_a_failed_build_says_how_to_get_the_kernels(
    build, monkeypatch, capsys, failed, system, remedy
):
    monkeypatch.setattr(build, "own_compiler", lambda: failed)
    monkeypatch.setattr(build, "zig_compiler", lambda target: ["no-zig"])
    monkeypatch.setattr(packages, "sys", SimpleNamespace(platform=system))
    with pytest.raises((FileNotFoundError, PermissionError)):  # the second if a folder in PATH is closed to us
        build.for_this_machine()
    for _ in range(2):
        missing.tell_of_failed_build.__wrapped__()
    (line,) = capsys.readouterr().err.splitlines()
    assert remedy in line
    assert remedy in missing.remedy()  # for doctor
