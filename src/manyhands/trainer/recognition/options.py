"""The options of a run, as far as they change its training."""

import json
import re
from collections.abc import Collection, Iterator
from dataclasses import MISSING, Field, fields
from typing import Any

from manyhands.runs.shorter import are_of_one_run
from manyhands.tasks.own_parts import is_all_built_in
from manyhands.tasks.samples.sources import digest_of
from manyhands.tasks.task import Guess, Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition.own_parts import own_values
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.values import Value, family_of, write
from manyhands.utils.measures import LOSS
from manyhands.utils.observations import Observation, Observations, short_digest
from manyhands.utils.user_code.own_code import is_of_package

TASK_SETTINGS = ("scheduler_interval", "statistics", "reduction", "scale_inputs", "test_batch_size", "the schema")


def task_settings(task: Task) -> dict[str, str]:
    """Return digests of those `TASK_SETTINGS` that a task has."""
    values = (
        task.scheduler and task.scheduler_interval,
        task.statistics,
        task.reduction,
        task.scale_inputs is not None and str(task.scale_inputs),
        task.test_batch_size,
        task.schema and "schema=" in task.name and task.schema.digest,  # its scaling is in the model, not in the data
    )
    return {name: short_digest(repr(value)) for name, value in zip(TASK_SETTINGS, values, strict=True) if value}


def own_options(specification: Specification) -> Observations:
    """Return a digest of each option of your own classes. The text of a partition, for example, omits the defaults."""
    return {
        f"the option {option.name} of its {family_of(type(part)).title}": Observation(digest=digest_of(write(value)))
        for part in own_values(specification)
        for option, value in _options_of(part)
        if option.compare and not isinstance(value, Value | tuple)
    }


def versions(experiment: Experiment) -> list[str]:
    """Return the versions that you have given to the task and to your own classes."""
    parts = [experiment.task, *own_values(experiment.specification)]
    stated = [getattr(part, "version", "") for part in parts]
    return [str(version) for version in stated if isinstance(version, int | float | str) and version != ""]


def own_names(experiment: Experiment) -> dict[str, str]:
    """Return the names that you have chosen, by what they name."""
    names = {family_of(type(part)).title: type(part).name for part in own_values(experiment.specification)}
    return names if is_all_built_in(experiment.task) else names | {"task": experiment.task.name}


def missing_metrics(task: Task, record: Json, *, selects: bool) -> list[str]:
    """Name the metrics that you have asked for, and that a stored run has not measured in the same way.

    If the run ``selects`` its end or its weights by its first metric, that must still be the first.
    """
    if isinstance(task.metrics, Guess) and (isinstance(task.classes, Guess) or not task.classes):
        return []
    stored = [metric["name"] for metric in record["metrics"]]
    if selects and record["metrics"][0] != task.metrics[0].to_json():
        return [f"the metric '{task.metrics[0].name}'"]
    return [f"the metric '{metric.name}'" for metric in task.metrics if metric != LOSS and metric.name not in stored]


def with_same_resources(stored: Json, today: Json) -> Json:
    """Return the ``stored`` options with the memory of ``today``, and with its path to a run that has grown since."""
    if "memory" in today["cluster"]:
        stored = stored | {"cluster": stored["cluster"] | {"memory": today["cluster"]["memory"]}}
    before, now = stored.get("pretrained"), today["pretrained"]
    if before and now and are_of_one_run(before, now):
        stored = stored | {"pretrained": now}  # the fingerprint compares the weights
    return stored


def without_idle_options(stored: Json, record: Json, specification: Specification, today: Json) -> Json:
    """Return the ``stored`` options of a run, with the values of ``today`` for those that change no training."""
    idle = ["readers"]
    is_simulated = specification.cluster.clock == "simulated"
    chosen_device = record.get("device", {}).get("chosen")
    if today["device"] == chosen_device or (is_simulated and today["device"] == "auto"):
        idle.append("device")
    stored = stored | {name: today[name] for name in idle if is_simulated or name == "device"}
    if is_simulated and "threads" in today["cluster"]:
        stored["cluster"] = stored["cluster"] | {"threads": today["cluster"]["threads"]}

    strategy = specification.strategy
    if not is_of_package(type(strategy)) and isinstance(before := stored.get("strategy"), dict):
        stored["strategy"] = before | {
            option.name: today["strategy"][option.name]
            for option, value in _options_of(strategy)
            if not option.compare or (option.name not in before and value == _default_of(option))
        }
    return stored


def with_new_names(stored: Json, before: dict[str, str], now: dict[str, str], in_use: Collection[str]) -> Json:
    """Return the ``stored`` options with today's `own_names`. A name that is still ``in_use`` has not been changed."""
    renamed = {kind: name for kind, name in before.items() if now.get(kind, name) != name and name not in in_use}
    if not renamed:
        return stored
    text = json.dumps(stored)
    for kind in renamed.keys() - {"task"}:
        text = re.sub(rf'(?<=["=+]){re.escape(renamed[kind])}(?=[+,]|:\S|"[^:])', now[kind], text)
    options: Json = json.loads(text)
    return options | {"task": now["task"]} if "task" in renamed else options


def _options_of(part: Value) -> Iterator[tuple[Field[Any], Any]]:
    return ((option, getattr(part, option.name)) for option in fields(part))


def _default_of(option: Field[Any]) -> Any:
    return option.default if option.default_factory is MISSING else option.default_factory()
