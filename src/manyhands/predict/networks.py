"""How long finished runs would take on other networks, without training again."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from manyhands.clusters.simulated.dry_run import DryRun
from manyhands.experiment.cluster import Simulated
from manyhands.experiment.specification import read_specification
from manyhands.predict.configurations import NetworkKind
from manyhands.predict.retime import dry_run_elsewhere
from manyhands.runs.folder import EARLY, RunFolder
from manyhands.tasks.task import Task


def add_networks(
    folders: Iterable[Path], networks: Sequence[NetworkKind], *, task: Task | None = None, data_dir: Path | None = None
) -> None:
    """Write into ``run.json`` of each run in these folders when it would have been evaluated on these networks.

    This is possible for finished runs of synchronous strategies in the simulation, and leaves out all others. What
    asynchronous strategies learn depends on the network. Runs that differ only in their seed, and took exactly the
    same times, share a dry run.
    """
    known: dict[str, DryRun] = {}
    names = [kind.name for kind in networks]
    for run in filter(RunFolder.is_finished, map(RunFolder, folders)):
        if [one["name"] for one in run.read_run().get("networks", ())] == names:
            continue  # the study was repeated
        specification = read_specification(run, trust=True)  # the caller has just trained it
        cluster, ends = specification.cluster, run.read_last_row()["completed"]
        if not isinstance(cluster, Simulated) or specification.strategy.order_matters:
            continue
        found, history = [], run.read_history()
        steps = [row["step"] for row in run.read_rows(EARLY)]
        for kind in networks:
            there = replace(specification, cluster=replace(cluster, bandwidth=kind.bandwidth, latency=kind.latency))
            key = f"{replace(there, seed=0).to_json()} {[row['seconds'] for row in history]} {steps}"
            if key not in known:
                *_, known[key] = dry_run_elsewhere(there, ends, task, data_dir, steps=steps)
            times = {row.completed: row.seconds for row in known[key].rows}
            seconds = [times[row["completed"]] for row in history]
            early = [known[key].steps[step] for step in steps if step in known[key].steps]
            found.append({"name": kind.name, "bandwidth": kind.bandwidth, "seconds": seconds, "early": early})
        run.update_run(networks=found)
