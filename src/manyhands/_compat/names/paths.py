"""The other paths of today's modules. They are as good as the real ones, so they give no warning.

A folder stands for all modules in it, unless one of these has an entry of its own. Paths are without ``manyhands.``.
"""

PATHS = {
    "bench": "studies.bench",
    "bounds": "utils.bounds",
    "clusters.backend": "trainer.backend",
    "clusters.simulated.ray_helpers": "plugins.ray.helpers",
    "clusters.sites": "plugins.sites",
    "comparison": "studies.comparison",
    "config": "utils.config",
    "errors": "utils.errors",
    "evaluating": "trainer.evaluating",
    "experiment": "trainer",
    "experiment.revisions": "_compat.revisions",
    "export": "report.trackers",
    "limits": "utils.limits",
    "measures": "utils.measures",
    "nvflare": "plugins.nvflare",  # jobs use this path, because sites have it in their class_allow_list
    "own_loop.checkpoint": "own_loop.checkpoints.checkpoint",
    "own_loop.checkpointer": "own_loop.checkpoints.checkpointer",
    "own_loop.compensated": "own_loop.steps.compensated",
    "own_loop.ddp": "own_loop.steps.ddp",
    "own_loop.digests": "clusters.processes.digests",
    "own_loop.disks": "own_loop.checkpoints.disks",
    "own_loop.drop_in_start": "own_loop.drop_in.start",
    "own_loop.drop_in_training": "own_loop.drop_in.training",
    "own_loop.fetching": "own_loop.checkpoints.fetching",
    "own_loop.flat": "own_loop.steps.flat",
    "own_loop.generators": "own_loop.checkpoints.generators",
    "own_loop.history": "own_loop.checkpoints.history",
    "own_loop.hooks": "own_loop.steps.hooks",
    "own_loop.library_files": "own_loop.checkpoints.library_files",
    "own_loop.mean_advice": "own_loop.watchers.mean_advice",
    "own_loop.membership": "own_loop.checkpoints.membership",
    "own_loop.mistakes": "own_loop.watchers.mistakes",
    "own_loop.node": "own_loop.steps.node",
    "own_loop.optimizer_kind": "own_loop.watchers.optimizer_kind",
    "own_loop.origins": "own_loop.checkpoints.origins",
    "own_loop.overflows": "own_loop.steps.overflows",
    "own_loop.own_weights": "own_loop.watchers.own_weights",
    "own_loop.parts": "own_loop.steps.parts",
    "own_loop.probes": "own_loop.watchers.probes",
    "own_loop.rank_files": "own_loop.checkpoints.rank_files",
    "own_loop.replacement": "own_loop.drop_in.replacement",
    "own_loop.replicas": "own_loop.checkpoints.replicas",
    "own_loop.rewind": "own_loop.steps.rewind",
    "own_loop.scaler": "own_loop.steps.scaler",
    "own_loop.second_copies": "own_loop.watchers.second_copies",
    "own_loop.shards": "own_loop.steps.shards",
    "own_loop.snapshots": "own_loop.drop_in.snapshots",
    "own_loop.states": "own_loop.steps.states",
    "own_loop.status": "own_loop.watchers.status",
    "own_loop.step": "own_loop.steps.step",
    "own_loop.step_start": "own_loop.steps.step_start",
    "own_loop.step_times": "own_loop.watchers.step_times",
    "own_loop.store": "own_loop.checkpoints.store",
    "own_loop.watcher": "own_loop.watchers.watcher",
    "own_loop.weight_pair": "own_loop.drop_in.weight_pair",
    "own_loop.weights": "own_loop.steps.weights",
    "own_loop.weights_part": "own_loop.steps.weights_part",
    "predict": "advice.predict",
    "predict.networks": "studies.networks",
    "predict.plan": "advice.plan",
    "predict.retime": "studies.retime",
    "preparation": "trainer.preparation",
    "progress": "studies.progress",
    "report.page": "report.views",
    "report.reproduction": "studies.reproduction_tables",
    "seeds": "utils.seeds",
    "starting_point": "trainer.starting_point",
    "system": "utils.system",
    "system.ray_cluster": "plugins.ray.connection",
    "tasks.acting": "plugins.rl",
    "tasks.datasets": "plugins.zoo.datasets",
    "tasks.models": "plugins.zoo.models",
    "tasks.models.shapes": "tasks.shapes",
    "tasks.models.shares": "tasks.layers.shares",
    "tasks.models.vocabulary": "tasks.layers.vocabulary",
    "tasks.tables": "plugins.tabular",
    "tasks.tables.schema": "tasks.schema",
    "trained": "plugins.inference",
    "training": "learner",
    "training.fast": "plugins.kernels",
    "ui": "report.live",
}


def real_path(module: str) -> str | None:
    """The real path for the full path of a module; None if that is in no entry. The module may not exist."""
    package, _, inside = module.partition(".")
    if package != "manyhands":
        return None
    folder = inside
    while folder:
        if folder in PATHS:
            return f"manyhands.{PATHS[folder]}{inside.removeprefix(folder)}"
        folder = folder.rpartition(".")[0]
    return None
