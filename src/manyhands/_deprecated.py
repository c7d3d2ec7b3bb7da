"""Names of earlier releases. Each still works, with a DeprecationWarning that names the new one."""

import importlib
import importlib.abc
import importlib.util
import sys
import warnings
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED_MODULES = {
    "manyhands.clusters.checks": "manyhands.experiment.checks",
    "manyhands.clusters.cluster": "manyhands.experiment.cluster",
    "manyhands.clusters.evaluator": "manyhands.experiment.evaluator",
    "manyhands.clusters.experiment": "manyhands.experiment.experiment",
    "manyhands.clusters.hardware": "manyhands.experiment.hardware",
    "manyhands.clusters.heterogeneity": "manyhands.experiment.heterogeneity",
    "manyhands.clusters.members": "manyhands.experiment.members",
    "manyhands.clusters.records": "manyhands.experiment.records",
    "manyhands.cores": "manyhands.system.cores",
    "manyhands.forks": "manyhands.system.forks",
    "manyhands.json_files": "manyhands.config.json_files",
    "manyhands.machine_memory": "manyhands.system.machine_memory",
    "manyhands.nodes.mesh": "manyhands.training.mesh",
    "manyhands.options": "manyhands.config.options",
    "manyhands.own_code": "manyhands.config.own_code",
    "manyhands.ray_cluster": "manyhands.system.ray_cluster",
    "manyhands.runs.recorder": "manyhands.experiment.recorder",
    "manyhands.runs.source": "manyhands.experiment.source",
    "manyhands.runs.specification": "manyhands.experiment.specification",
    "manyhands.stability": "manyhands.experiment.stability",
    "manyhands.statistics": "manyhands.runs.statistics",
    "manyhands.svg": "manyhands.config.svg",
    "manyhands.tensors": "manyhands.system.tensors",
    "manyhands.terminal": "manyhands.system.terminal",
    "manyhands.training.device": "manyhands.system.device",
    "manyhands.training.layerwise": "manyhands.optim.optimizers",
    "manyhands.training.optimizer": "manyhands.optim.optimizers",
    "manyhands.training.sampler": "manyhands.tasks.sampler",
    "manyhands.training.schedule": "manyhands.optim.schedule",
    "manyhands.units": "manyhands.config.units",
    "manyhands.values": "manyhands.config.values",
}


class _MovedModules(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports a module by its old path."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return importlib.util.spec_from_loader(fullname, self) if fullname in MOVED_MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        old, new = module.__name__, MOVED_MODULES[module.__name__]
        warnings.warn(f"{old} is deprecated; use {new}", DeprecationWarning, stacklevel=2)
        sys.modules[old] = importlib.import_module(new)


def install() -> None:
    """Let the old paths of modules be imported."""
    sys.meta_path.append(_MovedModules())
