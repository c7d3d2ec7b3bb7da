"""``manyhands export``: write runs for the viewers of other tools, or their models as ``.pth`` files."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from manyhands.cli.parser.flags import AsJson, parse
from manyhands.report.trackers import Tool, check_tools, export_runs
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

Format = Literal[Tool, "pth"]

DESCRIPTION = """Write finished runs for TensorBoard, MLflow or Weights & Biases, or their models as .pth files.

pth: model.pth in the folder of each run. It is a plain state_dict, which torch.load reads with weights_only=True. If
clients have their own models, each gets a file clients/RANK.pth.

tensorboard: an event file in the folder of each run. mlflow: runs with their parameters, metrics and artifacts, in
MLFLOW_TRACKING_URI or in mlflow.db next to the runs. wandb: runs in WANDB_PROJECT, or with WANDB_MODE=offline in the
folder wandb next to them.

The step is the number of samples, and the time is simulated or measured. An export replaces the previous one; a
server of W&B gets only the new rows. train and compare do the same at their end with --export."""


@dataclass(frozen=True, kw_only=True)
class Export:
    """The options of ``manyhands export``."""

    examples = (
        "manyhands export runs/compare",
        "manyhands export runs --to mlflow wandb",
        "manyhands export runs/mine --to pth",
    )

    runs: tuple[Path, ...]
    """folders of runs or studies, or folders that contain them"""
    to: tuple[Format, ...] = ("tensorboard",)
    """tools to write for, or pth for the model"""
    json: AsJson = False
    quiet: bool = False
    """print only errors"""


def run(argv: Sequence[str]) -> int:
    options = parse(Export, argv, "manyhands export", DESCRIPTION)

    from manyhands.runs.reading import find_runs

    found = list(dict.fromkeys(run for path in options.runs for run in find_runs(path, with_copied=True)))
    viewers = export(found, options.to, _place(options.runs[0]))
    if options.json:
        print(json.dumps({"runs": list(map(str, found)), "viewers": viewers}))
    elif not options.quiet:
        show_viewers(viewers)
    return 0


def _place(path: Path) -> Path:
    """The folder that contains the run or the study, or ``path`` itself if it contains several."""
    whole = any((path / name).exists() for name in ("run.json", "study.json"))
    return path / ".." if whole and not path.name else path.parent if whole else path


def check_formats(formats: Sequence[Format]) -> None:
    """Raise UserError unless the packages that write these formats are installed."""
    check_tools([name for name in formats if name != "pth"])


def export(runs: Sequence[Path], formats: Sequence[Format], beside: Path) -> dict[str, str]:
    """Write the runs in each format. Returns what opens the result: a command, an address or a line of Python."""
    viewers: dict[str, str] = {}
    for name in dict.fromkeys(formats):
        with terminal.bar(f"exporting to {name}", None, ""):
            viewers[name] = _export_models(runs) if name == "pth" else export_runs(runs, name, beside)
    return viewers


def _export_models(runs: Sequence[Path]) -> str:
    """Write the ``.pth`` files, and return the line that loads the first.

    Warns of each run that has no such model. Raises UserError if none has one.
    """
    from manyhands.plugins.inference.pth import write_pth

    files: list[Path] = []
    problems: list[str] = []
    for folder in runs:
        try:
            files += write_pth(folder)
        except UserError as error:
            problems.append(str(error))
    if not files:
        raise UserError(problems[0])
    terminal.warn(problems, always=True)
    if len(files) > 1:
        terminal.tell(f"wrote {len(files):,} .pth files, each in the folder of its run")
    return f"model.load_state_dict(torch.load({files[0].as_posix()!r}, weights_only=True))"


def show_viewers(viewers: dict[str, str]) -> None:
    """Print what `export` has returned."""
    for name, viewer in viewers.items():
        verb = "load" if name == "pth" else "view"
        print(f"{verb} with: {viewer}")
