"""Old paths of modules, and old names in modules.

Internal modules are here too if they have a successor. Their names lead to today's objects, whatever these take now.
"""

from functools import partial
from types import ModuleType

from manyhands._compat.names.imports import after_import, moved, relocated, renamed, submodule

# ---- The first release: values

for _old in ("aggregation", "aggregation.base", "aggregation.coordinates", "aggregation.distances"):
    moved(_old, "updates.aggregation")
for _old in ("privacy", "privacy.base", "privacy.differential", "privacy.masks"):
    moved(_old, "updates.privacy")

moved("compression", "updates.compression", "updates.quantisation", "updates.powersgd")
moved("compression.base", "updates.compression")
moved("compression.bits", "updates.quantisation")
moved("compression.feedback", "updates.compression")
moved("compression.powersgd", "updates.powersgd")
moved("compression.quantise", "updates.quantisation")
moved("compression.sparsify", "updates.compression")
for _old in ("compression", "compression.base"):
    renamed(_old, Memory="updates.compression.Stream")

moved("clusters.collectives", "nodes.collectives")
renamed(
    "clusters.collectives",
    Ring="nodes.collectives.RingAllReduce",
    Star="nodes.collectives.StarAllReduce",
    Tree="nodes.collectives.TreeAllReduce",
)
moved("clusters.faults", "nodes.faults")
moved("clusters.spread", "trainer.heterogeneity")
renamed(
    "clusters.spread",
    Listed="trainer.heterogeneity.FactorsFromFile",
    SPREADS="trainer.heterogeneity.HETEROGENEITIES",
    Spread="trainer.heterogeneity.Heterogeneity",
    UniformSpread="trainer.heterogeneity.UniformFactors",
)

# ---- The first release: tasks

for _old in ("tasks.partition", "tasks.partition.sizes"):
    renamed(
        _old,
        Exponential="tasks.partition.ExponentialSizes",
        Linear="tasks.partition.LinearSizes",
        Quantity="tasks.partition.QuantitySkew",
        Square="tasks.partition.SquareSizes",
    )
renamed("tasks.partition.base", Concentrated="tasks.partition.base.DirichletShares")
moved("tasks.datasets.card", "plugins.zoo.datasets.catalogue")
moved("tasks.datasets.cifar", "plugins.zoo.datasets.formats")
moved("tasks.datasets.idx", "plugins.zoo.datasets.formats")
moved("tasks.datasets.inspection", "plugins.zoo.datasets.registry")
moved("tasks.models.dropout", "plugins.zoo.models.simple")
moved("tasks.partition.groups", "tasks.partition.features")
moved("tasks.partition.held_out", "tasks.partition.base")
moved("tasks.pictures", "tasks.images")

# ---- The first release: strategies

moved("strategies.adasum", "strategies.all_reduce")
moved("strategies.consistency", "strategies.parameter_server")
moved("strategies.neighbourhood", "strategies.gossip")
renamed("strategies.neighbourhood", Neighbourhood="strategies.gossip.Decentralised")
moved("strategies.periodic", "strategies.local_sgd")
moved("strategies.personal", "strategies.fedper")
moved("strategies.replies", "strategies.federated")
renamed("strategies.replies", Replies="strategies.federated.Federated")
moved("strategies.rounds", "strategies.federated")
renamed("strategies.rounds", Rounds="strategies.federated.Federated")
moved("strategies.server_optimizer", "strategies.fedopt")
moved("strategies.staleness", "strategies.asynchronous")
renamed(
    "strategies.staleness",
    Constant="strategies.asynchronous.ConstantDiscount",
    Hinge="strategies.asynchronous.HingeDiscount",
    Polynomial="strategies.asynchronous.PolynomialDiscount",
    Staleness="strategies.asynchronous.Discount",
)
renamed("strategies.asynchronous", Arrival="strategies.asynchronous.ClientUpdate")
moved("strategies.availability", "strategies.cohort")
renamed("strategies.availability", Trace="strategies.cohort.AvailabilityTrace")
moved("strategies.topology.base", "strategies.topology")
moved("strategies.topology.basic", "strategies.topology")
moved("strategies.topology.drawn", "strategies.graphs")
moved("strategies.topology.graphs", "strategies.graphs")
renamed(
    "strategies.topology",
    Edges="strategies.graphs.Edges",
    Networkx="strategies.graphs.Networkx",
    RandomRegular="strategies.graphs.RandomRegular",
)

# ---- The first release: nodes, training and runs

moved("clusters.appraisal", "trainer.evaluator")
moved("clusters.effects", "nodes.message")
moved("clusters.layout", "nodes.layout")
moved("clusters.node", "nodes.node")
moved("clusters.processes.fleet", "clusters.processes.pool")
renamed("clusters.processes.fleet", Fleet="clusters.processes.pool.ProcessPool")
for _old in ("cgroups", "counters", "hosts", "namespaces"):
    moved(f"clusters.processes.{_old}", f"clusters.emulated_hosts.{_old}")
