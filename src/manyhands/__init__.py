"""manyhands: train the same model in many distributed ways, and compare what each one costs."""

import importlib
import os
import sys
from typing import TYPE_CHECKING, Any

from manyhands.utils.processes.launcher import PROTECT_LOADERS
from manyhands.utils.user_code import loaded_source as _loaded_source

__version__ = "0.7.0"
_loaded_source.install()
if os.environ.get(PROTECT_LOADERS) == "1":  # a script may start its loaders before it asks for `grace`
    importlib.import_module("manyhands.utils.pytorch.loaders").protect()
# If a script has saved its whole DistributedDataParallel with 0.4.0 to 0.6.0, torch.load looks for the class there.
for _stored_path in ("own_loop", "own_loop.drop_in", "own_loop.drop_in.wrapper"):
    sys.modules[f"manyhands.{_stored_path}"] = sys.modules[__name__]

if TYPE_CHECKING:
    from manyhands import strategies as strategies
    from manyhands.advice.advisor import advise as advise
    from manyhands.advice.folder import Advice as Advice
    from manyhands.lab import dry_run as dry_run
    from manyhands.lab import replay as replay
    from manyhands.lab import resume as resume
    from manyhands.lab import train as train
    from manyhands.learner.lora import Lora as Lora
    from manyhands.learner.own_update import LocalRound as LocalRound
    from manyhands.learner.parallel.splitting import Layer as Layer
    from manyhands.nodes.layout import Layout as Layout
    from manyhands.nodes.message import Message as Message
    from manyhands.nodes.message import Tensors as Tensors
    from manyhands.nodes.model_part import ModelPart as ModelPart
    from manyhands.nodes.node import Node as Node
    from manyhands.nodes.pending import PendingCollective as PendingCollective
    from manyhands.plugins.inference.model import TrainedModel as TrainedModel
    from manyhands.plugins.inference.model import load_model as load_model
    from manyhands.plugins.inference.predictions import Predictions as Predictions
    from manyhands.plugins.rl.environments import Environment as Environment
    from manyhands.plugins.rl.task import acting_task as acting_task
    from manyhands.plugins.sites.at_site.joining import join as join
    from manyhands.plugins.sites.options import SiteOptions as SiteOptions
    from manyhands.report.paper import write_figure as write_figure
    from manyhands.report.renderers.pictures import Picture as Picture
    from manyhands.report.results_table import ResultsTable as ResultsTable
    from manyhands.report.views import write_report as write_report
    from manyhands.runs.reading import RunPath as RunPath
    from manyhands.runs.reading import RunView as RunView
    from manyhands.scripts.distribute.run import DistributedRun as DistributedRun
    from manyhands.scripts.distribute.run import distribute as distribute
    from manyhands.scripts.drop_in.wrapper import DistributedDataParallel as DistributedDataParallel
    from manyhands.strategies.base import Strategy as Strategy
    from manyhands.strategies.base import register as register
    from manyhands.strategies.helpers.capabilities import Capabilities as Capabilities
    from manyhands.studies.comparison import Study as Study
    from manyhands.studies.comparison import compare as compare
    from manyhands.studies.conformance.checks import check_strategy as check_strategy
    from manyhands.studies.grid import Tuning as Tuning
    from manyhands.tasks.registry import load_task as load_task
    from manyhands.tasks.sampler import Batch as Batch
    from manyhands.tasks.samples.schema import Schema as Schema
    from manyhands.tasks.task import Augmentation as Augmentation
    from manyhands.tasks.task import Metric as Metric
    from manyhands.tasks.task import Task as Task
    from manyhands.trainer.backend import Backend as Backend
    from manyhands.trainer.callback import Callback as Callback
    from manyhands.trainer.options.cluster import Cluster as Cluster
    from manyhands.trainer.options.cluster import Processes as Processes
    from manyhands.trainer.options.cluster import Simulated as Simulated
    from manyhands.trainer.options.cluster import Sites as Sites
    from manyhands.trainer.options.specification import Specification as Specification
    from manyhands.trainer.starting_point import StartingPoint as StartingPoint
    from manyhands.utils.bounds import Bounds as Bounds
    from manyhands.utils.bounds import Count as Count
    from manyhands.utils.errors import RunError as RunError
    from manyhands.utils.errors import UserError as UserError
    from manyhands.utils.measures import ACCURACY as ACCURACY
    from manyhands.utils.measures import LOSS as LOSS

