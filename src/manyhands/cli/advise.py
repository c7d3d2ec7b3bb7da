"""``manyhands advise``: which strategy, how many workers, which batch size."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.advice.options import AdviceOptions
from manyhands.advice.searching.budget import Budget
from manyhands.cli.parser.flags import (
    FLAT,
    Output,
    StrategyTexts,
    parse,
)
from manyhands.cli.predict import Predict, configurations_of, predictions_of
from manyhands.tasks.partition import Iid
from manyhands.trainer.options.cluster import slow_nodes
from manyhands.utils.bounds import Count
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.advice.folder import Advice
    from manyhands.advice.resources import Resources

DESCRIPTION = """Say whether and how to distribute your training, with the line to paste.

It compares one GPU or host, all of them with the best exact method, and the best method with little communication.
Give one of three things:

--model NAME plans a large model for the --gpu, in seconds. It needs no GPU, weights or data.

--run FOLDER reads the steps that your own script has taken under manyhands.distribute, even on one GPU.

--task TASK measures a small model here. With --budget, it tunes and trains the most promising settings in simulation;
run the same command again to go on. Without --budget, only one worker trains, for a quick estimate."""
TASK, BUDGET = "mnist-mini/lenet5", "10min"
"""the task if nothing is named, and the time beyond which a task is too large for a quick estimate"""
EPOCHS, BATCH_SIZES = 10, (16, 64)
"""the defaults of the quick estimate"""


@dataclass(frozen=True, kw_only=True)
class Advise(AdviceOptions):
    """The options of ``manyhands advise``."""

    first = "--model --run --task --budget --gpu --hosts --per-host --workers --network --batch --lora --steps --tokens"
    examples = (
        "manyhands advise --model llama-3.2-1b --gpu a100 --hosts 2 --per-host 4",
        "manyhands advise --run runs/mine --hosts 3 --network 1Gbit/s --steps 50000",
        "manyhands advise --task mine.py:task --network 100Mbit/s --budget 10min",
    )

    task: str | None = None
    """dataset and model, e.g. cifar10/resnet18:norm=group, or your own: FILE.py:NAME; default: mnist-mini/lenet5"""
    budget: str | None = None
    """time that the advice for a task may take here, e.g. 90s, 10min or 2h; default: only a quick estimate"""
    strategy: StrategyTexts = ()
    reference_batch: Count = 32
    """in the quick estimate, the batch size of the one worker that trains"""
    output: Output = field(default_factory=Output, metadata=FLAT)


def run(argv: Sequence[str]) -> int:
    options = parse(Advise, argv, "manyhands advise", DESCRIPTION)
    budget = Budget(options.budget or BUDGET)  # from now on, so it includes the import of torch
    if (options.task, options.model, options.run) == (None, None, None):
        options = replace(options, task=TASK)
    options = replace(options, slow=slow_nodes(options.slow))
    options.check(has_task=options.task is not None)
    if options.task is not None and options.budget is None:
        advice = _estimate(options, options.task, budget)
    else:
        advice = _advise(options, budget)
    if options.output.json:
        print(json.dumps({"folder": str(advice.folder), "report": str(advice.report)} | advice.content))
        return 0
    if not options.output.quiet:
        print(advice)
    print(advice.folder)
    return 0


def _advise(options: Advise, budget: Budget) -> "Advice":
    from manyhands.advice.advisor import answer
    from manyhands.studies.grid import resolve_strategies

    strategies = resolve_strategies(options.strategy, options.task or TASK) if options.strategy else ()
    return answer(options.task, options, strategies, budget, out=options.output.out, data_dir=options.output.data_dir)


def _estimate(options: Advise, name: str, budget: Budget) -> "Advice":
    from manyhands.advice.between_hosts import without_auto
    from manyhands.advice.folder import publish
    from manyhands.advice.of_estimate import estimate_content
    from manyhands.advice.predict.advise import RankedOptions, rank
    from manyhands.advice.predict.predictor import Predictor
    from manyhands.advice.resources import Resources
    from manyhands.advice.size import advise_if_too_large
    from manyhands.report.numbers import measured
    from manyhands.runs.folder import new_run_path
    from manyhands.strategies import Single
    from manyhands.studies.bench.noise_scale import train_reference
    from manyhands.studies.grid import resolve_strategies
    from manyhands.tasks.registry import load_task
    from manyhands.trainer.options.specification import Specification

    if (options.partition, options.precision, options.kernels) != (Iid(), "fp32", "auto"):
        raise UserError("the quick estimate takes no --partition, --precision or --kernels: add --budget 10min")
    output, resources = options.output, Resources.of(options)
    several = tuple(count for count in resources.counts if count > 1)
    base = Specification(
        task=name,
        epochs=options.epochs or EPOCHS,
        batch_size=options.reference_batch,
        lr=options.lr,
        optimizer=options.optimizer,
        augment=options.augment,
        samples=options.samples,
        seed=options.seed,
    )
    named = without_auto(resolve_strategies(options.strategy, name)) if options.strategy else ()
    strategies = named or resolve_strategies((), name)
    asked = _as_prediction(options, name, resources, several or (1,))
    alone = [Single()] if 1 in resources.counts else []
    configurations = configurations_of(asked, [*alone, *(strategies if several else ())], options.seed)
    task = load_task(name, output.data_dir, augment=options.augment)
    task = replace(task, study_target=options.target)
    headline, target = task.metrics[0], options.target
    if task.acting:
        raise UserError(
            f"advise measures the noise of gradients on a dataset, but the workers of {name} make their own "
            "data: use manyhands predict or compare"
        )
    out = output.out or new_run_path(Path("runs"), "advise")
    if content := advise_if_too_large(task, options, resources, named, epochs=base.total, seconds=budget.seconds):
        return publish(out, content)
    if target is None and not headline.share:
        raise UserError(f"--target is missing: write the {headline.name} that {name} should reach")
    target = 0.9 if target is None else target
    samples = options.samples or len(task.train)
    predictions = predictions_of(asked, configurations, task)
    with terminal.bar("training one worker", base.epochs, "epochs") as line:
        reference = train_reference(
            base, target, task, lambda seen, score: line.move(seen / samples, state=measured(headline, score, 1))
        )
    ranked = rank(predictions.predicted, reference)
    ranking = RankedOptions(target=target, reference=reference, options=ranked, predictions=predictions)
    return publish(out, estimate_content(ranking, Predictor(task, predictions.profile), options.steps))


def _as_prediction(options: Advise, task: str, resources: "Resources", workers: tuple[int, ...]) -> Predict:
    return Predict(
        task=task,
        workers=workers,
        network=(options.network,),
        per_host=resources.per_host,
        batch_size=options.batch_size or BATCH_SIZES,
        profile=resources.device.name if resources.device else "nominal",
        strict=options.strict,
        slow=options.slow,
        epochs=options.epochs or EPOCHS,
        samples=options.samples,
        optimizer=options.optimizer,
    )
