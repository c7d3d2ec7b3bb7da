"""The summary that a run prints at its start: its data, model and settings, from its ``run.json``."""

import threading
from collections.abc import Iterator
from typing import NamedTuple

from manyhands.runs.format import LayersRecord, OptimizerRecord, ScalingRecord, SchedulerRecord, UnderstoodRecord
from manyhands.tasks.recipes import recipe_of
from manyhands.tasks.samples.schema import Schema
from manyhands.tasks.samples.spelling import listed
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_count
from manyhands.utils.terminal import terminal

INDENT = 11
"""columns of a line's topic"""
MOST_LAYERS = 8
"""names of personal layers that the summary shows; ``run.json`` has all"""
_KERNELS = {
    "native": "native kernels",
    "winograd": "native Winograd kernels",
    "dense": "native kernels for dense layers and attention",
    "channels-last": "PyTorch's kernels, channels last",
    "compiled": "kernels from torch.compile",
    "cuda-graph": "a CUDA graph",
    "torch": "PyTorch's kernels",
}
_TRANSPORTS = {"shared-memory": "shared memory", "gloo": "Gloo", "nccl": "NCCL"}


class SummaryLine(NamedTuple):
    topic: str
    text: str
    reason: str = ""

    def shown(self, label: str = "") -> str:
        """In 80 columns; with a ``label``, as a line about that run only."""
        text = f"for {label}: {self.text}" if label else self.text
        text += f" ({self.reason})" if self.reason else ""
        return terminal.wrapped(terminal.one_line(text), self.topic.ljust(INDENT), " " * INDENT)


class RunSummary:
    """Prints the lines of one run, or of all runs of a study, each only once. Any thread may use it.

    ``workers``, ``rates``: whether to name the workers and the learning rates, in which the runs of a study may differ.
    """

    def __init__(self, *, workers: bool = True, rates: bool = True) -> None:
        self._workers, self._rates, self._lock = workers, rates, threading.Lock()
        self._told: set[tuple[str, str]] = set()

    def tell(self, record: Json, label: str = "") -> None:
        """Print what is new about a run on standard error. After the first run, lines begin with its ``label``."""
        with self._lock:
            label = label if self._told else ""
            lines = lines_of(record, workers=self._workers, rates=self._rates)
            if new := [line for line in lines if (line.topic, line.text) not in self._told]:
                self._told.update((line.topic, line.text) for line in new)
                terminal.tell("\n".join(line.shown(label) for line in new))


def lines_of(record: Json, *, workers: bool = True, rates: bool = True) -> Iterator[SummaryLine]:
    """The lines of a run. A site's ``record`` has only ``understood``, ``device``, ``precision`` and ``kernels``."""
    understood: UnderstoodRecord = record["understood"]
    is_server = not (understood["samples"] or understood["environment"])
    yield SummaryLine("data", _at_sites(record) if is_server else _data(understood))
    if workers and understood["division"]:
        yield SummaryLine("workers", _workers(understood, record["specification"]["workers"]))
    if stored := understood.get("schema"):
        schema = Schema.from_json(stored)
        yield from (SummaryLine(topic, text) for topic, text in schema.topics().items())
    if stored and schema.normalise:
        yield SummaryLine("inputs", f"{format_count(schema.width, 'number')} for each row, scaled as the schema says")
    elif scaling := understood["scaling"]:
        yield SummaryLine("inputs", _inputs(scaling))
    yield SummaryLine("metric", _metric(understood))
    if choice := record.get("facts", {}).get("auto"):
        yield SummaryLine("strategy", choice)
    if layers := understood.get("layers"):
        yield SummaryLine("layers", _layers(layers))
    yield SummaryLine(
        "optimizer", f"{_optimizer(understood['optimizer'], rates)}; {_scheduler(understood['scheduler'])}"
    )
    if recipe_of(record.get("specification", {}).get("task", "")):
        yield SummaryLine("recipe", _recipe(record["specification"]))
    yield _device(record, is_server)
    if transport := transport_of(record):
        yield SummaryLine("transport", transport)
    yield from (SummaryLine("hint", hint) for hint in record.get("hints", ()))


def transport_of(record: Json) -> str:
    """What has carried the tensors between the real processes of a run; empty if its record does not say."""
    return _TRANSPORTS.get(record.get("transport", ""), "")


def _at_sites(record: Json) -> str:
    joined = [node["samples"] for node in record["nodes"] if node["samples"]]
    return f"{format_count(sum(joined), 'training sample')} at {format_count(len(joined), 'site')}"


