"""Train a specification, and resume, replay, predict or evaluate a run, or join one as a site."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from torch import Size, Tensor
from torch.nn import Module

from manyhands.clusters.backend import Backend, backend_of
from manyhands.clusters.run import as_chosen, check_same, check_source, command_for, run_experiment
from manyhands.clusters.simulated import dry_run as dry_runs
from manyhands.clusters.simulated.backend import SimulatedBackend
from manyhands.clusters.simulated.outline import Outline
from manyhands.clusters.sites.checks import check_specification
from manyhands.clusters.sites.experiments import (
    SitesExperiment,
    in_order_of,
    of_client,
    with_names,
    with_stand_ins,
    without_data,
)
from manyhands.clusters.sites.options import SiteOptions
from manyhands.clusters.sites.privacy import is_private
from manyhands.clusters.sites.site import Site
from manyhands.clusters.sites.transport import Connect, require_libraries
from manyhands.config.json_files import read_json
from manyhands.errors import UserError
from manyhands.experiment import checks
from manyhands.experiment.cluster import Processes, Simulated, Sites
from manyhands.experiment.evaluator import part_size
from manyhands.experiment.experiment import Experiment
from manyhands.experiment.hardware import choose_hardware
from manyhands.experiment.members import as_happened
from manyhands.experiment.recorder import Observer
from manyhands.experiment.revisions import revised, revisions_of
from manyhands.experiment.runtime import Runtime
from manyhands.experiment.specification import QUICKLY_TESTED, Specification, read_specification
from manyhands.nodes.faults import Crash, LabelFlip
from manyhands.optim.optimizers import FromTask
from manyhands.runs.folder import ORDER, SITES, RunFolder
from manyhands.runs.format import OrderRow, SitesRecord
from manyhands.runs.migrations import changed_messages
from manyhands.strategies.base import DividedModel
from manyhands.system import terminal
from manyhands.system.capacity import check_processes
from manyhands.system.device import read_device, repeatable
from manyhands.system.machine_memory import check_memory
from manyhands.tasks.acting.task import learning_by
from manyhands.tasks.models.shapes import without_weights
from manyhands.tasks.partition import Groups, Iid
from manyhands.tasks.registry import load_task, outline_task
from manyhands.tasks.sources import Items
from manyhands.tasks.task import Metric, Task, Traits
from manyhands.training.adoption import adopt, build, made_once
from manyhands.training.evaluation import Evaluation
from manyhands.training.reader import holds_open_files
from manyhands.training.recomputation import blocks_to_recompute
from manyhands.training.torch_optimizer import base_lr, optimizer_for
from manyhands.training.trial import examine

if TYPE_CHECKING:
    from manyhands.clusters.processes.pool import ProcessPool

AnyExperiment = TypeVar("AnyExperiment", bound=Experiment)


def train(
    specification: Specification,
    *,
    task: Task | None = None,
    out: Path | str | None = None,
    data_dir: Path | None = None,
    observer: Observer | None = None,
    pool: "ProcessPool | None" = None,
) -> Path:
    """Train as specified and return the folder of the run.

    If the folder ``out`` has this run already, it goes on from its last checkpoint, or is left as it is if it has
    finished. So the same call can be repeated until it succeeds, whatever has stopped it; the results are the same, bit
    for bit, as without a stop. Asynchronous servers are the exception: their workers start again from the newest
    weights. The default for ``out`` is a new folder in ``runs/``.

    ``task`` replaces the task that the specification names. Runs on processes use those of the ``pool``, if there is
    one, instead of new ones.

    Raises UserError before anything is written if the specification is impossible, or if ``out`` has anything else. If
    the run has to stop early, it raises RunError, and the folder says why.
    """
    experiment = prepare(specification, task, data_dir)
    if pool and isinstance(specification.cluster, Processes):
        from manyhands.clusters.processes.backend import process_backend

        backend: Backend = process_backend(pool)
    else:
        backend = backend_of(specification.cluster)
    if out and RunFolder(Path(out)).is_begun():
        check_same(Path(out), experiment)
    return run_experiment(experiment, backend, Path(out) if out else None, observer)


def resume(
    folder: Path | str,
    *,
    task: Task | None = None,
    data_dir: Path | None = None,
    observer: Observer | None = None,
    trust: bool = False,
    memory: str = "",
) -> Path:
    """Continue a run in its folder, as `train` does, without its specification.

    ``task`` is that of the run, if it was an object. ``trust`` runs the Python files that the folder names. ``memory``
    replaces that of a simulated cluster. Raises UserError if the code or the data have changed.
    """
    run = RunFolder(Path(folder))
    specification = as_chosen(run, read_specification(run, trust=trust))
    if memory:
        cluster = replace(specification.cluster.require(Simulated, "--memory"), memory=memory)
        specification = replace(specification, cluster=cluster)
    experiment = prepare(specification, task, data_dir)
    check_source(run.path, experiment)
    return run_experiment(experiment, backend_of(experiment.specification.cluster), run.path, observer)


def replay(
    folder: Path | str,
    *,
    task: Task | None = None,
    out: Path | str | None = None,
    data_dir: Path | None = None,
    observer: Observer | None = None,
    trust: bool = False,
) -> Path:
    """Repeat a run on processes or at sites in the simulation, with its order of messages, crashes and absences.

    This makes the effects of a race between messages reproducible. Returns the folder of a new run, which ends with the
    same weights up to rounding; its times are those of the simulation. A run that stopped early is repeated up to its
    last row. ``trust`` runs the Python files that the folder names. Raises UserError if the run has no recorded order
    or another model, or if it was resumed and its servers are asynchronous. A run at sites needs a ``task`` with the
    data of all sites: one dataset for each, by name, or the one of which they took their parts.
    """
    original = RunFolder(Path(folder))
    saved = original.read_run()
    specification = as_chosen(original, read_specification(original, trust=trust, task=task.name if task else ""))
    if isinstance(specification.cluster, Sites) and is_private(specification.strategy):
        raise UserError(f"{folder} cannot be replayed, because its cohorts and noise were secret, and are not stored")
    rows, changes = original.read_rows(ORDER, OrderRow), saved.get("changes", [])
    if not (rows or changes):
        raise UserError(
            f"{folder} has no {ORDER}: only runs of asynchronous strategies on processes, or with workers that crash, "
            "or at sites can be replayed"
        )
    if correction := changed_messages(saved):
        raise UserError(
            f"{folder} cannot be replayed, because its method was corrected: manyhands now {correction}. "
            f"Train it again with --from {folder}"
        )
    if saved.get("resumed") and specification.strategy.evaluates_while_training:
        raise UserError(f"{folder} cannot be replayed, because it was resumed: its workers began again then")
    if isinstance(specification.cluster, Sites):
        experiment = _with_data_of_sites(original, replace(specification, cluster=Simulated()), task, data_dir)
    else:
        experiment = prepare(replace(specification, cluster=Simulated()), task, data_dir)
    if changes:
        unit = specification.strategy.unit
        others = [fault for fault in specification.faults if not isinstance(fault, Crash)]
        faults = (*others, *as_happened(changes, experiment.members.steps, unit))
        experiment = replace(experiment, specification=replace(experiment.specification, faults=faults))
        experiment.members.samplers = [change["samplers"] for change in changes if "samplers" in change]
    if out and RunFolder(Path(out)).is_begun():
        raise UserError(f"{out} has a run already: choose another --out")
    layout = experiment.layout
    if saved.get("model") != layout.to_json():
        raise UserError(f"{folder} has a different model from {experiment.task.name}: use the task of that run")
    if change := revised(saved, revisions_of(specification, experiment.task, experiment.architecture.meta_module)):
        terminal.warn([f"the replay may end with other weights than {folder}, because {change}"], always=True)
    ranks = range(specification.nodes)
    ends = [0, *(change["outcomes"] for change in changes), len(rows)]
    orders = [
        {rank: [outcome for row in rows[start:end] for outcome in row["nodes"].get(str(rank), ())] for rank in ranks}
        for start, end in pairwise(ends)
    ]
    last = original.read_last_row()["completed"]
    backend = SimulatedBackend(orders if rows else None)
    path = run_experiment(experiment, backend, Path(out) if out else None, observer, repeated=last)
    RunFolder(path).update_run(replay_of=str(folder), command=command_for(saved, "--replay", folder))
    return path


def _with_data_of_sites(
    run: RunFolder, specification: Specification, task: Task | None, data_dir: Path | None
) -> Experiment:
    """The simulation of a run at sites. Raises UserError unless each worker gets as many samples as its site had."""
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


def join(
    invitation: Path | str,
    *,
    task: Task | str,
    options: SiteOptions | None = None,
    host: str = "",
    port: int = 0,
    data_dir: Path | None = None,
) -> Path | None:
    """Take part in a server's run as a site, and return the folder with the final model; None with ``options.show``.

    ``task`` has the model and the data of this site, which never leave it. ``host`` and ``port`` replace those in the
    invitation. Raises UserError if the invitation is damaged or has expired, or if the task does not fit the run, and
    RunError if the server refuses the site or cannot be reached.
    """
    require_libraries("joining a run")
    from manyhands.clusters.sites import websocket
    from manyhands.clusters.sites.invitations import Address, Invitation, check_host

    own, options = Invitation.read(Path(invitation)), options or SiteOptions()
    address = Address(host=host or own.address["host"], port=port or own.address["port"])
    check_host(address["host"])
    options = replace(options, state=options.state or Path(invitation).with_name(f"{own.name}.site"))
    return take_part(own.name, partial(websocket.connect, own, address), task, options, data_dir)


def take_part(
    name: str, connect: Connect, task: Task | str, options: SiteOptions, data_dir: Path | None = None
) -> Path | None:
    """As `join`, over any transport."""
    loaded = load_task(task, data_dir) if isinstance(task, str) else task
    if loaded.acting or not loaded.has_data:
        raise UserError(f"a site needs data, but {loaded.name} has none: give it train= and test=")
    if options.device != "auto":
        read_device(options.device)
    own = loaded if options.part else of_client(loaded, name)

    def prepare_site(specification: Specification, rank: int) -> Experiment:
        used = own
        if specification.augment and isinstance(task, str):
            used = replace(own, augmentation=load_task(task, data_dir, augment=True).augmentation)
        kind: Callable[..., Experiment] = Experiment if options.part else partial(SitesExperiment, rank=rank)
        experiment = _prepare(kind, specification, used, data_dir, trains=False)
        return replace(experiment, task=with_names(experiment.task, own))

    return Site(name, prepare_site, options.state or Path(f"{name}.site"), options).run(connect)


def dry_run(specification: Specification, *, task: Task | None = None, data_dir: Path | None = None) -> dry_runs.DryRun:
    """Predict the time of a simulated run, and the time and bytes of each node, without training.

    The same simulation runs the strategy's own code on tensors without values. Nothing is written. Raises UserError if
    the specification is impossible, and RunError if the strategy needs the values of tensors.
    """
    specification.cluster.require(Simulated, "a dry run")
    return dry_runs.dry_run(outline(specification, task, data_dir))


def evaluate(
    folder: Path | str,
    *,
    task: Task | None = None,
    data_dir: Path | None = None,
    progress: Callable[[float], None] = lambda share: None,
    trust: bool = False,
) -> Evaluation:
    """Evaluate the final model of a run on the test set; ``progress`` is called with the share that is done, 0 to 1.

    This does not need the strategy or the optimizer of the run. ``trust`` runs the Python file that defines its task,
    if that is your own. Raises UserError if the model is missing or does not fit the task.
    """
    run = RunFolder(Path(folder))
    specification = read_specification(run, trust=trust, trained=False)
    specification = replace(as_chosen(run, specification), kernels="torch")  # the others compute only gradients
    experiment = _prepare(Experiment, specification, task, data_dir, trains=False)
    runtime = Runtime(experiment, choose_hardware(experiment))
    learner = runtime.make_learner()
    try:
        weights = learner.flatten(run.read_model())
    except (RuntimeError, KeyError):
        name = experiment.task.name
        raise UserError(f"{run.path / 'model.safetensors'} does not fit {name}: it has different tensors") from None
    parts, evaluations = runtime.task.test.parts(size := part_size(experiment.task)), []
    with repeatable(runtime.device):
        for number, part in enumerate(parts):
            progress(number / len(parts))
            evaluations.append(learner.evaluate(weights, part, first=number * size))
    return Evaluation.merge(evaluations)


def prepare(specification: Specification, task: Task | None = None, data_dir: Path | None = None) -> Experiment:
    """Load and split the data; raises UserError if the specification is impossible, before anything is written."""
    if isinstance(specification.cluster, Sites):
        experiment = _prepare_server(specification, task or outline_task(specification.task))
    else:
        experiment = _prepare(Experiment, specification, task, data_dir)
    _check_memory(experiment)
    return experiment


def outline(specification: Specification, task: Task | None = None, data_dir: Path | None = None) -> Outline:
    """As `prepare`, for a dry run, which does not need the partition of the samples."""
    return _prepare(Outline, specification, task, data_dir)


def _prepare_server(specification: Specification, given: Task) -> Experiment:
    """The experiment of a server of sites, which never looks at data. The checks that need samples are the sites'."""
    check_specification(specification)
    task, _ = _adapted(without_data(given), specification)
    lr = base_lr(optimizer_for(task, build(task))) if callable(task.optimizer) else None
    task = replace(task, traits=Traits(lr=lr))
    specification = replace(_for_task(specification, task), evaluate_untrained=True)
    experiment = SitesExperiment(specification, task, clients=given.clients)
    checks.check_server(experiment)
    backend_of(specification.cluster).check(experiment)
    return experiment


