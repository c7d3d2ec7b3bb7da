"""Trains the runs of a benchmark, on real processes or in simulation, and returns what each run costs."""

import re
import shutil
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from manyhands import lab
from manyhands.clusters.simulated.dry_run import ModelInfo, dry_run
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.loop import clock_profile
from manyhands.report.results.computing import computing_of
from manyhands.runs.reading import RunView, bandwidth, final, seconds
from manyhands.runs.run_summary import transport_of
from manyhands.studies.bench.results import BenchFolder, Progress
from manyhands.studies.bench.sharing import HardwareUse
from manyhands.studies.bench.step_time import Overlap, time_alone, time_overlap, with_conditions
from manyhands.studies.networks import INSIDE
from manyhands.tasks.task import Task
from manyhands.trainer.checks.own_strategy import runs_own_code
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Cluster, Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.clusters.processes.start.pool import ProcessPool

NOTHING = 1e-9
"""factor that makes a duration negligible"""
UNLIMITED = "1000000Tbit/s"
WARM_UP_STEPS = 10


@dataclass(frozen=True)
class RunCost:
    """What a run costs. ``nodes`` are as in ledger.json, for the whole run; all properties are per epoch."""

    seconds: float
    epochs: float
    nodes: Sequence[Json]
    computing: Json = field(default_factory=dict)
    """the kernels, the precision and the threads that it has used, as far as they are known"""

    def of_workers(self, part: str) -> float:
        """Mean seconds of the workers in one part of the ledger, e.g. ``compute``."""
        return self._mean([node["seconds"].get(part, 0.0) for node in self.nodes if node["role"] == "worker"])

    @property
    def bytes_sent(self) -> float:
        """Mean bytes that a worker sends."""
        return self._mean([node["bytes_sent"] for node in self.nodes if node["role"] == "worker"])

    @property
    def bandwidth(self) -> float | None:
        """Bytes per second of an average worker while it communicates."""
        return bandwidth(node for node in self.nodes if node["role"] == "worker")

    def _mean(self, values: Sequence[float]) -> float:
        return sum(values) / len(values) / self.epochs

    def load(self, role: str, steps: int, kind: str = "algorithmic") -> float | None:
        """Bytes per step that the busiest node of a role sends and receives. None if they were not counted."""
        loads = []
        for node in self.nodes:
            if node["role"] == role:
                if kind == "algorithmic":
                    loads.append(node["bytes_sent"] + node["bytes_received"])
                elif (counted := (node.get("bytes") or {}).get(kind)) is not None:
                    loads.append(counted["sent"] + counted["received"])
        return max(loads) / steps / self.epochs if loads else None


