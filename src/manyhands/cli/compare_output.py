"""What ``manyhands compare`` prints when the runs have ended."""

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands.cli.parser.flags import Output
from manyhands.trainer.options.cluster import Simulated
from manyhands.utils.errors import RunError
from manyhands.utils.processes import shell
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.report.contents import Contents
    from manyhands.report.results.rows import Row
    from manyhands.studies.comparison import Study

LINES = 24
"""of a terminal, into which the results fit"""


def show_study(study: "Study", output: Output, viewers: dict[str, str], pdf: Path | None) -> None:
    """Print the conclusion, one table and last the report's place; raises RunError if a run has failed."""
    from manyhands.cli.export import show_viewers
    from manyhands.report.views import screen

    contents, files = study.contents, [file for file in (pdf, study.report) if file]
    if output.json:
        content: dict[str, Any] = {
            "answers": [one.to_json() for one in contents.answers],
            "rows": [_as_json(row) for row in contents.rows],
            "time_to_accuracy": [table.to_json() for table in contents.times],
            "rounds_to_accuracy": [table.to_json() for table in contents.rounds],
        }
        content |= _networks_as_json(contents)
        content |= {"trials": study.trials} if study.trials else {}
        content |= {"viewers": viewers} if viewers else {}
        content |= {"pdf": str(pdf)} if pdf else {}
        print(json.dumps({"folder": str(study.folder), "report": str(study.report), **content}))
    elif not output.quiet:
        _tell_next(contents)
        print(*screen(contents, LINES - len(viewers) - len(files)), sep="\n")
        show_viewers(viewers)
    if not output.json:
        print(*files, sep="\n")
    if failed := [run for run in contents.runs if run.status in ("failed", "stopped")]:
        first = failed[0]
        raise RunError(
            f"{len(failed)} of {len(contents.runs)} runs failed, first {first.name}: {first.record.get('error')}"
        )


def _tell_next(contents: "Contents") -> None:
    """After a comparison of your own task on the nominal core: the command that gives a recommendation."""
    run = max(contents.runs, key=lambda run: run.workers)
    task, cluster = run.specification["task"], run.specification["cluster"]
    if ".py:" in task and cluster.get("profile") == Simulated.profile and run.workers > 1 and not run.acts:
        network = f"{cluster['bandwidth']},{cluster['latency']}".removesuffix(f",{Simulated.latency}")
        words = ["--task", task, "--workers", "1", str(run.workers), "--network", network]
        if run.partition_text != "iid":
            words += ["--partition", run.partition_text]
        command = shell.join(["manyhands", "advise", *words, "--budget", "10min"])
        terminal.tell(f"Next, get a recommendation with a measured step and tuned learning rates:\n  {command}")


def _networks_as_json(contents: "Contents") -> dict[str, Any]:
    """The times by network: ``networks`` has those to the target, even if the report leads with the training time."""
    from manyhands.report.charts.networks import ByNetwork

    if not contents.networks:
        return {}
    to_target = ByNetwork.of([replace(row, target_leads=True) for row in contents.rows])
    content = {"networks": to_target.to_json()} if to_target else {}
    if contents.networks.target is None:
        content["training_time_by_network"] = contents.networks.to_json()
    return content


def _as_json(row: "Row") -> dict[str, Any]:
    """A line of the table; each quantity as {"mean", "half", "n"}: mean ± half is the 95 % interval over n seeds."""
    from manyhands.report.results.tidy import of_series

    series = row.series
    return {
        "strategy": series.strategy,
        "name": series.name.bare,
        "status": series.status or "finished",
        "clock": series.clock,
        "workers": series.workers,
        "network": series.network.replace("\u00a0", " "),
        "partition": series.runs[0].partition_text,
        "stragglers": series.runs[0].stragglers,
        "target": row.target,
        "baseline": series.baseline_label and series.baseline_label.bare,
        "runs": [str(run.folder) for run in series.planned],
        "warnings": list(dict.fromkeys(warning for run in series.runs for warning in run.warnings)),
    } | of_series(row)