def _data(understood: UnderstoodRecord) -> str:
    if environment := understood["environment"]:
        steps, episodes = (
            format_count(environment["steps"], "step"),
            format_count(environment["episodes"], "test episode"),
        )
        if limit := environment.get("cut_off"):
            episodes += f"; it has no time limit, so episodes are cut off after {limit:,} steps"
        return f"{steps} in {environment['name']} per epoch; {episodes}"
    samples = understood["samples"]
    assert samples
    validation = f", {samples['validation']:,} validation" if samples["validation"] else ""
    parts = [f"{samples['training']:,} training{validation} and {format_count(samples['test'], 'test sample')}"]
    if not understood["division"]:
        parts[0] += " at this site"
    elif clients := understood["clients"]:
        parts.append(format_count(clients, "client"))
    if classes := understood["classes"]:
        parts.append(format_count(classes, "class", "es"))
    return "; ".join(parts)


def _workers(understood: UnderstoodRecord, workers: int) -> str:
    division = understood["division"]
    assert division
    parts = division["parts"]
    if parts == 1:
        return "1, with all samples" if workers == 1 else f"{workers:,}, which train one model on all samples"
    who = f"{workers:,}, each" if parts == workers else f"{workers:,} hold {parts:,} copies of the model, each"
    if division["by_client"]:
        return f"{who} with the samples of {'one client' if parts == understood['clients'] else 'one or more clients'}"
    return f"{who} with a part of the samples (--partition {division['partition']})"


def _inputs(scaling: ScalingRecord) -> str:
    divided, normalised = scaling["divided_by_255"], "normalised with the task's mean and std"
    if divided is None:
        return normalised if scaling["normalised"] else "not scaled by the run"
    text = "uint8, divided by 255" if divided else "uint8, not divided by 255"
    return f"{text}, and {normalised}" if scaling["normalised"] else text


def _metric(understood: UnderstoodRecord) -> str:
    metric, reduction = understood["metric"], understood["reduction"]
    text = f"{metric['name']}, {'higher' if metric['higher_is_better'] else 'lower'} is better"
    return f"{text}; the loss of a batch is a {reduction}" if reduction else text


def _layers(layers: LayersRecord) -> str:
    names = listed(layers["names"], MOST_LAYERS)
    if layers["role"] == "compared":
        return f"the contrastive term compares the inputs of {names}"
    if not names:
        return "none is personal"
    return f"each client keeps {names} ({100 * layers['share']:.3g} % of the weights)"


def _optimizer(optimizer: OptimizerRecord, with_rates: bool) -> str:
    text = f"the task's {optimizer['name']}" if optimizer["own"] else optimizer["name"]
    if with_rates and (rates := optimizer["rates"]):
        text += f", lr {rates[0]:g}"
        if len(rates) > 1:
            text += f" to {rates[-1]:g} by group"
    return f"{text}, and {optimizer['server']} at the server" if optimizer["server"] else text


def _scheduler(scheduler: SchedulerRecord) -> str:
    parts = [f"its scheduler steps after each {scheduler['after']}"] if scheduler["after"] else []
    if scheduler["warm_up"]:
        parts.append("warm-up")
    if scheduler["schedule"] != "constant":
        parts.append(f"schedule {scheduler['schedule']}")
    return ", ".join(parts) or "no scheduler"


def _recipe(options: Json) -> str:
    """The values in use of the other options for which a model brings its own defaults."""
    unit = "round" if options["rounds"] else "epoch"
    augmentation = "augmentation" if options["augment"] else "no augmentation"
    evaluations = "early evaluations" if options["evaluate_early"] else "no early evaluations"
    return (
        f"{format_count(options[f'{unit}s'], unit)}, batch size {options['batch_size']:,} per worker, "
        f"label smoothing {options['loss']['label_smoothing']:g}, {augmentation}, {evaluations}"
    )


def _device(record: Json, is_server: bool) -> SummaryLine:
    precision = record.get("precision", {}).get("chosen", "fp32")  # an old run may lack this, and its kernels
    if is_server:
        return SummaryLine("device", f"{precision}; each site chooses its device and kernels")
    kernels = record.get("kernels", {"chosen": "torch"})
    reason = kernels.get("why", "").removeprefix("auto: ") if kernels["chosen"] in ("torch", "channels-last") else ""
    if reason.startswith("there is no kernel for "):  # the name of an operation, such as sub, tells a newcomer nothing
        reason = "manyhands has no faster ones for this model"
    return SummaryLine("device", f"{record['device']['chosen']}, {precision}, {_KERNELS[kernels['chosen']]}", reason)
