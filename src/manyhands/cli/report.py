"""``manyhands report``: write one HTML page, and one PDF, about runs, studies and benchmarks."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Literal

from manyhands.cli.parser.flags import AsJson, parse
from manyhands.utils.bounds import Finite
from manyhands.utils.terminal.terminal import printable

DESCRIPTION = """Write one HTML page, and with --pdf one PDF, about any runs, studies, benchmarks and predictions.

The page starts with the result, a table, the learning curves, and a timeline of each node. Below, sliders change the
network and the workers. The rest opens on a click: more curves, mistakes, traffic, partitions, and the command that
repeats each run. The page is one file and works offline. It marks runs that are damaged or not finished.

--figures writes figures for papers and slides. Without names, you get the five that coursework asks for:
training_curves, speedup_analysis, per_class_accuracy, confusion_matrix and baseline_vs_distributed_comparison. Any
recorded quantity can be drawn by round, step, epoch, time or bytes: accuracy_by_round, train_loss_by_epoch, or
drift_by_step after node.log(drift=...). "all" writes those of the page, and an unknown name lists all names. The file
captions.txt says what each figure shows.

--pdf writes one PDF to hand in: the results with their formulas and figures, and an appendix with the commands.
To add a figure to the PDF, write --figures usual timeline. --text notes.md adds your own text, with formulas and
images. In it, ![A caption](table:ranking) places a result, and [](table:ranking) gives its number; --names lists all
names. A report remembers its title, author and text.

--tables writes runs.csv, evaluations.csv and nodes.csv with a row for each of these, and the tables of results in
tables.md and tables.tex. performance_comparison.csv has one row per strategy, with plain numbers and half of each 95 %
interval. test_summary.json has the final evaluation of each run, and which strategy won and by how much."""

MOST_SKIPPED = 10
"""runs that the terminal names"""


@dataclass(frozen=True, kw_only=True)
class Report:
    """The options of ``manyhands report``."""

    first = "--out --title --text --pdf --tables --figures --format --width --bands --target"
    examples = (
        "manyhands report runs/compare --pdf --title Results",
        "manyhands report runs/compare --tables",
        "manyhands report runs/compare --figures accuracy_by_round --format pdf",
    )

    runs: tuple[Path, ...]
    """folders of runs, studies, benchmarks or predictions, or folders that contain them"""
    out: Path | None = None
    """file for the page; default: report.html in the folder, or in the current folder if you name several"""
    title: str = ""
    """title of the page and the PDF; default: the name of the study"""
    author: str = ""
    """your name, which the report shows below its title"""
    figures: tuple[str, ...] = field(default=(), metadata={"bare": ("coursework",)})
    """also write these figures, such as accuracy_by_time, into the folder figures next to the page"""
    format: tuple[Literal["pdf", "svg", "png"], ...] = ("pdf", "png")
    """file formats of the figures"""
    width: str = "3.3in"
    """width of the figures on paper, such as 7in or 8cm; text is always 8 points high"""
    bands: Literal["interval", "std", "range", "none"] = "range"
    """what curves show of several seeds: the 95 % interval of their mean, their standard deviation, or their range"""
    pdf: bool = False
    """also write one PDF next to the page. It has the figures that you name after --figures, or else the usual ones"""
    text: Path | None = None
    """a Markdown file with your own text, formulas and images; implies --pdf"""
    names: bool = False
    """only list the tables and figures that your text can place"""
    forget: bool = False
    """forget the title, the author and the text that earlier commands gave this report"""
    tables: bool = False
    """also write a few tables as CSV, Markdown, LaTeX and JSON, into the folder tables next to the page"""
    all_tables: bool = False
    """like --tables, but also write a file for each table and figure of the page, such as accuracy_by_epoch.csv"""
    target: Finite | None = None
    """accuracy to which time and bytes are measured; default: --until if it is the same for all runs, or the highest
    that half of the strategies reached"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and the file of the page"""


