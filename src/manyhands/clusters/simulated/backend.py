"""The backend of `Simulated`."""

import gc
from collections.abc import Mapping, Sequence

from manyhands.clusters.simulated.conditions import conditions_of
from manyhands.clusters.simulated.executors.executor_choice import choose_executor
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.simulation import Simulation
from manyhands.nodes.calls import CALLS
from manyhands.strategies.auto import TrainingConditions
from manyhands.trainer.backend import Backend
from manyhands.trainer.choices.hardware import Hardware, choose_hardware
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.writer import Run
from manyhands.utils.config.json_files import Json
from manyhands.utils.machine.cores import available_cores


class SimulatedBackend(Backend):
    """All nodes in this process. ``orders``: of a run that is to be repeated, as `Simulation` takes them."""

    offers = frozenset(CALLS)
    begins_again = True

    def __init__(self, orders: Sequence[Mapping[int, Sequence[int]]] | None = None) -> None:
        self._orders = orders

    def check(self, experiment: Experiment) -> None:
        super().check(experiment)
        specification = experiment.specification
        options = specification.cluster.require(Simulated)
        DeviceProfile.load(options.profile)
        options.computing_factors(specification.size, specification.seed)
        options.link_factors(specification.size, specification.seed)

    def conditions(self, experiment: Experiment) -> TrainingConditions:
        return conditions_of(experiment)

    def choose_hardware(self, experiment: Experiment) -> Hardware:
        """Several nodes compute at once, each in one thread."""
        specification = experiment.specification
        cluster = specification.cluster.require(Simulated)
        at_once = min(cluster.threads or available_cores(), specification.size)
        here = cluster.executor != "ray"  # its machines may have no compiler
        return choose_hardware(experiment, at_once=at_once, threads=1, may_compile=here)

    def describe(self, runtime: Runtime) -> Json:
        return super().describe(runtime) | {"executor": choose_executor(runtime).to_json()}

    def run(self, runtime: Runtime, run: Run) -> None:
        simulation = Simulation(runtime, run, self._orders)
        simulation.run()
        if simulation.spill.most_in_files:
            del simulation
            gc.collect()  # its nodes refer to each other, and their files would fill the disk during the next run