class Runner:
    """A context in which one cluster trains many runs. Processes stay alive between runs."""

    def __init__(self, bench: BenchFolder, cluster: Cluster, nodes: int, task: Task, progress: Progress) -> None:
        self.bench, self.cluster, self.nodes, self.task, self.progress = bench, cluster, nodes, task, progress
        self.simulated = cluster.clock == "simulated"
        self._stack, self._use = ExitStack(), HardwareUse()
        self._transport = ""
        self._pool: ProcessPool | None = None

    def __enter__(self) -> Self:
        self._scratch = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="manyhands-bench-")))
        if not self.simulated:
            from manyhands.clusters.processes.start.pool import ProcessPool

            self.progress.expect(1)
            self.progress(f"starting {self.nodes} processes")
            self._pool = self._stack.enter_context(
                ProcessPool(self.nodes, self.cluster.require(Processes, "a benchmark"))
            )
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    @property
    def profile(self) -> DeviceProfile:
        """The device of a simulated cluster."""
        return DeviceProfile.load(self.cluster.require(Simulated).profile)

    @property
    def conditions(self) -> dict[str, str]:
        """The cluster in words, with the device of the runs so far."""
        if self.simulated:
            simulated = self.cluster.require(Simulated)
            profile = self.profile
            network = f"{simulated.bandwidth}, {simulated.latency}"
            if simulated.racks > 1:
                network += f", {simulated.racks} racks with {simulated.uplink or simulated.bandwidth} uplinks"
            return {"cluster": "simulated", "network": network, "profile": f"{profile.name} ({profile.digest})"}
        real = self.cluster.require(Processes)
        shown = {"cluster": "processes on this machine", "threads per process": str(real.threads)}
        if real.hosts:
            shown["cluster"] = f"processes on {real.hosts} emulated hosts"
            shown["network"] = f"{real.network} for each host, in each direction"
            shown["cores of each host"] = f"{real.cpus:.2g}"
        if self._transport:
            shown["transport"] = self._transport
        return shown | self._use.conditions

    def remarks(self) -> list[str]:
        """Return sentences about conditions that a reader of the tables may not expect."""
        if not self.simulated:
            return self._use.sentences()
        cluster, gpu = self.cluster.require(Simulated), self.profile.gpu
        if not gpu or cluster.bandwidth != Simulated.bandwidth:
            return []
        return [
            f"Each GPU is in a machine of its own, with a link of {cluster.bandwidth}. For GPUs in one machine, with "
            f"{gpu.link_name}, add --network {gpu.link},{INSIDE}."
        ]

    def samples(self, run: Specification) -> int:
        """The number of training samples."""
        return run.samples or len(self.task.train)

    def steps_per_epoch(self, run: Specification) -> int:
        return run.steps_per_epoch(self.samples(run))

    def model_bytes(self, run: Specification) -> tuple[int, int]:
        """Bytes of the parameters, and of the float buffers."""
        layout = lab.prepare(run, self.task).layout
        return 4 * layout.parameters, 4 * layout.buffers

    # ---- runs

    def run(self, run: Specification, name: str, label: str) -> RunCost:
        """Train. On a simulated cluster, a dry run is enough for built-in strategies."""
        self.progress(label)
        if self.simulated and not runs_own_code(run.strategy):
            return self._dry_run(run)
        view = self._train(run, self.bench.run_path(plain(name)))
        if view.ledger is None:
            raise RunError(f"{view.folder} has no ledger: {'; '.join(view.problems)}")
        total = seconds(view)
        assert total is not None
        if not self.simulated:
            self._use.note(run, view.record["device"]["chosen"], view.ledger["nodes"])
            if run.size > 1:
                self._transport = transport_of(view.record)
        return RunCost(total / _epochs(run), _epochs(run), view.ledger["nodes"], computing_of(view))

    def warm_up(self, run: Specification, name: str) -> None:
        """Train on a few batches, and throw the result away."""
        self.progress(f"{name}, to warm up")
        folder = self._scratch / "warm-up"
        self._train(replace(run, samples=min(self.samples(run), WARM_UP_STEPS * run.size * run.batch_size)), folder)
        shutil.rmtree(folder, ignore_errors=True)

    def accuracy(self, run: Specification, name: str) -> float:
        """Train, and return the test accuracy of the last evaluation."""
        self.progress(name)
        value = final(self._train(run, self.bench.run_path(plain(name))), "test_accuracy")
        assert value is not None
        return float(value)

    def _train(self, run: Specification, out: Path) -> RunView:
        with terminal.silenced():  # a run that only measures time need not learn anything
            lab.train(run, task=self.task, out=out, pool=self._pool, quiet=True)
        shutil.rmtree(out / "checkpoints", ignore_errors=True)  # nobody resumes these runs
        return RunView.read(out)

    def _dry_run(self, run: Specification) -> RunCost:
        result = lab.dry_run(run, task=self.task)
        nodes = [
            {"role": "worker" if rank < run.size else "server", **ledger.to_json()}
            for rank, ledger in sorted(result.ledgers.items())
        ]
        return RunCost(result.seconds / _epochs(run), _epochs(run), nodes)

    # ---- steps

    def alone(self, run: Specification) -> float:
        """Seconds of a step without communication, with as many workers at once. The slowest worker counts."""
        self.progress(f"steps without communication on {run.size}, batch {run.batch_size}")
        if self.simulated:
            return self._step_without_communication(run)
        return float(max(times[0] for times in self._call(time_alone, run, 1)))

    def overlap(self, run: Specification, repeats: int) -> Overlap:
        """The three times from which the overlap of all-reduce follows."""
        self.progress(f"overlap on {run.size}")
        if not self.simulated:
            return Overlap.of(self._call(time_overlap, run, repeats))
        run = replace(run, kernels="torch")  # as on processes
        step = self._dry_run(run).seconds / self.steps_per_epoch(run)
        return Overlap([step], [self._step_without_communication(run)], [self._step_without_computing(run)])

    def _call(self, function: Callable[..., Any], run: Specification, repeats: int) -> list[Any]:
        assert self._pool
        experiment: Experiment = lab.prepare(run, self.task)
        results = self._pool.call(with_conditions, function, experiment, repeats, nodes=run.size)
        accounts = [account for _, account in results]
        self._use.note(run, accounts[0]["device"], accounts)
        return [answer for answer, _ in results]

    def _step_without_communication(self, run: Specification) -> float:
        """Simulate the seconds of a step if messages take no time."""
        free = replace(run.cluster.require(Simulated), bandwidth=UNLIMITED, latency="1ns", racks=1, uplink="")
        outline = lab.outline(replace(run, cluster=free), self.task)
        model = ModelInfo.of(outline)
        work, flops, samples = model.cost.work, model.cost.forward_flops, run.micro_batch or run.batch_size
        profile = clock_profile(outline).among(run.size).for_model(work, flops, samples)
        profile = replace(profile, gpu=None).scaled(link=NOTHING)  # as fast as a GPU, but without the costs of NCCL
        return dry_run(outline, profile, model).seconds / _epochs(run) / self.steps_per_epoch(run)

    def _step_without_computing(self, run: Specification) -> float:
        """Simulate the seconds of a step if only messages take time."""
        outline = lab.outline(run, self.task)
        model = ModelInfo.of(outline)
        model = model._replace(cost=replace(model.cost, forward_flops=0))  # so that a GPU starts no kernels
        profile = clock_profile(outline).scaled(compute=NOTHING)
        return dry_run(outline, profile, model).seconds / _epochs(run) / self.steps_per_epoch(run)


def _epochs(run: Specification) -> float:
    """The passes over the training samples. A round of a federated strategy can be more or less than one."""
    return run.total * traits_of(run.strategy).epochs_per_round()


def plain(name: str) -> str:
    """Replace what does not suit the name of a folder."""
    return re.sub(r"[^\w.]+", "-", name).strip("-")
