"""The final models of a run, also those of its clients: their tensors, and their evaluation."""

from collections.abc import Callable
from dataclasses import replace
from math import isclose
from pathlib import Path

from torch import Tensor

from manyhands.learner.scores.evaluation import Evaluation
from manyhands.runs.client_models import INDEX, ClientModels, has_own_models, only_shared, rank_of
from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.folder import RunFolder
from manyhands.runs.format import PartitionRecord
from manyhands.runs.model_description import read_description
from manyhands.tasks.task import Task
from manyhands.tasks.wrappers import with_names_of
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated, Sites
from manyhands.trainer.options.specification import Specification, read_specification
from manyhands.trainer.preparation import prepare_as
from manyhands.trainer.results.checkpoint import Checkpoint
from manyhands.trainer.results.evaluator import PERSONAL, Evaluator
from manyhands.trainer.results.run_record import with_chosen_hardware
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.stored.stored_task import as_stored, load_as_stored, with_stored_overrides
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.terminal import terminal


def final_state(
    folder: Path | str,
    client: str | int | None = None,
    *,
    task: Task | None = None,
    data_dir: Path | None = None,
    trust: bool = False,
) -> dict[str, Tensor]:
    """The ``state_dict`` of a run's model, or of the model of a ``client``, by its name or number.

    If clients have no weights of their own, all have the run's model. The other arguments are as in `evaluate`, and
    matter only if the clients' weights are in a checkpoint alone. Raises UserError if the model is missing, or if
    clients have their own models and none is named.
    """
    run = RunFolder(Path(folder))
    if not (run.path / "run.json").exists():  # a site's folder has no record
        if client is not None:
            raise UserError(f"{run.path} has only one model: remove --client")
        return run.read_model()
    if not has_own_models(record := run.read_run()):
        if client is not None:
            _check_client(run, record, client)
        return run.read_model()
    if client is None:
        raise UserError(f"{only_shared(run.path)}: name a client, such as --client 0, or client=0 in Python")
    models = _client_models(run, task, data_dir, trust)
    return models.state(rank_of(client, models.names))


def _check_client(run: RunFolder, record: Json, client: str | int) -> None:
    """Raise UserError unless a run has a client with this name or number."""
    file = run.path / "partition.json"
    partition: Json = read_json(file, PartitionRecord) if file.exists() else {}
    named = partition.get("clients", ())
    workers = sum(node["role"] == "worker" for node in record["nodes"])
    rank_of(client, [named[rank::workers] for rank in range(workers)])


@plain_modes()
def evaluate(
    folder: Path | str,
    *,
    task: Task | None = None,
    data_dir: Path | None = None,
    progress: Callable[[float], None] = lambda share: None,
    trust: bool = False,
    client: str | int | None = None,
) -> Evaluation:
    """Evaluate the final model of a run on the test set; ``progress`` is called with the share that is done, 0 to 1.

    If clients have their own models, each is tested on the samples of its client, as in the run. With a ``client``,
    only its samples count. This does not need the strategy or the optimizer of the run. ``trust`` runs the Python file
    that defines its task, if that is your own. Raises UserError if the model is missing or does not fit the task.
    """
    run = RunFolder(Path(folder))
    record, specification = run.read_run(), read_specification(run, trust=trust, trained=False)
    if client is not None or has_own_models(record) or specification.partition.skews:
        # The test samples are divided like those that remain for training.
        specification = replace(
            specification, validation=record["specification"].get("validation", Specification.validation)
        )
    runtime = _runtime(run, specification, task, data_dir)
    learner, evaluator, shared, models = runtime.make_learner(), Evaluator(runtime), run.read_model(), None
    if has_own_models(record):
        try:
            models = _client_models(run, task, data_dir, trust)
        except UserError as error:
            if client is not None or (run.path / INDEX).exists():
                raise
            terminal.warn([f"this is not the result of the run: {error}"], always=True)

    saved_part = runtime.task.saved_part(learner.module)

    def weights_of(rank: int) -> Tensor:
        try:
            return learner.flatten(with_names_of(saved_part, models.state(rank) if models else shared))
        except RuntimeError, KeyError:
            name = runtime.task.name
            raise UserError(f"{run.path / 'model.safetensors'} does not fit {name}: it has different tensors") from None

    with runtime.hardware.in_use():
        if not models and client is None:
            evaluation = evaluator.on_all(learner, weights_of(0), "test", progress)
            _warn_of_corrected_score(run, evaluation)
            return evaluation
        ranks = _ranks(runtime.experiment, client, models.names if models else None)

        def next_weights(rank: int) -> Tensor:
            progress(rank / specification.size)
            return weights_of(rank)

        return evaluator.on_own_samples(next_weights, ranks, "test", lambda jobs: [job(learner) for job in jobs])


