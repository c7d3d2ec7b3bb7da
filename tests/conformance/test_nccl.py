"""Processes with an emulated GPU each: what they ask of NCCL, and what happens if it hangs."""

import os
import sys
import threading
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import cloudpickle
import pytest
import torch
import torch.distributed as dist
from small_llama import llama_task
from table import Run, distance, specify, train
from toys import Shallow, toy

from emulated_gpu import Event, emulated_gpu, faults, the_gpu
from emulated_nccl import own_gpus
from manyhands import lab
from manyhands.clusters.processes import exchanges, heartbeat
from manyhands.clusters.processes.exchanges import add_up, nccl_group
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder
from manyhands.studies.bench import step_time
from manyhands.studies.bench.results import Result, bench_folder
from manyhands.studies.bench.runner import Runner
from manyhands.studies.bench.scaling import ScalingPlan, measure_scaling
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.utils.errors import RunError
from noting import Noting as NotedProgress

pytestmark = pytest.mark.slow
CLUSTER = Processes(threads=1)
cloudpickle.register_pickle_by_value(sys.modules[__name__])  # other processes cannot import this file


@pytest.fixture(scope="module")
def gpus():
    with ProcessPool(4, CLUSTER) as pool, pytest.MonkeyPatch.context() as patch:
        pool.call(own_gpus)
        patch.setattr("manyhands.utils.pytorch.device.gpu_count", lambda: 1)  # all that the launcher asks of the GPU
        yield pool


def since_last_call(_):
    gpu = the_gpu()
    found = set(gpu.collectives), gpu.replays
    gpu.collectives.clear()
    gpu.replays = 0
    return found


def on_gpus(specification, task, pool, folder):
    """The groups of worker 0 with their backends, and its replayed steps, in a run that equals its simulation."""
    wanted = train(replace(specification, device="cpu"), task, folder / "simulated")
    found = train(replace(specification, cluster=CLUSTER, device="cuda"), task, folder / "real", pool=pool)
    assert pool.call(faults) == [[]] * 4
    assert distance(wanted.weights, found.weights) < 1e-5
    return pool.call(since_last_call)[0]


@pytest.mark.parametrize(
    ("strategy", "options", "groups"),
    [
        ("all-reduce", {"mesh": Mesh(data=2, pipeline=2)}, [(0, 1), (0, 2)]),
        (
            "zero:stage=3,overlap=true",
            {"mesh": Mesh(data=2, tensor=2), "sequence_parallel": True},
            [(0, 1), (0, 2), (0, 1, 2, 3)],
        ),
    ],
)
def test_every_group_of_a_mesh_uses_nccl(strategy, options, groups, gpus, tmp_path):
    specification = specify(strategy, 4, epochs=1, batch_size=2, samples=8, optimizer=SGD(clip_norm=0.1), **options)
    assert on_gpus(specification, llama_task(tied=False), gpus, tmp_path)[0] == {("nccl", ranks) for ranks in groups}


def use_all_to_all(_, is_allowed):
    """With it, NCCL would send a part across the network once for each GPU of another host."""
    usual = vars(the_gpu()).setdefault("all_to_all", torch.distributed.all_to_all_single)
    torch.distributed.all_to_all_single = usual if is_allowed else None


@pytest.mark.parametrize("strategy", ["zero:stage=3", "all-reduce:compression=top-k:0.1"])
def test_nccl_gathers_and_scatters_unequal_parts_in_rings(strategy, gpus, tmp_path):
    gpus.call(use_all_to_all, False)
    try:
        on_gpus(specify(strategy, 4, epochs=1, samples=64), toy(Shallow), gpus, tmp_path)
    finally:
        gpus.call(use_all_to_all, True)


def waits_in_means(_):
    """How often the processor has waited for its GPU in the code of an exchange, since the last call."""
    waits, places = the_gpu().waits, ("updates", "strategies", "carrier.py")
    found = {place: times for place, times in waits.items() if any(name in place for name in places)}
    waits.clear()
    return found


@pytest.mark.parametrize("compression", ["e3m0:reduce=slices", "none", "bf16", "e3m0", "top-k:0.1"])
def test_a_mean_over_nccl_never_waits_for_the_gpu(compression, gpus, tmp_path):
    gpus.call(waits_in_means)
    on_gpus(specify(f"diloco:compression={compression}", 2, epochs=1, samples=32), toy(Shallow), gpus, tmp_path)
    assert gpus.call(waits_in_means) == [{}] * 4


def test_all_reduce_replays_the_graphs_that_its_record_names(gpus, tmp_path):
    specification = specify("all-reduce", 2, epochs=1)
    task = replace(toy(Shallow, 96), model=lambda: torch.nn.Sequential(*Shallow()))
    groups, replays = on_gpus(specification, task, gpus, tmp_path)
    assert RunFolder(tmp_path / "real").read_run()["kernels"]["chosen"] == "cuda-graph"
    assert groups == {("nccl", (0, 1))}
    assert replays >= 4


class Shifted(torch.nn.Linear):
    def forward(self, inputs):
        device = "cuda" if torch.cuda.is_available() else "cpu"
        return super().forward(inputs.to(device)).tanh() + torch.ones(4, device=device)


