"""Time each command and its Python call on a small and a large input, beside a floor, and print a Markdown table.

    python benchmarks/commands.py                       all rows, in about five minutes
    python benchmarks/commands.py predict doctor        some commands
    python benchmarks/commands.py train --size large --repeats 5

Each time is that of a new Python in a new folder, from its start to its end, with all imports. The floor is the least
that any program would need: starting Python, importing torch, or the plain work. The programs of a row take turns.

It needs the datasets fashion-mnist, cifar10 and shakespeare, the extra ``dev``, and a machine that does nothing else.
"""

import argparse
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import median
from urllib.request import ProxyHandler, build_opener

from speed import print_head, print_row

PLAIN = shlex.quote(str(Path(__file__).with_name("commands_plain.py")))
SMALL, LARGE = "mnist-mini/lenet5", "fashion-mnist/lenet5"
SCRATCH = tempfile.TemporaryDirectory()

INPUTS = {
    "small": f"train --task {SMALL} --strategy fedavg --workers 2 --rounds 1",
    "large": f"train --task {LARGE} --strategy fedavg --workers 64 --rounds 3",
    "study": f"compare --task {SMALL} --epochs 2 --seed 0 1 2",
    "sums": "train --task addition/gpt --strategy single --epochs 1 --samples 256 --test-samples 64",
    "text": "train --task shakespeare/gpt --strategy single --epochs 1 --samples 64 --test-samples 16",
    "examples": "examples",
}
"""the commands that make the folders which rows name in braces; they are not timed"""

TORCHRUN = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
DIGITS = "{examples}/ddp_digits.py"
FLOORS = {
    "Python": "-c pass",
    "torch": "-c 'import torch'",
    "loop, small": f"{PLAIN} {SMALL} 1",
    "loop, large": f"{PLAIN} {LARGE} 1",
    "loop, 6 epochs": f"{PLAIN} {SMALL} 6",
    "evaluation, small": f"{PLAIN} {SMALL} 0",
    "evaluation, large": f"{PLAIN} {LARGE} 0",
    "torchrun, no work": f"{TORCHRUN} --no-python {shlex.quote(sys.executable)} -c pass",
    "torchrun": f"{TORCHRUN} {DIGITS}",
}
"""the arguments of Python, by name"""

LEFT_OUT = {
    "grade": "it takes as long as the submissions that it runs",
    "validate": "it needs root for its emulated hosts, and calibrates for minutes before its first run",
}


@cache
def input_folder(name: str) -> str:
    folder = str(Path(SCRATCH.name, name))
    seconds_of(f"-m manyhands {INPUTS[name]} --out {shlex.quote(folder)}")
    return Path(folder).as_posix()


def python(arguments: str) -> list[str]:
    """Return the words of a Python with these arguments. The inputs that they name are made first."""
    words = shlex.split(arguments)
    return [sys.executable, *(re.sub(r"\{(\w+)}", lambda match: input_folder(match[1]), word) for word in words)]


def seconds_of(arguments: str, folder: str | None = None) -> float:
    """Time a new Python. By default, it runs in an empty folder."""
    words = python(arguments)
    with tempfile.TemporaryDirectory() as empty:
        begun = time.perf_counter()
        done = subprocess.run(words, cwd=folder or empty, capture_output=True, text=True)
        seconds = time.perf_counter() - begun
    if done.returncode:
        sys.exit(f"python {arguments} has failed:\n{done.stdout}{done.stderr}")
    return seconds


