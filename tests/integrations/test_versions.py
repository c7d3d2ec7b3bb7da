"""An integration refuses a library that is too old for it."""

import runpy
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from manyhands import UserError, integrations
from manyhands.integrations.versions import LOWEST, TESTED, check_versions


def test_the_versions_are_those_that_the_package_declares():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    for name in ("accelerate", "transformers"):
        assert f"{name}>={LOWEST[name]}" in project["optional-dependencies"]["huggingface"]
    pinned = (Path(__file__).parents[2] / "constraints.txt").read_text().split()
    assert {f"{name}=={version}" for name, version in TESTED.items()} <= set(pinned)


@pytest.mark.parametrize("version", ["1.14", "1.14.0", "1.15.0.dev0", "1.100.0", "2.0.0rc1"])
def test_later_versions_are_accepted(version):
    check_versions(SimpleNamespace(__name__="accelerate", __version__=version))


@pytest.mark.slow
@pytest.mark.needs("accelerate", "lightning", "transformers")
@pytest.mark.parametrize(
    ("integration", "library", "version"),
    [
        ("accelerate", "accelerate", "1.9.0"),
        ("transformers", "accelerate", "1.13.0"),
        ("transformers", "transformers", "4.57.1"),
        ("lightning", "lightning", "2.4.0.post0"),
    ],
)
def test_the_import_says_which_version_it_needs(integration, library, version, monkeypatch):
    file = str(Path(integrations.__file__).with_name(f"{integration}.py"))
    runpy.run_path(file)  # the libraries load their parts while they have their true versions
    monkeypatch.setattr(f"{library}.__version__", version)
    with pytest.raises(UserError, match=f"needs {library} {LOWEST[library]} or later, but {version} is installed"):
        runpy.run_path(file)