def _prepare(
    kind: Callable[..., AnyExperiment],
    specification: Specification,
    task: Task | None,
    data_dir: Path | None,
    trains: bool = True,
) -> AnyExperiment:
    backend = backend_of(specification.cluster)
    if backend.starts_processes:
        check_processes(specification.nodes)
    task = task or load_task(specification.task, data_dir, augment=specification.augment)
    if not task.has_data:
        raise UserError(f"{task.name} has no data, which only --cluster sites can do without: give it train= and test=")
    task = _with_data(task, specification)
    task = _for_other_processes(task) if backend.starts_processes else task
    task = _with_model(task, specification, predicts=kind is Outline)
    specification = _for_task(specification, task)
    task = replace(task, notes=(*task.notes, *_notes(specification, task)))
    if len(task.test) <= QUICKLY_TESTED or any(isinstance(fault, Crash) for fault in specification.faults):
        specification = replace(specification, evaluate_untrained=True)  # so there is a checkpoint from the start
    experiment = kind(specification, task)
    checks.check_task(experiment)
    members = experiment.members  # they need the split of the samples, whose errors come first
    checks.check_strategy(experiment)
    members.check()
    if trains:
        checks.check_batches(experiment)
    backend.check(experiment)
    if specification.device != "auto":
        read_device(specification.device)
    return experiment


