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

from manyhands.learner.fallback import Unsupported
from manyhands.plugins.kernels import native

ROOT = Path(__file__).parents[1]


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
        build.compile_kernels(["false"], "x86_64")
    with pytest.raises(OSError, match="no-compiler"):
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
    monkeypatch.setattr(build, "compile_kernels", lambda compiler, processor: compilers.append(compiler))
    monkeypatch.setenv("CXX", r'"C:\Program Files\g++.exe" -g')
    build.for_this_machine()
    assert compilers == [[r"C:\Program Files\g++.exe", "-g", "-Wa,-muse-unaligned-vector-move"]]
