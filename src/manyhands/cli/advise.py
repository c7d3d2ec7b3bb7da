"""``manyhands advise``: which strategy, how many workers, which batch size."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands.bounds import Count, Finite, Positive, Whole
from manyhands.cli.flags import (
    FLAT,
    Augment,
    BatchSizes,
    FirstSamples,
    Output,
    PerHost,
    StrategyTexts,
    Strict,
    TaskName,
    parse,
)
from manyhands.cli.predict import Predict, configurations_of, predictions_of
from manyhands.errors import UserError
from manyhands.optim.optimizers import Optimizer
from manyhands.system import terminal

DESCRIPTION = """Rank strategies, numbers of workers and batch sizes by the predicted time to an accuracy.

One worker trains until it reaches that accuracy. This also measures the noise of its gradients, which tells how many
more samples larger batches need. The samples per second are those of manyhands predict. The product of
both is the goodput: throughput × statistical efficiency (Pollux, Qiao et al. 2021).

The theory only covers strategies that average every gradient. The others are marked, and their times are lower
bounds."""


@dataclass(frozen=True, kw_only=True)
class Advise:
    """The options of ``manyhands advise``."""

    first = "--task --target --strategy --workers --network --profile --batch-size --slow --out --json"

    task: TaskName = "mnist-mini/lenet5"
    target: Finite | None = None
    """test accuracy to reach, or value of the task's first metric; default: an accuracy of 0.9"""
    strategy: StrategyTexts = ()
    workers: tuple[Count, ...] = (1, 2, 4, 8)
    """numbers of workers; 1 is the strategy single"""
    network: str = "1G"
    """network by name (1G, 10G, wan, 4g …) or rate, with or without a latency: 300Mbit/s,1ms"""
    per_host: PerHost = 1
    batch_size: BatchSizes = (16, 64)
    profile: str = "nominal"
    """device profile: nominal, a GPU such as a100 or h100, or a JSON file from manyhands calibrate"""
    strict: Strict = False
    slow: tuple[str, ...] = ()
    """slow nodes as RANK:FACTOR; with 3:4, node 3 takes four times as long"""
    reference_batch: Count = 32
    """batch size of the one worker that trains"""
    epochs: Count = 10
    """largest number of epochs for that worker; if it misses the target, options are ranked by goodput alone"""
    lr: Positive | None = None
    """learning rate; default: that of the optimizer"""
    optimizer: Optimizer | None = None
    """optimizer; the theory is for sgd, the default"""
    augment: Augment = False
    samples: FirstSamples = None
    seed: Whole = 0
    """seed of all random numbers"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Advise, argv, "manyhands advise", DESCRIPTION)

    from manyhands.bench.noise_scale import train_reference
    from manyhands.experiment.specification import Specification
    from manyhands.predict.advise import Advice, rank
    from manyhands.report.numbers import measured
    from manyhands.report.prediction import terminal_advice
    from manyhands.runs.folder import RunFolder, new_run_path
    from manyhands.runs.migrations import stamped
    from manyhands.strategies import Single
    from manyhands.studies.grid import resolve_strategies
    from manyhands.tasks.registry import load_task

    output, several = options.output, tuple(count for count in options.workers if count > 1)
    base = Specification(
        task=options.task,
        epochs=options.epochs,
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
    with terminal.bar("training one worker", options.epochs, "epochs") as line:
        samples = options.samples or len(task.train)
        reference = train_reference(
            base, target, task, lambda seen, score: line.move(seen / samples, state=measured(headline, score, 1))
        )
    ranked = rank(predictions.predicted, reference)
    content = Advice(target=target, reference=reference, options=ranked, predictions=predictions).to_json()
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
        batch_size=options.batch_size,
        profile=options.profile,
        strict=options.strict,
        slow=options.slow,
        epochs=options.epochs,
        samples=options.samples,
        optimizer=options.optimizer,
    )