def _with_data(task: Task, specification: Specification) -> Task:
    """The task with the samples that the run uses."""
    if task.acting:
        if specification.validation:
            raise UserError(f"--validation splits a dataset, but the workers of {task.name} make their own data")
        task = learning_by(task, specification.strategy.algorithm) if specification.strategy.algorithm else task
    task = task.without_streams(specification.samples, specification.test_samples)
    if (samples := specification.samples) and not task.acting:
        if samples > len(task.train):
            raise UserError(f"--samples {samples} is more than the {len(task.train)} training samples of {task.name}")
        task = task.first(samples)
    if samples := specification.test_samples:
        if samples > len(task.test):
            raise UserError(f"--test-samples {samples} is more than the {len(task.test)} test samples of {task.name}")
        task = task.first_tests(samples)
    if specification.validation and task.validation is not None:
        raise UserError(f"{task.name} has validation data already: remove --validation")
    if specification.validation:
        task = task.with_validation(specification.validation)
    return task


def _for_other_processes(task: Task) -> Task:
    """The task without the open files of its Datasets, which cannot be sent."""
    for part in (task.train, task.validation, task.test):
        if isinstance(part, Items):
            part.example(2)  # it may open its files only now
    return task.without_open_files(partial(holds_open_files, when_sent=True))


