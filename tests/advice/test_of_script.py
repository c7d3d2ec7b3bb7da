"""``advise --run``: what a script records, and predictions from invented records against the formulas."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import manyhands
from manyhands import UserError, advise, distribute
from manyhands.advice.script_devices import _gpu_in
from manyhands.runs.pace import read_pace
from manyhands.scripts.distribute.watchers.step_times import deviations_of_means
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.traits import traits_of

pytestmark = pytest.mark.slow
STEP = {"steps": 100, "seconds": 1.0, "low": 1.0, "high": 1.0, "deviations": [0.0], "itemsize": 4}
STEP |= {"shapes": [[5000, 5000]] * 4, "leads": [0.0] * 4}
"""400 MB of gradients, which are ready at the end of a step of a second"""
LINK = 125e6 * 1448 / 1514
"""bytes of payload per second in TCP over Ethernet at 1 Gbit/s"""


def train(out: Path, steps: int, line: str = "") -> None:
    model = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3))
    optimizer = torch.optim.AdamW(model.parameters())
    names: dict[str, Any] = {"manyhands": manyhands, "model": model, "optimizer": optimizer}
    exec(line, names)
    run = names.get("run") or distribute(model, optimizer, out=out, batch_size=8)
    for _ in range(steps):
        optimizer.zero_grad()
        run.model(torch.ones(8, 6)).square().mean().backward()
        optimizer.step()
    run.finish()


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    train(folder := tmp_path_factory.mktemp("script") / "run", 30)
    return folder


def with_step(recorded: Path, tmp_path: Path, **changes: object) -> dict[str, Any]:
    folder = shutil.copytree(recorded, tmp_path / "run", dirs_exist_ok=True)
    (folder / "step.json").write_text(json.dumps(STEP | changes))
    return {"run": folder, "out": tmp_path / "advice"}


def test_one_process_records_its_step(recorded: Path, tmp_path: Path) -> None:
    step = json.loads((recorded / "step.json").read_text())
    assert step["shapes"] == [[5, 6], [5], [3, 5], [3]]
    assert min(step["leads"][2:]) > max(step["leads"][:2]) >= min(step["leads"]) == 0
    assert step["low"] <= step["seconds"] <= step["high"]
    assert advise(run=recorded, hosts=2, out=tmp_path).ways[0]["step_seconds"]["value"] == step["seconds"]


def test_steps_take_as_long_as_a_ring_needs_and_the_line_runs(recorded: Path, tmp_path: Path) -> None:
    advice = advise(**with_step(recorded, tmp_path), hosts=4, strategy="local-sgd:period=50", steps=36_000)
    ring = 2 * 3 / 4 * 400e6 / LINK
    seconds = [way["step_seconds"]["value"] for way in advice.ways]
    assert seconds == pytest.approx([1, 0.25 + ring, 0.25 + ring / 50], rel=0.02)
    hours = [way["training_seconds"]["value"] / 3600 for way in advice.ways]
    assert hours == pytest.approx([10, 10 * seconds[1], 10 * seconds[2]])
    assert advice.recommendation
    assert advice.recommendation["kind"] == "local"
    assert len(str(advice).splitlines()) < 20
    assert "Times are predicted from your run, for" in str(advice)
    train(tmp_path, 2, advice.recommendation["distribute"])


def test_trainer_keeps_its_total_batch_and_gets_auto(recorded: Path, tmp_path: Path) -> None:
    folder = with_step(recorded, tmp_path, shapes=[[5_000_000]], leads=[0.0])["run"].rename(tmp_path / "manyhands-run")
    record = json.loads((folder / "run.json").read_text())
    record["script"] |= {"accumulation": 4, "intervals": [42]}
    (folder / "run.json").write_text(json.dumps(record))
    advice = advise(run=tmp_path, hosts=2, network="100Mbit/s", steps=1000, out=tmp_path / "advice")
    assert parse_strategy(advice.ways[2]["strategy"]).name == "streaming-sgd"
    for words in ('strategy="auto"', "batch_size=2, gradient_accumulation_steps=2, max_steps=1000"):
        assert words in str(advice)
    assert "no_sync" not in str(advice)


def test_plain_sgd_gets_diloco_with_a_period_that_fits_the_evaluations(recorded: Path, tmp_path: Path) -> None:
    options = with_step(recorded, tmp_path, shapes=[[5_000_000]], leads=[0.0])
    record = json.loads((file := options["run"] / "run.json").read_text())
    record["specification"]["optimizer"] = {"name": "SGD", "momentum": 0}
    file.write_text(json.dumps(record))
    way = advise(**options, hosts=2, network="100Mbit/s", steps=1000, intervals=(42,)).ways[2]
    assert (way["name"], 42 % traits_of(parse_strategy(way["strategy"])).cycle(2)) == ("diloco", 0)


def test_streaming_waits_only_if_its_signs_fill_the_link(recorded: Path, tmp_path: Path) -> None:
    def seconds(strategy: str) -> Any:
        options = with_step(recorded, tmp_path, gpu="NVIDIA H100", free_memory=10**10)
        advice = advise(**options, hosts=2, network="100Mbit/s", strategy=strategy, intervals=(1,))
        return advice.ways[2]["step_seconds"]["value"]

    assert seconds("streaming-sgd:period=3") == pytest.approx(0.5, rel=0.02)
    assert seconds("streaming-sgd") == pytest.approx(100e6 * 34 / 256 / (LINK / 10), rel=0.1)


def test_auto_offloads_diloco_if_a_gpu_has_no_room_for_streaming(recorded: Path, tmp_path: Path) -> None:
    gpu = {"gpu": "NVIDIA GeForce RTX 3090", "used_memory": 24 * 2**30 - 1_200_000_000, "free_memory": 1_200_000_000}
    way = advise(**with_step(recorded, tmp_path, **gpu), hosts=2, steps=1000).ways[-1]
    assert way["name"] == "diloco"
    assert way["trainer"].endswith('"auto", offload=True)')


def test_the_update_the_means_and_the_round_trips_take_their_time(recorded: Path, tmp_path: Path) -> None:
    def seconds(intervals: tuple[int, ...] = (30,), **step: float) -> Any:
        options = with_step(recorded, tmp_path, **step)
        advice = advise(**options, hosts=2, network="100Mbit/s,20ms", strategy="diloco:period=3", intervals=intervals)
        return advice.ways[2]["step_seconds"]["value"]

    plain = seconds()
    means = sum((step % 4 == 0 or step % 10 == 0) and step % 3 != 0 for step in range(60)) / 60
    assert seconds((4, 10)) - plain == pytest.approx(means * 400e6 / (LINK / 10), rel=0.02)
    assert seconds(round_trips=21, update=0.2) - plain == pytest.approx(21 * 0.04 + 0.1, rel=0.01)


@pytest.mark.parametrize(
    ("seconds", "shares"), [((1, 3), (0.5, 0.5)), ((3, 1), (0.5, 0.5)), ((1.5, 1.5), (0.75, 0.25))]
)
def test_unlike_hosts_get_the_speedup_of_their_run(
    recorded: Path, tmp_path: Path, seconds: tuple[float, ...], shares: tuple[float, ...]
) -> None:
    hosts = [{"name": "", "ranks": 1, "seconds": seconds[host], "share": shares[host]} for host in range(2)]
    pace = {"unit": "host", "hosts": hosts, "seconds": max(seconds), "batch": 16, "hides_waits": False}
    options = with_step(recorded, tmp_path, pace=pace, seconds=seconds[0], shapes=[[1]], leads=[0.0])
    record = json.loads((file := options["run"] / "run.json").read_text())
    record["specification"] |= {"workers": 2, "batch_size": round(16 * shares[0])}
    file.write_text(json.dumps(record))
    advice, measured = advise(**options, hosts=2, strategy="all-reduce"), read_pace(options["run"])
    assert measured
    assert advice.ways[1]["speedup"]["value"] == pytest.approx(measured.speedup, rel=0.01)
    assert ("weight=0.75" in str(advice)) == (seconds[0] != seconds[1])


@pytest.mark.parametrize(
    ("used", "options", "arguments", "has_ddp"),
    [
        (10e9, {}, "", True),
        (24.5e9, {}, ", offload=True", True),
        (24.9e9, {}, ", offload=True", False),
        (11.8e9, {"gpu": "rtx3090,rtx3060"}, ", offload=True", True),
        (24.9e9, {"per_host": 2}, ", shard=True, ranks_per_worker=2", False),
    ],
)
def test_a_full_gpu_gets_what_fits(
    recorded: Path, tmp_path: Path, used: float, options: dict[str, Any], arguments: str, has_ddp: bool
) -> None:
    """The strategy keeps 800 MB, and DDP 400 MB. NCCL takes 537 MB of the 25.77 GB."""
    gpu = {"gpu": "NVIDIA GeForce RTX 3090", "used_memory": int(used), "free_memory": 24 * 2**30 - int(used)}
    ways = advise(**with_step(recorded, tmp_path, **gpu), hosts=2, strategy="diloco:period=2", **options).ways
    assert ways[-1]["trainer"].endswith(f'"diloco:period=2"{arguments})')
    assert (ways[1]["kind"] == "exact") == has_ddp


def test_gradients_travel_from_the_moment_at_which_the_script_had_them(recorded: Path, tmp_path: Path) -> None:
    advice = advise(**with_step(recorded, tmp_path, leads=[0.0, 0.2, 0.4, 0.6]), hosts=2, strategy="all-reduce")
    assert advice.ways[1]["step_seconds"]["value"] == pytest.approx(0.2 + 400e6 / LINK, rel=0.02)


@pytest.mark.parametrize("moment", [1, 50], ids=["independent steps", "long slow moments"])
def test_workers_wait_for_the_slowest(recorded: Path, tmp_path: Path, moment: int) -> None:
    """Against eight drawn series of steps, which meet after every period."""
    steps = np.random.default_rng(0).normal(1, 0.2, (8, 8000 // moment)).repeat(moment, 1)
    drawn = steps.reshape(8, -1, 16).mean(2).max(0).mean()
    step = {"deviations": deviations_of_means(steps[0].tolist()), "shapes": [[1]], "leads": [0.0]}
    local = advise(**with_step(recorded, tmp_path, **step), hosts=8, batch_size=8, strategy="local-sgd:period=16").ways[
        2
    ]
    assert local["step_seconds"]["value"] - 1 == pytest.approx(drawn - 1, rel=0.15)


def test_each_host_of_gpus_is_a_worker_if_it_has_the_memory(recorded: Path, tmp_path: Path) -> None:
    cluster: dict[str, Any] = {
        "hosts": 2,
        "per_host": 4,
        "strategy": "diloco:period=20",
        "tokens": 8e6,
        "context": 1000,
        "batch_size": 8,
    }
    gpu = {"gpu": "NVIDIA A100-SXM4-80GB", "free_memory": 10**10}
    alone, _, local = advise(**with_step(recorded, tmp_path, **gpu), **cluster).ways
    assert (alone["workers"], local["ranks_per_worker"]) == (4, 4)
    assert local["step_seconds"]["value"] == pytest.approx(1 + 400e6 / LINK / 20, rel=0.02)
    assert local["training_seconds"]["value"] == pytest.approx(1000 / 8 * local["step_seconds"]["value"])
    assert local["trainer"].endswith("ranks_per_worker=4)")
    full = advise(**with_step(recorded, tmp_path, **gpu | {"free_memory": 10**6}), hosts=2, strategy="gossip")
    assert "do not fit" in full.content["not_predicted"][0]["why"]


def test_a_step_of_a_whole_host_is_taken_as_it_was(recorded: Path, tmp_path: Path) -> None:
    options = with_step(recorded, tmp_path, leads=[0.0, 0.2, 0.4, 0.6], gpu="NVIDIA H100")
    record = json.loads((file := options["run"] / "run.json").read_text())
    record["specification"] |= {"ranks_per_worker": 4, "batch_size": 32}
    file.write_text(json.dumps(record))
    alone, exact = advise(**options, hosts=2, per_host=4, strategy="all-reduce").ways
    assert (alone["workers"], alone["batch_size"], alone["step_seconds"]["value"]) == (4, 8, 1)
    assert exact["step_seconds"]["value"] == pytest.approx(0.5 + 400e6 / LINK, rel=0.02)
    assert exact["distribute"].endswith("ranks_per_worker=4)")
    with pytest.raises(UserError, match="use --per-host 4"):
        advise(**options, hosts=2)


@pytest.mark.parametrize(
    ("changes", "options", "words"),
    [
        ({"leads": []}, {}, "step.json is damaged"),
        ({"deviations": []}, {}, "step.json is damaged"),
        ({"seconds": "1"}, {}, "step.json is damaged"),
        ({}, {"gpu": "a100"}, "ran on no CUDA GPU"),
        ({"gpu": "NVIDIA H100", "free_memory": 10**9}, {"gpu": "rtx4070"}, "the RTX 4070 has only 12.9"),
        ({}, {"tokens": 1e9}, "--tokens needs"),
        ({}, {"strategy": "fedavg"}, "cannot run in your own loop"),
        ({}, {"workers": 6, "per_host": 4}, "do not fill hosts of 4"),
        ({}, {"target": 0.9}, "--target is for --task"),
    ],
)
def test_bad_input(
    recorded: Path, tmp_path: Path, changes: dict[str, Any], options: dict[str, Any], words: str
) -> None:
    with pytest.raises(UserError, match=words):
        advise(**with_step(recorded, tmp_path, **changes), **options)
    assert not (tmp_path / "advice").exists()


def test_a_run_without_times_says_how_to_get_them(tmp_path: Path) -> None:
    train(tmp_path / "run", 2)
    with pytest.raises(UserError, match="run the script again for at least 20 steps"):
        advise(run=tmp_path / "run", out=tmp_path / "advice")


def test_the_names_of_cuda_find_their_profiles() -> None:
    names = ["NVIDIA A100-PCIE-40GB", "NVIDIA GeForce RTX 4090", "NVIDIA L40S", "NVIDIA L40", "NVIDIA H100 80GB HBM3"]
    assert list(map(_gpu_in, names)) == ["a100-40gb-pcie", "rtx4090", "l40s", None, "h100"]
    assert _gpu_in("NVIDIA GeForce RTX 4070 Ti SUPER") == "rtx4070-ti-super"
    assert _gpu_in("NVIDIA GeForce RTX 4090 Laptop GPU") is None
