"""Whether simulated workers send their gradients during the backward pass: only if real ones on several hosts would."""

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.choices.kernel_choice import kernel_provider
from manyhands.trainer.experiment import Experiment

ALL_AT_THE_END = ("native", "compiled", "cuda-graph")
"""the kernels that have no gradient before their whole pass has ended"""


def overlaps(experiment: Experiment, profile: DeviceProfile) -> bool:
    """Decide by the options, the task and the profile. What this machine computes with must change no time."""
    specification, beginning, traits = experiment.specification, experiment.beginning, experiment.task.traits
    if not profile.overlaps:
        return False
    if beginning.overlaps is not None:
        return beginning.overlaps
    kernels = beginning.asked_kernels or specification.kernels
    if kernels in ALL_AT_THE_END or (traits and not traits.overlaps):
        return False
    has_own_kernels = bool(profile.gpu or profile.task)  # a GPU's are PyTorch's, and a measurement has seen the choice
    if kernels != "auto" or has_own_kernels or specification.precision not in ("fp32", "auto"):
        return True
    return not kernel_provider().would_be_native(experiment)
