"""The checks of `gpu.py` for ``distribute``: machines as workers, the exchange, and workers that come and go."""

import gc
import os
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from statistics import median

import torch
import torch.distributed as dist
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from gpu_checks import WEIGHTS, Check, Failed, Found, Skipped, own_gpus, pool, processes, within
from manyhands import Processes, distribute
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.scripts.distribute.auto.choosing import ROOM_FOR_CHUNKS
from manyhands.utils.pytorch.device import gpu_count

PERIOD, STEPS, LAYERS = 2, 4, 32
DILOCO = f"diloco:period={PERIOD}"
LARGE = 2**25 + 2**20
"""weights, so that a GPU exchanges them in several parts"""


def network(device: torch.device) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 33), nn.Tanh(), nn.Linear(33, 4)).to(device)


def loss_of(model: nn.Module, step: int, rank: int, device: torch.device) -> Tensor:
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + rank)).to(device)
    return F.cross_entropy(model(inputs), inputs[:, :4].argmax(1))


def flat(model: nn.Module) -> Tensor:
    parameters = [one.full_tensor() if isinstance(one, DTensor) else one for one in model.parameters()]
    return torch.cat([parameter.detach().flatten().cpu() for parameter in parameters])


def device_of(name: str, rank: int) -> torch.device:
    """Rank 0 has the last GPU. Nobody selects it, as after a plain ``model.to(local_rank)``."""
    if name == "cpu":
        return torch.device("cpu")
    return torch.device("cuda", (-1 - rank) % gpu_count())