_HOMES = {
    "ACCURACY": "manyhands.utils.measures",
    "Advice": "manyhands.advice.folder",
    "Augmentation": "manyhands.tasks.task",
    "Backend": "manyhands.trainer.backend",
    "Batch": "manyhands.tasks.sampler",
    "Bounds": "manyhands.utils.bounds",
    "Callback": "manyhands.trainer.callback",
    "Capabilities": "manyhands.strategies.helpers.capabilities",
    "Cluster": "manyhands.trainer.options.cluster",
    "Count": "manyhands.utils.bounds",
    "DistributedDataParallel": "manyhands.scripts.drop_in.wrapper",
    "DistributedRun": "manyhands.scripts.distribute.run",
    "Environment": "manyhands.plugins.rl.environments",
    "LOSS": "manyhands.utils.measures",
    "Layer": "manyhands.learner.parallel.splitting",
    "Layout": "manyhands.nodes.layout",
    "LocalRound": "manyhands.learner.own_update",
    "Lora": "manyhands.learner.lora",
    "Message": "manyhands.nodes.message",
    "Metric": "manyhands.tasks.task",
    "ModelPart": "manyhands.nodes.model_part",
    "Node": "manyhands.nodes.node",
    "PendingCollective": "manyhands.nodes.pending",
    "Picture": "manyhands.report.renderers.pictures",
    "Predictions": "manyhands.plugins.inference.predictions",
    "Processes": "manyhands.trainer.options.cluster",
    "ResultsTable": "manyhands.report.results_table",
    "RunError": "manyhands.utils.errors",
    "RunPath": "manyhands.runs.reading",
    "RunView": "manyhands.runs.reading",
    "Schema": "manyhands.tasks.samples.schema",
    "Simulated": "manyhands.trainer.options.cluster",
    "SiteOptions": "manyhands.plugins.sites.options",
    "Sites": "manyhands.trainer.options.cluster",
    "Specification": "manyhands.trainer.options.specification",
    "StartingPoint": "manyhands.trainer.starting_point",
    "Strategy": "manyhands.strategies.base",
    "Study": "manyhands.studies.comparison",
    "Task": "manyhands.tasks.task",
    "Tensors": "manyhands.nodes.message",
    "TrainedModel": "manyhands.plugins.inference.model",
    "Tuning": "manyhands.studies.grid",
    "UserError": "manyhands.utils.errors",
    "acting_task": "manyhands.plugins.rl.task",
    "advise": "manyhands.advice.advisor",
    "check_strategy": "manyhands.studies.conformance.checks",
    "compare": "manyhands.studies.comparison",
    "distribute": "manyhands.scripts.distribute.run",
    "dry_run": "manyhands.lab",
    "join": "manyhands.plugins.sites.at_site.joining",
    "load_model": "manyhands.plugins.inference.model",
    "load_task": "manyhands.tasks.registry",
    "register": "manyhands.strategies.base",
    "replay": "manyhands.lab",
    "resume": "manyhands.lab",
    "train": "manyhands.lab",
    "write_figure": "manyhands.report.paper",
    "write_report": "manyhands.report.views",
}
"""where the public names live; they are imported on first use, so that ``manyhands --help`` does not wait for torch"""

__all__ = sorted(_HOMES)


def __getattr__(name: str) -> Any:
    if name == "strategies":
        return importlib.import_module("manyhands.strategies")
    if name not in _HOMES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__", "strategies"]
