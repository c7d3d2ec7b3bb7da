"""Runs the examples of the strategies' pages, draws their pictures and writes their tables of results.

A picture ``pictures/PAGE-KEY.svg`` is the figure KEY of a report on the runs of the page's command, such as
``accuracy-by-epoch``. ``pictures/STRATEGY-topology.svg``, who sends to whom, comes from a short run with the strategy's
defaults. The results of the command go between ``<!-- result -->`` and ``<!-- end -->``.

usage: python docs/draw.py [PAGE …]       default: all
"""

import json
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from manyhands import lab
from manyhands.cli import compare
from manyhands.cli.parser.flags import parse
from manyhands.cli.train import parse_specification
from manyhands.report import numbers
from manyhands.report.charts import run_figures, study_figures
from manyhands.report.charts.adjusting import with_axis
from manyhands.report.charts.learning import with_target
from manyhands.report.document import Figure
from manyhands.report.paper import write_charts
from manyhands.report.results.rows import summary_rows
from manyhands.runs.reading import RunView
from manyhands.strategies import STRATEGIES
from manyhands.strategies.base import DividedModel
from manyhands.studies.pooled import with_pooled_length
from manyhands.studies.study import StudyTasks
from manyhands.trainer.options.specification import Specification

PAGES = Path(__file__).parent / "reference" / "strategies"
PICTURES = PAGES / "pictures"
RESULT = re.compile(r"<!-- result -->\n(.*?)<!-- end -->", flags=re.DOTALL)
LOGISTIC = (0.65, 0.91)
"""the accuracies between which the curves of logistic regression differ"""
PADDING = {"left": 14, "top": 6, "right": 40, "bottom": 2}
"""pixels; at the sides, as a browser’s font may be wider than the one in which names were measured"""


class Picture(NamedTuple):
    """One picture of a page."""

    name: str
    key: str
    commands: tuple[str, ...]


def example(page: Path) -> tuple[str, ...]:
    """The commands of a page, before its first section."""
    introduction = page.read_text(encoding="utf-8").partition("\n## ")[0]
    blocks = re.findall(r"^```bash\n(.*?)^```", introduction, flags=re.MULTILINE | re.DOTALL)
    return tuple("".join(blocks).replace("\\\n", " ").splitlines())


def pictures(page: Path) -> Iterator[Picture]:
    """Those of a page, each with the commands that it comes from."""
    for name in re.findall(r"^!\[.*\]\(pictures/([\w-]+)\.svg\)", page.read_text(encoding="utf-8"), re.MULTILINE):
        if name.endswith("-topology"):
            yield Picture(name, "topology", (short_run(name.removesuffix("-topology")),))
        else:
            yield Picture(name, name.removeprefix(f"{page.stem}-"), example(page))


def short_run(name: str) -> str:
    """A command in which a strategy uses all its connections."""
    strategy = STRATEGIES[name]()
    if isinstance(strategy, DividedModel):
        setting = "addition/gpt --samples 256 --workers 4 --epochs 1"
    elif strategy.algorithm:
        setting = "gridworld/mlp:steps=4000 --workers 8 --epochs 1"
    else:
        setting = "mnist-mini/mlp --samples 1024 --workers 8 --epochs 2"
    return f"manyhands train --strategy {name} --task {setting}"


def specifications(command: str) -> list[Specification]:
    """The runs of ``manyhands train`` or ``manyhands compare``."""
    _, verb, *words = shlex.split(command)
    if verb == "train":
        return [parse_specification(words, "manyhands train", "").specification]
    assert verb == "compare", f"{command} makes no runs"
    options = parse(compare.Compare, words, "manyhands compare", "")
    prepare = partial(StudyTasks().prepare, out=Path())
    return list(with_pooled_length(compare.study_of(options, words).specifications, prepare))


class Runs:
    """Trains what is asked for, nothing twice."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def __call__(self, specification: Specification) -> RunView:
        text = json.dumps(specification.to_json(), sort_keys=True)
        path = self._folder / f"{specification.strategy.name}-{sha256(text.encode()).hexdigest()[:12]}"
        if not path.exists():
            lab.train(specification, out=path, quiet=True)
        return RunView.read(path)


def figure(picture: Picture, runs: Runs) -> Figure:
    """The report's figure; raises KeyError if the runs have none of that key."""
    done = [runs(each) for command in picture.commands for each in specifications(command)]
    figures = [figure for group in study_figures(summary_rows(done)).values() for figure in group]
    figures += run_figures(done[-1], "run")
    found = with_target({figure.key: figure for figure in figures}[picture.key.replace("-", "_")], shown=False)
    if "accuracy-by" in picture.key and "mnist-mini/logistic" in picture.commands[0]:
        return with_axis(found, "y", LOGISTIC, None)
    return found


def results(page: Path, runs: Runs) -> str:
    """A table of how the runs of a page's example end."""
    rows = summary_rows([runs(each) for command in example(page) for each in specifications(command)])
    headline = rows[0].series.headline
    lines = [f"| run | final {headline.name} | simulated time | a worker sends |", "| --- | --- | --- | --- |"]
    for row in rows:
        score, seconds = numbers.measured(headline, row.score), numbers.duration(row.seconds)
        sent = numbers.size(row.estimate("bytes_per_worker"))
        lines.append(f"| {row.series.variant} | {score} | {seconds} | {sent} |")
    return "\n".join(lines)


def write_results(page: Path, runs: Runs) -> None:
    """Put today's results into the page, if it has a place for them."""
    text = page.read_text(encoding="utf-8")
    if found := RESULT.search(text):
        page.write_text(f"{text[: found.start(1)]}{results(page, runs)}\n{text[found.end(1) :]}", encoding="utf-8")


def draw(pages: Sequence[Path], folder: Path = PICTURES) -> Iterator[Path]:
    """Write the results into the pages, and their pictures into ``folder``; yields each picture's file."""
    with TemporaryDirectory() as scratch:
        runs = Runs(Path(scratch))
        for page in pages:
            for picture in pictures(page):
                found = figure(picture, runs)
                chart = replace(found.chart, spec=found.chart.spec | {"padding": PADDING})
                (file,) = write_charts([replace(found, key=picture.name, chart=chart)], folder, ["svg"], "6in")
                file.write_text(compact(file.read_text(encoding="utf-8")), encoding="utf-8")
                yield file
            write_results(page, runs)


def compact(svg: str) -> str:
    """The same picture, without the attributes and decimal places that make no difference in an image."""
    svg = re.sub(r' (?:class|role|aria-[a-z]+|pointer-events)="[^"]*"', "", svg)
    return re.sub(r"<[^>]*>", lambda tag: re.sub(r"(\d\.\d\d)\d+", r"\1", tag[0]), svg)


if __name__ == "__main__":
    names = sys.argv[1:] or [page.stem for page in sorted(PAGES.glob("*.md"))]
    for file in draw([PAGES / f"{name}.md" for name in names]):
        print(file)
