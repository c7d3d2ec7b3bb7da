"""For Weights & Biases: a run with its configuration and history, in WANDB_PROJECT or in the project manyhands.

Charts have the number of samples on their x axis, or of steps in environments. With WANDB_MODE=offline, the runs are
written into the folder ``wandb`` next to them. W&B's error reports are switched off.
"""

import hashlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # W&B reads it when it is imported

import wandb
from wandb.errors import Error

from manyhands.report.trackers import Content
from manyhands.runs.reading import RunView
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell


def export(runs: Sequence[RunView], folder: Path) -> str:
    """See `export_runs`. A server of W&B cannot replace a history, so it gets only the rows that it lacks."""
    try:
        exported = [_write(run, folder) for run in runs]
    except Error as error:
        reason = " ".join(str(error).split())[:200]
        raise UserError(f"W&B reports an error: {reason}; run wandb login, or set WANDB_MODE=offline") from None
    if exported and exported[0].mode not in ("offline", "dryrun"):
        return str(exported[0].project_url)
    return shell.join(["wandb", "sync", *(settings.sync_dir for settings in exported)])


def _write(run: RunView, folder: Path) -> "wandb.Settings":
    content, study = Content.of(run), run.folder.resolve().parent
    identity = hashlib.sha256(f"{run.folder.resolve()} {content.started}".encode(errors="replace")).hexdigest()[:16]
    # The code, the machine and the output of this process are not those of the run.
    settings = wandb.Settings(
        silent=True, console="off", disable_git=True, save_code=False, x_disable_stats=True, x_disable_meta=True
    )
    tracked = wandb.init(
        project=os.environ.get("WANDB_PROJECT", "manyhands"),
        dir=os.environ.get("WANDB_DIR", folder),
        id=identity,
        name=run.name,
        group=study.name if (study / "study.json").exists() else None,
        notes=run.record.get("command"),
        config=run.record["specification"],
        resume="allow",
        reinit="create_new",
        settings=settings,
    )
    try:
        tracked.define_metric("*", step_metric="environment_steps" if run.acts else "samples")
        for point in content.points[tracked.step :]:
            tracked.log(point.numbers)
        tracked.summary.update(content.of_classes.numbers)
        used = tracked.settings
    finally:
        tracked.finish(exit_code=int(run.status == "failed"))

    written = Path(used.sync_dir)
    for earlier in set(written.parent.glob(f"offline-run-*-{identity}")) - {written}:
        shutil.rmtree(earlier)
    return used
