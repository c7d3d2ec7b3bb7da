"""The speed of a GPU and of the processor, and whether ``--device auto`` takes the faster one; used by `gpu.py`."""

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any, Literal

import torch

from gpu_checks import WEIGHTS, Check, Failed, Found, Skipped
from manyhands import lab
from manyhands.optim.optimizers import SGD
from manyhands.optim.schedule import OneCycle
from manyhands.plugins.zoo.models import build
from manyhands.runs.folder import RunFolder
from manyhands.strategies import Single, parse_strategy
from manyhands.studies.bench.timed_steps import RepeatedAction, TimedSteps
from manyhands.tasks.task import Samples, Task
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError

AUTO = 1.3
"""how many times slower than the other device the choice of ``auto`` may be, as measurements vary"""
REPEATS = 5
FREE = ", autotuned"
"""marks a device with --gpu-algorithms autotuned"""
CALLS = ", not recorded"
"""marks a device that gets its work in single calls, and not as a recorded step"""
EPOCHS = 36
"""in which ResNet-18 should learn to classify 94 % of CIFAR-10 correctly"""
ENOUGH = 15.0
"""seconds after which slow steps are not repeated any more"""


def rates(specification: Specification, task: Task, device: str) -> dict[str, list[float]]:
    """Training steps per second on the processor and the device, and there also in other ways."""
    found = {}
    for name in ["cpu"] + [device, f"{device}{FREE}", f"{device}{CALLS}"] * (device != "cpu"):
        kernels: Literal["auto", "torch"] = "torch" if name.endswith(CALLS) else "auto"
        experiment = lab.prepare(replace(specification, device=name.partition(",")[0], kernels=kernels), task)
        hardware = choose_hardware(experiment, threads=1)
        steps = TimedSteps.alone(Runtime(experiment, hardware))
        values: list[float] = []
        with replace(hardware, algorithms="autotuned" if name.endswith(FREE) else "repeatable").in_use():
            begin = time.perf_counter()
            step = RepeatedAction(steps.take, 0.4, steps.learner.device, is_collective=False)
            while len(values) < REPEATS and (len(values) < 2 or time.perf_counter() - begin < ENOUGH):
                values.append(1 / step.repeat())
        found[name] = values
    return found


def speed(
    model: str, shape: tuple[int, ...], batch: int, name: Literal["fp32", "tf32", "bf16"]
) -> Callable[[str], Found]:
    """Training steps per second, and whether auto takes the faster device."""

    def act(device: str) -> Found:
        samples = Samples(torch.randn(256, *shape), torch.arange(256) % 10)
        task = Task(model=partial(build, model, shape, 10), train=samples, test=samples, name=f"random/{model}")
        specification = Specification(strategy=Single(), batch_size=batch, precision=name)
        found = rates(specification, task, device)
        experiment = lab.prepare(specification, task)
        hardware = choose_hardware(experiment, threads=1)
        figures = {"what": f"{model}, batch {batch}, {name}", "unit": "steps/s", "rates": found}
        return judged(figures, hardware.device.type, hardware.why)

    return act


def rounds(model: str) -> Callable[[str], Found]:
    """Rounds of federated averaging per second, with 50 small clients in simulation."""

    def act(device: str) -> Found:
        found, chosen = {}, {}
        for name in dict.fromkeys(["cpu", device, "auto"]):
            times: list[float] = []
            specification = Specification(
                task=f"mnist-mini/{model}",
                strategy=parse_strategy("fedavg"),
                workers=50,
                rounds=1 + REPEATS,
                device=name,
            )
            run = lab.train(specification, observer=partial(note_time, times))
            found[name] = [1 / (end - start) for start, end in pairwise(times[1:])]
            chosen = RunFolder(run).read_run()["device"]
        del found["auto"]
        figures = {"what": f"FedAvg, 50 clients with {model}", "unit": "rounds/s", "rates": found}
        return judged(figures, chosen["chosen"], chosen["why"])

    return act


