"""Time the same rounds in manyhands, a plain loop, JAX, pfl, Flower and BlazeFL; print one JSON line per work.

usage: python benchmarks/peers.py FOLDER [--work logistic …] [--contenders manyhands jax …] [--repeats 5]

The other frameworks get their own environments in FOLDER, which must be on a disk. They are created if they are
missing, BlazeFL's with micromamba; nothing is installed anywhere else. Linux only, on a machine that does nothing else.

All contenders of a work start once, and then take turns of about the same length. The results are medians of the turns,
with minimum and maximum. ``round``: seconds per round. ``relative``: that time divided by the time of manyhands, turn
by turn. ``start``: seconds from the start of the process until it has answered for one round. ``peak_mebibytes``: of
all its processes in extra turns, without mapped files.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from math import ceil
from pathlib import Path
from statistics import median

SCRIPTS = Path(__file__).parent / "peers"
sys.path.insert(0, str(SCRIPTS))

from contender import Contender
from work import CORES, WORKS, save_data

TORCH = "torch==2.13.0"
PACKAGES = {
    "jax": ["jax==0.10.2", "optax==0.2.9"],
    "pfl": ["pfl[pytorch]==0.6.0", TORCH],
    "flower": ["flwr[simulation]==1.41.0", TORCH],
    "blazefl": ["blazefl[contrib,reproducibility]==3.0.0"],
}
FROM_CONDA = {"blazefl": ["python=3.14", "pytorch-cpu=2.10", "pip"]}
"""for frameworks that need a newer Python"""
CONTENDERS = ("manyhands", "plain", *PACKAGES)
WITH_DILOCO = ("manyhands", "plain", "jax")
SETTINGS = {
    "OMP_NUM_THREADS": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on any system, Ray then uses the loopback address
    "GLOO_SOCKET_IFNAME": "lo",
}


def environment(folder: Path, name: str) -> Path:
    """The Python of a framework's environment. Creates the environment if it is missing."""
    home = folder / name
    python, ready = home / "bin" / "python", home / "ready"
    if not ready.exists():
        print(f"creating {home}: {', '.join(PACKAGES[name])}", file=sys.stderr, flush=True)
        if name not in FROM_CONDA:
            subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
        elif shutil.which("micromamba"):
            subprocess.run(
                ["micromamba", "create", "-qy", "-p", home, "-c", "conda-forge", *FROM_CONDA[name]], check=True
            )
        else:
            raise SystemExit(f"{name} needs micromamba for {FROM_CONDA[name][0]}: install it, or use --contenders")
        subprocess.run([python, "-m", "pip", "install", "--quiet", *PACKAGES[name]], check=True)
        ready.touch()
    return python


def command(contender: str, folder: Path) -> list[str]:
    """The command that starts a contender, without the name of the work."""
    python = str(environment(folder, contender)) if contender in PACKAGES else sys.executable
    launcher = (
        ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={CORES}"] if contender == "pfl" else []
    )
    return [python, *launcher, str(SCRIPTS / f"run_{contender}.py")]


def first_estimate(contender: Contender, seconds: float) -> float:
    """Its seconds per round, from a turn of nearly this length."""
    rounds = 2
    while (taken := contender.train(rounds)) < seconds / 2:
        rounds = ceil(rounds * seconds / taken)
    return taken / rounds


def spread(values: list[float]) -> dict[str, float]:
    """Median, minimum and maximum."""
    figures = {"median": median(values), "least": min(values), "greatest": max(values)}
    return {key: round(value, 5) for key, value in figures.items()}


def compare(work: str, commands: dict[str, list[str]], repeats: int, seconds: float, folder: Path) -> dict[str, dict]:
    """The results by contender. They take turns, so that changes of the machine's speed affect all alike."""
    contenders, results, latest = {}, {}, {}
    times: dict[str, list[float]] = {name: [] for name in commands}
    with ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory(dir=folder))
        save_data(WORKS[work], Path(data))
        for name, words in commands.items():
            begun = time.perf_counter()
            contender = Contender([*words, work], SETTINGS | {"BENCHMARK_DATA": data, "FLWR_HOME": data})
            contenders[name] = stack.enter_context(closing(contender))
            contender.train(1)
            start = round(time.perf_counter() - begun, 1)
            with contender.watching_memory():
                latest[name] = first_estimate(contender, seconds)
            results[name] = {"start": start, "peak_mebibytes": round(contender.peak / 2**20)}
        for turn in range(1, repeats + 1):
            for name, contender in contenders.items():
                rounds = ceil(seconds / latest[name])
                latest[name] = contender.train(rounds) / rounds
                times[name].append(latest[name])
                line = f"  {work} {turn}/{repeats} {name}: {rounds} rounds of {latest[name]:.4g} s"
                print(line, file=sys.stderr, flush=True)
    for name, own in times.items():
        results[name]["round"] = spread(own)
        if "manyhands" in times:
            results[name]["relative"] = spread([a / b for a, b in zip(own, times["manyhands"], strict=True)])
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--work", nargs="+", choices=WORKS, default=list(WORKS))
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5, help="of a turn")
    options = parser.parse_args()
    folder = options.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    commands = {name: command(name, folder) for name in options.contenders}
    for work in options.work:
        able = {name: commands[name] for name in commands if WORKS[work].method == "fedavg" or name in WITH_DILOCO}
        results = compare(work, able, options.repeats, options.seconds, folder)
        print(json.dumps({"benchmark": f"peers/{work}", "n": options.repeats, **results}), flush=True)


if __name__ == "__main__":
    main()