@pytest.mark.parametrize("strategy", ["zero:stage=3", "pipeline"])
def test_a_divided_model_may_name_its_gpu(strategy, gpus, tmp_path):
    data = torch.rand(32, 4, generator=torch.Generator().manual_seed(0)), torch.arange(32) % 4
    task = Task(model=lambda: torch.nn.Sequential(Shifted(4, 4), Shifted(4, 4)), train=data, test=data)
    wanted = train(specify(strategy, 2, epochs=1, device="cpu"), task, tmp_path / "cpu")
    with emulated_gpu() as gpu:
        found = train(specify(strategy, 2, epochs=1, cluster=CLUSTER), task, tmp_path / "gpu", pool=gpus)
    assert RunFolder(found.folder).read_run()["device"]["chosen"] == "cuda"
    assert [list(gpu.faults), *gpus.call(faults)] == [[]] * 5
    assert distance(wanted.weights, found.weights) < 1e-5
    gpus.call(since_last_call)


class Noting(torch.utils.data.Dataset):
    """Leaves a file for each process that reads it."""

    def __init__(self, folder):
        self.folder = folder

    def __len__(self):
        return 48

    def __getitem__(self, index):
        (self.folder / f"{os.getpid()}.reader").touch()
        return torch.arange(4.0).add(index).sin(), index % 4


@pytest.mark.linux
def test_other_processes_read_for_a_divided_model(gpus, tmp_path):
    layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    task = Task(model=layers, train=Noting(tmp_path), test=(torch.eye(4), torch.arange(4)))
    on_gpus(specify("pipeline:micro_batches=2", 2, epochs=1, readers=2), task, gpus, tmp_path)
    readers = {int(file.stem) for file in tmp_path.glob("*.reader")}
    assert len(readers - {os.getpid(), *gpus.call(lambda _: os.getpid())}) >= 2


def time_briefly(_):
    step_time.REPEAT_SECONDS = 0


def note_settings(place, experiment):
    """Those of the GPU in the steps that `bench scaling` times outside of a run."""
    take, seen = step_time.TimedSteps.take, set()

    def noting(*arguments, **options):
        seen.add((torch.backends.cudnn.conv.fp32_precision, torch.backends.cudnn.deterministic))
        take(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step_time.TimedSteps, "take", noting)
        step_time.time_alone(place, experiment, 1)
        step_time.time_overlap(place, experiment, 1)
    return seen


def test_bench_times_steps_with_the_settings_of_a_run(gpus):
    gpus.call(time_briefly)
    experiment = lab.prepare(specify("all-reduce", 2, cluster=CLUSTER, device="cuda", kernels="torch"), toy(Shallow))
    assert gpus.call(note_settings, experiment, nodes=2) == [{("ieee", True)}] * 2
    assert gpus.call(faults) == [[]] * 4


def test_bench_scaling_trains_the_weights_of_the_processor(gpus, tmp_path, monkeypatch):
    def with_gpus(runner):
        runner._scratch, runner._pool = tmp_path, gpus
        return runner

    task = toy(Shallow, 32)
    base = specify("all-reduce", 1, cluster=CLUSTER, device="cuda", kernels="torch", epochs=1, batch_size=16)
    sizes = {"workers": (2,), "repeats": 1, "seeds": (0,), "accuracy_epochs": 1, "margin": 0.5, "samples": 32}
    plan = ScalingPlan(base=base, strategies=(base.strategy,), parts=("strong", "overlap"), **sizes)
    result = Result(kind="scaling", title="", conditions={})
    monkeypatch.setattr(Runner, "__enter__", with_gpus)
    gpus.call(time_briefly)
    with bench_folder(tmp_path / "bench", result, "") as bench:
        measure_scaling(bench, plan, task, NotedProgress())
    assert gpus.call(faults) == [[]] * 4
    assert [table.key for table in result.tables if table.rows] == ["strong", "overlap"]
    found = Run(tmp_path / "bench/runs/strong-all-reduce-2-torch-0")
    wanted = train(replace(plan.strong(base.strategy, 2), cluster=Simulated(), device="cpu"), task, tmp_path / "cpu")
    assert RunFolder(found.folder).read_run()["device"]["chosen"] == "cuda"
    assert distance(wanted.weights, found.weights) < 1e-5


# ---- slow links

PIECE = 64
"""bytes of an operation"""
LENGTHS = 41, 40, 40, 3
VECTORS = torch.arange(4.0 * sum(LENGTHS)).view(4, -1)
"""of each rank"""


