"""The task of a site, from the name or the object that its user has given to the experiment of a job."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from manyhands.clusters.sites.experiments import SitesExperiment, of_client, with_names
from manyhands.errors import UserError
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.specification import Specification
from manyhands.tasks.registry import load_task
from manyhands.tasks.task import Task

Prepare = Callable[[Callable[..., Experiment], Specification, Task], Experiment]
"""makes an experiment of some kind, after all checks"""


class SiteTask:
    """Loads the data at once, so that a mistake shows before the site connects. For ``part``, see `SiteOptions`."""

    def __init__(self, site: str, given: Task | str, prepare: Prepare, *, part: bool, data_dir: Path | None) -> None:
        self._site, self._given, self._prepare, self._part, self._data_dir = site, given, prepare, part, data_dir
        self._task = self._own(load_task(given, data_dir) if isinstance(given, str) else given)

    def _own(self, task: Task) -> Task:
        if task.acting or not task.has_data:
            raise UserError(f"a site needs data, but {task.name} has none: give it train= and test=")
        return task if self._part else of_client(task, self._site)

    def __call__(self, specification: Specification, rank: int) -> Experiment:
        """That of a rank."""
        task = self._task
        if specification.augment and isinstance(self._given, str):
            task = replace(task, augmentation=load_task(self._given, self._data_dir, augment=True).augmentation)
        experiment = self._prepare(
            Experiment if self._part else partial(SitesExperiment, rank=rank), specification, task
        )
        named = with_names(experiment.task, task)
        return experiment if named is experiment.task else replace(experiment, task=named)  # a copy builds models again
