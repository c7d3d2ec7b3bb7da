"""``manyhands advise``: which strategy, how many workers, which batch size."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from manyhands.advice.budget import Budget
from manyhands.cli.clusters import slow_nodes
from manyhands.cli.flags import (
    FLAT,
    Augment,
    FirstSamples,
    Output,
    PerHost,
    StrategyTexts,
    Strict,
    TaskName,
    parse,
)
from manyhands.cli.predict import Predict, configurations_of, predictions_of
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.partition import Iid, Partition
from manyhands.utils.bounds import Count, Finite, Positive, Whole
from manyhands.utils.errors import UserError
from manyhands.utils.system import terminal

DESCRIPTION = """Find the fastest way to train your model on your network.

With --budget, advise measures the model's step here, shortlists strategies and numbers of workers by prediction, and
tunes and trains them in simulation. It ends with one recommendation, and the lines that apply it. Run the same command
again to go on after an interruption, or with a larger budget to continue the search.

Without --budget, you get a quick estimate. Only one worker trains, and the noise of its gradients tells how many more
samples larger batches need (Pollux, Qiao et al. 2021). That covers only strategies that average every gradient. The
others are marked, and their times are lower bounds."""
EPOCHS, BATCH_SIZES = 10, (16, 64)
"""the defaults of the quick estimate"""


@dataclass(frozen=True, kw_only=True)
class Advise:
    """The options of ``manyhands advise``."""

    first = "--task --budget --workers --network --target --profile --strategy --batch-size --partition --out --json"

    task: TaskName = "mnist-mini/lenet5"
    budget: str | None = None
    """time that the whole advice may take on this machine, e.g. 90s, 10min or 2h; default: only a quick estimate"""
    target: Finite | None = None
    """accuracy to reach, or value of the task's first metric; default: a little less than one worker reaches, or 0.9
    in the quick estimate"""
    strategy: StrategyTexts = ()
    workers: tuple[Count, ...] = (1, 2, 4, 8)
    """numbers of workers; 1 is the strategy single"""
    network: str = "1G"
    """network by name (1G, 10G, wan, 4g …), as in 100Mbit/s or 300Mbit/s,1ms, or a file from manyhands calibrate"""
    per_host: PerHost = 1
    batch_size: tuple[Count, ...] = ()
    """batch sizes of each worker; default: that of the task or 32, and 16 64 in the quick estimate"""
    partition: Partition = field(default_factory=Iid)
    """with --budget, how the samples are divided among the workers"""
    profile: str = ""
    """a GPU such as a100 or h100, or a JSON file from manyhands calibrate; default: the step is measured here, and the
    quick estimate uses nominal, an invented core"""
    precision: Literal["fp32", "tf32", "bf16", "fp16"] = "fp32"
    """with --budget, the precision of the computation, as in manyhands train"""
    kernels: Literal["auto", "torch"] = "auto"
    """with --budget, what computes the step. torch: PyTorch, as in your own loop; auto: as in manyhands train"""
    strict: Strict = False
    slow: tuple[str, ...] = ()
    """slow nodes as RANK:FACTOR; with 3:4, node 3 takes four times as long"""
    reference_batch: Count = 32
    """in the quick estimate, the batch size of the one worker that trains"""
    epochs: Count | None = None
    """most epochs of one worker; default: 10, or fewer if there is no --target and the budget is small"""
    lr: Positive | None = None
    """learning rate, from which the tuning starts; default: that of the optimizer"""
    optimizer: Optimizer | None = None
    """optimizer; default: that of the task, or sgd, which the quick estimate assumes"""
    augment: Augment = False
    samples: FirstSamples = None
    seed: Whole = 0
    """seed of all random numbers"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Advise, argv, "manyhands advise", DESCRIPTION)
    if options.budget is not None:
        return _recommend(options, Budget(options.budget))  # from now on, so it includes the import of torch
    if (options.partition, options.precision, options.kernels) != (Iid(), "fp32", "auto"):
        raise UserError("the quick estimate takes no --partition, --precision or --kernels: add --budget 10min")
    return _estimate(options)


