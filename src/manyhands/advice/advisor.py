"""``manyhands.advise``: the entrance for a task, a model, or the run of a script."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from manyhands.advice.between_hosts import without_auto
from manyhands.advice.folder import Advice, default_folder, publish
from manyhands.advice.of_model import advise_model
from manyhands.advice.of_script import advise_script
from manyhands.advice.of_task import advise_task
from manyhands.advice.options import AdviceOptions
from manyhands.advice.plan.catalogue import find_model
from manyhands.advice.resources import Resources
from manyhands.advice.script import Script
from manyhands.advice.searching.budget import Budget
from manyhands.learner.lora import Lora
from manyhands.optim.optimizers import Optimizer
from manyhands.strategies import Strategy
from manyhands.tasks.partition import Partition
from manyhands.tasks.task import Task
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.config.values import accept
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.terminal import terminal


@explaining_keywords
@plain_modes()
def advise(
    task: Task | str | None = None,
    *,
    model: str | None = None,
    run: Path | str | None = None,
    gpu: str | None = None,
    hosts: int | None = None,
    per_host: int = 1,
    workers: int | Sequence[int] = (),
    network: str = "1G",
    slow: Sequence[str] = (),
    strategy: Strategy | str | Sequence[Strategy | str] = (),
    steps: int | None = None,
    tokens: float | None = None,
    intervals: int | Sequence[int] = (),
    batch: int | None = None,
    context: int | None = None,
    lora: Lora | str | None = None,
    weights: str | None = None,
    pretraining: bool = False,
    budget: str | float | Budget = "10min",
    target: float | None = None,
    batch_size: int | Sequence[int] = (),
    profile: str | Path | None = None,
    strict: bool = False,
    partition: Partition | str = "iid",
    epochs: int | None = None,
    optimizer: Optimizer | str | None = None,
    lr: float | None = None,
    samples: int | None = None,
    augment: bool = False,
    precision: str = "fp32",
    kernels: str = "auto",
    seed: int = 0,
    out: Path | str | None = None,
    data_dir: Path | None = None,
    quiet: bool = False,
) -> Advice:
    """Recommend whether and how to distribute your training. The options are those of ``manyhands advise``.

    Give a ``task``, a ``model`` or a ``run``. For a task, this trains the most promising settings in simulation. That
    takes about the ``budget``, which is in seconds or a string such as ``10min``. For a model, such as
    ``llama-3.2-1b``, it predicts the times on the ``gpu``. For a run, it uses the times that your own script has
    recorded: give the ``out`` folder of `manyhands.distribute`.

    The folder ``out``, by default ``runs/advise-NAME``, gets the answer and its page. For a task, it also keeps all
    runs. So you can repeat the call to continue after an interruption, or to search further with a larger budget.

    Raises UserError, before anything is written, if the question is impossible. If the budget is too small for a
    search, or nothing reaches the target, the advice says so, and its ``recommendation`` is None.
    """
    budget = budget if isinstance(budget, Budget) else Budget(budget)
    if not isinstance(task, Task | str | None):
        raise UserError(f"`task` must be a Task, or a name such as 'mine.py:task', not {task!r:.40}")
    given: dict[str, Any] = {"model": model, "run": run, "steps": steps, "tokens": tokens, "pretraining": pretraining}
    given |= {"gpu": gpu, "hosts": hosts, "per_host": per_host, "workers": workers, "slow": slow, "strict": strict}
    given |= {"batch": batch, "context": context, "lora": lora, "weights": weights, "kernels": kernels}
    given |= {"target": target, "batch_size": batch_size, "partition": partition, "precision": precision, "seed": seed}
    given |= {"epochs": epochs, "lr": lr, "optimizer": optimizer, "augment": augment, "samples": samples}
    given |= {"intervals": intervals}
    options = AdviceOptions(network=str(network), profile=str(profile or ""), **given)
    strategies = accept("--strategy", tuple[Strategy, ...], strategy)
    with terminal.silenced(quiet):
        return answer(task, options, strategies, budget, out=Path(out) if out else None, data_dir=data_dir)


def answer(
    task: Task | str | None,
    options: AdviceOptions,
    strategies: Sequence[Strategy],
    budget: Budget,
    *,
    out: Path | None,
    data_dir: Path | None,
) -> Advice:
    """Ask the one source that is given; see `advise`."""
    options.check(has_task=task is not None)
    resources, strategies = Resources.of(options), without_auto(strategies)
    if task is not None:
        return advise_task(task, options, resources, strategies, budget, out=out, data_dir=data_dir)
    if options.run is not None:
        content = advise_script(Script.read(options.run), options, resources, strategies)
        return publish(out or default_folder(options.run.resolve().name), content)
    assert options.model is not None
    with terminal.bar("planning", None, ""):
        content = advise_model(find_model(options.model, options.context, options.lora), options, resources, strategies)
    return publish(out or default_folder(options.model), content)