@contextmanager
def serving(arguments: str, folder: str) -> Iterator[Iterator[str]]:
    """Run a server during the ``with`` block, and give the lines that it prints."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(python(f"-u {arguments}"), cwd=folder, text=True, **pipes) as server:
        try:
            yield server.stdout
        finally:
            server.terminate()
            server.communicate()


def until_first_page(arguments: str) -> float:
    """Time the live page until it has sent the list of its runs."""
    python(arguments)  # makes the inputs
    begun = time.perf_counter()
    with serving(arguments, SCRATCH.name) as lines:
        address = next(filter(None, (re.search(r"http://\S+", line) for line in lines)))[0]
        build_opener(ProxyHandler({})).open(address).read()
        return time.perf_counter() - begun


def as_only_site(arguments: str) -> float:
    """Time a site that trains one round. Its server is on this machine, and waits already."""
    task = re.search(r"[\w-]+/lenet5", arguments)[0]
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        seconds_of(f"-m manyhands invite north --host 127.0.0.1 --port {port}", folder)
        server = f"-m manyhands train --task {task} --strategy fedavg --rounds 1 --workers 1 --cluster sites"
        with serving(server, folder) as lines:
            next(line for line in lines if str(port) in line)
            return seconds_of(arguments, folder)


@dataclass(frozen=True)
class Row:
    size: str
    command: str
    floor: str
    call: str = ""
    """the same work in Python, where ``mh`` is manyhands"""
    measure: Callable[[str], float] = seconds_of

    @property
    def name(self) -> str:
        return self.command.split()[0]


def training(size: str, task: str) -> Row:
    call = f"mh.train(mh.Specification(task='{task}', strategy='all-reduce', workers=2, epochs=1))"
    return Row(size, f"train --task {task} --strategy all-reduce --workers 2 --epochs 1", f"loop, {size}", call)


def joining(size: str, task: str) -> Row:
    call = f"mh.join('north.invite', task=mh.load_task('{task}'))"
    return Row(size, f"join north.invite --task {task}", f"loop, {size}", call, as_only_site)


def comparing(size: str, strategies: list[str], floor: str) -> Row:
    call = (
        f"mh.compare([mh.Specification(task='{SMALL}', strategy=name, workers=8, epochs=1) for name in {strategies}])"
    )
    return Row(size, f"compare --task {SMALL} --workers 8 --epochs 1 --strategy {' '.join(strategies)}", floor, call)


def advising(size: str, model: str, hosts: int) -> Row:
    call = f"mh.advise(model='{model}', gpu='h100', hosts={hosts}, per_host=8)"
    return Row(size, f"advise --model {model} --gpu h100 --hosts {hosts} --per-host 8", "torch", call)


SIX = ["all-reduce", "parameter-server", "gossip", "local-sgd", "diloco", "zero"]
CHECK = "mh.check_strategy('gossip')"
ROWS = [
    comparing("small", SIX[:1], "loop, small"),
    comparing("large", SIX, "loop, 6 epochs"),
    advising("small", "llama-3.2-1b", 2),
    advising("large", "llama-3.1-70b", 16),
    training("small", SMALL),
    training("large", LARGE),
    Row("small", "plan --model llama-3.2-1b --gpu a100 --per-host 2", "torch"),
    Row("large", "plan --model llama-3.1-70b --gpu h100 --hosts 16 --network 400Gbit/s", "torch"),
    Row("small", "launch --hosts 1 --per-host 2 -m this", "torchrun, no work"),
    Row("large", f"launch --hosts 1 --per-host 2 {DIGITS}", "torchrun"),
    Row("small", "invite north", "Python"),
    Row("large", "invite " + " ".join(f"site{number}" for number in range(100)), "Python"),
    joining("small", SMALL),
    joining("large", LARGE),
    Row("small", "nvflare {small} --sites north south", "Python"),
    Row("large", "nvflare {large} --sites " + " ".join(f"site{number}" for number in range(64)), "Python"),
    Row("small", "report {small} --out report.html", "Python", "mh.write_report(['{small}'], 'report.html')"),
    Row("large", "report {study} --pdf --out report.pdf", "Python", "mh.write_report(['{study}'], 'report.pdf')"),
    Row("small", "ui {small} --port 0 --no-browser", "Python", measure=until_first_page),
    Row("large", "ui {study} --port 0 --no-browser", "Python", measure=until_first_page),
    Row("small", "evaluate {small}", "evaluation, small", "mh.load_model('{small}')"),
    Row("large", "evaluate {large}", "evaluation, large", "mh.load_model('{large}')"),
    Row("small", "generate {sums} --prompt 27+58=", "torch"),
    Row("large", "generate {text} --length 1000", "torch"),
    Row("small", "export {small} --to pth", "torch"),
    Row("large", "export {study} --to tensorboard", "Python"),
    Row("small", "predict", "torch"),
    Row("large", "predict --task cifar10/resnet18 --profile a100 --workers 8 64 --network 1G 25G", "torch"),
    Row("small", "retime {small} --network 100Mbit/s", "torch"),
    Row("large", "retime {large} --network 100Mbit/s", "torch"),
    Row("small", "schedule gpipe --stages 4 --micro-batches 8", "Python"),
    Row("large", "schedule gpipe 1f1b --stages 16 --micro-batches 128", "Python"),
    Row("small", "bench communication --largest 64KiB --repeats 3", "torchrun, no work"),
    Row("small", f"bench batch-size --task {SMALL} --batch-size 32 128 --repeats 3", "torch"),
    Row("large", f"bench scaling --task {SMALL} --workers 2 --parts strong --repeats 3", "loop, 6 epochs"),
    Row("large", f"bench large-batch --task {SMALL} --total-batch-size 64 256 --epochs 1 --seed 0", "loop, 6 epochs"),
    Row("small", "calibrate --task mnist-mini/logistic --batch-size 16 32", "torchrun, no work"),
    Row("small", "reproduce", "Python"),
    Row("large", "reproduce powersgd-bytes", "torch"),
    Row("small", "strategies", "Python"),
    Row("large", "strategies --check gossip", "torch", CHECK),
    Row("small", "data list", "Python"),
    Row("large", "data show cifar10", "torch", "mh.load_task('cifar10/logistic')"),
    Row("small", "examples", "Python"),
    Row("small", "doctor", "torch"),
]


@cache
def floor_seconds(name: str, turn: int) -> float:
    """Rows with the same floor share its measurement of each turn."""
    return seconds_of(FLOORS[name])


def shown(times: list[float]) -> str:
    spread = f" ({min(times):.2f}–{max(times):.2f})" if len(times) > 1 else ""
    return f"{median(times):.2f} s{spread}"


def cells_of(row: Row, repeats: int) -> list[str]:
    commands, calls, floors = [], [], []
    for turn in range(repeats):
        floors.append(floor_seconds(row.floor, turn))
        commands.append(row.measure(f"-m manyhands {row.command}"))
        if row.call:
            calls.append(row.measure(f"-c {shlex.quote(f'import manyhands as mh; {row.call}')}"))
    command = re.sub(r"site1 .* (site\d+)", r"… \1", row.command)
    gap = median(commands) - median(floors)
    call = shown(calls) if calls else ""
    return [f"`{command}`", shown(commands), call, f"{row.floor}: {median(floors):.2f} s", f"{gap:.1f} s"]


def main() -> None:
    known = list(dict.fromkeys(row.name for row in ROWS))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commands", nargs="*", default=known, help=f"any of {', '.join(known)}")
    parser.add_argument("--size", choices=("small", "large"), help="default: both")
    parser.add_argument("--repeats", type=int, default=1)
    options = parser.parse_args()
    for name in options.commands:
        if name not in known:
            parser.error(f"{name} has no row: {LEFT_OUT.get(name, 'choose from ' + ', '.join(known))}")
    if options.repeats < 1:
        parser.error("--repeats must be at least 1")

    seconds_of("-c 'import manyhands.lab'")  # the first import reads the disk
    print_head(["command", "time", "Python call", "floor", "gap"])
    for row in ROWS:
        if row.name in options.commands and options.size in (None, row.size):
            print_row(cells_of(row, options.repeats))


if __name__ == "__main__":
    with SCRATCH:
        main()
