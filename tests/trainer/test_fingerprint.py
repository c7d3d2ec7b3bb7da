"""Which code a run uses, and when it counts as changed."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from manyhands import lab
from manyhands.runs.format import identity
from manyhands.strategies import STRATEGIES, Gossip, Strategy
from manyhands.trainer.fingerprint import make_fingerprint, own_changes
from manyhands.trainer.specification import Specification
from manyhands.utils.config.own_files import run_file

pytestmark = pytest.mark.slow

MINE = """\
from dataclasses import dataclass
from manyhands import Node, Specification, Strategy, register
import helper_of_mine
from lib_of_mine.deep import depth

NAME = "Mine"
SEEDS = (0, 1)
FACTOR = 1


@register("known-by-content")
@dataclass(frozen=True, kw_only=True)
class Mine(Strategy):
    \"""All-reduce.\"""

    every: int = 1
    \"""steps\"""

    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch) * FACTOR * helper_of_mine.one() * depth())


def specifications():
    return [Specification(strategy=Mine(), seed=seed) for seed in SEEDS]
"""
Source = Callable[[], dict[str, Any]]


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Source]:
    """Writes the strategy's files; returns what gives the source of a run with it."""
    monkeypatch.setattr(sys, "path", sys.path.copy())
    (tmp_path / "lib_of_mine").mkdir()
    (tmp_path / "mine_with_content.py").write_text(MINE)
    (tmp_path / "helper_of_mine.py").write_text("def one():\n    return 1\n")
    (tmp_path / "lib_of_mine" / "deep.py").write_text("from .deeper import DEPTH\n\ndef depth():\n    return DEPTH\n")
    (tmp_path / "lib_of_mine" / "deeper.py").write_text("DEPTH = 1\nOTHER = 2\n")

    def read() -> dict[str, Any]:
        forget()  # as in a new program
        strategy = run_file(tmp_path / "mine_with_content.py", "").Mine()
        return of(Specification(task="mnist-mini/logistic", strategy=strategy, workers=2, samples=100))

    def forget() -> None:
        for name in list(sys.modules):
            if name.startswith(("mine_with_content", "helper_of_mine", "lib_of_mine", "other_of_mine")):
                del sys.modules[name]

    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # it is taken for an edit of the same size and second
    yield read
    STRATEGIES.pop("known-by-content", None)
    forget()


def of(specification: Specification) -> dict[str, Any]:
    experiment = lab.prepare(specification)
    return make_fingerprint(experiment.specification, experiment.task, experiment.architecture.meta_module)


def test_the_source_has_each_file_that_the_run_uses(source: Source, tmp_path: Path) -> None:
    found = source()
    ours = {"mine_with_content.py", "helper_of_mine.py", "lib_of_mine/deep.py", "lib_of_mine/deeper.py"}
    assert found["files"].keys() == ours
    assert found["own"] == [f"{tmp_path / 'mine_with_content.py'}:Mine"]


@pytest.mark.parametrize(
    ("file", "old", "new", "changed"),
    [
        ("mine_with_content.py", "FACTOR = 1", "FACTOR = 2", "mine_with_content.py"),
        ("mine_with_content.py", "node.step(await", "node.step(-await", "mine_with_content.py"),
        ("helper_of_mine.py", "return 1", "return 2", "helper_of_mine.py"),
        ("lib_of_mine/deeper.py", "DEPTH = 1", "DEPTH = 3", "lib_of_mine/deeper.py"),
        ("lib_of_mine/deeper.py", "OTHER = 2", "OTHER = 3", ""),
        ("mine_with_content.py", "SEEDS = (0, 1)", "SEEDS = (0, 1, 2)", ""),
        ("mine_with_content.py", "return [Specification(", "return 2 * [Specification(", ""),
        ("mine_with_content.py", '"Mine"', '"Of mine"', ""),
        ("mine_with_content.py", "All-reduce.", "All-reduce, again.", ""),
        ("mine_with_content.py", "class Mine(Strategy):", "class Mine(Strategy):  # of mine", ""),
    ],
)
def test_what_counts_as_a_change(file: str, old: str, new: str, changed: str, source: Source, tmp_path: Path) -> None:
    before = source()
    text = (tmp_path / file).read_text()
    assert old in text
    (tmp_path / file).write_text(text.replace(old, new))
    now = source()
    assert (identity({}, now) != identity({}, before)) == bool(changed)
    if changed:
        assert own_changes(before, now) == f"{changed} changed"


def test_a_renamed_file_is_the_same_code(source: Source) -> None:
    found = source()
    renamed = found | {"files": {f"new/{name}": digest for name, digest in found["files"].items()}}
    assert identity({}, renamed) == identity({}, found)


