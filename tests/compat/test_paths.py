"""The paths that modules had in the releases work in every form of import, without a warning."""

import importlib
import pickle
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import manyhands
from manyhands._compat.names.paths import PATHS, real_path

PROGRAM = """
import manyhands as mh
assert mh.errors.UserError is mh.UserError
import manyhands.experiment.writer
from manyhands import seeds
from manyhands.experiment import runtime
from manyhands.lab import join
from manyhands.tasks.acting import *
from manyhands.tasks.models import build, simple
from manyhands.training import lora
assert join is mh.join and mh.tasks.datasets.registry.fetch and mh.clusters.sites.options.SiteOptions
things = manyhands.experiment.writer.Run, seeds.stream, runtime.Runtime, PPO, build, simple.mlp, lora.Lora
print(*(thing.__module__ for thing in things))
"""


@pytest.mark.slow
def test_every_form_of_import_works_without_a_warning():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stderr == ""
    assert done.stdout.replace("manyhands.", "").split() == [
        "trainer.writer",
        "utils.seeds",
        "trainer.runtime",
        "plugins.rl.algorithms",
        "plugins.zoo.models",
        "plugins.zoo.models.simple",
        "learner.lora",
    ]


def test_each_entry_leads_to_a_module_and_hides_none():
    package = Path(manyhands.__file__).parent
    for path in PATHS:
        assert find_spec(real_path(f"manyhands.{path}")), path
        place = package.joinpath(*path.split("."))
        assert not place.with_suffix(".py").exists(), path
        assert not (place / "__init__.py").exists(), path


def test_a_file_is_one_module_under_both_paths():
    """So a patch through one path is seen through the other, and no class exists twice."""
    real = importlib.import_module("manyhands.trainer.cluster")
    assert importlib.import_module("manyhands.experiment.cluster") is real
    assert real.__spec__.name == "manyhands.trainer.cluster"


def test_a_pickled_class_is_found_by_its_path_in_a_release():
    assert pickle.loads(b"cmanyhands.tasks.tables.schema\nSchema\n.") is manyhands.Schema


@pytest.mark.parametrize("path", ["experiment.nothing", "errors.nothing", "nothing"])
def test_a_module_that_never_existed_is_not_found(path):
    with pytest.raises(ModuleNotFoundError, match=f"manyhands.{path}"):
        importlib.import_module(f"manyhands.{path}")
    assert not hasattr(manyhands, "nothing")
