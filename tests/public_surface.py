"""The public options and names, with their parameters. ``public_surface.txt`` lists them, so none is lost by accident.

``python tests/public_surface.py`` writes that file anew. A line is a key and what belongs to it:

    manyhands train | --task --workers           the options of a command
    manyhands:train | (specification,*,out=)     a name, with its signature
    manyhands:Node | .rank .mix(mixing)          also the members, if users derive from a class or are given one
    manyhands.strategies:STRATEGIES | [gossip]   also the names in a registry
"""

import importlib
import inspect
import io
import re
from collections.abc import Iterator, Mapping
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

from manyhands.cli.main import COMMANDS, main

FILE = Path(__file__).with_suffix(".txt")
PACKAGES = (
    "manyhands",
    "manyhands.exercises",
    "manyhands.strategies",
    "manyhands.tasks.partition",
    "manyhands.plugins.rl",
)
INTEGRATIONS = tuple(f"manyhands.integrations.{library}" for library in ("accelerate", "lightning", "transformers"))
INNER_PATHS = {
    "lab": "dry_run",
    "learner.lora": "Lora",
    "learner.loss": "Contrast Objective",
    "learner.own_update": "LocalRound",
    "nodes.cluster_calls": "ClusterCalls",
    "nodes.layout": "Layout",
    "nodes.message": "Message Tensors",
    "optim.optimizers": "AdamW",
    "plugins.inference.model": "TrainedModel",
    "plugins.inference.predictions": "Predictions",
    "plugins.sites.options": "SiteOptions",
    "plugins.zoo.datasets.registry": "fetch",
    "report.charts.figure": "THEME",
    "report.charts.time": "PURPOSES",
    "report.charts.timeline": "timeline_figures",
    "runs.environment": "backends hardware versions",
    "strategies.asynchronous": "Asynchronous",
    "strategies.base": "from_options",
    "strategies.federated": "Federated",
    "strategies.fedper": "Personal",
    "strategies.pipeline_schedules": "Move PipelineSchedule",
    "strategies.topology": "Complete Ring",
    "studies.grid": "Tuning",
    "tasks.sampler": "Batch",
    "tasks.task": "Augmentation",
    "trainer.experiment": "Experiment",
    "trainer.runtime": "Runtime",
    "trainer.writer": "Run RunWriter",
    "updates.aggregation": "Aggregation UniformMean",
    "utils.bounds": "Bounds Count",
    "utils.measures": "ACCURACY LOSS",
    "utils.seeds": "seeded stream",
}
"""what the pages of 0.6.0 import from inner modules. The release after it must keep these paths"""
WITH_MEMBERS = (
    *("Aggregation", "Asynchronous", "Environment", "Federated", "Metric", "ModelPart", "Node", "Partition"),
    *("PendingCollective", "Personal", "RunView", "StartingPoint", "Strategy", "Study", "Task"),
)
NOT_MADE_BY_USERS = ("Layer", "ModelPart", "Node", "PendingCollective", "RunView", "Study")
BENCHMARKS = ("communication", "batch-size", "scaling", "large-batch")

Surface = dict[str, list[str]]


def read() -> Surface:
    lines = [line.partition(" |") for line in FILE.read_text(encoding="utf-8").splitlines()]
    return {key: items.split() for key, _, items in lines}


def call(*words: str) -> tuple[int, str]:
    """The status of a command, and all that it prints."""
    with redirect_stdout(io.StringIO()) as text, redirect_stderr(text):
        return main(words), text.getvalue()


def options(command: str) -> list[str]:
    """The options in the help of ``manyhands train`` or the like."""
    status, text = call(*command.split()[1:], "--help-all")
    return [] if status else re.findall(r"^[│ ]{0,4}(--\w[\w.-]*)", text.partition("options")[2], re.MULTILINE)


def find(key: str) -> Any:
    module, _, name = key.partition(":")
    return getattr(importlib.import_module(module), name)


def signature(function: Any) -> str:
    """``(a,b=,*,c=)``, without ``self``; empty if it cannot be called, or takes anything."""
    try:
        parameters = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    except TypeError, ValueError:
        return ""
    parameters = [one for one in parameters if one.name != "_copied_batch"]  # only dataclasses.replace passes it
    named = [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    words = [one.name + "=" * (one.default is not one.empty) for one in named]
    if (first := next((n for n, one in enumerate(named) if one.kind == one.KEYWORD_ONLY), None)) is not None:
        words.insert(first, "*")
    return f"({','.join(words)})" if named or not parameters else ""


def members(kind: type) -> set[str]:
    declared = [name for base in kind.__mro__ for name in inspect.get_annotations(base)]
    return {name for name in [*dir(kind), *declared] if not name.startswith("_")}


def registered(registry: Any) -> list[str]:
    is_registry = isinstance(registry, Mapping) and all(isinstance(one, type) for one in registry.values())
    return list(registry) if is_registry else []


def _describe(key: str) -> Iterator[str]:
    found, name = find(key), key.partition(":")[2]
    if name not in NOT_MADE_BY_USERS and getattr(found, "__module__", "").startswith("manyhands"):
        yield signature(found)
    yield from (f"[{one}]" for one in registered(found))
    if name in WITH_MEMBERS and ".integrations." not in key:  # their members are those of other libraries
        inherited = [members(base) for base in found.__mro__[1:] if base.__name__ in WITH_MEMBERS]
        for member in sorted(members(found).difference(*inherited)):
            value = inspect.getattr_static(found, member, None)
            yield f".{member}{signature(value) if inspect.isfunction(value) else ''}"


def _offered() -> Iterator[tuple[str, list[str]]]:
    for command in [*COMMANDS, *(f"bench {kind}" for kind in BENCHMARKS)]:
        yield f"manyhands {command}", options(f"manyhands {command}")
    usual = options("manyhands train")
    real = "manyhands train --cluster processes"
    yield real, [option for option in options(real) if option not in usual]
    for package in (*PACKAGES, *INTEGRATIONS):
        for name in find(f"{package}:__all__"):
            yield f"{package}:{name}", list(filter(None, _describe(f"{package}:{name}")))


if __name__ == "__main__":
    lines = [f"{key} | {' '.join(sorted(items))}".rstrip() for key, items in sorted(_offered())]
    FILE.write_text("\n".join(lines) + "\n", encoding="utf-8")