def _recommend(options: Advise, budget: Budget) -> int:
    from manyhands.advice.advisor import advise
    from manyhands.studies.grid import resolve_strategies

    output = options.output
    advice = advise(
        options.task,
        budget=budget,
        workers=options.workers,
        network=options.network,
        target=options.target,
        strategy=resolve_strategies(options.strategy, options.task) if options.strategy else (),
        batch_size=options.batch_size,
        profile=options.profile,
        strict=options.strict,
        per_host=options.per_host,
        slow=slow_nodes(options.slow),
        partition=options.partition,
        epochs=options.epochs,
        optimizer=options.optimizer,
        lr=options.lr,
        samples=options.samples,
        augment=options.augment,
        precision=options.precision,
        kernels=options.kernels,
        seed=options.seed,
        out=output.out,
        data_dir=output.data_dir,
    )
    if output.json:
        print(json.dumps({"folder": str(advice.folder), "report": str(advice.report)} | advice.content))
        return 0
    if not output.quiet:
        print(advice)
    print(advice.folder)
    return 0


def _estimate(options: Advise) -> int:
    from manyhands.advice.predict.advise import RankedOptions, rank
    from manyhands.report.numbers import measured
    from manyhands.report.prediction import estimate_sentence, terminal_advice
    from manyhands.runs.folder import RunFolder, new_run_path
    from manyhands.runs.migrations import stamped
    from manyhands.strategies import Single
    from manyhands.studies.bench.noise_scale import train_reference
    from manyhands.studies.grid import resolve_strategies
    from manyhands.tasks.registry import load_task
    from manyhands.trainer.specification import Specification

    output, several = options.output, tuple(count for count in options.workers if count > 1)
    base = Specification(
        task=options.task,
        epochs=options.epochs or EPOCHS,
        batch_size=options.reference_batch,
        lr=options.lr,
        optimizer=options.optimizer,
        augment=options.augment,
        samples=options.samples,
        seed=options.seed,
    )
    strategies = resolve_strategies(options.strategy, options.task)
    asked = _as_prediction(options, several or (1,))
    alone = [Single()] if 1 in options.workers else []
    configurations = configurations_of(asked, [*alone, *(strategies if several else ())], options.seed)
    task = load_task(options.task, output.data_dir, augment=options.augment)
    headline, target = task.metrics[0], options.target
    if task.acting:
        raise UserError(
            f"advise measures the noise of gradients on a dataset, but the workers of {options.task} make their own "
            "data: use manyhands predict or compare"
        )
    if target is None and not headline.share:
        raise UserError(f"--target is missing: write the {headline.name} that {options.task} should reach")
    target = 0.9 if target is None else target
    predictions = predictions_of(asked, configurations, task)
    with terminal.bar("training one worker", base.epochs, "epochs") as line:
        samples = options.samples or len(task.train)
        reference = train_reference(
            base, target, task, lambda seen, score: line.move(seen / samples, state=measured(headline, score, 1))
        )
    ranked = rank(predictions.predicted, reference)
    content = RankedOptions(target=target, reference=reference, options=ranked, predictions=predictions).to_json()
    content["sentence"] = estimate_sentence(content)
    folder = RunFolder.create(output.out or new_run_path(Path("runs"), "advise"), {"advice.json": content})
    if output.json:
        print(json.dumps({"folder": str(folder.path)} | stamped(content)))
        return 0
    if not output.quiet:
        terminal_advice(content)
    print(folder.path)
    return 0


def _as_prediction(options: Advise, workers: tuple[int, ...]) -> Predict:
    return Predict(
        task=options.task,
        workers=workers,
        network=(options.network,),
        per_host=options.per_host,
        batch_size=options.batch_size or BATCH_SIZES,
        profile=options.profile or "nominal",
        strict=options.strict,
        slow=options.slow,
        epochs=options.epochs or EPOCHS,
        samples=options.samples,
        optimizer=options.optimizer,
    )
