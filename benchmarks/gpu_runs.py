"""Compares `manyhands plan` with published runs on GPUs, and fits the constants of the simulation's `gpus.py`.

The runs are not part of this project; ``published_runs.md`` says where they are from. FOLDER has
``llm-foundry-a100.csv`` and ``nanotron-h100.csv``. A checksum of its model and layout puts each run into one of two
halves. The fit sees only the first, and the errors are those of the second.

Usage: python benchmarks/gpu_runs.py FOLDER [--fit]
"""

import csv
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from zlib import crc32

import numpy as np
from scipy.optimize import least_squares
from scipy.stats import kendalltau

from manyhands.advice.plan.job import TrainingJob
from manyhands.advice.plan.layout import ParallelLayout
from manyhands.advice.plan.machines import Machines
from manyhands.advice.plan.memory import needs_of
from manyhands.advice.plan.model import PlannedModel
from manyhands.advice.plan.search import TIGHT
from manyhands.advice.plan.step import StepModel
from manyhands.advice.plan.transformer import SHAPES, Transformer, gpt, llama
from manyhands.clusters.simulated.hardware.gpus import GPUS, USABLE, Efficiency
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.options.networks import parse_network

MPT = {
    "125m": (12, 768, 12),
    "350m": (24, 1024, 16),
    "760m": (24, 1536, 12),
    "1b": (24, 2048, 16),
    "3b": (32, 2560, 20),
    "7b": (32, 4096, 32),
    "13b": (40, 5120, 40),
    "30b": (48, 7168, 56),
    "70b": (80, 8192, 64),
}
"""layers, width and heads"""
LLAMAS = {
    "1.34G": replace(llama(16, 2048, 32, 32, 8192, 131_072), tied=True),
    "8.86G": llama(32, 4096, 32, 32, 14_336, 131_072),
}
PRIOR = 0.05
"""a constant that differs from its first guess by a factor of e costs as much as a run that is wrong by 5 %"""
GUESS = Efficiency(
    products=0.8, attention=0.3, memory=0.8, call_seconds=3e-4, copy_rate=600e9, network_rate=300e9, hop_seconds=3e-5
)


@dataclass(frozen=True, kw_only=True)
class Run:
    """A published run on hosts with eight GPUs."""

    name: str
    shape: Transformer
    context: int
    gpu: str
    network: str
    layout: ParallelLayout
    batch: int
    seconds: float | None
    """None if it ran out of memory"""

    @property
    def gpus(self) -> int:
        return self.layout.data * self.layout.tensor * self.layout.pipeline

    @property
    def job(self) -> tuple[str, int, str, int, int]:
        """What its layout was chosen for."""
        return self.name, self.context, self.gpu, self.gpus, self.batch

    @property
    def division(self) -> str:
        """The same for runs that differ only in their micro-batches."""
        layout = self.layout
        return f"{self.name} {self.context} {self.gpu} {layout.data} {layout.tensor} {layout.pipeline} {layout.zero}"

    @property
    def held_out(self) -> bool:
        return bool(crc32(self.division.encode()) & 1)

    def predicted(self, efficiency: Efficiency | None = None) -> float:
        return StepModel(self._job(efficiency), self.layout).time().seconds

    def _job(self, efficiency: Efficiency | None = None) -> TrainingJob:
        machines = _machines(self.gpu, efficiency or GPUS[self.gpu].efficiency, self.gpus, self.network)
        return _job(self.shape, self.context, machines, self.batch)

    @property
    def error(self) -> float:
        assert self.seconds
        return self.predicted() / self.seconds - 1

    @property
    def fullness(self) -> float:
        """The predicted share of the memory for tensors."""
        return needs_of(self._job(), self.layout) / (USABLE * GPUS[self.gpu].memory)

    @property
    def fits(self) -> bool:
        """By the prediction."""
        return self.fullness <= 1

    def __str__(self) -> str:
        return f"{self.name}, context {self.context}, {self.gpus} × {self.gpu}, {self.layout}"


@cache
def _model(shape: Transformer, context: int) -> PlannedModel:
    return shape.model("", context)


