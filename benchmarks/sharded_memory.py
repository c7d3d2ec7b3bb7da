"""Peak memory of real processes, beside that of torch's FSDP2, pipelining and DDP. Linux only.

usage: python benchmarks/sharded_memory.py [CASE …] [--processes 2 4] [--width 1024] [--layers 8] [--cap MIB]

The default model is a Llama with 102M parameters, trained with AdamW on short texts. It needs 11 GB of memory, and
10 GB in --folder. manyhands does a whole run: it builds, evaluates, writes checkpoints and saves. torch only takes the
steps, and builds on the device "meta". Each measurement has new processes.

With --cap, no process may allocate more than that (`ulimit -d`). Each run is then stopped midway, and resumed.
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from manyhands import Specification, Task, lab
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.optim.optimizers import AdamW
from manyhands.plugins.zoo.models.llama import llama
from manyhands.runs.folder import RunFolder
from manyhands.strategies import parse_strategy
from manyhands.tasks.next_token import next_character
from manyhands.trainer.options.cluster import Processes

CONTEXT, CHARACTERS, LR, MIB = 16, 65, 1e-4, 2**20
CLUSTER = Processes(threads=1)
Passes = Callable[[], object]
"""computes the gradients of a step"""


def texts(count: int) -> tuple[Tensor, Tensor]:
    text = torch.randint(CHARACTERS, (count, CONTEXT + 1), generator=torch.Generator().manual_seed(0))
    return text[:, :-1], text[:, 1:]


def mean_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return next_character(outputs, targets).mean()


def peak(_: object = None) -> int:
    """The most MiB that this process has had in memory."""
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


# ---- torch


def initialised(model: nn.Module) -> nn.Module:
    for parameter in model.to_empty(device="cpu").parameters():
        nn.init.normal_(parameter.detach().to_local() if hasattr(parameter, "to_local") else parameter, std=0.02)
    return model


def data_parallel(model: nn.Module) -> tuple[nn.Module, Passes]:
    inputs, targets = texts(1)
    return model, lambda: mean_loss(model(inputs), targets).backward()


def ddp(model: nn.Sequential, place: ProcessRank) -> tuple[nn.Module, Passes]:
    return data_parallel(nn.parallel.DistributedDataParallel(initialised(model)))


def fsdp2(model: nn.Sequential, place: ProcessRank) -> tuple[nn.Module, Passes]:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", (place.world,))
    for block in (*model, model):
        fully_shard(block, mesh=mesh)
    return data_parallel(initialised(model))


def pipelining(model: nn.Sequential, place: ProcessRank) -> tuple[nn.Module, Passes]:
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    cuts = [0, *(1 + (len(model) - 2) * stage // place.world for stage in range(1, place.world)), len(model)]
    part = initialised(model[cuts[place.rank] : cuts[place.rank + 1]])
    stage, (inputs, targets) = PipelineStage(part, place.rank, place.world, torch.device("cpu")), texts(place.world)
    schedule = Schedule1F1B(stage, place.world, loss_fn=mean_loss)
    return part, lambda: schedule.step(*[inputs] * stage.is_first, target=targets if stage.is_last else None)


CASES = {
    "all-reduce": ddp,
    "zero:stage=3": fsdp2,
    "zero:stage=3,overlap=true": fsdp2,
    "pipeline": pipelining,
    "tensor-parallel": None,
}


def model_of(options: argparse.Namespace) -> nn.Sequential:
    return llama(CONTEXT, CHARACTERS, layers=options.layers, width=options.width, heads=8)


def torch_steps(place: ProcessRank, case: str, options: argparse.Namespace) -> float:
    """The mean seconds of a step."""
    with torch.device("meta"):
        model = model_of(options)
    part, passes = CASES[case](model, place)
    optimizer = torch.optim.AdamW(part.parameters(), LR)
    dist.barrier()
    start = perf_counter()
    for _ in range(options.steps):
        passes()
        optimizer.step()
        optimizer.zero_grad()
    dist.barrier()
    return (perf_counter() - start) / options.steps


def with_torch(case: str, pool: ProcessPool, options: argparse.Namespace) -> dict[str, Any]:
    seconds = max(pool.call(torch_steps, case, options))
    return {"worker_mib": max(pool.call(peak)), "step_seconds": round(seconds, 3)}


# ---- manyhands


def stop_midway(row: dict[str, Any]) -> None:
    if row["completed"] == 2:  # the checkpoint of the first epoch is complete by now
        raise KeyboardInterrupt


def with_manyhands(case: str, pool: ProcessPool, options: argparse.Namespace) -> dict[str, Any]:
    train, test = texts(options.steps * pool.nodes), texts(4)
    task = Task(model=lambda: model_of(options), train=train, test=test, loss=next_character)
    specification = Specification(
        strategy=parse_strategy(case),
        cluster=CLUSTER,
        workers=pool.nodes,
        device="cpu",
        optimizer=AdamW(),
        lr=LR,
        batch_size=1,
        epochs=3 if options.cap else 1,
    )
    with tempfile.TemporaryDirectory(dir=options.folder) as parent:
        run = RunFolder(Path(parent, "run"))
        if options.cap:
            with suppress(KeyboardInterrupt):
                lab.train(specification, task=task, out=run.path, pool=pool, observer=stop_midway)
        lab.train(specification, task=task, out=run.path, pool=pool, quiet=True)
        ledger = json.loads((run.path / "ledger.json").read_text())
        return {
            "worker_mib": max(pool.call(peak)),
            "launcher_mib": peak(),
            "computed_mib": max(sum(node["memory"].values()) for node in ledger["nodes"]) // MIB,
            "step_seconds": round(ledger["seconds"] / options.steps / specification.total, 3),
            "test_loss": run.read_last_row()["test_loss"],
            "resumed": run.read_run().get("resumed", False),
        }


def measure(side: str, case: str, processes: int, options: argparse.Namespace) -> dict[str, Any]:
    """In a new program."""

    def limit() -> None:
        if options.cap:
            resource.setrlimit(resource.RLIMIT_DATA, (options.cap * MIB,) * 2)

    command = [sys.executable, __file__, *sys.argv[1:], "--only", side, case, str(processes)]
    one_thread = os.environ | {"OMP_NUM_THREADS": "1"}  # the stack of each thread counts against a cap
    done = subprocess.run(command, capture_output=True, text=True, preexec_fn=limit, env=one_thread)
    return {"error": done.stderr.strip().rpartition("\n")[2]} if done.returncode else json.loads(done.stdout)


def compare(case: str, processes: int, options: argparse.Namespace) -> dict[str, Any]:
    ours = measure("manyhands", case, processes, options)
    result = {"benchmark": f"sharded-memory/{case}", "processes": processes, "manyhands": ours}
    if (peer := CASES.get(case)) and not options.cap:
        theirs = result[peer.__name__] = measure("torch", case, processes, options)
        if "error" not in ours | theirs:
            result["ratio"] = round(max(ours["worker_mib"], ours["launcher_mib"]) / theirs["worker_mib"], 2)
    return result


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", default=list(CASES), help="a strategy")
    parser.add_argument("--processes", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--steps", type=int, default=4, help="in an epoch")
    parser.add_argument("--cap", type=int, metavar="MIB")
    parser.add_argument("--folder", type=Path, default=Path(), help="for the runs; it must be on a disk")
    parser.add_argument("--only", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.only:
        side, case, processes = options.only
        with ProcessPool(int(processes), CLUSTER) as pool:
            print(json.dumps((with_torch if side == "torch" else with_manyhands)(case, pool, options)))
    else:
        for processes in options.processes:
            for case in options.cases:
                print(json.dumps(compare(case, processes, options)), flush=True)
