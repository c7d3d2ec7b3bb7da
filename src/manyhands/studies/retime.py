"""Moves a finished run to another network or other devices, without training again.

What a synchronous strategy learns does not depend on time: the same batches meet the same weights. So the history stays
as it is, and a dry run of the same specification gives the new times. `retime` writes them into a new run, and
`add_networks` into the run itself, for its report.

Code of your own may depend on the values of tensors, which a dry run lacks. So for such code, a dry run first has to
repeat the run's own bytes and times.
"""

import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import isclose
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from manyhands import lab
from manyhands.clusters.simulated.dry_run import DryRun, Follow, ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.operations import write_operations
from manyhands.clusters.simulated.outline import Outline
from manyhands.nodes.accounts.ledger import Ledger
from manyhands.runs.client_models import CLIENT_MODELS
from manyhands.runs.corrections import corrections_in_words
from manyhands.runs.environment import hardware, revision, versions
from manyhands.runs.folder import CLIENTS, EARLY, EPISODE, HISTORY, WORKERS, RunFolder, disk_errors, new_run_path
from manyhands.runs.format import EarlyRow, timestamp
from manyhands.runs.saved_model import copy_pretrained
from manyhands.studies.study import StudyTasks, task_to_time
from manyhands.tasks.task import Task
from manyhands.trainer.checks.own_strategy import runs_own_code
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import NetworkKind, check_window
from manyhands.trainer.options.specification import Specification, read_specification
from manyhands.trainer.preparation import prepare_as
from manyhands.trainer.results.recorder import write_ledger, write_trace
from manyhands.trainer.trainer import Trainer
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.terminal import terminal

_COPIED = ("partition.json", "evaluation.json", "model.safetensors", CLIENTS, WORKERS, EPISODE)


def retime(
    run: Path | str,
    network: NetworkKind | None = None,
    profile: str | None = None,
    *,
    out: Path | None = None,
    task: Task | None = None,
    data_dir: Path | None = None,
    trust: bool = False,
    command: str | None = None,
    follow: Follow = lambda progress: None,
) -> Path:
    """Write a new run with the history of ``run`` and the times on another network or device profile.

    By default, the network and the profile stay the same. A run on real processes has neither: it needs a network, and
    its default profile is ``nominal``. ``trust`` runs the Python files that the run's folder names. ``command`` is what
    repeats this, for ``run.json``. ``follow``: see `manyhands.clusters.simulated.dry_run.Follow`.

    Returns the new folder. Raises UserError, and writes nothing, if the run is not finished or its strategy is
    asynchronous.
    """
    original = RunFolder(Path(run))
    record, last, history = original.read_run(), original.read_last_row(), original.read_history()
    if record.get("status") != "finished":
        raise UserError(f"{run} is not finished (its status is {record.get('status')}), so it cannot be retimed")
    specification = read_specification(original, trust=trust)
    if specification.strategy.order_matters:
        raise UserError(
            f"{run} cannot be retimed: {specification.strategy} is asynchronous, so what it learns depends on the "
            "speed of each node. Train it again on the other network"
        )
    there = replace(specification, cluster=_cluster(specification, network, profile, run))
    if not _dry_run_repeats(original, specification, task, data_dir):
        raise UserError(
            f"{run} cannot be retimed: without the values of tensors, {specification.strategy.name} does not repeat "
            "its own bytes and times. Train it again on the other network"
        )
    if not isinstance(specification.cluster, Simulated):  # only its bytes could be compared
        lab.warn_of_dry_run(specification)
    early = original.read_rows(EARLY, EarlyRow)
    experiment, model, result = _dry_run_elsewhere(
        original,
        _as_computed(there, original),
        last["completed"],
        task,
        data_dir,
        traced=True,
        follow=follow,
        steps=[row["step"] for row in early],
    )
    seconds = {row.completed: row.seconds for row in result.rows}
    if missing := [row for row in history if row.get("completed") not in seconds]:
        raise UserError(f"{run} has a row for {missing[0].get('completed')}, but this version does not evaluate there")
    if change := corrections_in_words(record):
        warning = f"retimed although {change}: its history may not fit the new times"
        terminal.warn([f"{run} is {warning}"])
        record["warnings"] = list(dict.fromkeys([*record.get("warnings", ()), f"this run was {warning}"]))

    assert isinstance(there.cluster, Simulated)
    used = DeviceProfile.load(there.cluster.profile)
    path = out or new_run_path(Path("runs"), f"{specification.strategy.name}-retimed")
    changes = {
        "name": path.name,
        "created": timestamp(),
        "command": command,
        "specification": there.to_json(),
        "versions": versions(),
        "hardware": hardware(),
        "revision": revision(),
        "retimed_of": str(run),
        "retimed": {
            "trained": {key: record.get(key) for key in ("command", "created", "versions", "hardware", "revision")},
            "trained_on": specification.to_json()["cluster"],
            "network": str(network) if network else None,
            "profile": {"name": used.name, "digest": used.digest},
        },
    }
    kept = {key: value for key, value in record.items() if key not in ("network", "networks")}  # of the old network
    folder = RunFolder.create(path, {"run.json": kept | changes | {"status": "running"}})
    try:
        with folder.locked():  # without an owner, it would count as killed
            with disk_errors(path):
                for name in _COPIED:
                    if (original.path / name).exists():
                        shutil.copyfile(original.path / name, path / name)
                if (original.path / CLIENT_MODELS).is_dir():
                    shutil.copytree(original.path / CLIENT_MODELS, path / CLIENT_MODELS)
            copy_pretrained(original.path, folder)
            for row in history:
                folder.append_row(HISTORY, row | {"seconds": seconds[row["completed"]]})
            for row in early:
                if row["step"] in result.steps:  # a run that has stopped may have gone beyond its last epoch
                    folder.append_row(EARLY, row | {"seconds": result.steps[row["step"]]})
            _keep_memory(original, result.ledgers)
            write_ledger(folder, result.ledgers, "simulated", there.size, result.seconds)
            write_trace(folder, result.traces, "simulated", there.size)
            write_operations(folder, experiment, model)
            folder.update_run(status="finished")
    except BaseException:
        folder.discard()
        raise
    return folder.path


