"""The throughput of an unchanged DDP script with a real model's tensors, on emulated machines with gigabit Ethernet.

usage: python benchmarks/real_size.py FOLDER [--rows resnet50 gpt2 bert] [--ways auto DDP ...] [--hosts 8]

It needs root, transformers, an idle machine and, for GPT-2 or BERT on eight hosts, 16 GB of memory. Each layer sleeps
for as long as an RTX 3060 would compute. The device and the link are slowed by the same factor, so that coding on a few
cores stands for a GPU's; all times are divided by that factor again. This measures bytes, buckets and overlap, but
neither learning nor NCCL. A way can also be a strategy. FOLDER keeps each finished run. For another model, add a
`Row` to `ROWS`.
"""

import argparse
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

import manyhands
from manyhands.clusters.emulated_hosts.counters import own_interface, read_counters
from manyhands.clusters.emulated_hosts.hosts import here
from manyhands.clusters.processes.means import mean_check
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.scripts.distribute.auto.choosing import TRIAL_STEPS
from manyhands.scripts.distribute.watchers import slowed_passes
from manyhands.scripts.drop_in.training import DropInTraining
from real_size_device import ModelOutline, SleepingModel, SleepingOptimizer, outline_of
from worth_results import Results
from worth_ways import POWERSGD_START, end_launched, launcher_variables

HOOKS = ("DDP", "bf16", "PowerSGD")
TRIAL = "trial"
"""the way that ends when auto has said its choice"""
TIMELINE_BINS = 24


def gpt2() -> tuple[nn.Module, Tensor]:
    from transformers import GPT2Config, GPT2LMHeadModel

    model = GPT2LMHeadModel(GPT2Config())
    return model, model(torch.zeros(1, 1024, dtype=torch.int64)).logits


def resnet50() -> tuple[nn.Module, Tensor]:
    from transformers import ResNetConfig, ResNetForImageClassification

    model = ResNetForImageClassification(ResNetConfig(num_labels=1000))
    return model, model(torch.zeros(1, 3, 224, 224)).logits


def bert() -> tuple[nn.Module, Tensor]:
    from transformers import BertConfig, BertForSequenceClassification

    model = BertForSequenceClassification(BertConfig())
    return model, model(torch.zeros(1, 128, dtype=torch.int64)).logits


class Row(NamedTuple):
    """A job. Its seconds are those of an RTX 3060, by ``manyhands advise --kernels eager``."""

    make: Callable[[], tuple[nn.Module, Tensor]]
    alone: float
    """the seconds of one machine's step with the whole batch"""
    step: float
    """the same for an eighth of the batch"""
    update: float
    """the optimizer's part of both"""
    passes: int
    """over which an eighth of the batch is accumulated"""
    stretch: float
    """the factor by which the device and the link are slowed"""
    exact_stretch: float
    """the same for plain DDP and bf16, which code nothing and take long"""
    trial_stretch: float
    """the same for auto, which must see all passes, and steps that the cores do not lengthen"""
    ways: tuple[str, ...]
    """besides the `HOOKS`"""
    steps: int = 2
    """that are timed"""

    def stretch_for(self, way: str) -> float:
        if way in ("auto", TRIAL):
            return self.trial_stretch
        return self.exact_stretch if way in ("DDP", "bf16") else self.stretch


ONE_BIT, TWO_BITS = (f"all-reduce:compression=eden:{bits}" for bits in (1, 2))
ROWS = {
    "gpt2": Row(
        gpt2, 27.9, 3.5, 0.012, passes=16, stretch=50, exact_stretch=3, trial_stretch=10, ways=(TRIAL, TWO_BITS)
    ),
    "resnet50": Row(
        resnet50, 0.673, 0.085, 0.002, passes=1, stretch=50, exact_stretch=5, trial_stretch=50, ways=("auto",), steps=5
    ),
    "bert": Row(
        bert, 0.135, 0.030, 0.011, passes=1, stretch=100, exact_stretch=3, trial_stretch=200, ways=(TRIAL, ONE_BIT)
    ),
}


class Script(NamedTuple):
    """What each host runs. The seconds are stretched."""

    outline: ModelOutline
    way: str
    passes: int
    pass_seconds: float
    update_seconds: float
    steps: int
    out: Path


