"""``manyhands doctor``: what this machine has, which precision is faster on it, and what is missing."""

import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

from manyhands.cli.parser.flags import AsJson, DataDir, parse
from manyhands.utils.machine.packages import DISTRIBUTION
from manyhands.utils.terminal.terminal import wrapped

DESCRIPTION = """Show what this machine has and what is missing: hardware, versions, backends and datasets.

This also measures what --device auto and --precision auto would choose, which takes a few seconds. With a GPU, it
checks the compression there, which takes about a minute."""

MODELS = ("mnist-mini/lenet5", "cifar10/resnet18")
BATCH = 32
SECTIONS = ("hardware", "versions", "backends", "simulations", "processes", "precision", "kernels", "checks", "data")
TITLES = {"simulations": "device of simulations", "processes": "device of processes", "checks": "self-checks"}
"""of the sections whose names do not say enough"""


@dataclass(frozen=True, kw_only=True)
class Doctor:
    """The options of ``manyhands doctor``."""

    examples = ("manyhands doctor --quiet",)

    data_dir: DataDir = None
    json: AsJson = False
    quiet: bool = False
    """print only errors and what is missing"""


def run(argv: Sequence[str]) -> int:
    options = parse(Doctor, argv, "manyhands doctor", DESCRIPTION)
    findings = examine(options.data_dir)
    if options.json:
        print(json.dumps(findings))
        return 0
    if options.quiet:
        for line in findings["missing"]:
            print(line)
        return 0
    for title in SECTIONS:
        print(TITLES.get(title, title))
        for name, value in findings[title].items():
            print(wrapped(f"{name:<18} {_text(value)}", "  ", " " * 21))
    print("missing" if findings["missing"] else "nothing is missing")
    for line in findings["missing"]:
        has_path = "--data-dir" in line  # a line break would spoil the command
        print(f"  {line}" if has_path else wrapped(line, "  ", "    "))
    return 0


def examine(data_dir: Path | None) -> dict[str, Any]:
    """All findings; each line of ``missing`` names one thing and says what to do."""
    import torch

    from manyhands.plugins.zoo.datasets.registry import inventory
    from manyhands.runs.environment import backends, hardware, versions
    from manyhands.trainer.choices.precision_choice import has_bf16
    from manyhands.utils.machine.machine_memory import keep_freed_memory

    keep_freed_memory()  # as a run does
    faults: list[str] = []
    checks = _self_checks(faults.append)  # first, because its processes need room on the GPUs
    findings: dict[str, Any] = {
        "hardware": hardware() | {"bfloat16": has_bf16(torch.device("cpu"))},
        "versions": versions() | _packages(),
        "backends": backends() | {"kernels": _has_kernels()},
        **_choices(),
        "checks": checks,
        "data": {here.card.name: not here.missing for here in inventory(data_dir)},
    }
    return findings | {"missing": [*dict.fromkeys(faults), *_missing(findings, data_dir)]}


def _self_checks(say: Callable[[str], None]) -> dict[str, str]:
    """Run the checks that need only this machine, and return their results. ``say`` gets the line of each fault."""
    import torch

    from manyhands.kernels.gpu import exchange, trials
    from manyhands.utils.machine.plain import IS_PLAIN, wants_plain
    from manyhands.utils.pytorch.device import gpu_names

    results = {"tuned paths": f"off, because {IS_PLAIN}" if wants_plain() else "on"}
    names = gpu_names()
    devices = [torch.device("cuda", names.index(name)) for name in dict.fromkeys(names)]
    if torch.backends.mps.is_available():
        devices.append(torch.device("mps", 0))
    for device in devices:
        coders = {str(code): exchange.examine(device, code, say) for code in trials.CODES}
        results[f"coding on {device}"] = ", ".join(f"{code} by {coder}" for code, coder in coders.items())
    return results


def _has_kernels() -> bool | None:
    """Whether the kernels for small models are compiled; None if they do not suit this processor."""
    from manyhands.kernels.native import library_file
    from manyhands.learner.fallback import Unsupported

    try:
        return library_file().exists()
    except Unsupported:
        return None