def _with_model(task: Task, specification: Specification, predicts: bool) -> Task:
    """The task with the model that the run trains, after its trial."""
    task, adopted = _adapted(task, specification)
    return examine(task, saved_as=adopted, predicts=predicts)


def _adapted(task: Task, specification: Specification) -> tuple[Task, Task]:
    """The task with the model that the run trains, and with the one that loads what the run saves."""
    adopted, loads = adopt(task)
    task = adopted
    if specification.pretrained:
        task = _pretrained(task, RunFolder(Path(specification.pretrained)))
    if specification.lora:
        task = specification.lora.adapt(task, exact=specification.strategy.averages_gradients)
    return made_once(task, specification.seed) if loads else task, adopted


def _for_task(specification: Specification, task: Task) -> Specification:
    """The specification with the defaults that the task has."""
    optimizer = specification.optimizer or (FromTask() if callable(task.optimizer) else task.optimizer)
    lr = specification.lr or (task.traits.lr if task.traits and isinstance(optimizer, FromTask) else None)
    partition, strategy = specification.partition, specification.strategy
    if task.clients and isinstance(partition, Iid) and specification.size > 1 and not strategy.pools_data:
        partition = Groups()
        whole = not (isinstance(strategy, DividedModel) or specification.mesh)
        if whole and specification.size > (clients := len(task.clients)):
            if specification.size != specification.cluster.default_workers:
                raise UserError(f"{task.name} has {clients} clients, not {specification.size}: use --workers {clients}")
            specification = replace(specification, workers=clients)
    return replace(specification, task=task.name, optimizer=optimizer, lr=lr, partition=partition).resolved()


