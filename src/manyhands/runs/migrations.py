"""Turns what earlier versions have stored into what this version would have stored.

Every reader calls `migrated`, so other code only has defaults for fields that are missing. That changes only the
content in memory, never the file. CONTRIBUTING.md says how to add a step.

Format 1 has two forms, which only their fields tell apart. In the *first form*, a run has no ``source`` and its
specification no ``kernels``, and a checkpoint has no checksum. The later form differs from format 2 only by lacking
options whose defaults do what it did, and by the digests of the package's own files.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from math import ceil, sqrt
from pathlib import Path
from typing import Any, Literal

from manyhands.runs.format import FORMAT, Formatted
from manyhands.utils.config.json_files import Json, check_type
from manyhands.utils.errors import UserError

Kind = Literal[
    "run",
    "partition",
    "checkpoint",
    "study",
    "profile",
    "benchmark",
    "prediction",
    "plan",
    "advice",
    "script state",
    "rank file",
]
"""A *script state* is what ``run.state_dict()`` returns. A *rank file* is from ``run.save()``, and contains one."""
Step = Callable[[Json], Json]
"""returns the new content, and leaves its argument as it is"""


class NewerFormatError(UserError):
    """A later version of manyhands has written the file. It is not damaged, so nothing may replace it."""


def stamped(content: Mapping[str, Any]) -> Json:
    """The content of a file that is about to be written, with the number of its format."""
    return {"format": FORMAT, **content}


def format_of(content: Json, file: Path | str) -> int:
    """The format of a file, 1 if it names none. Raises NewerFormatError, or UserError if it is no format."""
    number: int = content.get("format", 1)
    try:
        check_type(Formatted, {"format": number})
    except UserError as error:
        raise UserError(file, " is damaged", advice=f": {error}") from None
    if number > FORMAT:
        raise NewerFormatError(
            file, f" has format {number}, but this manyhands reads formats up to {FORMAT}", advice=": update manyhands"
        )
    return number


def migrated(kind: Kind, content: Json, file: Path | str) -> Json:
    """The content of a file in today's format; raises as `format_of` does."""
    for number in range(format_of(content, file), FORMAT):
        content = _after(STEPS[number].get(kind, ()), content)
    return content | {"format": FORMAT}


def migrated_specification(stored: Json) -> Json:
    """A specification in today's form. Outside a ``run.json`` it has no format, so its fields must tell its age."""
    stored = _after([_rename_executor, _stream_fragments], stored)
    return _after([_keep_methods, _keep_scaled_rate, _evaluate_untrained], stored) if _is_first(stored) else stored


def with_eden_bits(strategy: str) -> str:
    """Return the text of a strategy in today's form. Earlier versions left out the default bits of eden."""
    return re.sub(r"\bcompression=eden(?=,|$)", "compression=eden:2", strategy)


def with_former_options(strategy: Json) -> Json:
    """A strategy in JSON, with what programs could read there in earlier versions, although it is no option now."""
    return strategy | {"fragments": strategy.get("fragments", 1)} if strategy.get("name") == "diloco" else strategy


def _after(steps: Sequence[Step], content: Json) -> Json:
    for step in steps:
        # A step fails only on damaged content. The reader checks it afterwards, and can name the wrong field.
        with suppress(LookupError, TypeError, ValueError, AttributeError, ArithmeticError):
            content = step(content)
    return content


# ---- from format 1 to 2: specifications


def _is_first(specification: Json) -> bool:
    """Whether it is a whole specification of the first form. A part of one, written by hand, has today's defaults."""
    names = specification.keys()
    return names >= {"lr_scaling", "precision", "device", "evaluate_every"} and names.isdisjoint({"kernels", "until"})


def _rename_executor(specification: Json) -> Json:
    """``stacked`` only made processors faster, which ``auto`` now does in other ways."""
    cluster = specification["cluster"]
    if name := {"single": "threads", "stacked": "auto"}.get(cluster.get("executor")):
        return specification | {"cluster": cluster | {"executor": name}}
    return specification


def _stream_fragments(specification: Json) -> Json:
    """DiLoCo that sent fragments at different times has become a strategy of its own."""
    strategy = dict(specification["strategy"])
    if strategy["name"] != "diloco" or type(strategy.get("fragments")) is not int or strategy["fragments"] < 1:
        return specification
    if strategy["fragments"] > 1 and strategy.get("period", "epoch") != "epoch":
        strategy |= {"name": "streaming-diloco", "overlap": 0}
    else:
        del strategy["fragments"]  # all left together, at the end of the period
    return specification | {"strategy": strategy}


def _keep_methods(specification: Json) -> Json:
    """Gossip and FedAsync have got an option whose default is another algorithm, and DiLoCo has lost one.

    They are known by their fields, because your own subclasses have other names.
    """
    strategy = dict(specification["strategy"])
    if strategy.keys() >= {"topology", "consensus_step"}:
        strategy.setdefault("order", "adapt-then-combine")
    if strategy.keys() >= {"alpha", "staleness", "cohort"}:
        strategy.setdefault("rho", 0.0)
    if strategy.keys() >= {"outer_lr", "outer_momentum"} and strategy.get("fragments") == 1:
        del strategy["fragments"]
    return specification | {"strategy": strategy}


_STILL_SCALED = ("single", "all-reduce", "data-parallel", "peer-gradients", "gossip", "push-sum", "parameter-server")
_FORMER_RATES = {"sgd": 0.05, "adamw": 0.001, "lars": 1.0, "lamb": 0.01}


