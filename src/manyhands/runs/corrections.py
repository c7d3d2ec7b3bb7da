"""The fixes that have changed results, and the stored runs that each may concern.

A run records how many of them were known when it began. Whoever reads its ``run.json`` gets the later ones that may
concern it, under ``corrections``. A study trains such a run again, reports keep it apart from new runs, and a stopped
one goes on with a warning. No fix keeps a switch for the behaviour that it has replaced.

A fix that only changes the samples needs no entry, because a run is also known by the digest of its data.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from manyhands.utils.config.json_files import Json


@dataclass(frozen=True)
class Correction:
    """A fix that has changed the weights, scores, times or bytes of some runs."""

    change: str
    """what is different, to follow the word "manyhands" """
    test: Callable[[Json], bool]
    """whether the run of a ``run.json`` may have had the fault. A needless yes costs only a training"""

    def may_concern(self, run: Json) -> bool:
        try:
            return self.test(run)
        except LookupError, TypeError, AttributeError:  # the record does not tell
            return True


def with_corrections(run: Json) -> Json:
    """Return a ``run.json`` whose ``corrections`` include all that were made after it was written."""
    known = run.get("known_corrections", len(CORRECTIONS))  # the run of a script has none
    if known == len(CORRECTIONS):
        return run
    changes = [correction.change for correction in CORRECTIONS[known:] if correction.may_concern(run)]
    if known > len(CORRECTIONS):
        changes = ["is older than the version that began the run"]
    return run | {"known_corrections": len(CORRECTIONS), "corrections": [*run.get("corrections", ()), *changes]}


def corrections_in_words(run: Json) -> str:
    """Return why a new run may give other results than that of this ``run.json``; empty if it gives the same."""
    changes = run.get("corrections")
    return f"manyhands {', and '.join(changes)}" if changes else ""


_BASIC_TASK = re.compile(r"(mnist|mnist-mini|fashion-mnist|cifar10|cifar100)/(logistic|mlp|cnn|lenet5|resnet\d+)(:.*)?")
_BASIC_STRATEGIES = (
    *("single", "all-reduce", "data-parallel", "parameter-server", "peer-gradients", "gossip", "push-sum", "ad-psgd"),
    *("local-sgd", "post-local-sgd", "diloco", "fedavg", "fedprox", "fedopt", "fedsgd"),
)
_BASIC_OPTIONS = {"compression": "none", "privacy": "none", "aggregation": "mean", "secure": False}


def _is_basic(run: Json) -> bool:
    """Whether a run uses only what has not changed between the second state of 0.1.0 and 0.6.0."""
    options, source = run["specification"], run["source"]
    strategy = options["strategy"]
    if source["data"] is None or source["own"] or source["files"] or not _BASIC_TASK.fullmatch(options["task"]):
        return False
    if any(options[name] for name in ("augment", "faults", "lora", "mesh", "pretrained")):
        return False
    if "groups" in options["partition"] or options["cluster"].get("profile", "nominal") != "nominal":
        return False
    has_basic_options = all(strategy.get(name, basic) == basic for name, basic in _BASIC_OPTIONS.items())
    return strategy["name"] in _BASIC_STRATEGIES and has_basic_options


def _may_have_hidden_too_much(run: Json) -> bool:
    """The simulation sent buckets during any backward pass, also one in which real workers have no gradients yet."""
    options, weights, own_names = run["specification"], run["model"]["parameters"], run["source"]["names"]
    strategy = options["strategy"]
    has_buckets = 4 * weights > (2**17 if strategy.get("compression", "").startswith("eden") else 2**20)
    averages = strategy["name"] in ("all-reduce", "post-local-sgd", "dd-ppo") or "strategy" in own_names
    if not (options["cluster"]["name"] == "simulated" and options["workers"] > 1 and has_buckets and averages):
        return False
    has_kernels_of_torch = options["kernels"] == "torch" or (options["kernels"] == "auto" and weights > 2_000_000)
    return "task" in own_names or not has_kernels_of_torch


def _had_summed_loss(run: Json) -> bool:
    return run.get("understood", {}).get("reduction") == "sum" and len(run["nodes"]) > 1


def _is_private(run: Json) -> bool:
    return bool(run["specification"]["strategy"].get("privacy", "none") != "none")


def _had_seeded_noise(run: Json) -> bool:
    return _is_private(run) and run["specification"]["cluster"]["name"] != "sites"


def _may_have_had_own_environment(run: Json) -> bool:
    has_environment = bool(run.get("understood", {}).get("environment"))
    return has_environment and not run["specification"]["task"].startswith("cartpole/")


def _had_statistics_on_mps(run: Json) -> bool:
    return bool(run.get("device", {}).get("chosen") == "mps" and run["model"]["buffers"])


def _may_have_changed_shared_result(run: Json) -> bool:
    """Simulated workers got one tensor from a collective operation. Methods with a server have none of these."""
    options = run["specification"]
    has_only_workers = len(run["nodes"]) == options["workers"] > 1
    return "strategy" in run["source"]["names"] and options["cluster"]["name"] == "simulated" and has_only_workers


CORRECTIONS = (
    Correction("has made corrections up to version 0.6.0 that may concern the run", lambda run: not _is_basic(run)),
    Correction("has corrected its differential privacy, so the stored ε may be too small", _is_private),
    Correction("now hides simulated communication only if real workers can", _may_have_hidden_too_much),
    Correction("now adds up the workers' gradients of a summed loss", _had_summed_loss),
    Correction("now keeps the noise of differential privacy secret, unless the data are public", _had_seeded_noise),
    Correction("now seeds your own Gymnasium environment", _may_have_had_own_environment),
    Correction("now gives batch norm on a Mac's GPU tensors of its own", _had_statistics_on_mps),
    Correction("now gives each worker of your own strategy its own copy of a mean", _may_have_changed_shared_result),
)
"""the oldest first. Runs store a position in this list, so only append to it"""
