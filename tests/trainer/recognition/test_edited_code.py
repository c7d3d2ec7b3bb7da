"""A file that is edited after Python has loaded it, and modules of one name in several folders."""

import importlib
import runpy
import sys
import textwrap
from dataclasses import replace

import pytest
import torch

import manyhands as mh
from manyhands.clusters.payload import Payload
from manyhands.utils.user_code import own_files

pytestmark = pytest.mark.slow

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
DATA = {"train": (X, (X[:, 0] > 0).long()), "test": (X, (X[:, 0] > 0).long())}
RUN = mh.Specification(strategy="single", epochs=1, batch_size=16)
NET = """\
import torch

SCALE = 1.0


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

    def forward(self, inputs):
        return SCALE * super().forward(torch.relu(inputs))


class Items(torch.utils.data.TensorDataset):
    def __getitem__(self, row):
        return self.tensors[0][row] + 0.5, self.tensors[1][row]


def plot():
    return "red"
"""
EDITS = {"method": ("relu", "tanh"), "constant": ("= 1.0", "= 2.0"), "dataset": ("+ 0.5", "- 0.5")}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "edited_net.py").write_text(NET)
    yield tmp_path
    own_files._waiting.clear()
    for file, module in own_files.loaded_files().items():
        if file.is_relative_to(tmp_path.resolve()):
            del sys.modules[module.__name__]
    sys.modules.pop("parts", None)


def edit(old, new, name="edited_net.py"):
    with open(name) as file:
        text = file.read()
    assert old in text
    with open(name, "w") as file:
        file.write(text.replace(old, new))


def task_of(net):
    return mh.Task(model=net.Net, train=net.Items(*DATA["train"]), test=DATA["test"])


def loss(task, out="out"):
    return mh.compare([RUN], task=task, out=out, quiet=True, jobs=1).runs[0].history[-1]["test_loss"]


@pytest.mark.parametrize("part", EDITS)
def test_the_loaded_code_runs_with_a_warning_until_it_is_reloaded(part, capsys):
    net = importlib.import_module("edited_net")
    before = loss(task_of(net))
    edit(*EDITS[part])
    assert loss(task_of(net)) == loss(task_of(net), "old code") == before
    assert capsys.readouterr().err.count("edited_net.py has changed since Python loaded it") == 2
    importlib.reload(net)
    assert loss(task_of(net), "old code") == loss(task_of(net), "fresh") != before
    assert "warning" not in capsys.readouterr().err


def test_code_that_cannot_be_sent_since_an_edit_names_the_edit(folder):
    (folder / "locked.py").write_text("import threading\nLOCK = threading.Lock()\ndef act(): LOCK.acquire()\n")
    act = importlib.import_module("locked").act
    assert Payload.of(act).open() is act
    edit("acquire", "release", "locked.py")
    with pytest.raises(mh.UserError, match=r"LOCK of act .* A restart may be enough: .* locked\.py has changed"):
        Payload.of(act)


def test_an_object_from_before_a_reload_runs_with_a_warning(capsys):
    net = importlib.import_module("edited_net")
    earlier = task_of(net)
    before = loss(earlier)
    importlib.reload(net)
    assert (loss(earlier), capsys.readouterr().err) == (before, "")
    edit(*EDITS["method"])
    importlib.reload(net)
    assert loss(earlier) == before
    assert "Net has been edited, but runs use an object of its earlier definition" in capsys.readouterr().err


def test_real_processes_get_the_loaded_code_too(folder):
    task = task_of(importlib.import_module("edited_net"))
    before = loss(task)
    edit(*EDITS["method"])
    run = mh.RunView.read(mh.train(replace(RUN, cluster="processes"), task=task, out="real", quiet=True))
    assert run.history[-1]["test_loss"] == pytest.approx(before, rel=1e-5)
    assert "edited_net.py has changed" in run.record["source"]["outdated"][0]


# ---- one name in several folders