def _keep_memory(original: RunFolder, ledgers: Mapping[int, Ledger]) -> None:
    """Give the ledgers of a dry run what only the real tensors have shown. The network does not change it."""
    accounts = original.read_json("ledger.json")["nodes"] if (original.path / "ledger.json").exists() else []
    for account in accounts:
        if account.get("memory_in_step"):
            ledger = ledgers[account["rank"]]
            ledger.memory, ledger.memory_in_step = account["memory"], account["memory_in_step"]
            ledger.passed = account.get("passed", {})


def retime_for(run: RunFolder, cluster: Simulated, task: Task, out: Path) -> None:
    """`retime` for a study, which has made sure that the run has its own code and data."""
    network = NetworkKind(f"{cluster.bandwidth},{cluster.latency}", cluster.bandwidth, cluster.latency)
    with terminal.bar(f"computing the times of {run.path.name} on {network}", None, ""):
        retime(run.path, network, out=out, task=task, command=run.read_run().get("command"))


def add_networks(
    folders: Iterable[Path], networks: Sequence[NetworkKind], *, task: Task | None = None, data_dir: Path | None = None
) -> None:
    """Write into ``run.json`` of each run in these folders when it would have been evaluated on these networks.

    This is possible for finished runs of synchronous strategies in the simulation, and leaves out all others. What
    asynchronous strategies learn depends on the network. Runs that differ only in their seed, and took exactly the
    same times, share a dry run. If a dry run cannot repeat a run, it is trained again on each network.
    """
    timer = _Timer(task, data_dir)
    names = [kind.name for kind in networks]
    for run in filter(RunFolder.is_finished, map(RunFolder, folders)):
        record = run.read_run()
        specification = read_specification(run, trust=True)  # the caller has just trained it
        if not isinstance(specification.cluster, Simulated) or specification.strategy.order_matters:
            continue
        stored = record.get("networks", ())
        needs_check = runs_own_code(specification.strategy)
        if [one["name"] for one in stored if one.get("checked") or not needs_check] == names:
            continue  # the study was repeated
        try:
            found = timer.on_networks(run, specification, networks)
        except RunError as error:
            terminal.warn([f"{run.path.name} gets no times on other networks: {error}"])
            found = []
        run.update_run(networks=[one | {"checked": True} for one in found] if needs_check else found)


class _Times(NamedTuple):
    """The seconds until each evaluation of a run."""

    seconds: list[float]
    early: list[float]

    @classmethod
    def of(cls, run: RunFolder) -> "_Times":
        return cls([row["seconds"] for row in run.read_history()], [row["seconds"] for row in run.read_rows(EARLY)])