@cache
def _job(shape: Transformer, context: int, machines: Machines, batch: int) -> TrainingJob:
    return TrainingJob(_model(shape, context), machines, batch)


@cache
def _machines(name: str, efficiency: Efficiency, gpus: int, network: str) -> Machines:
    gpu = replace(GPUS[name], efficiency=efficiency)
    return Machines(
        profile=_profile(name, efficiency),
        memory=gpu.memory,
        size=gpus,
        per_host=8,
        inside=gpu.link,
        network=parse_network(network),
    )


@cache
def _profile(name: str, efficiency: Efficiency) -> DeviceProfile:
    return DeviceProfile.of_gpu(name, replace(GPUS[name], efficiency=efficiency))


# ---- the runs


def foundry_runs(folder: Path) -> list[Run]:
    return [
        Run(
            name=f"MPT {row['model']}",
            shape=gpt(*MPT[row["model"]], vocabulary=50_368, positions=int(row["context"])),
            context=int(row["context"]),
            gpu={"a100_80gb": "a100", "a100_40gb": "a100-40gb"}[row["gpu"]],
            network="1600Gbit/s",
            layout=ParallelLayout(
                data=int(row["gpus"]),
                zero=3,
                micro_batch=int(row["micro_batch"]),
                recompute="full" if row["recompute"] == "True" else "none",
            ),
            batch=int(row["batch"]),
            seconds=int(row["batch"]) * int(row["context"]) / float(row["tokens_per_second"]),
        )
        for row in _rows(folder / "llm-foundry-a100.csv")
    ]


def nanotron_runs(folder: Path) -> list[Run]:
    runs = []
    for row in _rows(folder / "nanotron-h100.csv"):
        data, tensor, pipeline, micro_batch = (int(row[key]) for key in ("dp", "tp", "pp", "mbs"))
        batch = data * micro_batch * int(float(row["batch_accum"]))
        tokens_per_second = float(row["tok/s/gpu"] or 0) * data * tensor * pipeline
        layout = ParallelLayout(
            data=data,
            tensor=tensor,
            pipeline=pipeline,
            zero=1 if row["zero_stage"] == "1" else 0,
            micro_batch=micro_batch,
            outer="pipeline",
        )
        run = Run(
            name=f"Llama {row['model']}",
            shape=LLAMAS[row["model"]],
            context=4096,
            gpu="h100",
            network="3200Gbit/s",
            layout=layout,
            batch=batch,
            seconds=batch * 4096 / tokens_per_second if row["status"] == "Success" else None,
        )
        runs.append(run)
    return runs


def _rows(file: Path) -> list[dict[str, str]]:
    with file.open(newline="", encoding="utf-8") as lines:
        return list(csv.DictReader(lines))