TASK = """
import torch
import manyhands as mh
{at_the_top}

class Net(torch.nn.Linear):
    def forward(self, inputs):
        {in_forward}
        return super().forward(helper.prepared(inputs))

x = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
task = mh.Task(model=lambda: Net(4, 2), train=(x, (x[:, 0] > 0).long()), test=(x, (x[:, 0] > 0).long()))
"""


def hand_in(folder, at_the_top="import helper", in_forward="", helper="helper.py"):
    for student, factor in {"first": 1, "second": -3}.items():
        (folder / student / helper).parent.mkdir(parents=True)
        (folder / student / "hand_in.py").write_text(TASK.format(at_the_top=at_the_top, in_forward=in_forward))
        (folder / student / helper).write_text(f"def prepared(inputs):\n    return {factor} * inputs\n")


def losses(students, out, **options):
    options = {"strategy": "all-reduce", "workers": 2, "epochs": 1, "batch_size": 24} | options
    runs = [mh.Specification(task=f"{student}/hand_in.py:task", **options) for student in students]
    study = mh.compare(runs, out=out, quiet=True, jobs=1)
    return {run.specification["task"].partition("/")[0]: run.history[-1]["test_loss"] for run in study.runs}


@pytest.mark.parametrize(
    "form",
    [
        {},
        {"at_the_top": "", "in_forward": "import helper"},
        {"at_the_top": "from parts import helper", "helper": "parts/helper.py"},
    ],
    ids=["at the top", "when it is used", "in a package"],
)
def test_each_folder_has_its_own_helper(form, folder):
    hand_in(folder, **form)
    first = losses(["first"], "alone")
    both = losses(["second", "first"], "both")
    assert both["first"] == first["first"] != both["second"]
    assert losses(["first", "second"], "both") == both
    assert len(list(folder.glob("both/*/run.json"))) == 2


def test_also_on_real_processes(folder):
    hand_in(folder)
    simulated = losses(["first", "second"], "simulated")
    assert losses(["first", "second"], "real", cluster="processes") == pytest.approx(simulated, rel=1e-4)


def test_the_program_keeps_its_own_helper(folder):
    hand_in(folder, at_the_top="import helper as unused", in_forward="helper = type('', (), {'prepared': abs})")
    (folder / "helper.py").write_text("")
    own = importlib.import_module("helper")
    mh.load_task("second/hand_in.py:task")
    assert sys.modules["hand_in"].unused.prepared(1) == -3
    assert losses(["second"], "out")
    assert importlib.import_module("helper") is own


def test_so_a_model_cannot_use_another_one(folder):
    hand_in(folder)
    (folder / "helper.py").write_text("")
    importlib.import_module("helper")
    with pytest.raises(mh.UserError, match=r"uses both .*helper\.py and .*helper\.py.*rename one"):
        losses(["second"], "out")


def test_one_run_cannot_use_two_helpers(folder):
    hand_in(folder)
    method = """
        import helper
        from manyhands.strategies import AllReduce

        class Helped(AllReduce):
            async def worker(self, node):
                async for batch in node.batches():
                    node.step(helper.prepared(await node.mean_gradient(batch)))
    """
    (folder / "first" / "method.py").write_text(textwrap.dedent(method))
    try:
        with pytest.raises(mh.UserError, match=r"uses both .*helper\.py and .*helper\.py.*rename one"):
            losses(["second"], "out", strategy="first/method.py:Helped")
    finally:
        mh.strategies.STRATEGIES.pop("helped", None)


def test_a_script_with_a_relative_path_vouches_for_no_file_in_another_folder(folder):
    (folder / "theirs").mkdir()
    (folder / "theirs" / "main.py").write_text("")
    (folder / "main.py").write_text(
        "import os, pathlib\nfrom manyhands.utils.user_code.own_files import loaded\n"
        "os.chdir('theirs')\nfound = loaded(pathlib.Path('main.py'))"
    )
    assert runpy.run_path("main.py", run_name="__main__")["found"] is None