def _packages() -> dict[str, str | None]:
    """The version of each package that manyhands needs; None where it is not installed.

    Nothing if manyhands runs from its source code alone, which does not say what it needs.
    """
    found: dict[str, str | None] = {}
    requirements = next((distribution.requires for distribution in metadata.distributions(name=DISTRIBUTION)), None)
    for requirement in requirements or ():
        name = re.split(r"[^\w-]", requirement)[0]
        if "extra ==" not in requirement:
            found[name] = _version(name)
    return found


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def _choices() -> dict[str, dict[str, dict[str, str]]]:
    """What ``auto`` chooses for each model: devices of simulations and processes, the precision and the kernels."""
    from manyhands.studies.progress import counting

    chosen: dict[str, dict[str, dict[str, str]]] = {
        part: {} for part in ("simulations", "processes", "precision", "kernels")
    }
    with counting(len(MODELS), "measuring", "models") as begin:
        for model in MODELS:
            begin(model)
            for kind, choice in _choose(model).items():
                chosen[kind][model] = {"chosen": choice["chosen"], "why": choice["why"].removeprefix("auto: ")}
    return chosen


def _choose(model: str) -> dict[str, dict[str, Any]]:
    """The choices for one model, measured on noise; processes are as many as by default."""
    import torch

    from manyhands.learner.inspection.profiling import profile_task
    from manyhands.plugins.zoo.datasets.catalogue import CARDS
    from manyhands.plugins.zoo.models import build
    from manyhands.tasks.task import Samples, Task
    from manyhands.trainer.choices.hardware import choose_device, choose_hardware, choose_precision
    from manyhands.trainer.experiment import Experiment
    from manyhands.trainer.options.cluster import Processes
    from manyhands.trainer.options.specification import Specification
    from manyhands.utils.machine.cores import available_cores, physical_cores

    dataset, _, name = model.partition("/")
    card = CARDS[dataset]
    generator = torch.Generator().manual_seed(0)  # on rare batches, rounding alone fails the check of the kernels
    images = torch.randn(BATCH, *card.input_shape, generator=generator, dtype=torch.float32, device="cpu")
    noise = Samples(images, torch.arange(BATCH, device="cpu") % len(card.classes))
    make = partial(build, name, card.input_shape, len(card.classes))
    task = profile_task(Task(name=model, model=make, train=noise, test=noise, classes=card.classes))
    specification = Specification(task=model, batch_size=BATCH)
    experiment = Experiment(specification, task)

    cores, threads, nodes = available_cores(), torch.get_num_threads(), Processes.default_workers
    torch.set_num_threads(max(1, physical_cores() // nodes))
    device, why = choose_device(experiment, at_once=1, nodes=nodes, threads=torch.get_num_threads())
    torch.set_num_threads(threads)
    simulations = choose_hardware(experiment, at_once=cores, threads=1)
    automatic = Experiment(replace(specification, precision="auto"), task)
    return {
        "simulations": simulations.to_json()["device"],
        "processes": {"chosen": device.type, "why": why},
        "precision": choose_precision(automatic, simulations.device).to_json(),
        "kernels": simulations.kernels.to_json(),
    }


def _missing(findings: dict[str, Any], data_dir: Path | None = None) -> Iterator[str]:
    from manyhands.kernels.missing import remedy
    from manyhands.plugins.zoo.datasets.fetch import fetch_command
    from manyhands.utils.pytorch.device import advice_for_unused_gpu

    for name, version in findings["versions"].items():
        if version is None:
            yield f"the package {name}: pip install {name}"
    for name, here in findings["data"].items():
        if not here:
            yield f"{name}: run {fetch_command(name, data_dir)}"
    if not findings["backends"]["gloo"]:
        yield "gloo, for --cluster processes: install a torch that is built with it"
    if findings["backends"]["cuda"] and not findings["backends"]["nccl"]:
        yield "nccl, for --cluster processes on several GPUs: install a torch that is built with it"
    if not findings["backends"]["cuda"] and (advice := advice_for_unused_gpu()):
        yield f"cuda, because {advice}"
    if findings["backends"]["kernels"] is False:
        yield f"the kernels that train faster on the CPU: {remedy()}"
    if not os.access(Path.cwd(), os.W_OK):
        yield f"permission to write to {Path.cwd()}, where new runs go: use --out with another folder"


def _text(value: Any) -> str:
    match value:
        case None:
            return "none"
        case bool():
            return "yes" if value else "no"
        case {"chosen": chosen, "why": why}:
            return f"auto is {chosen}: {why}"
    return str(value)