def wrap(model: nn.Module, way: str, out: Path) -> tuple[nn.parallel.DistributedDataParallel, int]:
    """Return the wrapper, and its untimed steps. In these, the hooks of PyTorch send nothing."""
    if way not in HOOKS:
        wrapper = manyhands.DistributedDataParallel(model, gradient_as_bucket_view=True, strategy=way, out=out)
        return wrapper, TRIAL_STEPS
    wrapper = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, init_sync=False)
    state = PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=POWERSGD_START)
    hook = {"DDP": allreduce_hook, "bf16": bf16_compress_hook, "PowerSGD": powerSGD_hook}[way]

    def average(_, bucket):  # PyTorch checks the annotations
        if state.iter < POWERSGD_START:
            state.maybe_increase_iter(bucket)
            return noop_hook(None, bucket)
        if way != "PowerSGD":
            return hook(None, bucket)
        mean = hook(state, bucket)
        mean.wait()  # its callbacks start all-reduces, which Gloo would mix up with those of the next bucket
        return mean

    wrapper.register_comm_hook(None, average)
    return wrapper, POWERSGD_START + (way == "PowerSGD")  # its first step allocates the residuals


@contextmanager
def without_early_checks() -> Iterator[None]:
    """Make the first steps like those of a long training. The first check would also keep a copy of the gradient."""
    with patch.object(slowed_passes, "FIRST_PLAIN_STEPS", ()), patch.object(mean_check, "_is_due", lambda _: False):
        yield


def train(place: ProcessRank, script: Script, cluster: manyhands.Processes) -> dict:
    """Return the times of the steps, and when this host has sent its bytes."""
    began, interface = time.perf_counter(), own_interface(cluster, cluster.hosts)
    sent, has_ended = [], threading.Event()

    def watch_link() -> None:
        while not has_ended.wait(script.pass_seconds / 100):
            sent.append((time.perf_counter(), read_counters(interface).sent))

    threading.Thread(target=watch_link, daemon=True).start()
    torch.manual_seed(place.rank)
    model = SleepingModel(script.outline, script.pass_seconds)
    optimizer, ends = SleepingOptimizer(model, script.update_seconds), []
    with launcher_variables(), without_early_checks():
        wrapper, warm_up = wrap(model, script.way, script.out)
        for _ in range(warm_up + script.steps):
            optimizer.zero_grad()
            for left in reversed(range(script.passes)):
                with wrapper.no_sync() if left else nullcontext():
                    wrapper(torch.ones((), requires_grad=True), is_last=not left).backward()
            optimizer.step()
            ends.append(time.perf_counter())
        if script.way == "auto":
            (training,) = DropInTraining.running
            assert not training.chooser.is_in_trial, "uneven steps have made the trial longer: is the machine idle?"
        chose = script.way if script.way in HOOKS else end_launched()
    has_ended.set()
    trial = ends[:TRIAL_STEPS][-1] - began
    if not script.steps:
        return {"chose": chose, "trial": trial}
    ends, (moments, counts) = ends[warm_up - 1 :], np.transpose(sent)
    counts *= here().count()[0] / read_counters(interface).sent  # the interface counts one header for several segments
    bins = np.linspace(model.pass_end - script.pass_seconds, ends[-1], TIMELINE_BINS + 1)
    return {
        "chose": chose,
        "trial": trial,
        "steps": np.diff(ends).tolist(),
        "sent": np.diff(np.interp(ends, moments, counts)).mean(),
        "rates": (np.diff(np.interp(bins, moments, counts)) / np.diff(bins)).tolist(),
        "pass_bins": int(np.searchsorted(bins, model.pass_end)),
    }


