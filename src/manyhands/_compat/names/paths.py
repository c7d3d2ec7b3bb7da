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
    "predict": "advice.predict",
    "predict.networks": "studies.networks",
    "predict.plan": "advice.plan",
    "predict.retime": "studies.retime",
    "preparation": "trainer.preparation",
    "progress": "studies.progress",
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