def _keep_scaled_rate(specification: Json) -> Json:
    """``lr_scaling`` counted all workers, also where each takes steps of its own. Such a run keeps its rate."""
    strategy, rule = specification["strategy"], specification["lr_scaling"]
    if rule == "none" or (strategy["name"] in _STILL_SCALED and strategy.get("consistency") != "async"):
        return specification
    optimizer = specification["optimizer"] or {"name": "adamw" if "diloco" in strategy["name"] else "sgd"}
    rate = specification["lr"] or _FORMER_RATES[optimizer["name"]]
    batches = specification["workers"] * specification["accumulate"]
    return specification | {"lr": rate * {"linear": batches, "sqrt": sqrt(batches)}[rule], "lr_scaling": "none"}


def _evaluate_untrained(specification: Json) -> Json:
    """Every history began with the untrained model."""
    return specification | {"evaluate_untrained": True}


# ---- from format 1 to 2: runs


_OTHER_MESSAGES = {
    "ad-psgd": "averages two workers of ad-psgd at a time, atomically",
    "elastic-averaging": "takes the gradient of elastic-averaging before the pull",
}


def changed_messages(run: Json) -> str:
    """The correction after which the recorded order of a run's messages no longer fits its strategy, if any."""
    return next((one for one in run.get("corrections", ()) if one in _OTHER_MESSAGES.values()), "")


def _note_corrections(run: Json) -> Json:
    """The first form had no revisions (`manyhands._compat.revisions`), so the run gets their words instead."""
    if "source" in run or not _is_first(run["specification"]):
        return run
    samples = sum(node["samples"] for node in run["nodes"])
    return run | {"corrections": list(_corrections(run["specification"], samples))}


def _corrections(specification: Json, samples: int) -> Iterator[str]:
    """The fixes since the first form that change the results of a run, each to follow the words "manyhands now"."""
    strategy, optimizer = specification["strategy"], specification["optimizer"]
    name, workers, period = strategy["name"], specification["workers"], strategy.get("period")
    batch = specification["batch_size"] * specification["accumulate"]
    has_rounds, compresses = "cohort" in strategy, strategy["compression"] != "none"
    if name in _OTHER_MESSAGES:
        yield _OTHER_MESSAGES[name]
    if name in ("fedasync", "fedbuff", "elastic-averaging") or strategy.get("consistency", "sync") != "sync":
        yield "lets asynchronous workers continue during evaluations"
    if not has_rounds and ceil(samples / workers) % batch:
        yield "ends an epoch after one pass over the data"
    if type(period) is int and name != "elastic-averaging":
        steps = ceil(samples / (workers * batch))
        if steps % period or (name == "post-local-sgd" and period > 1):
            yield "counts the steps of a period across epochs"
    if strategy.get("combine") == "adasum" and (optimizer["name"] != "sgd" or _changes_gradients(optimizer)):
        yield "combines the steps of the optimizers with Adasum, not the gradients"
    if specification["warm_up"]:
        yield "starts the warm-up at another rate"
    if strategy.get("privacy", "none") != "none" and strategy["fraction"] < 1:
        yield "chooses clients independently for differential privacy (the earlier ε was no bound)"
    if strategy.get("deadline") or strategy.get("over_selection"):
        yield "leaves no trace of a reply that came too late"
    if strategy.get("cohort", "").startswith(("available", "diurnal")):
        yield "lets clients drop out when their availability ends"
    if name == "post-local-sgd" and compresses:
        yield "keeps the compression errors of gradients and of weights apart"
    if strategy.get("fragments", 1) > 1:
        yield "sends the fragments of DiLoCo at other times"
    if specification["cluster"]["name"] == "simulated" and (compresses or strategy.get("secure")):
        yield f"simulates the time of {'compression' if compresses else 'secure aggregation'} differently"


def _changes_gradients(sgd: Json) -> bool:
    return any(sgd[option] for option in ("momentum", "weight_decay", "clip_norm"))


def _migrate_specification(run: Json) -> Json:
    return run | {"specification": migrated_specification(run["specification"])}


def _forget_package_files(run: Json) -> Json:
    """The files of manyhands no longer identify a run."""
    if "source" not in run:
        return run
    files = {name: digest for name, digest in run["source"]["files"].items() if not name.startswith("manyhands/")}
    return run | {"source": run["source"] | {"files": files}}


def _rename_portraits(partition: Json) -> Json:
    return {"sample_images" if key == "portraits" else key: value for key, value in partition.items()}


# ---- from format 1 to 2: checkpoints, which have under "tensors" the name in the file for each name of a tensor


def had_no_checksum(state: Json) -> bool:
    """Whether ``state.json`` is of the first form. In any other, a missing checksum is damage."""
    nodes = state.get("nodes")
    if state.keys() != {"completed", "rows", "cluster", "nodes"} or not isinstance(nodes, dict):
        return False
    return bool(nodes) and all(isinstance(numbers, dict) and "over" not in numbers for numbers in nodes.values())


def _rename_only_fragment(checkpoint: Json) -> Json:
    """DiLoCo kept what its compression remembers, such as the error, by fragment, even if there was only one."""
    tensors = checkpoint["tensors"]
    is_later = any("over" in numbers for numbers in checkpoint["nodes"].values())
    if is_later or any("/state/fragment-1/" in name for name in tensors):
        return checkpoint
    renamed = {name.replace("/state/fragment-0/", "/state/update/"): stored for name, stored in tensors.items()}
    return checkpoint | {"tensors": renamed}


STEPS: dict[int, dict[Kind, Sequence[Step]]] = {
    1: {
        "run": [_note_corrections, _migrate_specification, _forget_package_files],
        "partition": [_rename_portraits],
        "checkpoint": [_rename_only_fragment],
    },
}
"""for each format, the steps that lead to the next one, in their order; other kinds of files have not changed"""
