"""What `distribute` adds to a model in bfloat16: memory, copies, files and traffic. All figures are per weight."""

import json
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from allocations import counting_allocations
from hosts import on_hosts, own_rank
from manyhands import RunView, distribute
from manyhands.clusters.processes.means import digests
from manyhands.scripts.distribute.steps import flat, node
from manyhands.updates import chunks, exchange

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("nothing_stays")]
WIDTH, LAYERS = 128, 16
WEIGHTS = LAYERS * WIDTH**2
DILOCO = "diloco:period=2,compression=e3m0"


def build(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).bfloat16()
    return model, torch.optim.AdamW(model.parameters())


def take_step(model, optimizer, seed=0):
    inputs = torch.randn(1, WIDTH, generator=torch.Generator().manual_seed(seed))
    optimizer.zero_grad()
    model(inputs.bfloat16()).sum().backward()
    optimizer.step()


def memory_of(strategy, frozen=0):
    """After three steps, a save and a load; and at the peak."""
    with counting_allocations() as memory:
        model, optimizer = build()
        model[:frozen].requires_grad_(False)
        if strategy in ("plain", "DDP"):
            run, wrapped = None, DistributedDataParallel(model) if strategy == "DDP" else model
        else:
            run = distribute(model, optimizer, strategy, ranks_per_worker="host")
            wrapped = run.model
        for _ in range(3):
            take_step(wrapped, optimizer, own_rank())
        now = memory.now
        if run:
            run.save(folder := f"{len(strategy)}-{frozen}")
            run.load(folder)
            run.finish()
    return torch.tensor([now, memory.peak]) / WEIGHTS


def measure_memory(ways):
    chunks.CHUNK = flat.PIECE = node.PIECE = exchange.LONGEST_PART = 2**12  # as negligible as in a large model
    digests.PIECE, exchange.PART_PER_WORKER = chunks.CHUNK, 1
    dist.init_process_group("gloo")
    return [memory_of(*way) for way in ways]


def test_a_single_worker_keeps_only_what_its_strategy_needs(tmp_path):
    ways = [["plain"], ["single"], [DILOCO], ["plain", 12], [DILOCO, 12]]
    plain, single, diloco, frozen, frozen_diloco = on_hosts(tmp_path, measure_memory, ways, disks="a")[0].result
    assert (single - plain).max() < 0.1
    assert (diloco - plain).tolist() == pytest.approx([12, 12], abs=0.7)
    assert (frozen_diloco - frozen).tolist() == pytest.approx([3, 3], abs=0.7)


@pytest.mark.parametrize("per_host", [1, 2])
def test_each_rank_keeps_its_part_once_and_needs_a_few_chunks_more(per_host, tmp_path):
    kept = {"local-sgd:period=2": 0, "local-sgd:period=2,compression=int8": 8, "diloco:period=2": 8, DILOCO: 12}
    if per_host == 2:
        kept = {strategy: kept[strategy] for strategy in ("local-sgd:period=2", DILOCO)}
    ways = [[way] for way in ("plain", "DDP", "all-reduce", *kept)]
    plain, ddp, all_reduce, *periodic = on_hosts(tmp_path, measure_memory, ways, per_host=per_host)[0].result
    assert (all_reduce - ddp).max() < 0.5
    for (strategy, size), memory in zip(kept.items(), periodic, strict=True):
        added = memory - (plain if per_host == 1 else all_reduce)
        assert added.tolist() == pytest.approx([size / per_host] * 2, abs=0.7), strategy


@pytest.mark.parametrize(
    "strategy", ["single", "all-reduce", *(f"{name}:period=50" for name in ("diloco", "streaming-diloco", "noloco"))]
)
def test_a_step_without_an_exchange_copies_nothing(strategy):
    def written(strategy):
        with counting_allocations() as memory:
            model, optimizer = build()
            run = strategy and distribute(model, optimizer, strategy)
            for _ in range(2):
                memory.written = 0
                take_step(run.model if run else model, optimizer)
        if run:
            run.finish()
        return memory.written / WEIGHTS

    assert written(strategy) == pytest.approx(written(None), abs=0.05)


# ---- checkpoints


