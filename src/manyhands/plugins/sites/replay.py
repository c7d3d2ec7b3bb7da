"""The experiment in which a simulation repeats a run at sites."""

from pathlib import Path

from manyhands.plugins.sites.experiments import in_order_of, with_stand_ins
from manyhands.runs.folder import SITES, RunFolder
from manyhands.runs.format import SitesRecord
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import prepare
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError


def prepare_replay(
    run: RunFolder, specification: Specification, task: Task | None, data_dir: Path | None
) -> Experiment:
    """Give each worker the data of its site. Raises UserError unless it gets as many samples as the site had."""
    sites = read_json(run.path / SITES, SitesRecord)["sites"]
    task = task or load_task(specification.task, data_dir, augment=specification.augment)
    advice = "name a --task with one dataset for each site, as in train={'north': …, 'south': …}"
    if not task.has_data:
        raise UserError(f"a replay needs the data of all sites, but {task.name} has none: {advice}")
    task = with_stand_ins(task, [site["name"] for site in sites if site["samples"] is None])
    experiment = prepare(specification, in_order_of(task, [site["name"] for site in sites]), data_dir)
    for site, samples in zip(sites, experiment.split.sizes, strict=False):
        if site["samples"] not in (None, samples):
            raise UserError(
                f"{site['name']} had {site['samples']:,} samples, but {task.name} gives it {samples:,}: {advice}"
            )
    return experiment
