"""The pages of the documentation tell the truth: their commands run, and print what the pages say that they print."""

import copy
import importlib.util
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from pages import GUIDES, HOW_TOS, ROOT, Block, agree, blocks, run, runnable

from manyhands.advice.predict import calibrate
from manyhands.plugins.kernels import choice
from manyhands.strategies import STRATEGIES
from manyhands.strategies.pipeline_schedules import PIPELINE_SCHEDULES
from manyhands.studies.grid import load_study
from manyhands.tasks.partition import PARTITIONS

PAGES = sorted((ROOT / "docs").rglob("*.md"))
WITH_OUTPUT = [page for page in PAGES if any(block.language == "output" for block in blocks(page))]
RUN = [page for page in sorted({*GUIDES, *WITH_OUTPUT}) if any(not block.file for block in runnable(page))]
OPTIONAL = {"mlflow": "mlflow", "wandb": "wandb", "LunarLander": "Box2D"}
"""by a word in a block: the module that it needs, and that the extra ``dev`` does not install"""


def name(page: Path) -> str:
    return page.relative_to(ROOT).with_suffix("").as_posix().removeprefix("docs/")


@pytest.fixture(autouse=True)
def as_a_reader(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A terminal of the usual width, no trackers' servers, and nothing left behind in the registers."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    registers = (STRATEGIES, PARTITIONS, PIPELINE_SCHEDULES)
    before = [copy.copy(register) for register in registers]
    yield
    for register, content in zip(registers, before, strict=True):
        register.clear()
        register.update(content)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def short_runs_stand_for_long_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shortened training gets the kernels of the whole one. A calibration has no option that shortens it."""
    monkeypatch.setattr(choice, "FEWEST_LARGE_STEPS", 0)
    monkeypatch.setattr(calibrate, "ROUNDS", 1)
    monkeypatch.setattr(calibrate, "REPEATS", 3)


def missing_modules(block: Block) -> set[str]:
    needed = {module for word, module in OPTIONAL.items() if word in block.content}
    return {module for module in needed if not importlib.util.find_spec(module)}


def cases() -> Iterator[object]:
    """Each page with its blocks. Fine-tuning has a case for each section, because all together could time out."""
    for page in RUN:
        if page.stem != "fine-tune":
            yield pytest.param(page, runnable(page), id=name(page))
            continue
        sections = defaultdict(list)
        for block in runnable(page):
            sections[page.read_text().count("\n## ", 0, block.start)].append(block)
        for number, section in sections.items():
            yield pytest.param(page, section, id=f"{name(page)}-{number}")


@pytest.mark.slow
@pytest.mark.parametrize(("page", "chosen"), list(cases()))
def test_what_a_page_tells_to_run_prints_what_it_says(
    page: Path, chosen: list[Block], tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if page.stem == "multi-node":
        request.getfixturevalue("emulation")
        monkeypatch.setenv("RAY_ADDRESS", request.getfixturevalue("ray_cluster").address)
    possible = [block for block in chosen if not missing_modules(block)]
    for one in run(page, possible, tmp_path):
        said = f"{page} says below\n{one.command}\n{one.block.content}\nbut printed was\n{one.text}"
        assert agree(one.block.content, one.text), said
    if missing := {module for block in chosen for module in missing_modules(block)}:
        pytest.skip(f"all blocks have run, except those that need {', '.join(sorted(missing))}")


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in HOW_TOS if page in RUN], ids=name)
def test_the_first_command_of_a_how_to_succeeds(page: Path, tmp_path: Path) -> None:
    first = next(block for block in runnable(page) if block.commands)
    if "--cluster sites" not in first.content:  # a server needs the commands of its sites
        first = replace(first, content=first.commands[0])
    files = [block for block in runnable(page) if block.file and block.start < first.start]
    list(run(page, [*files, first], tmp_path))


@pytest.mark.slow
def test_a_command_that_fails_would_be_seen(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    for command in (
        "manyhands report absent",
        "python absent.py",
        "manyhands join absent.invite --task mnist-mini/mlp",
    ):
        page.write_text(f"1. Run:\n\n   ```shell\n   {command}\n   ```\n")
        with pytest.raises(AssertionError, match="absent"):
            list(run(page, blocks(page), tmp_path))


def test_the_study_file_can_be_loaded(tmp_path: Path) -> None:
    example = next(block for block in blocks(ROOT / "docs/how-to/studies.md") if block.language == "python")
    (tmp_path / "mine.py").write_text(example.content)
    study = load_study(tmp_path / "mine.py")
    assert len(study.specifications) == 6
    assert study.target == 0.9
    assert study.tuning is not None


def test_what_is_not_so_would_be_seen() -> None:
    said = "gossip 86.90 % ± 1.2 in 1.55 s"
    assert agree(said, "gossip  86.80 % ± 3.4 in 1.56 s\n")
    assert not agree(said, "gossip 80.10 % ± 1.2 in 1.55 s")
    assert not agree(said, "gossip 86.90 % ± 1.2 in 2.55 s")
    assert not agree(said, "fedavg 86.90 % ± 1.2 in 1.55 s")


def test_a_no_break_space_counts_as_a_space() -> None:
    assert agree("86.90 % ± 1.2", "86.80\u00a0% ±\u00a03.4")
    assert not agree("86.90\u00a0%", "80.10\u00a0%")
