"""Which runs sites can do. The server checks this before it starts, and each site again, because it trusts nobody."""

import re
from dataclasses import replace
from typing import Any

from manyhands.nodes.calls import CALLS
from manyhands.nodes.layout import Layout
from manyhands.plugins.sites.transport import PART
from manyhands.strategies import STRATEGIES, Strategy
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.cohort import Poisson, Weighted
from manyhands.strategies.helpers.subclasses import is_symmetric, overrides
from manyhands.strategies.parameter_server import ParameterServer
from manyhands.tasks.partition import Partition
from manyhands.tasks.task import Task
from manyhands.trainer.options.cluster import Sites
from manyhands.trainer.options.specification import Specification, read_strategy
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.aggregation import UniformMean
from manyhands.utils import limits
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.values import parts_of
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import is_of_package

SAME_CLASSES = "give each task classes= with all names in one order, and number plain targets alike"
"""the advice for sites whose classes differ"""
_NOT_IN_A_JOB = ("task", "cluster", "pretrained", "device", "readers")
"""options that concern only the server, or that each site chooses itself"""
_PLAIN = re.compile(r"(?!.*\.py(:|$))[\w.,:=+@* -]*", re.IGNORECASE)
"""a text that is neither a path nor the name of code"""


def check_specification(specification: Specification) -> None:
    """Raise UserError if sites cannot do this run."""
    check_strategy(specification.strategy)
    if specification.mesh and specification.mesh.of(specification.size).holders > 1:
        raise UserError("--cluster sites needs the whole model at each site: remove --mesh")
    if specification.steps_between_evaluations(1):
        raise UserError("sites evaluate only after whole epochs or rounds: use a whole number for --evaluate-every")
    _check_no_files(specification.partition)


def check_strategy(strategy: Strategy) -> None:
    """Raise UserError if the strategy needs more than a star of connections, or would let samples leave a site."""
    name = strategy.name
    if isinstance(strategy, Federated) and strategy._drops_stragglers:
        raise UserError(
            f"--cluster sites cannot {CALLS['halt']}, which deadlines, over-selection and simulated availability need: "
            "remove them, and limit the time for a reply with --cluster.timeout"
        )
    if isinstance(strategy, Federated) and strategy.secure:
        raise UserError(
            "--strategy.secure only simulates the costs of secure aggregation, so sites refuse it: remove it"
        )
    for hook in ("client_answer", "reply_sizes_of"):
        if isinstance(strategy, Federated) and overrides(type(strategy), hook):
            raise UserError(f"--cluster sites takes one reply of a common size in a round, but {name} defines {hook}")
    if isinstance(strategy, Federated) and overrides(type(strategy), "tested_weights"):
        raise UserError(f"--cluster sites tests one model of the server, but {name} defines tested_weights")
    if call := min(strategy.needs, default=None):
        raise UserError(f"--cluster sites cannot {CALLS[call]}, which {name} needs: choose another strategy")
    if traits_of(strategy).pools_data:
        raise UserError(f"{name} sends samples, but they never leave a site: use all-reduce")
    if strategy.servers > 1:
        raise UserError("--cluster sites has one server: use --strategy.servers 1")
    if not (strategy.servers or is_symmetric(strategy)):
        own = "" if is_of_package(type(strategy)) else "; if yours has only collective operations, set symmetric = True"
        raise UserError(
            f"--cluster sites cannot send from worker to worker, which {name} needs: choose a strategy with a server, "
            f"or one that only averages, such as local-sgd{own}"
        )
    _check_no_files(strategy)


def _check_no_files(value: Any) -> None:
    if named := next(filter(None, (getattr(part, "file", None) for part in parts_of(value))), None):
        raise UserError(f"the run names the file {named!r:.60}, but sites open no file for a server: remove it")


def are_independent(strategy: Strategy) -> bool:
    """Whether a round can do without a site, and a site can be restarted after any reply."""
    return isinstance(strategy, Federated) and type(strategy).worker is Federated.worker


def why_all_must_start(strategy: Strategy, task: Task) -> str:
    """Why no site can join late; empty if one can."""
    if not are_independent(strategy):
        return f"{strategy.name} needs every site in every step"
    assert isinstance(strategy, Federated)
    keeps_mean = type(strategy).regroup is not Strategy.regroup and strategy.aggregation != UniformMean()
    if keeps_mean or isinstance(strategy.cohort, Weighted):
        return f"{strategy} needs the numbers of samples of all sites"
    return "the task's scheduler needs the numbers of samples of all sites" if task.scheduler else ""


def fewest_sites(specification: Specification) -> int:
    """Whose updates the server combines in each round. Raises UserError if it is asked for more than it can promise."""
    strategy, options, size = specification.strategy, specification.cluster.require(Sites), specification.size
    quorum = options.quorum or size
    if not strategy.servers or (type(strategy) is ParameterServer and not strategy.evaluates_while_training):
        return size
    if not options.keep_quorum:
        return 1
    if not (
        isinstance(strategy, Federated) and are_independent(strategy) and type(strategy).server is Federated.server
    ):
        raise UserError(
            f"--cluster.keep-quorum needs rounds like those of fedavg, which {strategy.name} lacks: remove it"
        )
    cohort = strategy.cohort_size(size)
    if cohort < size and (strategy.privacy.private or isinstance(strategy.cohort, Poisson)):
        raise UserError("--cluster.keep-quorum needs cohorts of a fixed size: remove --strategy.fraction")
    if cohort < quorum:
        raise UserError(
            f"a round has only {cohort} sites: use --cluster.quorum {cohort}, or a larger --strategy.fraction"
        )
    return quorum


def largest_message(layout: Layout) -> int:
    """The most bytes in the tensors of a message."""
    return limits.SITE_MESSAGE.most * 4 * (layout.parameters + layout.buffers) + PART


def job_of(specification: Specification) -> Json:
    """The options that sites get. They all compute with the same precision, so none may measure which is faster."""
    precision = "fp32" if specification.precision == "auto" else specification.precision
    options = replace(specification, precision=precision).to_json()
    if specification.gpu_algorithms == "repeatable":
        del options["gpu_algorithms"]  # so that the code of a job, which a site may have approved, stays the same
    return {name: value for name, value in options.items() if name not in _NOT_IN_A_JOB}


def read_job(options: Json) -> Specification:
    """Read a specification from the options that `job_of` gives. This runs no code and opens no file.

    Raises UserError if sites cannot do the run.
    """
    for name, value in flatten(options).items():
        texts = [text for text in (value if isinstance(value, list) else [value]) if isinstance(text, str)]
        if name.partition(".")[0] in _NOT_IN_A_JOB or not all(map(_PLAIN.fullmatch, texts)):
            raise UserError(f"a job cannot name a file or code, but its {name:.40} is {value!r:.60}")
    strategy = options.get("strategy")
    name = str(strategy.get("name") if isinstance(strategy, dict) else strategy)
    if name not in STRATEGIES:
        raise UserError(f"the strategy {name!r:.40} is not installed at this site: add --code FILE.py:NAME")
    if is_of_package(STRATEGIES[name]):
        check_strategy(STRATEGIES[name]())  # before its options are read: those of graphs can name files
    check_strategy(read_strategy(strategy))
    _check_no_files(Partition.family.parse(str(options.get("partition", "iid"))))
    specification = Specification.from_json(options | {"cluster": {"name": Sites.name}})
    check_specification(specification)
    return specification