def _warn_of_corrected_score(run: RunFolder, evaluation: Evaluation) -> None:
    """Say so if a model has another loss than its run has reported, and a correction may be the reason."""
    record = run.read_run()
    if not (corrections := corrections_in_words(record)):
        return
    losses = {row["completed"]: row.get("test_loss") for row in run.read_history()}
    reported = losses.get(record.get("kept", max(losses, default=0)))
    if reported and evaluation.loss and not isclose(reported, evaluation.loss, rel_tol=0.01):
        terminal.warn([f"the run has reported a loss of {reported:.4g}, but {corrections}"], always=True)


def _ranks(experiment: Experiment, client: str | int | None, names: list[list[str]] | None) -> range:
    """The clients to test. ``names``: those of the run's clients, if they have their own models."""
    split = experiment.split
    if names not in (None, split.names):
        raise UserError(f"{experiment.task.name} has other clients than the run, or another order: use the same ones")
    if client is None:
        return range(len(split.names))
    if not len(split.test[rank := rank_of(client, split.names)]):
        raise UserError(f"the client {client} has no test samples")
    return range(rank, rank + 1)


def _runtime(run: RunFolder, specification: Specification, task: Task | None, data_dir: Path | None) -> Runtime:
    record = run.read_run()
    kernels_evaluate = record.get("kernels", {}).get("chosen") in ("native", "winograd", "dense")
    specification = with_chosen_hardware(specification, record)
    specification = replace(specification, kernels="auto" if kernels_evaluate else "torch")
    description = read_description(run.path)

    def when_loaded(loaded: Task) -> Task:
        restored = as_stored(record, specification, loaded)
        return restored.with_classes(description["classes"]) if description else restored

    task = task or load_as_stored(record, specification, data_dir)
    prepared = prepare_as(Experiment, specification, task, data_dir, trains=False, when_loaded=when_loaded)
    experiment = with_stored_overrides(prepared, record)
    return Runtime(experiment, choose_hardware(experiment, threads=1))  # with more, auto may prefer PyTorch


class _CheckpointedModels:
    """The models of the clients, for a run that has their weights only in its last checkpoint."""

    def __init__(self, run: RunFolder, runtime: Runtime, checkpoint: Checkpoint) -> None:
        self._checkpoint, self._learner, self._evaluator = checkpoint, runtime.make_learner(), Evaluator(runtime)
        self._weights = checkpoint.tensors_of(runtime.experiment.coordinators[0])["weights"].to(runtime.device)
        if self._weights.shape != self._learner.initial_weights.shape:
            raise UserError(f"the checkpoint of {run.path} does not fit {runtime.task.name}: it has other weights")
        self.names = runtime.experiment.split.names

    def state(self, rank: int) -> dict[str, Tensor]:
        own = self._checkpoint.tensors_of(rank).get(PERSONAL)
        return self._learner.state_dict(self._evaluator.with_own(self._weights, own, self._learner.initial_weights))


def _client_models(
    run: RunFolder, task: Task | None, data_dir: Path | None, trust: bool
) -> ClientModels | _CheckpointedModels:
    """Raises UserError if the folder does not have them."""
    if (run.path / INDEX).exists() or not run.is_finished():
        return ClientModels(run)
    if run.read_run()["specification"]["cluster"]["name"] == Sites.name:
        raise UserError(f"{only_shared(run.path)}, and each site has its own model in its folder")
    state, _ = next(run.read_checkpoints(), ({}, None))
    if state.get("completed") != run.read_last_row()["completed"]:
        raise UserError(f"{only_shared(run.path)}, and no checkpoint has the rest: train again with --from {run.path}")
    specification = replace(read_specification(run, trust=trust), cluster=Simulated())
    return _CheckpointedModels(run, _runtime(run, specification, task, data_dir), Checkpoint.load(run))