def other_runs() -> dict[str, list[Run]]:
    """Runs that no fit has seen, by their source.

    Selective recomputation counts as none. torchtitan's 8B model on H100s had micro-batches of 2, in 96 GB.
    """

    def megatron(name: str, shape: Transformer, layout: ParallelLayout, batch: int, seconds: float) -> Run:
        run = {"context": 2048, "gpu": "a100", "network": "1600Gbit/s", "batch": batch, "seconds": seconds}
        return Run(name=name, shape=shape, layout=replace(layout, outer="pipeline"), **run)

    def titan(name: str, gpu: str, layout: ParallelLayout, tokens_per_second: float, context: int = 8192) -> Run:
        batch = layout.data * layout.micro_batch
        seconds = batch * context / tokens_per_second / (layout.data * layout.tensor)
        network = "3200Gbit/s" if gpu == "h100" else "1600Gbit/s"
        run = {"context": context, "gpu": gpu, "network": network, "batch": batch, "seconds": seconds}
        return Run(name=name, shape=SHAPES[name], layout=layout, **run)

    def shape(layers: int, width: int, heads: int) -> Transformer:
        return gpt(layers, width, heads, vocabulary=51_200, positions=2048)

    full, large = ParallelLayout(recompute="full"), shape(96, 12_288, 96)
    return {
        "Narayanan et al. 2021": [
            megatron("GPT 1.7B", shape(24, 2304, 24), replace(full, data=32, micro_batch=16), 512, 3.53),
            megatron("GPT 3.6B", shape(30, 3072, 32), replace(full, data=32, tensor=2, micro_batch=16), 512, 3.70),
            megatron("GPT 7.5B", shape(36, 4096, 32), replace(full, data=32, tensor=4, micro_batch=16), 512, 3.70),
            megatron("GPT 18B", shape(40, 6144, 48), replace(full, data=32, tensor=8, micro_batch=8), 1024, 9.40),
            megatron(
                "GPT 39B", shape(48, 8192, 64), replace(full, data=32, tensor=8, pipeline=2, micro_batch=4), 1536, 14.45
            ),
            megatron("GPT 175B", large, replace(full, data=4, tensor=8, pipeline=12), 1536, 76.8),
            megatron("GPT 175B", large, replace(full, data=16, tensor=8, pipeline=12), 1536, 20.8),
            megatron("GPT 175B", large, replace(full, data=384, zero=3, micro_batch=4), 1536, 81.6),
            megatron("GPT 175B", large, replace(full, data=1536, zero=3), 1536, 66.8),
        ],
        "Korthikanti et al. 2022": [
            megatron("GPT 175B", large, ParallelLayout(tensor=8, pipeline=8, chunks=3), 64, 13.75),
        ],
        "torchtitan": [
            titan("llama-3.1-8b", "a100", ParallelLayout(data=64, zero=3), 2973),
            titan("llama-3.1-70b", "a100", replace(full, data=64, zero=3), 331),
            titan("llama-3.1-8b", "h100", ParallelLayout(data=8, zero=3), 6667),
            titan("llama-3.1-405b", "h100", replace(full, data=16, tensor=8, zero=3, micro_batch=2), 109),
        ],
    }


# ---- the fit


def fit(runs: Sequence[Run], start: Efficiency, names: Sequence[str]) -> Efficiency:
    """The named constants that give the least errors in the logarithm of the time; outliers count little."""

    def constants(logarithms: Iterable[float]) -> Efficiency:
        return replace(
            start, **{name: getattr(start, name) * np.exp(x) for name, x in zip(names, logarithms, strict=True)}
        )

    def residuals(logarithms: np.ndarray) -> np.ndarray:
        efficiency = constants(logarithms)
        return np.array([*(np.log(run.predicted(efficiency) / run.seconds) for run in runs), *(PRIOR * logarithms)])

    shares = ("products", "attention", "memory")  # these cannot be more than everything
    most = [-np.log(getattr(start, name)) if name in shares else np.inf for name in names]
    found = least_squares(
        residuals, np.zeros(len(names)), bounds=(-np.inf, most), loss="cauchy", f_scale=0.04, diff_step=1e-3, ftol=2e-3
    )
    return constants(found.x)


def print_fits(foundry: Sequence[Run], nanotron: Sequence[Run]) -> None:
    """llm-foundry's runs say little about communication, and nanotron's have only one context.

    So the H100's rate for attention is not fitted. It is chosen between that of llm-foundry's kernel and newer ones.
    """
    foundry, nanotron = ([run for run in runs if run.seconds and not run.held_out] for runs in (foundry, nanotron))
    ampere = fit(foundry, GUESS, ["products", "attention", "memory", "network_rate", "hop_seconds"])
    start = replace(GUESS, attention=GPUS["h100"].efficiency.attention)
    hopper = fit(nanotron, start, ["products", "memory", "call_seconds", "copy_rate", "network_rate", "hop_seconds"])
    ampere = replace(ampere, call_seconds=hopper.call_seconds, copy_rate=hopper.copy_rate)
    for name, efficiency in {"AMPERE": ampere, "HOPPER": hopper}.items():
        print(name, ", ".join(f"{key}={value:.3g}" for key, value in asdict(efficiency).items()))


# ---- the errors


def grouped(runs: Iterable[Run], key: Callable[[Run], object]) -> list[list[Run]]:
    groups = defaultdict(list)
    for run in runs:
        groups[key(run)].append(run)
    return list(groups.values())


def fastest(runs: Iterable[Run]) -> Run:
    return min(runs, key=lambda run: run.seconds or np.inf)


