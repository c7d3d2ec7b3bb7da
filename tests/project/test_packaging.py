"""The distribution: its name, its pins, and what it knows about its installation. `.ci/installs` installs it."""

import re
import shutil
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from manyhands.cli import doctor
from manyhands.runs import environment
from manyhands.utils.errors import UserError
from manyhands.utils.machine.packages import DISTRIBUTION, optional

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = {name: [*map(Requirement, texts)] for name, texts in PROJECT["optional-dependencies"].items()}


@pytest.mark.slow
def test_nothing_advises_a_name_that_strangers_own_or_can_take() -> None:
    advice = re.compile(r"""(?<!Do not run `pip )\binstall (-\S+ )*["']?manyhands|manyhands(-lab)?\[""")
    folders = ("benchmarks", "docs", "examples", "notebooks", "src", "studies")
    files = [
        file for folder in folders for kind in ("py", "md", "ipynb") for file in (ROOT / folder).rglob(f"*.{kind}")
    ]
    texts = {file: file.read_text(encoding="utf-8") for file in [*files, *ROOT.glob("*.md")]}
    assert [file for file, text in texts.items() if advice.search(text)] == []
    assert PROJECT["name"] == DISTRIBUTION
    assert "manyhands" not in {one.name for requirements in EXTRAS.values() for one in requirements}


def test_only_its_own_extra_needs_box2d() -> None:
    """It has no wheels for Python 3.14, or for Linux on ARM."""
    assert [name for name, needed in EXTRAS.items() if any("box2d" in one.extras for one in needed)] == ["box2d"]


def test_the_package_comes_with_a_numpy_that_pyarrow_can_import() -> None:
    needed = map(Requirement, PROJECT["dependencies"])
    assert any(one.name == "numpy" and "1.26.4" not in one.specifier for one in needed)


@pytest.mark.slow
def test_the_pins_allow_every_python_that_the_readme_names() -> None:
    """As far as they are installed here."""
    assert "Python 3.14 or 3.15" in (ROOT / "README.md").read_text(encoding="utf-8")
    pythons = [f"3.{minor}.{patch}" for minor in (14, 15) for patch in range(6)]
    pins = [Requirement(line) for line in (ROOT / "constraints.txt").read_text().splitlines() if line[0] != "#"]
    refused = []
    for pin in pins:
        for found in metadata.distributions(name=pin.name):
            text = found.read_text("METADATA") or ""  # parsing all of it takes long
            version, needs = (re.search(f"^{key}: (.*)", text, re.MULTILINE) for key in ("Version", "Requires-Python"))
            if version and needs and version[1] in pin.specifier:
                used = [one for one in pythons if not pin.marker or pin.marker.evaluate({"python_full_version": one})]
                refused += [(pin.name, one) for one in used if one not in SpecifierSet(needs[1])]
    # No extra needs torchvision. Its last release for that Python needs PyTorch 2.10, so another pin would not help.
    assert set(refused) <= {("torchvision", "3.14.1")}


def pretend(folder: Path, name: str, needs: str) -> None:
    """Write what pip writes about a distribution."""
    about = folder / f"{name.replace('-', '_')}-1.0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Name: {name}\nVersion: 1.0\nRequires-Dist: {needs}>=1\n")


def test_doctor_reads_only_our_own_requirements(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def needed() -> list[str]:
        metadata.FastPath.__new__.cache_clear()  # it goes by the folder's time, which can be coarse
        return list(doctor._packages())

    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    pretend(tmp_path, "manyhands", "theirs")  # an unrelated project
    assert needed() == []
    pretend(tmp_path, "manyhands-lab", "ours")
    assert needed() == ["ours"]


@pytest.mark.parametrize("code", ["raise ImportError('numpy is\\ntoo old')", "import numpy_is_too_old"])
def test_a_broken_library_is_not_called_missing(code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "broken.py").write_text(code)
    with pytest.raises(UserError, match=r"^x needs it, which is installed but cannot be imported: .*numpy.is.too.old"):
        optional("broken", "x needs it", install="broken")
    with pytest.raises(UserError, match=r"^x needs it: pip install the-library$"):
        optional("not_there", "x needs it", install="the-library")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("git"), reason="no git on this machine")
def test_the_revision_is_never_that_of_the_users_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def git(*words: str) -> str:
        settings = ("-c", "user.name=A", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
        return subprocess.check_output(["git", *settings, *words], cwd=tmp_path, text=True)

    def revision(folder: str) -> str | None:
        (runs := tmp_path / folder / "manyhands" / "runs").mkdir(parents=True)
        monkeypatch.setattr(environment, "__file__", str(runs / "environment.py"))
        return environment.revision.__wrapped__()

    git("init", "--quiet")
    git("commit", "--quiet", "--allow-empty", "--message", "Begin")
    assert revision("src") == git("rev-parse", "HEAD")[:12]
    assert revision(".venv/lib/python3.11/site-packages") is None
    assert revision("unpacked/src") is None