def together(model: str, shape: tuple[int, ...]) -> Callable[[str], Found]:
    """Rounds of federated averaging per second with many small clients, one after another and all at once."""

    def act(device: str) -> Found:
        samples = Samples(torch.randn(50 * 50, *shape), torch.arange(50 * 50) % 10)
        task = Task(model=partial(build, model, shape, 10), train=samples, test=samples.first(10), name=model)
        found, weights = {}, []
        for way in ("threads", "cohorts") if device != "cpu" else ("threads",):
            times: list[float] = []
            specification = Specification(
                strategy=parse_strategy("fedavg"),
                workers=50,
                batch_size=10,
                rounds=2 + REPEATS,
                device=device,
                cluster=Simulated(executor=way),
            )
            run = lab.train(specification, task=task, observer=partial(note_time, times))
            weights.append(torch.cat([tensor.flatten() for tensor in RunFolder(run).read_model().values()]))
            found[way] = [1 / (end - start) for start, end in pairwise(times[2:])]
        text = ", ".join(f"{way} {median(values):.3g} rounds/s" for way, values in found.items())
        difference = float((weights[0] - weights[-1]).norm() / weights[0].norm())
        if difference > WEIGHTS:
            raise Failed(f"the weights of clients that are computed at once differ by {difference:.1e}")
        chosen = {"auto": list(found)[-1], "why": "it computes all clients of a round at once", "right": True}
        return Found(text, {"what": f"50 clients with {model}", "unit": "rounds/s", "rates": found} | chosen)

    return act


def to_94(device: str) -> Found:
    """Train ResNet-18 on CIFAR-10 until it classifies about 94 % of the test images correctly.

    The settings are those of https://github.com/KellerJordan/cifar10-zoo, where it takes 26 epochs and 52 s on an A100.
    We probably need more epochs, because we neither cut out parts of the images nor test mirrored ones as well.
    """
    specification = Specification(
        task="cifar10/resnet18",
        strategy=Single(),
        cluster=Processes(),
        epochs=EPOCHS,
        batch_size=500,
        lr=0.2,
        optimizer=SGD(momentum=0.9, nesterov=True, weight_decay=5e-4),
        schedule=OneCycle(peak=0.2),
        augment=True,
        precision="bf16",
        device=device,
        evaluate_every=EPOCHS,
    )
    try:
        lab.prepare(specification)
    except UserError as reason:
        raise Skipped(str(reason)) from None
    if device == "cpu":
        raise Skipped("a processor would take hours")
    (*_, last) = RunFolder(lab.train(specification, quiet=True)).read_history()
    text = f"{last['test_accuracy']:.2%} after {EPOCHS} epochs in {last['seconds']:.1f} s"
    return Found(text, {"accuracy": last["test_accuracy"], "seconds": last["seconds"]})


def note_time(times: list[float], _: object) -> None:
    times.append(time.perf_counter())


def judged(figures: dict[str, Any], chosen: str, why: str) -> Found:
    """The rates, with a verdict on the choice of auto."""
    middle = {device: median(values) for device, values in figures["rates"].items() if "," not in device}
    best = max(middle, key=lambda device: middle[device])
    text = ", ".join(f"{device} {rate:.3g} {figures['unit']}" for device, rate in middle.items())
    figures |= {"auto": chosen, "why": why, "right": middle[best] <= AUTO * middle.get(chosen, 0.0)}
    return Found(f"{text}; auto takes {chosen}, {'which is right' if figures['right'] else 'WHICH IS SLOWER'}", figures)


def measurements() -> dict[str, Check]:
    """By name, in their order."""
    return {
        "speed: resnet18 in fp32": Check(speed("resnet18", (3, 32, 32), 128, "fp32"), 90),
        "speed: resnet18 in tf32": Check(speed("resnet18", (3, 32, 32), 128, "tf32"), 90),
        "speed: resnet18 in bf16": Check(speed("resnet18", (3, 32, 32), 128, "bf16"), 90),
        "speed: resnet18 to 94 %": Check(to_94, 120),
        "speed: lenet5": Check(speed("lenet5", (1, 28, 28), 32, "fp32"), 90),
        "speed: rounds with mlp": Check(rounds("mlp"), 90),
        "speed: rounds with lenet5": Check(rounds("lenet5"), 90),
        "speed: clients with lenet5 at once": Check(together("lenet5", (1, 28, 28)), 90),
        "speed: clients with pfl-cnn at once": Check(together("pfl-cnn", (3, 32, 32)), 120),
    }