def test_the_version_and_the_files_of_the_package_do_not_count() -> None:
    now = of(Specification(task="mnist-mini/logistic", strategy=Gossip(), workers=2, samples=100))
    assert (now["own"], now["files"]) == ([], {})
    before = now | {"manyhands": "0.0.9"}
    del before["revisions"]
    assert identity({}, before) == identity({}, now)


def test_a_dataclass_of_a_notebook_is_the_same_when_its_cell_runs_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Since Python 3.13, its ``__repr__`` is a function of ``reprlib`` around one without source; here on any."""
    import reprlib
    from dataclasses import dataclass
    from types import ModuleType

    monkeypatch.setitem(sys.modules, "notebook_of_mine", ModuleType("notebook_of_mine"))
    classes = []
    for _ in range(2):
        names = {"__name__": "notebook_of_mine"}
        exec("def __repr__(self): return 'Mine()'", names)
        inside = {"__module__": "notebook_of_mine", "__repr__": reprlib.recursive_repr()(names["__repr__"])}
        classes.append(dataclass(frozen=True, kw_only=True)(type("Mine", (Gossip,), inside)))
    first, second = (of(Specification(task="mnist-mini/logistic", strategy=kind(), samples=300)) for kind in classes)
    assert first["files"] == second["files"] != {}


def test_code_from_the_standard_input_is_known_by_what_it_does(monkeypatch: pytest.MonkeyPatch) -> None:
    from types import ModuleType

    def run(text: str) -> dict[str, str]:
        monkeypatch.setitem(sys.modules, "typed_of_mine", typed := ModuleType("typed_of_mine"))
        typed.__dict__.update(__file__="<stdin>", Gossip=Gossip)
        exec(compile(text, "<stdin>", "exec"), typed.__dict__)
        return dict(of(Specification(task="mnist-mini/logistic", strategy=typed.Mine(), samples=300))["files"])

    text = "class Mine(Gossip):\n    def repeats(self, workers, more=0): return sum(2 * one for one in (1, more))"
    assert run(text) == run(f"\n{text}  # the same")
    for old, new in (("2 *", "3 *"), ("2 *", "2 +"), ("=0", "=1"), ("sum", "max")):
        assert run(text.replace(old, new)) != run(text)


def test_a_lambda_below_the_guard_of_a_script_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import linecache
    from dataclasses import replace
    from types import ModuleType

    from manyhands.tasks.registry import load_task

    def run(rate: str, seeds: int) -> dict[str, Any]:
        file = tmp_path / "guarded_of_mine.py"
        file.write_text(f"""import torch
if __name__ == "guarded_of_mine":
    SEEDS = {seeds}
    optimizer = lambda model: torch.optim.SGD(model.parameters(), {rate})
""")
        linecache.clearcache()
        monkeypatch.setitem(sys.modules, "guarded_of_mine", script := ModuleType("guarded_of_mine"))
        script.__file__ = str(file)
        exec(compile(file.read_text(), file, "exec"), script.__dict__)
        task = replace(load_task("mnist-mini/logistic"), optimizer=script.optimizer)
        return make_fingerprint(Specification(), task, task.model())

    assert run("0.1", 1) == run("0.1", 2)
    assert own_changes(run("0.1", 2), run("0.2", 2)) == "the code of the optimizer changed"


def test_code_of_a_notebook_is_known_by_its_text(monkeypatch: pytest.MonkeyPatch) -> None:
    import linecache
    from types import ModuleType

    def run(text: str) -> dict[str, Any]:
        name = f"<cell {hash(text)}>"
        linecache.cache[name] = (len(text), None, text.splitlines(keepends=True), name)
        notebook = ModuleType("notebook_of_mine")
        monkeypatch.setitem(sys.modules, "notebook_of_mine", notebook)
        exec(compile(text, name, "exec"), notebook.__dict__)
        strategy = notebook.Mine()
        return of(Specification(task="mnist-mini/logistic", strategy=strategy, workers=2, samples=100))

    cell = MINE.replace("import helper_of_mine\nfrom lib_of_mine.deep import depth\n", "")
    cell = cell.replace("helper_of_mine.one() * depth()", "one()") + "\ndef one():\n    return 1\n"
    first = run(cell)
    assert identity({}, run(cell)) == identity({}, first)
    assert first["own"] == []
    commented = cell.replace("return 1", "return 1  # one").replace("All-reduce.", "Mine.")
    assert identity({}, run(commented)) == identity({}, first)
    for old, new in (("return 1", "return 2"), ("FACTOR = 1", "FACTOR = 3"), ("node.step(await", "node.step(-await")):
        assert identity({}, run(cell.replace(old, new))) != identity({}, first)
    STRATEGIES.pop("known-by-content", None)


@pytest.mark.parametrize(
    ("setting", "factor", "old", "new"),
    [
        ("A = {'x': 1}", "A['x']", "1}", "2}"),
        ("A = [1]", "A[0]", "[1]", "[2]"),
        ("import torch; A = torch.ones(1)", "A", "ones", "zeros"),
        ("def one(): return 1", "(lambda: one())()", "return 1", "return 2"),
        ("import functools; one = functools.cache(lambda: 1)", "one()", ": 1", ": 2"),
        ("class K:\n    @staticmethod\n    def one(): return 1\nk = K()", "k.one()", "return 1", "return 2"),
        ("class K:\n    one = property(lambda self: 1)\nk = K()", "k.one", ": 1", ": 2"),
        ("class K:\n    def __init__(self): self.one = 1\nk = K()", "k.one", "one = 1", "one = 2"),
    ],
)
def test_all_that_code_of_a_notebook_uses_counts(
    setting: str, factor: str, old: str, new: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import linecache
    from types import ModuleType

    def run(setting: str) -> str:
        text = f"""{setting}
