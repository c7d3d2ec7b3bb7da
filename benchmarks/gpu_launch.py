"""The checks of `gpu.py` for an unchanged script under ``manyhands launch``. Two GPUs act as two hosts.

If there is only one, both hosts share it, and use Gloo. Each run is compared with that of PyTorch's own DDP.
"""

import json
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch

from gpu_checks import Check, Failed, Found, within
from manyhands.utils.pytorch.device import gpu_count

PYTHON = (sys.executable,)
SCRIPT = Path(__file__).with_name("gpu_script.py")
EDEN = "all-reduce:compression=eden:2"
CODED_LOSS, EXACT_WEIGHTS = 0.15, 1e-3
"""the largest relative differences from DDP"""
WAYS = {
    "DDP": (),
    "eden": ("--strategy", EDEN),
    "eden with slices": ("--strategy", f"{EDEN},reduce=slices"),
    "--balance": ("--balance",),
    "--shares 3,1": ("--shares", "3,1"),
}
"""Equal GPUs get equal shares from ``--balance``, so the last one states unequal ones."""


def checks() -> dict[str, Check]:
    return {f"launch: {name}": Check(partial(compare, options), limit=120) for name, options in WAYS.items()}


def compare(options: tuple[str, ...], device: str) -> Found:
    (first, second), (plain, _) = launch(options, device), launch((), device)
    weights, other_weights, expected = (torch.tensor(rank["weights"]) for rank in (first, second, plain))
    within("the hosts' weights differ by", float(weights.dist(other_weights) / weights.norm()), 1e-5)
    distance = float(weights.dist(expected) / expected.norm())
    if "--strategy" not in options:
        within("the weights differ from DDP's by", distance, EXACT_WEIGHTS)
    elif distance < 1e-5:
        raise Failed("the weights are DDP's, so nothing was compressed")
    within("the loss differs from DDP's by", abs(first["loss"] / plain["loss"] - 1), CODED_LOSS)
    text = f"loss {first['loss']:.3f}, {1e3 * first['seconds']:.1f} ms per step over {_backend(device)}"
    return Found(text, {"loss": first["loss"], "seconds": first["seconds"]})


@cache
def launch(options: tuple[str, ...], device: str) -> list[dict[str, Any]]:
    """Run the script on two hosts, and return what each has written. Their output becomes that of this process."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = str(unused.getsockname()[1])
    key = secrets.token_hex()
    roles = ("--hosts", "2", "--address", "127.0.0.1"), ("--join", "127.0.0.1")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as ending:
        script, hosts = [str(SCRIPT), folder, device.partition(":")[0], _backend(device)], []
        for number, role in enumerate(roles):
            command = [*PYTHON, "-m", "manyhands", "launch", *role, "--port", port, "--key", key, *options, *script]
            host = ending.enter_context(subprocess.Popen(command, env=os.environ | _variables(number, device)))
            ending.callback(host.terminate)
            hosts.append(host)
        while not any(statuses := [host.poll() for host in hosts]) and None in statuses:
            time.sleep(0.1)
        if any(statuses):
            raise Failed(f"launch has ended with status {next(filter(None, statuses))}")
        return [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(2)]


def _backend(device: str) -> str:
    return "nccl" if device != "cpu" and gpu_count() > 1 else "gloo"


def _variables(host: int, device: str) -> dict[str, str]:
    """Give a host its GPU. With a name of its own, NCCL reaches it through a socket, as it would a real one."""
    variables = {"CUDA_VISIBLE_DEVICES": "", "NCCL_HOSTID": f"host-{host}", "OMP_NUM_THREADS": "1"}
    if device != "cpu":
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")
        variables["CUDA_VISIBLE_DEVICES"] = visible[host % min(2, gpu_count())]
    return variables
