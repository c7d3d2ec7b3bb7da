"""What messages tell the user to do. `distribute` and the libraries share their checks, but not their calls."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from manyhands.utils.errors import OptionName, RunError, UserError

NOT_ARGUMENTS = {"--cluster.interface": "GLOO_SOCKET_IFNAME", "--workers": "the number of ranks"}
"""the options of the command line that a script sets in another way than by an argument"""


@dataclass(frozen=True, kw_only=True)
class Hints:
    """The advice that ends a message, in the terms of `distribute` or of one library."""

    give_length: str
    correct_length: str
    """``{}`` stands for the arguments of `distribute` that have given the length"""
    give_epochs: str = "let it loop over node.batches()"
    announce_forward: str
    accumulate: str
    """so that only the last pass of a step exchanges its gradient; empty if the script cannot do that"""
    complete_gradient: str
    start_again: str
    """with other trainable parameters"""
    avoid_overflow: str
    keep_changed_weights: str
    """that were changed while the model had the workers' mean"""
    train_all_parameters: str = "freeze it, or add it to the optimizer"
    remove_ddp: str = "remove the wrapper"
    choose_optimizer: str
    give_shares: str = "divide the total batch in this ratio, and give each host its batch size as `weight`"
    """after the shares that would balance unequal hosts; empty if that needs no hint"""
    use_mean: str = ""
    """in evaluations and exports; empty if the script never sees one worker's weights there"""
    give_intervals: str = "give the `intervals=` at which you evaluate and save, so that auto counts them"
    calls: Mapping[str, str] = field(default_factory=dict)
    """the library's counterparts of calls such as ``run.save()``"""

    def call(self, name: str) -> str:
        """Return the call that the user has made in the place of this one of `DistributedRun`."""
        return self.calls.get(name, name)

    @property
    def resume(self) -> str:
        """How all ranks come to continue from the same step."""
        return f"save with {self.call('run.save()')} and resume with {self.call('run.load()')}"

    @property
    def after_unequal_steps(self) -> str:
        """The end of a message, for a script that may have written a snapshot of its own at each rank."""
        return f"; if they have resumed from files of different steps, {self.resume}" if self.use_mean else ""


def in_script(error: UserError | RunError) -> str:
    """Return the message of an error, with the names that its options have in a script."""

    def spell(option: OptionName) -> str:
        argument = option.removeprefix("--").rpartition(".")[2].replace("-", "_")
        return NOT_ARGUMENTS.get(option, f"`{argument}`")

    return error.describe(spell)


LIBRARIES = "for Trainer, Accelerate or Lightning, use manyhands.integrations"
OWN_LOOP = Hints(
    give_length="give distribute `steps`",
    correct_length="correct {}, or call run.finish() before",
    give_epochs="give distribute `epochs` and `steps_per_epoch`",
    announce_forward="call run.model(…), and put all passes of a step but the last into `with run.no_sync():`",
    accumulate="put all backward passes of a step but the last into `with run.no_sync():`",
    complete_gradient=(
        "compute the last loss of a step with run.model(…), outside of run.no_sync(), or call run.backward(loss)"
    ),
    start_again="call run.finish(), and then distribute again",
    avoid_overflow="if you use a GradScaler, give it to distribute as `scaler`; otherwise, try a smaller learning rate",
    keep_changed_weights="load them after this block",
    train_all_parameters=(
        "freeze it; or if a second optimizer trains it, let that one step first, and give it to run.save()"
    ),
    remove_ddp=(
        "remove the wrapper, and call run.model(…) in its place; for DDP within each machine, give "
        f"ranks_per_worker='host'; {LIBRARIES}; with Fabric, leave out fabric.setup()"
    ),
    choose_optimizer="use an ordinary optimizer",
    use_mean="evaluate and export the model in `with run.averaged():`, which all ranks must enter",
)
