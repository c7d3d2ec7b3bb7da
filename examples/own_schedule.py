"""A pipeline schedule of your own, which yields the forward (F) and backward (B) passes of a stage in order.

    manyhands schedule examples/own_schedule.py:InGroups
    manyhands train --task addition/gpt --strategy pipeline --strategy.schedule examples/own_schedule.py:InGroups

The built-in schedules in ``manyhands/strategies/pipeline_schedules.py`` show how to split the backward pass, and how to
give a worker several chunks.
"""

from manyhands.strategies import Move, PipelineSchedule


class InGroups(PipelineSchedule):
    """GPipe with four micro-batches at a time."""

    def moves(self, stage, stages, parts):
        for first in range(0, parts, 4):
            group = range(first, min(first + 4, parts))
            yield from [Move("F", part) for part in group]
            yield from [Move("B", part) for part in group]