class SlowLink:
    """Lets the operations of NCCL end only when the processor waits for them, and notes the beats until then."""

    def __init__(self, patch):
        self.sizes, self.ended, self.beats = [], 0, set()
        link = self

        class LateEvent(Event):
            def record(self, stream=None):
                self.after = link.awaited

            def query(self):
                assert the_gpu().current == the_gpu().device.index
                return link.ended >= self.after

            def synchronize(self):
                link.carry(self.after)

        patch.setattr(torch.cuda, "Event", LateEvent)
        patch.setattr(heartbeat, "_queued", heartbeat._Queued())
        for module in (heartbeat, exchanges):
            patch.setattr(module, "NCCL_BYTES", PIECE)
        for name in vars(dist).copy():
            if name.startswith(("all_reduce", "broadcast", "all_to_all", "all_gather", "reduce_scatter")):
                patch.setattr(
                    dist,
                    name,
                    partial(
                        self._start,
                        getattr(dist, name),
                    ),
                )

    def _start(self, operation, *arguments, group, async_op=False):
        self.sizes.append(max(getattr(argument, "nbytes", 0) for argument in arguments))
        operation(*arguments, group=group)
        wait = partial(setattr, self, "awaited", len(self.sizes))
        future = SimpleNamespace(add_done_callback=lambda callback: callback(wait()))
        return SimpleNamespace(wait=wait, get_future=lambda: future) if async_op else wait()

    def carry(self, operations):
        while self.ended < operations:
            self.beats.add(heartbeat.beat_of(threading.get_ident()).number)
            self.ended += 1


def transfer(name, vector, rank, group):
    """The result, and the right one."""
    place = rank, group, ReusedVectors()
    match name:
        case "add_up":
            add_up(vector, group)
            return [vector], [VECTORS.sum(0)]
        case "broadcast":
            exchanges.broadcast(vector.view(4, -1).T, 2, group)
            return [vector], [VECTORS[2]]
        case "bucket":
            with heartbeat.waiting(group=group):
                exchanges.future_sum(vector, group)
            return [vector], [VECTORS.sum(0)]
        case "sum":
            return exchanges.start_sum(vector, group).result(), [VECTORS.sum(0)]
        case "rows":
            return exchanges.start_rows(vector.view(4, -1), *place).result(), VECTORS.view(4, 4, -1)[:, rank]
        case "all_gather":
            right = [row[:length] for row, length in zip(VECTORS, LENGTHS, strict=True)]
            return exchanges.start_all_gather(vector[: LENGTHS[rank]], LENGTHS, *place).result(), right
        case "reduce_scatter":
            right = [VECTORS.sum(0).split(LENGTHS)[rank]]
            return exchanges.start_reduce_scatter(vector.split(LENGTHS), *place).result(), right


def over_a_slow_link(place, name):
    torch.cuda.set_device(place.local_rank)
    group = nccl_group(torch.device("cuda"), range(place.world), None)
    with pytest.MonkeyPatch.context() as patch:
        link = SlowLink(patch)
        vectors, right = transfer(name, VECTORS[place.rank].cuda(), place.rank, group)
        left = sum(link.sizes[link.ended :])
        with torch.cuda.device(torch.device("cuda", place.world)):  # the thread of the beats has selected no GPU
            link.carry(len(link.sizes))
    assert [vector.tolist() for vector in vectors] == [vector.tolist() for vector in right]
    return link.sizes, len(link.beats - {0}), left


@pytest.mark.parametrize("name", ["add_up", "broadcast", "bucket", "sum", "rows", "all_gather", "reduce_scatter"])
def test_a_slow_transfer_shows_its_progress_and_leaves_little_for_the_script_to_wait_for(name, gpus):
    for sizes, different_beats, left in gpus.call(over_a_slow_link, name):
        assert max(sizes) <= PIECE
        assert different_beats == len(sizes) > 4
        assert 0 < left <= PIECE
    assert gpus.call(faults) == [[]] * 4


def beats_around_an_operation(_):
    group, thread = dist.new_group(backend="gloo"), threading.get_ident()
    add_up(torch.ones(1), group)
    with heartbeat.waiting(group=group):
        within = heartbeat.beat_of(thread)
    with heartbeat.waiting():
        return within, heartbeat.beat_of(thread)


def test_a_beat_shows_that_its_node_has_left_the_operation_of_another(gpus):
    (within, _), (_, after), *_ = gpus.call(beats_around_an_operation)
    name, number = within.operation
    assert after.reached[name] == number == 2


def hang(place):
    torch.cuda.set_device(place.local_rank)
    group = nccl_group(torch.device("cuda"), range(place.world), None)
    the_gpu().hangs = True
    add_up(torch.ones(1, device="cuda"), group)
    threading.Event().wait()  # as anything that reads from the GPU would


def test_a_hanging_operation_ends_the_run(monkeypatch):
    """A short timeout could end the nodes of a busy machine. So time runs faster only once all wait for NCCL."""
    has_stood_still = heartbeat.Monitor._has_stood_still

    def sooner(monitor, seconds):
        return has_stood_still(monitor, seconds / 15 if all(beat.nccl for beat in monitor._beats.values()) else seconds)

    monkeypatch.setattr(heartbeat, "NCCL_SECONDS", 1)
    monkeypatch.setattr(heartbeat.Monitor, "_has_stood_still", sooner)
    with ProcessPool(2, CLUSTER) as pool:
        pool.call(own_gpus)
        with pytest.raises(RunError, match="NCCL hangs: nodes 0, 1 have been in one collective operation"):
            pool.call(hang, options=replace(CLUSTER, timeout=30))