def train_and_save(ranks_per_worker):
    """The size of this disk's files, and the weights after five steps. It saves after the third, or resumes there."""
    model, optimizer = build()
    own = nn.Embedding.from_pretrained(torch.arange(512.0).roll(own_rank())[:, None])  # the ranks have the same sum
    expected = own.weight.clone()
    with distribute(model, optimizer, DILOCO, ranks_per_worker=ranks_per_worker) as run:
        first = run.load("saved", {"own": own})
        for step in range(first, 5):
            take_step(run.model, optimizer, 10 * step + run.rank)
            if step == 2:
                run.save("saved", {"own": own})
    assert own.weight.equal(expected)
    return first, sum(file.stat().st_size for file in Path("saved").iterdir()) / WEIGHTS, model.state_dict()


@pytest.mark.parametrize(("disks", "per_host"), [("a", 4), ("ab", 1)])
def test_the_files_of_a_worker_hold_each_tensor_once(disks, per_host, tmp_path):
    """Weights 2, AdamW 4, DiLoCo 12. With two disks, each rank needs the other's file too."""
    ranks = len(disks) * per_host
    whole, resumed = (on_hosts(tmp_path, train_and_save, ranks, disks=disks, per_host=per_host) for _ in range(2))
    assert 18 < whole[0].result[1] * len(disks) < 19
    for rank in resumed:
        assert rank.result[0] == 3
        torch.testing.assert_close(rank.result[2], whole[0].result[2], atol=0, rtol=0)


# ---- traffic


def evaluate_and_save(period):
    """After steps 3, 6 and 9 of 10, it asks for the mean three times, and spoils the second."""
    model, optimizer = build(seed=own_rank())
    model.register_buffer("constant", torch.ones(WEIGHTS // 4))
    with distribute(model, optimizer, f"diloco:period={period},compression=bf16", out="run") as run:
        for step in range(run.load("saved") + 1, 11):
            take_step(run.model, optimizer, 10 * step + run.rank)
            if step % 3:
                continue
            own = model[0].weight.clone()
            dist.all_reduce(total := own.detach().float())
            for number in range(3):
                with run.averaged():
                    assert model[0].weight.equal((total / 2).bfloat16())
                    if (step, number, run.rank) == (9, 1, 1):
                        model[0].weight.data.zero_()
                assert model[0].weight.equal(own)
            run.save("saved")


def traffic(folder):
    """Of both workers together, by purpose."""
    nodes = json.loads((folder / "ledger.json").read_text())["nodes"]
    assert all(entry["seconds"] > 0 for entry in nodes[0]["overheads"].values())
    sizes = {name: sum(node["overheads"][name]["bytes"] for node in nodes) for name in nodes[0]["overheads"]}
    total = sum(node["bytes_sent"] for node in nodes)
    assert total == RunView.read(folder).history[-1]["bytes"] == sum(node["bytes_received"] for node in nodes)
    return {name: size / WEIGHTS for name, size in sizes.items()} | {
        "exchanges": (total - sum(sizes.values())) / WEIGHTS
    }


def test_a_mean_between_exchanges_travels_once_is_counted_and_gets_one_warning(tmp_path):
    first, _ = on_hosts(tmp_path, evaluate_and_save, 4)
    assert first.status == 0, first.printed
    assert traffic(tmp_path / "a/run") == {"start": 2, "means": 4 * 8, "checkpoints": 0, "end": 8, "exchanges": 2 * 6}
    assert first.printed.count("use period=3, or evaluate and save after multiples of 4 steps") == 1


def test_with_the_advised_period_means_are_free_and_a_new_host_pays_for_its_file(tmp_path):
    first, _ = on_hosts(tmp_path, evaluate_and_save, 3)
    assert "between two exchanges" not in first.printed
    before = traffic(tmp_path / "a/run")
    assert before == {"start": 2, "means": 0, "checkpoints": 0, "end": 8, "exchanges": 3 * 6}
    shutil.rmtree(tmp_path / "b")
    on_hosts(tmp_path, evaluate_and_save, 3)
    (copy,) = (tmp_path / "b/saved").iterdir()
    assert traffic(tmp_path / "a/run") == before | {"start": 4, "checkpoints": copy.stat().st_size / WEIGHTS}
