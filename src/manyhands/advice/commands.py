"""The lines with which users apply a recommendation."""

import json
from collections.abc import Sequence
from math import ceil, gcd

from manyhands.advice.options import USUAL_INTERVALS
from manyhands.advice.searching.question import Question
from manyhands.optim.optimizers import FromTask
from manyhands.scripts.distribute.start.suitability import obstacle
from manyhands.strategies.auto import AUTO
from manyhands.tasks.partition import Iid
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.recognition.own_parts import definitions
from manyhands.utils.config.json_files import Json
from manyhands.utils.processes import shell

UNNAMED = "FILE.py:NAME"
"""stands for a task that exists only as an object"""


def script_lines(
    strategy: str,
    ranks_per_worker: int | None = None,
    epochs: int | None = None,
    *,
    steps: float | None = None,
    intervals: tuple[int, ...] = USUAL_INTERVALS,
    offload: bool = False,
    shard: bool = False,
    is_weighted: bool = False,
) -> Json:
    """The calls for a loop and for Trainer. ``ranks_per_worker`` is None if it does not matter."""
    shared = {"offload": offload, "ranks_per_worker": ranks_per_worker, "weight": is_weighted and "WEIGHT"}
    in_loop: Json = {}
    if strategy == AUTO:
        in_loop = {"steps": steps and ceil(steps), "intervals": gcd(*intervals)}
    in_loop |= shared
    if epochs:
        in_loop |= {"epochs": epochs, "steps_per_epoch": "len(loader)"}
    named = f"strategy={json.dumps(strategy)}"
    return {
        "distribute": _call(f"run = manyhands.distribute(model, optimizer, {named}", in_loop),
        "trainer": _call(f"trainer = Trainer(model, args, train_dataset=data, {named}", {"shard": shard, **shared}),
    }


def launch_command(hosts: int) -> str:
    """The command for the first host of an unchanged DDP script."""
    return f"manyhands launch --hosts {hosts} --strategy {AUTO} SCRIPT.py"


def training_arguments(batch_size: int, accumulate: int, steps: float | None, flags: Sequence[str] = ()) -> Json:
    """The line that gives Trainer these settings, and the number of passes in a step."""
    options = {
        "per_device_train_batch_size": batch_size,
        "gradient_accumulation_steps": accumulate,
        "max_steps": steps and ceil(steps),
        **dict.fromkeys(flags, True),
    }
    return {"training_arguments": _call('args = TrainingArguments("out"', options), "accumulate": accumulate}


def _call(start: str, options: Json) -> str:
    """Complete a call with the options that are set."""
    return ", ".join([start, *(f"{name}={value}" for name, value in options.items() if value)]) + ")"


def lines_for(run: Specification, question: Question, epochs: int) -> Json:
    """The commands for the simulation and for real processes, and the calls for a loop that needs so many epochs."""
    strategy = str(run.strategy)
    for definition in definitions(run):
        if definition.endswith(f":{type(run.strategy).__qualname__}"):
            strategy = definition + strategy.removeprefix(run.strategy.name)
    options = {
        "task": question.name or UNNAMED,
        "data-dir": question.data_dir,
        "strategy": strategy,
        "workers": run.size,
        "batch-size": run.batch_size,
        "optimizer": None if isinstance(run.optimizer, FromTask) else run.optimizer,
        "lr": run.lr,
        "partition": None if run.partition == Iid() else run.partition,
        "samples": run.samples,
        "validation": run.validation,
        "until": run.until,
        "epochs": run.epochs,
        "precision": None if run.precision == "fp32" else run.precision,
        "kernels": None if question.base.kernels == "auto" else question.base.kernels,
    }
    words = ["manyhands", "train", *option_words(options)]
    if run.augment:
        words.append("--augment")
    calls = script_lines(strategy, 1 if question.per_host > 1 else None, epochs)
    return {
        "command": shell.join([*words, *_simulated(run)]),
        "real_command": shell.join([*words, "--cluster", "processes"]),
        **(dict.fromkeys(calls) if obstacle(run.strategy) else calls),
    }


def _simulated(run: Specification) -> list[str]:
    cluster, usual = run.cluster.require(Simulated), Simulated()
    names = ("profile", "bandwidth", "latency", "racks", "uplink")
    given = {f"cluster.{name}": value for name in names if (value := getattr(cluster, name)) != getattr(usual, name)}
    words = option_words(given)
    if cluster.slow:
        words += ["--cluster.slow", *cluster.slow]
    return words


def option_words(options: Json) -> list[str]:
    return [word for name, value in options.items() if value is not None for word in (f"--{name}", str(value))]
