"""A task for the scaling of DD-PPO, with and without preemption.

    manyhands predict --task benchmarks/preemption.py:homes --strategy dd-ppo dd-ppo:preempt=1 \\
        --workers 2 4 8 16 32 64 128 --speeds lognormal:0.3

Wijmans et al. 2020 (https://arxiv.org/abs/1911.00357) train in simulated homes. There, acting takes most of the time,
and some homes take longer than others. They stop the last workers when 60 % have finished acting, and take 107 times as
many steps per second with 128 GPUs as with one.

Here, workers walk through the grid world, but each step takes 10 ms on the simulated clock. With `lognormal:0.3`, one
worker in six takes more than 1.35 times as long.
"""

from manyhands import Task
from manyhands.plugins.rl.environments import GridWorld
from manyhands.plugins.rl.task import acting_task


class Homes(GridWorld):
    """The grid world, as slow as a simulator of real rooms."""

    nanoseconds = 10_000_000


def homes() -> Task:
    return acting_task(Homes(), steps=200_000, name="homes")
