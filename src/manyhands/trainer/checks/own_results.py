"""At each evaluation: which model a strategy of your own wants tested, and whether the run's record of it is true."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.node import Node
from manyhands.strategies.federated import Federated
from manyhands.strategies.helpers.federated_hooks import uncounted_warning
from manyhands.strategies.helpers.subclasses import overrides
from manyhands.trainer.checks.training_options import unused_option_warnings
from manyhands.trainer.results.evaluator import Evaluator
from manyhands.trainer.results.recorder import RecordedModel, Recorder
from manyhands.utils.errors import RunError
from manyhands.utils.user_code.own_code import is_of_package

_ROUNDING = 1e-5
"""the relative error of a mean of many workers' equal weights"""


@dataclass(eq=False)
class OwnResults:
    """The part of a `RunWriter` that built-in strategies do not need."""

    evaluator: Evaluator
    recorder: Recorder
    tester: Learner
    _is_unchanged: bool = False
    """whether the last evaluation has tested the initial parameters"""

    def tested_weights(self, lead: Callable[[], Node] | None) -> dict[int, Tensor]:
        """Ask the server, which ``lead`` returns, for each client's weights; empty if the method has no such hook."""
        specification = self.recorder.specification
        strategy = specification.strategy
        if not (isinstance(strategy, Federated) and overrides(type(strategy), "tested_weights")):
            return {}
        if lead is None:
            raise RunError(f"{strategy.name} has tested_weights, so the cluster must call RunWriter.follow")
        server, size, tested = lead(), len(self.tester.initial_weights), {}
        arithmetic = server.meter.vector_bytes, server.meter.matrix_flops
        for client in range(specification.size):
            weights = strategy.tested_weights(server, client)
            if not (isinstance(weights, Tensor) and weights.shape == (size,)):
                raise RunError(f"tested_weights of {type(strategy).__name__} must return a vector of {size:,} weights")
            tested[client] = weights.detach().float()
        server.meter.vector_bytes, server.meter.matrix_flops = arithmetic
        return tested

    def check(self, model: RecordedModel, accounts: Sequence[NodeAccount], completed: int) -> None:
        """Record the nodes' warnings, and warn if the ``model`` seems to be trained without a training option."""
        experiment = self.evaluator.experiment
        strategy = experiment.specification.strategy
        if is_of_package(type(strategy)) or experiment.placement.divided or not experiment.task.has_data:
            return
        warned = dict.fromkeys(warning for account in accounts for warning in account.warnings)
        for warning in warned:
            self.recorder.folder.keep_warning(warning)
        self._is_unchanged = self._is_initial(model)
        used = {option for account in accounts for option in account.used}
        if self._is_unchanged or "data" not in used:
            return
        if not any(account.samples for account in accounts):
            if (warning := uncounted_warning(strategy)) not in warned:
                self.recorder.warn(warning)
            if completed == 1 and experiment.specification.total > 1:
                return  # a first round may only initialise the model, for example with the means of the classes
        suspected = list(unused_option_warnings(experiment, used))
        self.recorder.withdraw_warnings({*unused_option_warnings(experiment)} - {*suspected})  # some are used late
        for warning in suspected:
            self.recorder.warn(warning)

    def unchanged_warning(self) -> str:
        """Return a warning if the run ends by testing its initial parameters; otherwise nothing."""
        if not self._is_unchanged:
            return ""
        strategy = self.recorder.specification.strategy
        warning = f"the weights that {strategy.name} is tested with have never changed"
        last = self.recorder.folder.read_last_row()
        if last.get("figures", {}).get("skipped") == last["completed"]:
            return f"{warning}, because no round has had enough replies"
        if not strategy.servers:
            return f"{warning}: call node.step, or assign node.weights"
        where = "" if isinstance(strategy, Federated) else " in a subclass of FedAvg"
        return (
            f"{warning}: let the server assign node.weights. If it has several models, return each client's from "
            f"tested_weights(node, client){where}"
        )

    def _is_initial(self, model: RecordedModel) -> bool:
        if not self.tester.knows_initial_weights:
            return False
        initial, count = self.tester.initial_weights, self.tester.parameters
        tested = (self.evaluator.with_own(model.weights, own, initial) for own in model.personal.values() or [None])
        return all(one[:count].to(initial).allclose(initial[:count], rtol=_ROUNDING, atol=0) for one in tested)