moved("clusters.processes.janitor", "clusters.emulated_hosts.cleanup")
moved("clusters.processes.member", "clusters.processes.worker_process")
moved("clusters.processes.parallel", "clusters.processes.ddp")
moved("clusters.quantities", "utils.config.units")
moved("clusters.simulated.blank", "clusters.simulated.meta_tensors")
moved("clusters.simulated.rehearsal", "clusters.simulated.dry_run")
renamed(
    "clusters.simulated.rehearsal",
    Rehearsal="clusters.simulated.dry_run.DryRun",
    rehearse="clusters.simulated.dry_run.dry_run",
)
moved("clusters.simulated.rendezvous", "clusters.simulated.collective_calls")
renamed("lab", rehearse="lab.dry_run")
moved("runs.ledger", "nodes.ledger")
moved("runs.trace", "nodes.trace")
renamed(
    "runs.reading", seconds_to_target="runs.targets.seconds_to_target", bytes_to_target="runs.targets.bytes_to_target"
)
moved("training.contrast", "learner.loss")
moved("training.objective", "learner.loss")
moved("training.plan", "optim.schedule")

# ---- The first release: studies, measurements and reports

moved("cli.progress", "studies.progress")
moved("grid", "studies.grid")
moved("study", "studies.study")
moved("study_file", "studies.grid")
renamed("study_file", StudyFile="studies.grid.StudyPlan")
moved("measure", "studies.bench", "advice.predict")
for _old in ("batch_size", "communication", "large_batch", "noise_scale", "results", "runner", "scaling"):
    moved(f"measure.{_old}", f"studies.bench.{_old}")
moved("measure.scaling_tables", "studies.bench.scaling_tables")
for _old in ("accuracy", "advise", "calibrate", "probes", "validate"):
    moved(f"measure.{_old}", f"advice.predict.{_old}")
moved("measure.equivalence", "runs.statistics")
moved("measure.fitting", "advice.predict.probes")
moved("measure.retime", "studies.retime")
moved("measure.networks", "studies.networks")
moved("measure.overlap", "studies.bench.step_time")
moved("measure.predict", "advice.predict.predictor", "advice.predict.configurations")
moved("measure.validity", "advice.predict.accuracy")
moved("report.figure", "report.charts.figure", "report.document")
relocated("report.charts.figure", Figure="report.document.Figure")
renamed("report.figure", Table="report.document.Table")
moved("report.lanes", "report.charts.timeline")
renamed("report.lanes", lanes_figure="report.charts.timeline.timeline_figures")
moved("ui.serve", "report.live.server")

# ---- The second release

moved("clusters.checks", "trainer.checks")
moved("clusters.cluster", "trainer.cluster")
moved("clusters.evaluator", "trainer.evaluator")
moved("clusters.experiment", "trainer.experiment")
moved("clusters.hardware", "trainer.hardware")
moved("clusters.heterogeneity", "trainer.heterogeneity")
moved("clusters.members", "trainer.membership")
moved("clusters.records", "trainer.records")
moved("cores", "utils.system.cores")
moved("forks", "utils.system.forks")
moved("json_files", "utils.config.json_files")
moved("machine_memory", "utils.system.machine_memory")
for _old in ("acting", "part", "state", "talking"):
    moved(f"nodes.{_old}", "nodes.node")
moved("nodes.travelling_mean", "nodes.pending_all_reduce")
moved("nodes.mesh", "learner.mesh")
moved("options", "utils.config.options")
moved("own_code", "utils.config.own_code", "utils.config.own_files")
relocated(
    "utils.config.own_code",
    **{name: f"utils.config.own_files.{name}" for name in ("load_class", "loaded", "own_modules", "run_file")},
)
moved("ray_cluster", "plugins.ray.connection")
moved("runs.recorder", "trainer.recorder")
moved("runs.source", "trainer.recognition.fingerprint")
moved("runs.specification", "trainer.specification")
moved("stability", "trainer.stability")
moved("statistics", "runs.statistics")
moved("svg", "utils.config.svg")
moved("tensors", "utils.system.tensors")
moved("terminal", "utils.system.terminal")
moved("training.device", "utils.system.device")
moved("training.layerwise", "optim.optimizers")
moved("training.optimizer", "optim.optimizers")
moved("training.sampler", "tasks.sampler")
moved("training.schedule", "optim.schedule")
moved("units", "utils.config.units")
moved("values", "utils.config.values")
renamed("studies.comparison", carry_out="studies.comparison.run_and_report")
renamed("clusters.simulated.profile", Backend="clusters.simulated.profile.BackendCosts")
renamed("plugins.rl.copies", TensorCopies="plugins.rl.environments.TensorCopies")
moved("cli.layouts", "_compat.names.layouts_command", use="the command manyhands plan")
moved("predict.layouts", "_compat.names.layouts", use="the command manyhands plan")
renamed("advice.predict.advise", Option="advice.predict.advise.RankedCandidate")
renamed(
    "advice.predict.configurations",
    NETWORKS="studies.networks.NETWORKS",
    parse_network="studies.networks.parse_network",
)
renamed("studies.networks", add_networks="studies.retime.add_networks")

# ---- The fourth release; `paths` has its modules

relocated("own_loop.drop_in", DistributedDataParallel="own_loop.drop_in.wrapper.DistributedDataParallel")  # in pickles
relocated("lab", join="plugins.sites.joining.join", take_part="plugins.sites.joining.take_part")


@after_import("clusters")
@after_import("tasks")
def _serve_submodules(package: ModuleType) -> None:
    """Programs reach ``manyhands.tasks.acting`` without importing it."""
    vars(package)["__getattr__"] = partial(submodule, package.__name__)
