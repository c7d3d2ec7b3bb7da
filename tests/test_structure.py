"""What keeps the package easy to read: few files to open, no circles, one meaning for each name."""

import ast
import re
import sys
from functools import cache
from pathlib import Path
from types import FrameType

import pytest

import manyhands
from manyhands import Specification, train
from manyhands.clusters.simulated.messages import Messages
from manyhands.clusters.simulated.node import SimulatedNode
from manyhands.strategies import FedAvg

PACKAGE = Path(manyhands.__file__).parent
GUIDE = Path(__file__).parents[1] / "docs" / "architecture.md"


@cache
def trees() -> dict[str, ast.Module]:
    """The syntax tree of each module, by its dotted name."""
    files = sorted(PACKAGE.rglob("*.py"))
    names = [".".join(["manyhands", *file.relative_to(PACKAGE).with_suffix("").parts]) for file in files]
    return {
        name.removesuffix(".__init__"): ast.parse(file.read_text()) for name, file in zip(names, files, strict=True)
    }


def imported(tree: ast.Module) -> set[str]:
    """The modules that a module imports when it runs, wherever in it; packages themselves are left out."""
    found: set[str] = set()
    nodes: list[ast.AST] = [tree]
    while nodes:
        node = nodes.pop()
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            nodes += node.orelse
            continue
        if isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                name = f"{node.module}.{alias.name}"
                found.add(name if name in trees() else node.module)
        elif isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        nodes += ast.iter_child_nodes(node)
    packages = {name.rpartition(".")[0] for name in trees()}
    return {name for name in found if name in trees() and name not in packages}


def test_no_modules_import_each_other() -> None:
    graph = {name: imported(tree) - {name} for name, tree in trees().items()}
    while free := [name for name, needed in graph.items() if not needed]:
        for name in free:
            del graph[name]
        graph = {name: needed - set(free) for name, needed in graph.items()}
    assert not graph, "these modules are part of a circle, or import one that is"


def test_one_round_of_federated_averaging_takes_few_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The files of all calls between a strategy and the place where its message is sent: the guide's list."""
    files = {Path(sys.modules[FedAvg.__module__].__file__ or "")}
    send = Messages.send

    def noted(*arguments: object) -> None:
        frame: FrameType | None = sys._getframe(1)
        while frame and frame.f_code is not SimulatedNode.resume.__code__:
            files.add(Path(frame.f_code.co_filename))
            frame = frame.f_back
        send(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(Messages, "send", noted)
    train(
        Specification(task="mnist-mini/logistic", samples=64, strategy=FedAvg(), workers=2, rounds=1),
        out=tmp_path / "run",
    )
    files.add(Path(sys.modules[Messages.__module__].__file__ or ""))
    listed = re.findall(r"^\d\. `([\w/]+\.py)`", GUIDE.read_text(), re.MULTILINE)
    assert {file.relative_to(PACKAGE).as_posix() for file in files} == set(listed)
    assert len(listed) <= 6


def test_the_guide_names_files_and_methods_that_exist() -> None:
    text = GUIDE.read_text()
    files = re.findall(r"`([\w/]+\.py|[a-z_]+/[\w/]*)`", text)
    assert len(files) > 15
    assert [file for file in files if not ((PACKAGE / file).exists() or (GUIDE.parents[1] / file).exists())] == []
    classes = {node.name: node for tree in trees().values() for node in tree.body if isinstance(node, ast.ClassDef)}
    for owner, method in re.findall(r"`([A-Z]\w+)\.(\w+)`", text):
        assert method in {getattr(part, "name", None) for part in classes[owner].body}, f"{owner}.{method}"
