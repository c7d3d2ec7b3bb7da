"""The idle time of pipelines: four stages, eight micro-batches.

    manyhands reproduce pipeline-bubbles

The bubble is the idle time divided by the time in which the workers compute. With p stages and m micro-batches, it is
(p - 1) / m for GPipe and 1F1B, and v times smaller if each worker has v chunks of the model. ZB-H1 leaves
(p - 1) (F + B - W) of idle time, where a worker needs F, B and W for a forward pass, the gradients of the inputs and
those of the weights. If all three take equally long, that is a third. We measure the timelines of the schedules that
our pipelines follow.
"""

from collections.abc import Mapping, Sequence

from manyhands.strategies.helpers.pipeline_timeline import Durations, timeline
from manyhands.strategies.pipeline_schedules import GPipe, Interleaved, OneForwardOneBackward, ZeroBubble
from manyhands.studies.reproduction import Published

NAME = "Pipelines: idle time"
PUBLISHED = Published(
    source="Narayanan et al. 2021, Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM, "
    "section 2.2",
    url="https://arxiv.org/abs/2104.04473",
    numbers={"GPipe": 37.5, "1F1B": 37.5, "interleaved, 2 chunks": 18.75, "ZB-H1": 12.5},
    unit="%",
    takes="1 s",
    note="The number for ZB-H1 is from Qi et al. 2023, Zero Bubble Pipeline Parallelism.",
)
SCHEDULES = (GPipe(), OneForwardOneBackward(), Interleaved(2), ZeroBubble())


def measure(_: object) -> Mapping[str, Sequence[float]]:
    drawn = [timeline(schedule, stages=4, parts=8, durations=Durations()) for schedule in SCHEDULES]
    return {name: [100 * one.bubble] for name, one in zip(PUBLISHED.numbers, drawn, strict=True)}
