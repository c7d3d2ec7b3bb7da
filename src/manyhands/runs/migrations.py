"""Turns what earlier versions have stored into what this version would have stored.

Every reader calls `migrated`, so other code knows only today's form. That changes the content in memory, never the
file. What only the model or the data of a run can tell is left to `manyhands.trainer.stored.stored_task`.
CONTRIBUTING.md says how to add a step.

Format 1 has two forms, which only their fields tell apart. In the *first form*, a run has no ``source`` and its
specification no ``kernels``, and a checkpoint has no checksum. The later form differs from format 2 only by lacking
options whose defaults do what it did, and by the digests of the package's own files.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import sqrt
from pathlib import Path
from typing import Any, Literal

from manyhands.runs.format import FORMAT, EarlierRule, Formatted
from manyhands.utils.config.json_files import Json, check_type
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY
from manyhands.utils.observations import short_digest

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


# ---- from format 2 to 3: runs

_UNKNOWN_SOURCE: Json = {
    **dict.fromkeys(("data", "division", "sampling", "model")),
    **{name: {} for name in ("files", "names", "options", "behaviour")},
    "manyhands": "0.1.0",
    "own": [],
}
_REPLACED_BY: dict[EarlierRule, int] = {"class numbers": 26, "accents": 28, "linear head": 50, "first samples": 52}
"""Format 2 numbered its fixes, and listed under ``revisions`` those that made a difference to the run."""


def _count_corrections(run: Json) -> Json:
    """Only runs of 0.6.0 have a digest of their division. They know the first two `corrections.CORRECTIONS`."""
    if "script" in run:
        return run
    return run | {"known_corrections": 2 if "division" in run.get("source", {}) else 0, "corrections": []}


def _note_earlier_rules(run: Json) -> Json:
    """Write down by which rules the run's release may have made its samples and its weights."""
    return run if "script" in run else run | {"earlier_rules": _earlier_rules(run)}


def _earlier_rules(run: Json) -> list[EarlierRule]:
    source = run.get("source", {})
    rules = [rule for rule, revision in _REPLACED_BY.items() if revision not in source.get("revisions", ())]
    if "division" in source:  # 0.6.0
        return [rule for rule in rules if rule == "first samples"]
    if "revisions" not in source:  # 0.1.0
        return [*rules, "one block", "divided bytes"]
    if "arguments" not in source:  # the first state of 0.2.0
        return [*rules, "guessed bytes"]
    scaling = run.get("understood", {}).get("scaling") or {}
    return [*rules, "divided bytes"] if scaling.get("divided_by_255") else rules


def _forget_ignored_augment(run: Json) -> Json:
    """Before revision 35, ``--augment`` did nothing to a task that was given as an object."""
    specification = run["specification"]
    if specification["task"].startswith("custom/") and 35 not in run.get("source", {}).get("revisions", ()):
        return run | {"specification": specification | {"augment": False}}
    return run


def _complete_source(run: Json) -> Json:
    """Give the fingerprint all of today's entries. What only reports can still use becomes one digest."""
    if "script" in run:
        return run
    source = _UNKNOWN_SOURCE | run.get("source", {})
    version = run["specification"]["strategy"].get("version")  # it was an option like any other
    source.setdefault("versions", [] if version is None else [str(version)])

    revisions, rehearsal = source.pop("revisions", []), source.pop("rehearsal", {})
    traces: list[Any] = [source.pop("arguments", {}), rehearsal.get("exact"), [] if source["division"] else revisions]
    if any(traces):
        source["variant"] = short_digest(json.dumps(traces, sort_keys=True))
    return run | {"source": source}


def _complete_run(run: Json) -> Json:
    """Before these were recorded, each run measured its accuracy, and evaluated densely in its first epochs."""
    return run if "script" in run else {"metrics": [ACCURACY.to_json()], "evaluations": {"dense": True}} | run


def _complete_eden(run: Json) -> Json:
    """Name its bits. Before revision 43, it gathered; an unfinished run keeps that, as slices would add noise."""
    specification = run["specification"]
    if not re.fullmatch(r"eden(:\d)?", text := specification["strategy"]["compression"]):
        return run
    text = "eden:2" if text == "eden" else text
    if "script" not in run and run["status"] != "finished" and 43 not in run.get("source", {}).get("revisions", ()):
        text += ",reduce=gather"
    return run | {"specification": specification | {"strategy": specification["strategy"] | {"compression": text}}}


def _list_accelerators(run: Json) -> Json:
    """A script's run had them only in words: "2 × A100" becomes ``["A100"]``."""
    words = str(run.get("hardware", {}).get("accelerator") or "")
    kinds = [re.sub(r"\d+ × ", "", name) for name in words.split(", ") if name]
    return run | {"script": {"accelerators": kinds} | run["script"]}


def _forget_only_fragment(run: Json) -> Json:
    """DiLoCo was stored with ``fragments: 1``, which is no option. The series of a study have it too."""
    return run | {"specification": _stream_fragments(run["specification"])}


# ---- from format 2 to 3: other files


def _forget_only_fragment_of_series(study: Json) -> Json:
    return study | {"series": list(map(_forget_only_fragment, study["series"]))}


def _name_eden_bits_of_script(state: Json) -> Json:
    strategy = re.sub(r"\bcompression=eden(?=,|$)", "compression=eden:2", state["settings"]["strategy"])
    return state | {"settings": state["settings"] | {"strategy": strategy}}


def _complete_advice(advice: Json) -> Json:
    """Say whether the times end at a target, and give each line of the chart a ``legend``."""
    advice = {"ends_at_target": str(advice.get("work")).startswith("to "), **advice}
    if chart := advice.get("by_bandwidth"):
        advice["by_bandwidth"] = chart | {"settings": list(map(_with_legend, chart["settings"]))}
    return advice


def _with_legend(line: Json) -> Json:
    legend = str(line["label"])
    if line["workers"] > 1 and "×" not in legend and not legend.startswith(("one ", "best ")):
        legend += f" ×{line['workers']}"
    return {"legend": legend} | line


def _complete_benchmark(result: Json) -> Json:
    """Take the ``clock`` and the name of the ``profile`` from the words of its conditions."""
    conditions = result["conditions"]
    clock = "simulated" if conditions.get("cluster", "").startswith("simulated") else "real"
    return {"clock": clock, "profile": conditions.get("profile", "").partition(" (")[0]} | result


STEPS: dict[int, dict[Kind, Sequence[Step]]] = {
    1: {
        "run": [_migrate_specification, _forget_package_files],
        "partition": [_rename_portraits],
        "checkpoint": [_rename_only_fragment],
    },
    2: {
        "run": [
            _count_corrections,
            _note_earlier_rules,
            _forget_ignored_augment,
            _complete_eden,
            _complete_source,
            _complete_run,
            _forget_only_fragment,
            _list_accelerators,
        ],
        "study": [_forget_only_fragment_of_series],
        "script state": [_name_eden_bits_of_script],
        "advice": [_complete_advice],
        "benchmark": [_complete_benchmark],
    },
}
"""for each format, the steps that lead to the next one, in their order; other kinds of files have not changed"""
