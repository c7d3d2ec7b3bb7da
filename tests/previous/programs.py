"""A release's pages and examples, as blocks for its own runner of pages. Its ``tests/docs`` must be on the path."""

import ast
import re
from dataclasses import dataclass, field, replace
from pathlib import Path

import page_checks
import pages
from pages import ROOT, Block
from shortening import shortened

LEFT_OUT = {
    r"--budget|calibrate|machine\.json|bench (communication|batch-size)|--strategy auto": "it measures the machine",
    r"/hf:|import pipeline|shakespeare_lora": "it downloads a pretrained model",
    r"fedcm\.py|torch_mnist\.py:task": "it downloads a dataset",
    r"mlflow|wandb|LunarLander": "it needs a library that the extra dev lacks",
    r"executor ray|--cluster processes .*--hosts": "it needs a Ray cluster, or root for emulated hosts",
    r"^jupyter lab": "it runs nothing of manyhands",
}
"""by a pattern in a command or a snippet: the reason"""
SMALL_SIZES = {
    "ddp_digits.py": "--epochs 1",
    "hospitals.py": "--rounds 5",
    "image_folder.py": "--epochs 1",
    "keras_mnist.py": "--data mnist-mini --epochs 1 --samples 256",
    "own_environment.py": "--epochs 2",
}
"""options for the examples that `shortened` does not suit"""
GIVEN = {"reports.md": ["manyhands compare --out runs/compare"]}
"""by page: commands that its reader has run before, if the release's ``given.py`` lacks them"""
COMMAND_IN_DOCSTRING = re.compile(r"(?:^ *|: )((?:manyhands|python) \S.*?)(?: \[\w+\]| {2,}.*)?$", re.MULTILINE)


@dataclass
class Program:
    """The blocks that run one after another in a new folder."""

    file: Path
    blocks: list[Block] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    """the reason for each command or block that does not run"""

    def add(self, block: Block) -> None:
        """Add a block, without the commands that are `LEFT_OUT`."""
        for content in block.commands or [block.content]:
            if reasons := [reason for pattern, reason in LEFT_OUT.items() if re.search(pattern, content)]:
                self.left_out.append(reasons[0])
            else:
                self.blocks.append(replace(block, content=content))

    def add_shortened(self, command: str) -> None:
        """Add a command with few samples, but two epochs or rounds, because many methods differ only in the second."""
        self.add_command(re.sub(r"--(epochs|rounds) 1\b", r"--\1 2", shortened(command)))

    def add_command(self, command: str) -> None:
        self.add(Block(language="bash", content=command, mark="", start=0, end=0))


def programs() -> dict[str, Program]:
    manual = {page_checks.name(page): _of_page(page) for page in [ROOT / "README.md", *page_checks.PAGES]}
    examples = {f"examples/{file.name}": _of_example(file) for file in sorted(ROOT.glob("examples/*.py"))}
    everything = manual | examples
    commands = "\n".join(block.content for program in everything.values() for block in program.blocks)
    for name, example in examples.items():
        assert name in commands or example.left_out, f"neither a page nor its docstring says how to run {name}"
    return everything


def _of_page(page: Path) -> Program:
    program = Program(page)
    for command in GIVEN.get(page.name, []):
        program.add_shortened(command)
    for block in pages.blocks(page):
        if block.language not in ("bash", "shell", "python"):
            continue
        if block.mark:
            program.left_out.append("the page marks it as a fragment, or as needing more than this runner has")
        elif page in page_checks.RUN and block in pages.runnable(page):
            program.add(block)
        elif page.parent.name == "strategies":
            for command in block.commands:
                program.add_shortened(command)
        else:
            program.left_out.append("the release's tests do not run it either, as with installations and benchmarks")
    return program


def _of_example(file: Path) -> Program:
    program = Program(file)
    for command in COMMAND_IN_DOCSTRING.findall(ast.get_docstring(ast.parse(file.read_text()))):
        if file.name in SMALL_SIZES:
            program.add_command(f"{command} {SMALL_SIZES[file.name]}")
        else:
            program.add_shortened(command)
    return program