class _Timer:
    """Finds the times of a study's runs on other networks."""

    def __init__(self, task: Task | None, data_dir: Path | None) -> None:
        self._task, self._data_dir = task, data_dir
        self._tasks = StudyTasks(task, data_dir)
        self._known: dict[str, DryRun] = {}

    def on_networks(self, run: RunFolder, specification: Specification, networks: Sequence[NetworkKind]) -> list[Json]:
        """The entry ``networks`` of the run's record."""
        repeats = _dry_run_repeats(run, specification, self._task, self._data_dir)
        elsewhere = self._by_dry_run if repeats else self._by_training
        cluster, found = specification.cluster.require(Simulated), []
        for kind in networks:
            there = replace(specification, cluster=replace(cluster, bandwidth=kind.bandwidth, latency=kind.latency))
            times = _Times.of(run) if there == specification else elsewhere(run, _as_computed(there, run))
            found.append({"name": kind.name, "bandwidth": kind.bandwidth, **times._asdict()})
        return found

    def _by_dry_run(self, run: RunFolder, there: Specification) -> _Times:
        history, steps = run.read_history(), [row["step"] for row in run.read_rows(EARLY)]
        key = f"{replace(there, seed=0).to_json()} {[row['seconds'] for row in history]} {steps}"
        if key not in self._known:
            ends = history[-1]["completed"]
            *_, self._known[key] = _dry_run_elsewhere(run, there, ends, self._task, self._data_dir, steps=steps)
        result = self._known[key]
        times = {row.completed: row.seconds for row in result.rows}
        early = [result.steps[step] for step in steps if step in result.steps]
        return _Times([times[row["completed"]] for row in history], early)

    def _by_training(self, run: RunFolder, there: Specification) -> _Times:
        bandwidth = there.cluster.require(Simulated).bandwidth
        terminal.tell(f"training {run.path.name} again at {bandwidth}, because a dry run cannot repeat it")
        with TemporaryDirectory(prefix=".", dir=run.path.parent) as scratch:
            trainer, shared = Trainer(Path(scratch, "run"), quiet=True), self._tasks.of(there, run.path.parent)
            again = RunFolder(trainer.run(trainer.prepare(there, shared.task, shared=shared)))
            ours, theirs = ([row["test_loss"] for row in one.read_history()] for one in (run, again))
            if len(ours) != len(theirs) or not isclose(ours[-1] or 0, theirs[-1] or 0, rel_tol=1e-3):
                raise RunError(f"it learns something else at {bandwidth}. Find the cause with manyhands.check_strategy")
            return _Times.of(again)


def _dry_run_repeats(run: RunFolder, specification: Specification, task: Task | None, data_dir: Path | None) -> bool:
    """Whether a dry run has the run's bytes, and its times if they are simulated. That of built-in code always has."""
    if not runs_own_code(specification.strategy):
        return True
    history, is_simulated = run.read_history(), isinstance(specification.cluster, Simulated)
    here = specification if is_simulated else replace(specification, cluster=Simulated())
    try:
        *_, result = _dry_run_elsewhere(run, _as_computed(here, run), history[-1]["completed"], task, data_dir)
    except Exception:  # your code can fail in any way on tensors without values
        return False
    nodes, ledgers = run.read_json("ledger.json")["nodes"], [one for _, one in sorted(result.ledgers.items())]
    if [node["bytes_sent"] for node in nodes] != [ledger.bytes_sent for ledger in ledgers]:
        return False
    if not is_simulated:
        return True
    times = {row.completed: row.seconds for row in result.rows}
    pairs = [(row["seconds"], times.get(row["completed"], 0.0)) for row in history]
    # What a node computes while it would wait anyway can matter on a faster network.
    pairs += [(node["seconds"]["compute"], ledger.compute / 1e9) for node, ledger in zip(nodes, ledgers, strict=True)]
    return all(isclose(trained, dry, rel_tol=1e-4) for trained, dry in pairs)


def _as_computed(specification: Specification, run: RunFolder) -> Specification:
    """With the precision that the run has chosen, on which the time of a GPU depends."""
    return replace(specification, precision=run.read_run().get("precision", {}).get("chosen", specification.precision))


def _dry_run_elsewhere(
    run: RunFolder,
    there: Specification,
    ends: int,
    task: Task | None,
    data_dir: Path | None,
    *,
    traced: bool = False,
    follow: Follow = lambda progress: None,
    steps: Sequence[int] = (),
) -> tuple[Outline, ModelInfo, DryRun]:
    """A dry run of a run that ended after so many epochs or rounds, on the cluster ``there``; and what it needed."""
    task = task or task_to_time(there.task, there.partition, data_dir)
    experiment = prepare_as(Outline, replace(there, device="cpu"), task, None, is_dry_run=True)
    experiment = experiment.in_generation(run.read_run().get("generation", 0))
    model = ModelInfo.of(experiment)
    return experiment, model, dry_run(experiment, model=model, traced=traced, ends=ends, follow=follow, steps=steps)


def _cluster(
    specification: Specification, network: NetworkKind | None, profile: str | None, run: Path | str
) -> Simulated:
    """The new cluster. Nodes that were slow stay slow."""
    cluster = specification.cluster
    if network is None and (profile is None or not isinstance(cluster, Simulated)):
        also = "" if isinstance(cluster, Simulated) else ", because it ran on processes"
        raise UserError(f"choose a network for {run} with --network, e.g. --network 10G{also}")
    if not isinstance(cluster, Simulated):
        cluster = Simulated(slow=getattr(cluster, "slow", ()), cpus=min(1.0, getattr(cluster, "cpus", 0.0)))
    if network is not None:
        check_window(network)
        cluster = replace(cluster, bandwidth=network.bandwidth, latency=network.latency)
    return replace(cluster, profile=profile or cluster.profile)