def run(argv: Sequence[str]) -> int:
    options = parse(Report, argv, "manyhands report", DESCRIPTION)

    from manyhands.report.contents import Contents
    from manyhands.report.cover import Cover
    from manyhands.report.export import texts_of
    from manyhands.report.files import write_texts
    from manyhands.report.findings.uncompared import about_skipped, why_not_ranked
    from manyhands.report.findings.worth import WORTH
    from manyhands.report.paper import captions, figures_of, write_charts
    from manyhands.report.renderers.pictures import read_width
    from manyhands.report.renderers.terminal_tables import for_terminal
    from manyhands.report.views import with_cover, write_page, write_pdf
    from manyhands.utils.terminal import terminal

    if options.names:
        return _list_names(options)
    read_width(options.width)
    options = replace(options, pdf=options.pdf or bool(options.text))
    given = options.format != Report.format or options.width != Report.width
    names = options.figures or (("coursework",) if given else ())
    only = options.runs[0] if len(options.runs) == 1 else None
    page = options.out or (only or Path()) / "report.html"
    if page.suffix.lower() == ".pdf":
        options, page = replace(options, pdf=True), page.with_suffix(".html")
    cover = Cover(title=options.title, author=options.author, text=options.text)
    cover = cover if options.forget else cover.completed(page)
    if cover.text != options.text and not (options.json or options.quiet):
        terminal.tell(f"the report has your text {cover.text}")
    with terminal.bar("making the page", None, "") as line:
        contents = with_cover(replace(Contents.read(options.runs, options.target), bands=options.bands), cover, page)
        figures = figures_of(contents, names) if names else []
        chosen = [] if names == ("coursework",) or "all" in names else figures
        pdf = [write_pdf(contents, page.with_suffix(".pdf"), chosen)] if options.pdf else []
        write_page(contents, page)
        tables, wanted = page.parent / "tables", options.tables or options.all_tables
        texts = texts_of(contents, every=options.all_tables, folder=tables) if wanted else {}
        line.move(what="making figures and tables")
        folder = page.parent / "figures"
        files = {
            "pdf": pdf,
            "figures": write_charts(figures, folder, options.format, options.width),
            "tables": write_texts(texts, tables),
        }
        if figures:
            files["figures"] += write_texts({"captions.txt": captions(figures)}, folder)
    problems = [*contents.problems, *(f"{run.folder}: {text}" for run in contents.runs for text in run.ignored)]
    if problems:
        terminal.warn([problems[0] + (f"; the page names {len(problems) - 1:,} more" if problems[1:] else "")])
    skipped = about_skipped(contents.skipped, MOST_SKIPPED)
    for reason in filter(None, [*contents.uncompared, *why_not_ranked(contents.answers), skipped]):
        terminal.tell(terminal.wrapped(reason))
    if not (options.json or options.quiet):
        for table in contents.scripts:
            terminal.console(stderr=True).print(
                for_terminal([name.lower() for name in table.header], table.rows, table.title)
            )
            if table.key == WORTH and table.words:
                terminal.tell(terminal.wrapped(table.words) + "\n")
    for missing in chain(*(one.missing_baselines for one in contents.answers)):
        terminal.tell(missing.words)
        terminal.tell(missing.text)
    if options.tables and not options.all_tables and contents.runs:
        terminal.tell("--all-tables also writes a file for each table and figure")
    return _show(page, files, contents.skipped, options)


def _list_names(options: Report) -> int:
    from manyhands.report.contents import Contents
    from manyhands.report.placing import placeable

    results = placeable(Contents.read(options.runs, options.target))
    titles = {address: result.title for address, result in results.items()}
    width = max(map(len, titles), default=0)
    lines = [f"{address:<{width}}  {printable(title)}" for address, title in titles.items()]
    print(json.dumps(titles) if options.json else "\n".join(lines))
    return 0


def _show(page: Path, files: dict[str, list[Path]], skipped: Sequence[Path], options: Report) -> int:
    if options.json:
        paths = {name: list(map(str, group)) for name, group in files.items()}
        if skipped:
            paths["skipped"] = list(map(str, skipped))
        print(json.dumps({"report": str(page), **paths}))
        return 0
    if not options.quiet:
        for file in chain(*files.values()):
            print(file)
    print(page)
    return 0
