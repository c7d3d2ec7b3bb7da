"""Figures as files for papers and slides: chosen by name, and drawn for the size at which they are printed.

Texts have 8 points on paper. Each line has a pattern of its own, so that a figure is also clear when printed in grey.
In a narrow figure, the names of the lines stand above the chart, which then has the whole width.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Literal, TypedDict, Unpack

from manyhands.report.charts.adjusting import Limits, with_axis
from manyhands.report.charts.coursework import COURSEWORK
from manyhands.report.charts.learning import SCALES, recorded, with_target
from manyhands.report.contents import Contents
from manyhands.report.document import Figure
from manyhands.report.files import write_file
from manyhands.report.pdf_figures import usual_figures
from manyhands.report.renderers.pictures import WIDTH, Picture, convert, draw, read_width
from manyhands.report.results.series import Bands
from manyhands.utils.config.values import accept
from manyhands.utils.errors import UserError

NAMES = (
    *COURSEWORK,
    *(f"{what}_by_{scale}" for what in ("accuracy", "loss") for scale in ("time", "epoch", "bytes")),
    "train_loss_by_epoch",
    "consensus_by_epoch",
    "workers_loss",
    "train_set_accuracy",
    "train_set_loss",
    "time_to_accuracy",
    "speedup",
    "speedup_by_target",
    "throughput",
    "efficiency",
    "time_shares",
    "training_time",
    "timeline",
    "staleness",
    "confused_classes",
    "topology",
    "partition",
    "sizes",
    "sample_images",
    "fairness",
    "gain_by_joining",
    "worst_decile_by_round",
    "personalisation_gain_by_round",
    "clients_accuracy",
    "clients_loss",
    "replies",
)
"""the figures of runs and studies"""


class Look(TypedDict, total=False):
    """What an author can change in a figure; see `write_figure`."""

    labels: Mapping[str, str]
    xlim: Limits
    ylim: Limits
    xlabel: str
    ylabel: str
    target: float | Literal[False]


def write_figure(
    runs: Path | str | Contents,
    name: str,
    out: Path | str,
    width: str = WIDTH,
    *,
    bands: Bands = "range",
    **look: Unpack[Look],
) -> Path:
    """Write one figure of a study or a run into the file ``out``, as PDF, SVG or PNG; returns the file.

    ``name`` selects a figure of the report. You can also plot any recorded quantity against round, step, epoch, time or
    bytes, with a name such as "drift_by_round". ``width`` is the printed width of the figure, such as "3.3in" or "8cm".
    ``bands`` sets how curves show the spread of several seeds: "interval" (95 %), "std", "range" or "none". You can
    also give:

    - ``labels``: other names for strategies or series, as in ``{"fed-sam": "FedSAM (ours)"}``.
    - ``xlim``, ``ylim``: the limits of an axis, as in ``(0.7, None)``. Write 70 % as 0.7, and times in seconds.
    - ``xlabel``, ``ylabel``: the title of an axis.
    - ``target``: a line at this accuracy. The default is the target that the study was given; False draws none.

    Raises UserError if there is no such figure or more than one, or if an option does not suit it.
    """
    contents = runs if isinstance(runs, Contents) else Contents.read([Path(runs)])
    return picture_of(contents, name, width, bands, look).save(out)


def picture_of(contents: Contents, name: str, width: str, bands: Bands, look: Look) -> Picture:
    """The figure that `write_figure` writes."""
    if unknown := [option for option in look if option not in Look.__annotations__]:
        raise UserError(
            f"a figure has no option '{unknown[0]}'; it takes width, bands, {', '.join(Look.__annotations__)}"
        )
    asked, labels = look.get("target", contents.target), look.get("labels")
    target = contents.target if asked is False else accept("target", float | None, asked)
    for run in contents.runs:
        run.headline.check_target(target, "target")
    if (bands, labels, target) != (contents.bands, contents.labels, contents.target):  # a copy has no cached figures
        contents = replace(contents, bands=bands, labels=labels, target=target)
    figures = figures_of(contents, [name], target_line=asked is not False)
    if len(figures) > 1:
        keys = ", ".join(figure.key for figure in figures)
        raise UserError(f"there are {len(figures)} figures '{name}': choose one of {keys}")
    figure = with_axis(figures[0], "x", look.get("xlim"), look.get("xlabel"))
    return Picture.of(with_axis(figure, "y", look.get("ylim"), look.get("ylabel")), str(width))


def figures_of(contents: Contents, names: Sequence[str], *, target_line: bool = True) -> list[Figure]:
    """The figures of a report with these names, see `choose`. Those of benchmarks count as coursework.

    "usual" stands for those that a PDF has by default. A target that the report has chosen by itself gets no line.
    """
    usual = usual_figures(contents) if "usual" in names else []
    names = [name for name in names if name != "usual"]
    figures = choose(contents.files_for(names), names, list(recorded([row.series for row in contents.rows])))
    measured = [one for sheet in contents.sheets for one in sheet.figures] if "coursework" in names else []
    shown = target_line and contents.target is not None
    return list({one.key: with_target(one, shown=shown) for one in (*usual, *figures, *measured)}.values())


def choose(groups: Sequence[Sequence[Figure]], names: Sequence[str], quantities: Sequence[str] = ()) -> list[Figure]:
    """The figures with these names or keys, each from the first group that has it.

    "coursework" stands for those of the `COURSEWORK` figures that there are, and "all" for all. Raises UserError for a
    name without a figure; it names the ``quantities`` that can be drawn as curves.
    """
    if "all" in names:
        return list({one.key: one for group in groups for one in group}.values())
    chosen: dict[str, Figure] = {}
    for name in chain(*(COURSEWORK if name == "coursework" else [name] for name in names)):
        found = find(groups, name)
        if not found and name in names:
            raise UserError(_no_figure(name, groups, quantities))
        chosen |= {one.key: one for one in found}
    return list(chosen.values())


def _no_figure(name: str, groups: Sequence[Sequence[Figure]], quantities: Sequence[str]) -> str:
    """Why there is no figure with this name, and which there are."""
    what, _, scale = name.replace("-", "_").rpartition("_by_")
    notes = [figure for group in groups for figure in group if figure.has_failed]
    if notes and (name.replace("-", "_") in NAMES or what in quantities):
        return f"there is no figure '{name}'. {notes[0].title}: {notes[0].caption}"
    if what == "consensus" and scale == "epoch":
        return f"there are no numbers for the figure '{name}': in these runs, all nodes have the same parameters"
    if what in quantities and scale in SCALES:
        return (
            f"there are no numbers for the figure '{name}': no run has recorded {what} by {scale}; try {what}_by_epoch"
        )
    curves = {f"{what}_by_{scale}" for what in quantities for scale in SCALES}
    names = {one.name or name_of(one.key) for group in groups for one in group} - curves
    known = sorted(one.replace("throughput", "speedup_per_epoch") for one in names)
    why = "there are no numbers for the" if name.replace("-", "_") in (*NAMES, "speedup_per_epoch") else "unknown"
    more = f"; or QUANTITY_by_round, _step, _epoch, _time or _bytes for {', '.join(quantities)}" if quantities else ""
    return f"{why} figure '{name}': choose from {', '.join(['all', 'usual', *known])}{more}"


def find(groups: Sequence[Sequence[Figure]], name: str) -> list[Figure]:
    """The figure with this key, or else those with this name in the first group that has some."""
    name = name.replace("-", "_")
    if name == "speedup_per_epoch":  # its key is that of the JSON and CSV files
        return [replace(one, key=one.key.replace("throughput", name)) for one in find(groups, "throughput")]
    exact = [one for group in groups for one in group if one.key == name]
    named = ([one for one in group if (one.name or name_of(one.key)) == name] for group in groups)
    return exact[:1] or next(filter(None, named), [])


def name_of(key: str) -> str:
    """The name of a figure without what it is of: ``timeline`` for ``gossip_seed_0_timeline``."""
    plain = re.sub("_(simulated|real)_time$", "_time", key)
    return max((name for name in NAMES if f"_{plain}".endswith(f"_{name}")), key=len, default=plain)


def write_charts(
    figures: Sequence[Figure], folder: Path, formats: Sequence[str] = ("pdf", "png"), width: str = WIDTH
) -> list[Path]:
    """Write each figure as ``folder/KEY.FORMAT``. Raises UserError if the folder cannot be written."""
    points, written = read_width(width), []
    for figure in figures:
        svg = draw(figure, points)
        written += [write_file(folder / f"{figure.key}.{format_}", convert(svg, format_)) for format_ in formats]
    return written


def captions(figures: Sequence[Figure]) -> str:
    """The name, title and caption of each figure, to copy into a paper."""
    return "\n".join(f"{figure.key}\n{figure.title}. {figure.caption}\n" for figure in figures)