def measure(row: Row, way: str, hosts: int, stretch: float) -> dict:
    """Each host keeps an eighth of the row's batch, however many they are.

    Where a step's last pass sends everything, only that runs, and the seconds of the other passes are added.
    """
    sends_in_last_pass = way in HOOKS or way.startswith("all-reduce")
    passes = 1 if sends_in_last_pass else row.passes
    cluster = manyhands.Processes(threads=1, hosts=hosts, network=f"{1000 / stretch:.3f}Mbit/s")
    pass_seconds, outline = stretch * (row.step - row.update) / row.passes, outline_of(row.make)
    skipped = (row.passes - passes) * pass_seconds
    with TemporaryDirectory() as folder:
        script = Script(outline, way, passes, pass_seconds, stretch * row.update, row.steps, Path(folder, "run"))
        with ProcessPool(hosts, cluster) as pool:
            ranks = pool.call(
                train, script._replace(way="auto", steps=0) if way == TRIAL else script, cluster, options=cluster
            )
        run = {"chose": ranks[0]["chose"], "trial": ranks[0]["trial"] / stretch}
        if way == TRIAL:
            return run
        if way not in HOOKS:
            run["advised"] = {
                kind: (step + skipped) / stretch
                for kind, step in advised_steps(script.out, run["chose"], cluster).items()
            }
    print_timeline(ranks, 1e9 / 8 / stretch)
    steps = [(fmean(step) + skipped) / stretch for step in zip(*(rank["steps"] for rank in ranks), strict=True)]
    return run | {"steps": steps, "sent": fmean(rank["sent"] for rank in ranks)}


def advised_steps(out: Path, strategy: str, cluster: manyhands.Processes) -> dict[str, float]:
    """Return the steps that ``advise --run`` predicts for DDP and the strategy. It ignores the run's waits."""
    advice = manyhands.advise(
        run=out,
        hosts=cluster.hosts,
        network=cluster.network,
        strategy=strategy,
        out=out.with_name("advice"),
        quiet=True,
    )
    return {way["kind"]: way["step_seconds"]["value"] for way in advice.ways}


def print_timeline(ranks: list[dict], link_rate: float) -> None:
    print("What each host sends in the last pass | and until the end of the step, in tenths of the link's rate")
    for rank in ranks:
        marks = ["·123456789█"[min(round(10 * rate / link_rate), 10)] for rate in rank["rates"]]
        marks.insert(rank["pass_bins"], "|")
        print("".join(marks), f"{rank['sent'] / 1e6:.1f} MB")


def print_table(runs: list[dict]) -> None:
    print("| job | hosts | way | stretch | step (range) | a host sends | throughput | advise, and for DDP |")
    print("|---" * 8 + "|")
    for run in (run for run in runs if "steps" in run):
        row, steps, advised = ROWS[run["row"]], run["steps"], run.get("advised")
        alone = row.update + (row.alone - row.update) * run["hosts"] / 8
        way = run["way"] if run["way"] == run["chose"] else f"{run['way']}: {run['chose']}"
        step = f"{median(steps):.4g} s ({min(steps):.4g} to {max(steps):.4g})"
        figures = f"{step} | {run['sent'] / 1e6:.1f} MB | {alone / median(steps):.2f}"
        predicted = f"{advised.get('local', advised['exact']):.4g} s, {advised['exact']:.4g} s" if advised else ""
        print(f"| {run['row']} | {run['hosts']} | {way} | {run['stretch']:g} | {figures} | {predicted} |")
    for run in (run for run in runs if run["way"] in ("auto", TRIAL)):
        print(f"{run['row']}, {run['hosts']} hosts: auto chose {run['chose']} after {run['trial']:.2g} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--ways", nargs="+")
    parser.add_argument("--hosts", type=int, choices=range(2, 65), default=8, metavar="N")
    parser.add_argument("--stretch", type=float, help="replaces the rows' own factors")
    parser.add_argument("--steps", type=int, help="replaces the rows' own numbers of timed steps")
    options = parser.parse_args()
    results = Results(options.folder / "real-size.jsonl")
    wanted = [(name, way) for name in options.rows for way in options.ways or (*ROWS[name].ways, *HOOKS)]
    for name, way in wanted:
        row = ROWS[name]._replace(steps=options.steps or ROWS[name].steps)
        stretch = options.stretch or row.stretch_for(way)
        key = {"row": name, "way": way, "hosts": options.hosts, "stretch": stretch}
        if not results.where(**key):
            results.add(**key, **measure(row, way, options.hosts, stretch))
    print_table(results.rows)


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    main()