def _notes(specification: Specification, task: Task) -> Iterator[str]:
    """What else the run does differently from the user's own loop."""
    if task.loader and (replaced := task.loader.replaced(specification.batch_size)):
        yield replaced
    if callable(task.optimizer) and not isinstance(specification.optimizer, FromTask):
        own = "optimizer and scheduler" if task.scheduler else "optimizer"
        yield f"the run uses --optimizer {specification.optimizer} instead of the task's {own} (--optimizer torch)"
    if 1 < specification.size < len(task.clients):
        yield f"{specification.size} workers share the {len(task.clients)} clients: use --workers {len(task.clients)}"
    if isinstance(first := task.metrics[0], Metric) and not first.has_direction:
        yield f"reports assume that a higher '{first.name}' is better; if not, write Metric(…, higher_is_better=False)"
    splits = specification.strategy.divided_axis == "tensor" or (specification.mesh and specification.mesh.tensor > 1)
    if specification.recompute == "full" and not splits and not blocks_to_recompute(without_weights(task.model)):
        yield "--recompute full saves nothing, because the model has no list of blocks with several layers each"
    flips = any(isinstance(fault, LabelFlip) for fault in specification.faults)
    if isinstance(task.train, Items) and (specification.partition.skews or flips):
        yield "the run changes samples of the Dataset, so it reads them once and keeps them in memory"


def _pretrained(task: Task, run: RunFolder) -> Task:
    """The task with a model that starts with the final weights of a run."""
    run.read_run()  # raises UserError if there is none
    state = run.read_model()

    def shapes(tensors: Mapping[str, Tensor]) -> dict[str, Size]:
        return {name: tensor.shape for name, tensor in tensors.items()}

    if shapes(state) != shapes(without_weights(task.model).state_dict()):
        raise UserError(
            f"--pretrained {run.path} has a different model from {task.name}: choose a run of the same model"
        )
    return task.with_model(partial(_load, state=state))


def _load(model: Module, state: Mapping[str, Tensor]) -> Module:
    if not any(tensor.is_meta for tensor in model.state_dict().values()):
        model.load_state_dict(state)
    return model


def _check_memory(experiment: Experiment) -> None:
    """Raise UserError if the weights and a gradient alone need more memory than this machine has."""
    layout, specification = experiment.layout, experiment.specification
    numbers = layout.parameters + layout.buffers + layout.frozen
    nodes = specification.nodes if backend_of(specification.cluster).starts_processes else 1
    purpose = f"{experiment.task.name} has {numbers:,} weights. Training needs at least"
    check_memory(4 * (2 * numbers - layout.frozen) * nodes, purpose, "model")