def layouts_of(runs: Iterable[Run]) -> list[Run]:
    """Each layout with the micro-batches that were fastest."""
    return [
        fastest(group) for group in grouped([run for run in runs if run.seconds], lambda run: (run.division, run.batch))
    ]


def errors(runs: Sequence[Run]) -> Mapping[str, float]:
    signed = np.array([run.error for run in runs])
    sizes, factors = np.abs(signed), np.exp(np.abs(np.log1p(signed)))
    return {
        "runs": len(runs),
        "bias": float(np.median(signed)),
        "median": float(np.median(sizes)),
        "mean": float(sizes.mean()),
        "factor": float(np.quantile(factors, 0.8)),
    }


def tau_of(runs: Sequence[Run]) -> float:
    """Kendall's τ between the predicted and the measured times."""
    return float(kendalltau([run.predicted() for run in runs], [run.seconds for run in runs]).statistic)


def rankings(runs: Sequence[Run]) -> dict[str, tuple[float, float]]:
    """For each job with five runs or more: τ, and how much slower than the best one the advised run was."""
    found = {}
    for group in grouped(sorted(runs, key=lambda run: run.job), lambda run: run.job):
        if len(group) >= 5:
            advised = min(group, key=lambda run: (not run.fits, run.fullness > TIGHT, run.predicted()))
            job = f"{advised.name} on {advised.gpus} GPUs, {len(group)} layouts"
            found[job] = tau_of(group), advised.seconds / fastest(group).seconds - 1
    return found


def print_errors(title: str, runs: Sequence[Run]) -> None:
    found = errors(runs)
    shares = ", ".join(f"{key} {found[key]:.1%}" for key in ("bias", "median", "mean"))
    print(f"{title}: {len(runs)} runs, {shares}; four of five within a factor of {found['factor']:.2f}")
    ordered = sorted(runs, key=lambda run: run.error)
    for run in (ordered[0], ordered[-1]):
        print(f"    {run.error:+.0%}  {run}")


def print_tables(foundry: Sequence[Run], nanotron: Sequence[Run]) -> None:
    every_layout = layouts_of(nanotron)  # advice needs all candidates
    by_fullness = {
        (least, most): [run for run in nanotron if least < run.fullness <= most]
        for least, most in pairwise((0, 0.6, TIGHT, 1))
    }
    foundry, nanotron = ([run for run in runs if run.held_out] for runs in (foundry, nanotron))
    print_errors("llm-foundry", foundry)
    print_errors("llm-foundry, context 16,384 or more", [run for run in foundry if run.context >= 16_384])
    print_errors("nanotron, layouts", layouts_of(nanotron))
    print_errors("nanotron, all runs", [run for run in nanotron if run.seconds])
    for title, runs in {"layouts": layouts_of(nanotron), "all runs": [run for run in nanotron if run.seconds]}.items():
        print(f"nanotron, {title}: τ {tau_of(runs):.2f}")
    print("nanotron, the layouts of both halves by job: τ, and how much slower the advice is than the best")
    for job, (tau, loss) in rankings(every_layout).items():
        print(f"    {tau:5.2f} {loss:+5.0%}  {job}")
    for title, ran in {"ran": True, "ran out of memory": False}.items():
        runs = [run for run in (*foundry, *nanotron) if bool(run.seconds) == ran]
        print(f"{title}: {len(runs)} runs, of which {sum(run.fits for run in runs)} are predicted to fit")
    for (least, most), runs in by_fullness.items():
        failed = sum(not run.seconds for run in runs)
        print(f"nanotron, both halves, {least:.0%} to {most:.0%} full: {len(runs)} runs, {failed} out of memory")
    for source, runs in other_runs().items():
        print(source)
        for run in runs:
            print(f"    {run.error:+.0%}  {run}{'' if run.fits else ', does not fit'}")


if __name__ == "__main__":
    if not 2 <= len(sys.argv) <= 3 or sys.argv[2:] not in ([], ["--fit"]):
        sys.exit(__doc__)
    data = Path(sys.argv[1])
    (print_fits if "--fit" in sys.argv else print_tables)(foundry_runs(data), nanotron_runs(data))
