"""What a new site imports, and when. The process of the other tests has imported the large libraries long before."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("websockets", "cryptography")]

PROGRAM = """
import sys
from pathlib import Path
from federation import Federation, NAMES, own, specified
from torch import nn
from manyhands.plugins.sites.at_site.site_worker import SiteWorker

work = SiteWorker.work

def work_without_imports(worker, order):
    before = set(sys.modules)
    done = work(worker, order)
    print("imported on the clock:", sorted(set(sys.modules) - before)[:5])
    return done

SiteWorker.work = work_without_imports
run = specified(sys.argv[1], 1, workers=1)
Federation(Path.cwd(), invited=NAMES[:1]).train(run, lambda name: own(name, model=lambda: nn.Linear(6, 3)))
"""


def train(folder, strategy, **variables):
    """What a run prints about the clock."""
    (folder / "program.py").write_text(PROGRAM)
    variables = os.environ | variables | {"PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "program.py", strategy]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return {line for line in done.stdout.splitlines() if "on the clock" in line}


@pytest.mark.needs("opacus")
def test_a_site_imports_nothing_on_the_clock(tmp_path):
    assert train(tmp_path, "fedavg:privacy=dp-sgd:3") == {"imported on the clock: []"}


def test_a_site_trains_where_the_compiler_cannot_create_its_cache(tmp_path):
    below_a_file = str(tmp_path / "program.py" / "cache")
    assert train(tmp_path, "fedavg", TORCHINDUCTOR_CACHE_DIR=below_a_file) == {"imported on the clock: []"}