def by_hand(weights: list[float], ranks_per_worker: int) -> Tensor:
    """DiLoCo on the processor, for workers with these ``weights``."""
    cpu = torch.device("cpu")
    anchor, models = network(cpu), [network(cpu) for _ in weights]
    outer = torch.optim.SGD(anchor.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    for first in range(0, STEPS, PERIOD):
        for worker, model in enumerate(models):
            model.load_state_dict(anchor.state_dict())
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            for step in range(first, first + PERIOD):
                optimizer.zero_grad()
                for rank in range(worker * ranks_per_worker, (worker + 1) * ranks_per_worker):
                    (loss_of(model, step, rank, cpu) / ranks_per_worker).backward()
                optimizer.step()
        for shared, *own in zip(anchor.parameters(), *(model.parameters() for model in models), strict=True):
            progress = [weight * (shared - parameter) for weight, parameter in zip(weights, own, strict=True)]
            shared.grad = torch.stack(progress).sum(0).detach() / sum(weights)
        outer.step()
    return flat(anchor)


def train(
    place: ProcessRank, name: str, inside: str, weights: list[float], steps: int = STEPS, folder: str = ""
) -> list[float]:
    """Runs in each process. With a ``folder``, it continues from there, and saves there."""
    device, ranks_per_worker = device_of(name, place.rank), place.world // len(weights)
    model, worker = network(device), place.rank // ranks_per_worker
    if inside == "FSDP2":
        if device.type == "cuda":
            torch.cuda.set_device(device)  # FSDP needs that
        group, _ = dist.new_subgroups(ranks_per_worker, backend="gloo" if name == "cpu" else "nccl")
        for module in (model[0], model):
            fully_shard(module, mesh=DeviceMesh.from_group(group, device.type))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    os.environ["LOCAL_WORLD_SIZE"] = str(place.world)  # an earlier check may have had another number
    run = distribute(model, optimizer, DILOCO, ranks_per_worker=ranks_per_worker, weight=weights[worker])
    for step in range(run.load(folder) if folder else 0, steps):
        optimizer.zero_grad()
        loss_of(run.model, step, 0 if folder else place.rank, device).backward()
        optimizer.step()
        with run.averaged(), torch.no_grad():
            loss_of(run.model, 0, 0, device)
    if folder:
        run.save(folder)
    run.finish()
    return flat(model).tolist()


def compared(results: list[list[float]], expected: Tensor) -> Found:
    apart = max(float((torch.tensor(result) - expected).norm() / expected.norm()) for result in results)
    return Found(within("weights differ from a loop by hand by", apart, WEIGHTS))


def machines(inside: str, weights: list[float], ranks_per_worker: int) -> Callable[[str], Found]:
    def act(device: str) -> Found:
        if inside == "FSDP2" and device != "cpu":
            own_gpus()  # the ranks of a worker need different ones
        results = pool(4).call(train, device, inside, weights, nodes=len(weights) * ranks_per_worker)
        return compared(results, by_hand(weights, ranks_per_worker))

    return act


def newcomer(device: str) -> Found:
    """A third worker joins two. All have the same batches, so they equal a single one."""
    folder = tempfile.mkdtemp(dir=".")
    pool(4).call(train, device, "", [1, 1], PERIOD + 1, folder, nodes=2)
    return compared(pool(4).call(train, device, "", [1, 1, 1], STEPS, folder, nodes=3), by_hand([1], 1))


# ---- waits and times


@contextmanager
def counting_waits(device: torch.device) -> Iterator[list[warnings.WarningMessage]]:
    """Yields a list that gets an entry whenever torch waits for the GPU."""
    with warnings.catch_warnings(record=True) as waits:
        warnings.simplefilter("ignore")
        warnings.filterwarnings("always", "called a synchronizing CUDA operation")
        if device.type == "cuda":
            torch.cuda.set_sync_debug_mode("warn")
        try:
            yield waits
        finally:
            if device.type == "cuda":
                torch.cuda.set_sync_debug_mode("default")


def exchange(place: ProcessRank, name: str, strategy: str, size: int) -> tuple[int, float, float]:
    """The most waits in a step, the seconds of a step with an exchange, and the error of the weights' mean change."""
    device = device_of(name, place.rank)
    model = nn.Linear(size // 1024, 1024, bias=False, device=device)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    os.environ["LOCAL_WORLD_SIZE"] = str(place.world)
    run, inputs = distribute(model, optimizer, strategy), torch.full((1, size // 1024), place.rank + 1.0, device=device)
    counts, seconds = [], []
    for _ in range(4):
        start = time.perf_counter()
        with counting_waits(device) as waits:
            optimizer.zero_grad()
            run.backward(run.model(inputs).sum())
            optimizer.step()
        model.weight[0, 0].item()
        counts.append(len(waits))
        seconds.append(time.perf_counter() - start)
    run.finish()
    error = float((model.weight.detach() / (-2 * (place.world + 1)) - 1).abs().max())
    return max(counts[1:]), median(seconds[1:]), error


def waits_once(strategy: str) -> Callable[[str], Found]:
    def act(device: str) -> Found:
        if device == "cpu":
            raise Skipped("the processor waits for nothing")
        ((waits, _, _),) = pool(4).call(exchange, device, strategy, 2**16, nodes=1)
        return Found(within("waits in a step:", waits, 1))

    return act


def large_exchange(compression: str, bound: float | None) -> Callable[[str], Found]:
    """``bound``: of the error; None if a few steps send too little to tell."""

    def act(device: str) -> Found:
        strategy = f"diloco:period=1,outer_lr=1,outer_momentum=0,compression={compression}"
        waits, seconds, error = map(max, zip(*pool(4).call(exchange, device, strategy, LARGE, nodes=2), strict=True))
        if device != "cpu" and gpu_count() > 1 and waits > 1:  # Gloo must wait for its copies
            raise Failed(f"a step over NCCL waits {waits} times for the GPU")
        text = f"{LARGE:,} weights in {seconds:.3f} s, with {waits} waits"
        if bound is not None:
            text += f"; {within('relative error', error, bound)}"
        return Found(text, {"seconds": seconds, "waits": waits})

    return act


# ---- memory


def peak_bytes(place: ProcessRank, name: str, strategy: str, offload: bool, folder: str) -> tuple[int, int, float]:
    """The GPU's bytes after a step, and at their peak, also in a save and a load; and the sum of the weights."""
    device = device_of(name, place.rank)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(2048, 2048, bias=False) for _ in range(LAYERS))).bfloat16().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    os.environ["LOCAL_WORLD_SIZE"] = str(place.world)
    gc.collect()
    torch.cuda.reset_peak_memory_stats(device)
    with distribute(model, optimizer, strategy, offload=offload) as run:
        for step in range(STEPS):
            optimizer.zero_grad()
            run.backward(run.model(torch.full((1, 2048), place.rank + 1.0).bfloat16().to(device)).sum())
            optimizer.step()
            if step == PERIOD and folder:
                run.save(folder)
                run.load(folder)
        used = torch.cuda.memory_allocated(device), torch.cuda.max_memory_allocated(device)
    return *used, float(flat(model).double().sum())


def offloading(device: str) -> Found:
    if device == "cpu":
        raise Skipped("the processor has no other memory")
    strategy, weights = f"{DILOCO},compression=e3m0", LAYERS * 2048**2
    ((least, least_peak, _),) = pool(4).call(peak_bytes, device, "single", False, "", nodes=1)
    most, _, expected = pool(4).call(peak_bytes, device, strategy, False, "", nodes=2)[0]
    with tempfile.TemporaryDirectory(dir=".") as folder:
        used, peak, total = pool(4).call(peak_bytes, device, strategy, True, folder, nodes=2)[0]
    findings = [
        within("bytes per weight:", (most - least) / weights, 13),
        within("with offloading:", (used - least) / weights, 1),
        within("its bytes at the peak:", peak - least_peak, ROOM_FOR_CHUNKS),
        within("its weights differ by", abs(total / expected - 1), WEIGHTS),
    ]
    return Found("; ".join(findings))


def choose(place: ProcessRank, name: str) -> tuple[str, list[float]]:
    device = device_of(name, place.rank)
    model = network(device)
    optimizer = torch.optim.AdamW(model.parameters())
    os.environ["LOCAL_WORLD_SIZE"] = str(place.world)
    with distribute(model, optimizer, "auto", steps=20) as run:
        for step in range(20):
            optimizer.zero_grad()
            loss_of(run.model, step, place.rank, device).backward()
            optimizer.step()
        return str(run.strategy), flat(model).tolist()


def automatic(device: str) -> Found:
    first, second = pool(4).call(choose, device, nodes=2)
    if first != second:
        raise Failed("the workers have ended with different strategies or weights")
    return Found(f"it chose {first[0]}")


def train_llama(place: ProcessRank, name: str, shard: bool, folder: str) -> None:
    """With Trainer, as a single worker."""
    import transformers

    from manyhands.integrations.transformers import Trainer

    os.environ.update(RANK=str(place.rank), LOCAL_RANK=str(place.rank), MASTER_ADDR="127.0.0.1")
    os.environ.update(WORLD_SIZE=str(place.world), LOCAL_WORLD_SIZE=str(place.world))
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, **sizes))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (64, 8))]
    options = {"max_steps": STEPS, "save_steps": PERIOD, "optim": "sgd", "learning_rate": 0.1, "disable_tqdm": True}
    args = transformers.TrainingArguments(folder, use_cpu=name == "cpu", report_to="none", **options)
    trainer = Trainer(model, args, train_dataset=rows, strategy=DILOCO, ranks_per_worker=2, shard=shard)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    trainer.save_model()


