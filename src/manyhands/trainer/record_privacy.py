"""Which runs can have privacy for each record, and the steps that each client then takes."""

from math import ceil

from manyhands.learner.private_learner import Mechanism
from manyhands.strategies import STRATEGIES
from manyhands.strategies.federated import Federated
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.dp_sgd import NoisySteps, RecordPrivacy
from manyhands.utils.errors import UserError

ACCOUNTED = ("fedavg", "fedprox", "fedopt", "fednova", "feddyn", "scaffold", "fedsgd", "fedper", "fedbn", "alone")
"""strategies whose clients use their data only for one gradient per batch, in at most one turn per round"""


def record_privacy(specification: Specification) -> RecordPrivacy | None:
    """The privacy options of a run with DP-SGD; None for other runs."""
    strategy = specification.strategy
    return strategy.privacy if isinstance(strategy, Federated) and isinstance(strategy.privacy, RecordPrivacy) else None


def check_record_privacy(experiment: Experiment) -> None:
    """Raise UserError if a record could reach the weights in another way than through its clipped gradients."""
    specification, task = experiment.specification, experiment.task
    if not (privacy := record_privacy(specification)):
        return
    option, strategy = f"--strategy.privacy {privacy}", specification.strategy
    privacy.check()
    if type(strategy) not in [STRATEGIES[name] for name in ACCOUNTED]:
        raise UserError(f"{option} cannot count the steps of {strategy.name}: use one of {', '.join(ACCOUNTED)}")
    if task.acting:
        raise UserError(f"{option} protects the records of a dataset, but {task.name} has none: remove it")
    if task.has_data and (count := experiment.layout.buffers):  # only a trial shows which buffers change
        raise UserError(
            f"{option} cannot protect the {count:,} statistics that the model collects from the data, for example in "
            "batch norm: use a model without them, such as one with group norm"
        )
    if specification.kernels not in ("auto", "torch"):
        raise UserError(f"{option} needs the gradient of each record: remove --kernels {specification.kernels}")


def planned_steps(experiment: Experiment, rank: int) -> NoisySteps:
    """The noisy steps of a client that takes part in every round.

    As in Opacus, the sampling rate is 1 / the batches of a pass.
    """
    specification, size = experiment.specification, experiment.stated_size(rank)
    strategy, privacy = specification.strategy, record_privacy(specification)
    assert privacy
    assert isinstance(strategy, Federated)
    batches = ceil(size.samples / specification.samples_per_step) if traits_of(strategy).steps_locally else 1
    steps = specification.total * (strategy.local_steps or strategy.local_epochs * batches)
    return privacy.calibrated(1 / batches, steps, size)


def mechanism_of(experiment: Experiment, rank: int) -> Mechanism:
    """What the learner needs for the steps of a client."""
    specification, planned = experiment.specification, planned_steps(experiment, rank)
    privacy, places = record_privacy(specification), experiment.split.train[rank]
    assert privacy
    records = experiment.records_of(rank)
    return Mechanism(records, planned.rate, privacy.clip, planned.noise, experiment.has_secret_noise, len(places))