class Mine(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch) * {factor})
"""
        name = f"<cell {hash(text)}>"
        linecache.cache[name] = (len(text), None, text.splitlines(keepends=True), name)
        notebook = ModuleType("notebook_of_mine")
        notebook.__dict__.update(Strategy=Strategy)
        monkeypatch.setitem(sys.modules, "notebook_of_mine", notebook)
        exec(compile(text, name, "exec"), notebook.__dict__)
        task = Specification(task="mnist-mini/logistic", strategy=notebook.Mine(), workers=2, samples=100)
        return identity({}, of(task))

    assert run(setting) == run(setting) != run(setting.replace(old, new))


def test_a_file_that_a_notebook_imports_counts(source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from types import ModuleType

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "notebook_of_mine", notebook := ModuleType("notebook_of_mine"))
    text = "import helper_of_mine\nfrom lib_of_mine.deep import depth\n"
    text += "class Mine(Strategy):\n    factor = property(lambda self: helper_of_mine.one() * depth())\n"
    notebook.__dict__.update(Strategy=Strategy)
    exec(text, notebook.__dict__)
    found = of(Specification(task="mnist-mini/logistic", strategy=notebook.Mine(), workers=2, samples=100))
    assert {"helper_of_mine.py", "lib_of_mine/deep.py", "lib_of_mine/deeper.py"} < found["files"].keys()


@pytest.mark.parametrize("start", ["from helper_of_mine import *", "from other_of_mine import one"])
def test_names_from_a_star_or_another_folder_count(
    start: str,
    source: Source,
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    other = tmp_path_factory.mktemp("elsewhere")
    monkeypatch.syspath_prepend(other)
    file = tmp_path / "helper_of_mine.py" if "*" in start else other / "other_of_mine.py"
    file.write_text("def one():\n    return 1\n")
    mine = tmp_path / "mine_with_content.py"
    mine.write_text(MINE.replace("import helper_of_mine", start).replace("helper_of_mine.one()", "one()"))
    before = source()
    file.write_text("def one():\n    return 2\n")
    assert own_changes(before, source()) == f"{file.name} changed"


def test_cells_that_are_functions_of_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a marimo notebook: the file does not define the class, and each cell is compiled by itself."""
    import linecache
    from types import ModuleType

    file = tmp_path / "cells_of_mine.py"
    file.write_text("def _(Strategy):\n    class Mine(Strategy): ...\n")
    found = []
    for factor in ("0.5", "0.25", "0.5"):
        text = f"""class Mine(Strategy):
    factor = {factor}

    async def worker(self, node):
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch) * self.factor)
"""
        notebook = ModuleType("cells_of_mine")
        notebook.__dict__.update(__file__=str(file), Strategy=Strategy)
        monkeypatch.setitem(sys.modules, "cells_of_mine", notebook)
        linecache.cache["<cell>"] = (len(text), None, text.splitlines(keepends=True), "<cell>")
        exec(compile(text, "<cell>", "exec"), notebook.__dict__)
        specification = Specification(task="mnist-mini/logistic", strategy=notebook.Mine(), workers=2, samples=100)
        found.append(of(specification))
    assert identity({}, found[0]) == identity({}, found[2]) != identity({}, found[1])
    assert found[0]["own"] == []