def sharded_trainer(device: str) -> Found:
    if not (find_spec("transformers") and find_spec("accelerate")):
        raise Skipped("it needs the extra huggingface")
    if device != "cpu":
        own_gpus()
    saved = []
    with ProcessPool(2, Processes(threads=1)) as ranks:  # Accelerate's state would outlast this check
        for shard in (True, False):
            with tempfile.TemporaryDirectory(dir=".") as folder:
                ranks.call(train_llama, device, shard, os.path.abspath(folder))
                saved.append(torch.cat([one.flatten() for one in load_file(f"{folder}/model.safetensors").values()]))
    return Found(
        within("the saved weights differ from DDP's by", float(saved[0].dist(saved[1]) / saved[1].norm()), WEIGHTS)
    )


def checks() -> dict[str, Check]:
    """By name, the most important ones first."""
    bounds = {"none": WEIGHTS, "bf16": 0.01, "int8": 0.02, "e3m0": 0.02, "e3m0:reduce=slices": 0.02, "top-k:0.01": None}
    waiting = ("diloco:period=50", "gossip", "all-reduce:compression=top-k:0.01")
    simulated = ("bf16", "e3m0", "top-k:0.01", "e3m0:reduce=slices")
    return {
        "own loop: a GPU that the script has not selected": Check(machines("", [1], 1), 90),
        "own loop: two workers": Check(machines("", [1, 1], 1), 90),
        **{f"own loop: {inside} in each worker": Check(machines(inside, [1, 1], 2), 90) for inside in ("DDP", "FSDP2")},
        "own loop: unequal workers": Check(machines("DDP", [1, 3], 2), 90),
        "own loop: a worker joins": Check(newcomer, 90),
        "own loop: memory and offloading": Check(offloading, 120),
        "own loop: auto": Check(automatic, 90),
        "Trainer: FSDP2 in a worker": Check(sharded_trainer, 180),
        **{f"own loop: waits with {strategy}": Check(waits_once(strategy)) for strategy in waiting},
        **{f"exchange: {name}": Check(large_exchange(name, bound), 90) for name, bound in bounds.items()},
        **{
            f"exchange: {name} equals its simulation": Check(processes(f"{DILOCO},compression={name}", own_gpus), 90)
            for name in simulated
        },
    }
