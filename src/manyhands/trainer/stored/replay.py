"""What a simulation needs to repeat a run on processes or at sites, with its order of messages and its crashes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from pkgutil import resolve_name
from typing import Self

from manyhands.nodes.faults import Crash
from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.folder import ORDER, RunFolder
from manyhands.runs.format import OrderRow
from manyhands.strategies.federated import Federated
from manyhands.tasks.task import Task
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.membership import as_happened
from manyhands.trainer.options.cluster import Simulated, Sites
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.preparation import prepare
from manyhands.trainer.record_privacy import record_privacy
from manyhands.trainer.results.run_record import command_for, stored_specification
from manyhands.trainer.stored.stored_task import as_stored, load_as_stored, with_stored_overrides
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

PREPARE_FOR_SITES = "manyhands.plugins.sites.replay:prepare_replay"


@dataclass(frozen=True, kw_only=True)
class Replay:
    """A stored run, ready to be simulated."""

    original: RunFolder
    experiment: Experiment
    orders: list[dict[int, list[int]]] | None
    """for each stretch between two changes of the workers: what chance decided at each node, by rank"""
    completed: int
    """the epochs or rounds of the original"""

    @classmethod
    def prepare(cls, original: RunFolder, task: Task | None, data_dir: Path | None, *, trust: bool) -> Self:
        """Read and check the run in a folder. Raises UserError if it cannot be replayed with this task."""
        record = original.read_run()
        specification = stored_specification(original, trust=trust, task=task.name if task else "")
        rows, changes = original.read_rows(ORDER, OrderRow), record.get("changes", [])
        _check_replayable(original.path, record, specification, is_recorded=bool(rows or changes))

        simulated = replace(specification, cluster=Simulated())
        if isinstance(specification.cluster, Sites):
            prepared = resolve_name(PREPARE_FOR_SITES)(original, simulated, task, data_dir)
        else:
            task = task or load_as_stored(record, specification, data_dir)
            prepared = prepare(simulated, task, data_dir, when_loaded=partial(as_stored, record, specification))
        if prepared.has_secret_noise:
            _refuse_if_private(original.path, specification)
        experiment = with_stored_overrides(_with_crashes(prepared, changes), record)
        if record.get("model") != experiment.layout.to_json():
            name = experiment.task.name
            raise UserError(f"{original.path} has a different model from {name}: use the task of that run")
        if corrections := corrections_in_words(record):
            warning = f"the replay may end with other weights than {original.path}, because {corrections}"
            terminal.warn([warning], always=True)
        return cls(
            original=original,
            experiment=experiment,
            orders=_orders(rows, changes, specification.nodes) if rows else None,
            completed=original.read_last_row()["completed"],
        )

    def note_origin(self, folder: RunFolder) -> None:
        """Record in the folder of the replay which run it has repeated."""
        command = command_for(self.original.read_run(), "--replay", self.original.path)
        folder.update_run(replay_of=str(self.original.path), command=command)


def _refuse_if_private(path: Path, specification: Specification) -> None:
    strategy = specification.strategy
    if (isinstance(strategy, Federated) and strategy.privacy.private) or record_privacy(specification):
        raise UserError(f"{path} cannot be replayed, because its cohorts and noise were secret, and are not stored")


def _check_replayable(path: Path, record: Json, specification: Specification, *, is_recorded: bool) -> None:
    strategy = specification.strategy
    if isinstance(specification.cluster, Sites):
        _refuse_if_private(path, specification)
    if not is_recorded:
        raise UserError(
            f"{path} has no {ORDER}: only runs of asynchronous strategies on processes, or with workers that crash, "
            "or at sites can be replayed"
        )
    is_of_first_release = not record.get("source", {}).get("data")
    if is_of_first_release and strategy.name in ("ad-psgd", "elastic-averaging"):  # their messages were others
        raise UserError(
            f"{path} cannot be replayed, because its method was corrected: train it again with --from {path}"
        )
    if record.get("resumed") and strategy.evaluates_while_training:
        raise UserError(f"{path} cannot be replayed, because it was resumed: its workers began again then")


def _with_crashes(experiment: Experiment, changes: Sequence[Json]) -> Experiment:
    """The experiment whose workers crash and return when those of the original did."""
    if not changes:
        return experiment
    specification = experiment.specification
    crashes = as_happened(changes, experiment.members.steps, specification.strategy.unit)
    other_faults = [fault for fault in specification.faults if not isinstance(fault, Crash)]
    specification = replace(specification, faults=(*other_faults, *crashes))
    samplers = [change["samplers"] for change in changes if "samplers" in change]
    return replace(experiment, specification=specification, membership={"samplers": samplers})


def _orders(rows: Sequence[Json], changes: Sequence[Json], nodes: int) -> list[dict[int, list[int]]]:
    """The rows of ``order.jsonl``, joined for each stretch between two changes of the workers."""
    ends = [0, *(change.get("outcomes", 0) for change in changes), len(rows)]
    orders = []
    for start, end in pairwise(ends):
        order: dict[int, list[int]] = {rank: [] for rank in range(nodes)}
        for row in rows[start:end]:
            for rank, outcomes in order.items():
                outcomes += row["nodes"].get(str(rank), ())
        orders.append(order)
    return orders
