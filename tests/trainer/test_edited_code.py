"""A file that is edited after Python has loaded it, and modules of one name in several folders."""

import importlib
import runpy
import subprocess
import sys
import textwrap

import pytest
import torch

import manyhands as mh
from manyhands.utils.config import own_files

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
def test_an_edit_needs_a_restart_or_a_reload(part, folder):
    net = importlib.import_module("edited_net")
    old = loss(task_of(net))
    edit(*EDITS[part])
    for call in (lambda: loss(task_of(net)), lambda: mh.train(RUN, task=task_of(net), out="new")):
        with pytest.raises(mh.UserError, match=r"edited_net\.py has changed since Python loaded it.*restart Python"):
            call()
    assert len(list(folder.glob("**/run.json"))) == 1
    importlib.reload(net)
    assert loss(task_of(net)) == loss(task_of(net), "fresh") != old


def test_also_before_the_first_run():
    net = importlib.import_module("edited_net")
    edit(*EDITS["constant"])
    with pytest.raises(mh.UserError, match="restart Python"):
        loss(task_of(net))


def test_also_if_the_file_is_half_written():
    net = importlib.import_module("edited_net")
    edit("def forward", "def (")
    with pytest.raises(mh.UserError, match="restart Python"):
        loss(task_of(net))


def test_a_class_from_before_a_reload_is_refused():
    task = task_of(net := importlib.import_module("edited_net"))
    edit(*EDITS["method"])
    importlib.reload(net)
    with pytest.raises(mh.UserError, match="restart Python"):
        loss(task)


def test_so_is_one_with_other_attributes():
    edit("class Net(torch.nn.Linear):\n", "class Net(torch.nn.Linear):\n    margin = 0.0\n")
    task = task_of(net := importlib.import_module("edited_net"))
    importlib.reload(net)
    loss(task)
    edit("margin = 0.0", "margin = 0.5")
    importlib.reload(net)
    with pytest.raises(mh.UserError, match="restart Python"):
        loss(task)


def test_comments_and_unused_code_need_no_restart(folder):
    net = importlib.import_module("edited_net")
    loss(task_of(net))
    edit("import torch\n", '"""Mine."""\n# more\n\nimport torch\n')
    edit("red", "blue")
    loss(task_of(net))
    assert len(list(folder.glob("out/*/run.json"))) == 1


def test_a_study_goes_on_with_the_code_that_it_has_begun_with(monkeypatch):
    net, run = importlib.import_module("edited_net"), mh.lab.Trainer.run

    def run_and_edit(*arguments, **options):
        with open("edited_net.py", "w") as file:
            file.write(NET.replace(*EDITS["method"]))
        return run(*arguments, **options)

    monkeypatch.setattr(mh.lab.Trainer, "run", run_and_edit)
    first, second = mh.compare([RUN], seeds=[0, 1], task=task_of(net), out="out", quiet=True, jobs=1).runs
    assert first.record["source"] == second.record["source"]


SCRIPT = """
import pathlib, torch, manyhands as mh
x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
data = x, (x[:, 0] > 0).long()
def study(model):
    task, run = mh.Task(model=model, train=data, test=data), mh.Specification(strategy="single", epochs=1)
    return mh.compare([run], task=task, out="out", quiet=True, jobs=1).runs[0]
def edit(name, old, new):
    pathlib.Path(name).write_text(pathlib.Path(name).read_text().replace(old, new, 1))
"""


def test_a_running_script_is_only_warned_of_its_own_edit(folder, capsys):
    (folder / "main.py").write_text(
        NET + SCRIPT + "first = study(Net)\nedit('main.py', 'relu', 'tanh')\nsecond = study(Net)\n"
    )
    names = runpy.run_path(str(folder / "main.py"), run_name="__main__")
    assert names["first"].folder == names["second"].folder
    assert "main.py has changed since it started: these runs use its earlier code" in capsys.readouterr().err


@pytest.mark.parametrize("layout", ["{}", "def main():\n    {}\nmain()"], ids=["top", "main"])
def test_a_script_may_print_and_take_more_seeds(layout, folder):
    def run(more, seeds, factor=1):
        step = "lambda model, batch: FACTORS['a'] * torch.nn.functional.cross_entropy(model(batch[0]), batch[1])"
        task = f"mh.Task(model=Net, train=data, test=data, step={step})"
        call = f"mh.compare([mh.Specification(strategy='single', epochs=1)], task={task}, seeds={seeds}, out='out')"
        setting = f"FACTORS = {{}}\nFACTORS.update(a={factor})\n"
        (folder / "main.py").write_text(NET + SCRIPT + setting + layout.format(more + call))
        runpy.run_path(str(folder / "main.py"), run_name="__main__")
        return len(list(folder.glob("out/*/run.json")))

    assert [run("", [0]), run("print('begins'); ", [0, 1]), run("", [0], factor=2)] == [1, 2, 3]


def python(text):
    ended = subprocess.run([sys.executable, "-B", "-c", text], capture_output=True, text=True)
    return ended.stdout + ended.stderr


@pytest.mark.parametrize("part", ["method", "constant"])
def test_an_edit_before_manyhands_is_imported(part):
    edits = f"import pathlib\npathlib.Path('edited_net.py').write_text({NET.replace(*EDITS[part])!r})"
    assert "restart Python" in python(f"import edited_net\n{edits}\n{SCRIPT}\nstudy(edited_net.Net)")


@pytest.mark.needs("IPython")
def test_autoreload_needs_no_restart():
    cells = [
        f"%load_ext autoreload\n%autoreload 2\n{SCRIPT}\nfrom edited_net import Net\nruns = [study(Net)]",
        "import os\nedit('edited_net.py', 'relu', 'tanh'), os.utime('edited_net.py', (3e9, 3e9))",
        "runs.append(study(Net))",
        "edit('edited_net.py', '1.0', '2.0'), os.utime('edited_net.py', (4e9, 4e9))",
        "runs += [study(Net), study(Net)]\nprint('losses:', len({run.history[-1]['test_loss'] for run in runs}))",
    ]
    shell = "import IPython, traitlets.config\nconfig = traitlets.config.Config({'HistoryManager': {'enabled': False}})"
    said = python(f"{shell}\nshell = IPython.InteractiveShell.instance(config=config)\n[*map(shell.run_cell, {cells})]")
    assert "losses: 3" in said, said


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
    options = {"strategy": "all-reduce", "workers": 2, "epochs": 1, "batch_size": 8} | options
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
        "import os, pathlib\nfrom manyhands.utils.config.own_files import loaded\n"
        "os.chdir('theirs')\nfound = loaded(pathlib.Path('main.py'))"
    )
    assert runpy.run_path("main.py", run_name="__main__")["found"] is None
