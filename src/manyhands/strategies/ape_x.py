from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING

from manyhands.strategies.base import register
from manyhands.strategies.impala import Impala
from manyhands.updates.replay import Memory
from manyhands.utils.bounds import Count, WithinOne
from manyhands.utils.machine.machine_memory import check_memory

if TYPE_CHECKING:
    from manyhands.nodes.message import Tensors
    from manyhands.nodes.node import Node
    from manyhands.tasks.task import Task


@register("ape-x")
@dataclass(frozen=True, kw_only=True)
class ApeX(Impala):
    """Actors fill the memory of a learner, which learns most often from the steps with the largest errors.

    A step is chosen in proportion to its error raised to the power ``alpha``. Weights in the loss correct this bias, to
    the degree ``beta``. The targets come from a copy of the network, which is updated every ``follow`` steps.
    """

    capacity: Count = 50_000
    """number of environment steps that the replay buffer holds; the newest replace the oldest"""
    replays: Count = 4
    """number of steps that the learner takes for each batch that arrives"""
    alpha: WithinOne = 0.6
    """how strongly the learner prefers steps with large errors; with 0, it chooses all steps equally often"""
    beta: WithinOne = 0.4
    """how strongly the loss corrects the bias that alpha causes; with 1, it corrects fully"""
    follow: Count = 200
    """number of the learner's steps between two updates of the target network"""

    tagline = "Many actors fill the replay buffer of one learner."
    paper = "Horgan et al. 2018, Distributed Prioritized Experience Replay"
    url = "https://arxiv.org/abs/1803.00933"
    algorithm = "dqn"
    needs = frozenset({"outputs"})

    async def learn(self, node: "Node", experience: "Tensors", version: int) -> None:
        samples = experience[1].shape[:2]  # each has several steps
        steps = [tensor.flatten(0, 1) for tensor in experience]
        memory = Memory(node, self.capacity, steps)
        memory.add(steps)
        for number in range(version * self.replays, (version + 1) * self.replays):
            if number % self.follow == 0:
                node.kept("second", node.initial_weights).copy_(node.weights)
            replayed = memory.draw(samples.numel(), number, self.alpha, self.beta)
            now = await node.outputs(replayed.states)
            goals = replayed.goals(now, await node.outputs(replayed.states, node.kept("second", node.initial_weights)))
            memory.note(replayed, replayed.errors(now, goals))
            replayed.targets[:, 1], replayed.targets[:, 2] = goals, 0.0  # instead of rewards and what follows them
            batch = [tensor.view(*samples, *tensor.shape[1:]) for tensor in (replayed.states, replayed.targets)]
            node.step(await node.gradient(node.batch_source.batch_of(batch, number)))

    def check_task(self, task: "Task") -> None:
        assert task.acting
        numbers = 2 * prod(task.acting.environment.shape) + 5  # the states before and after, and the targets
        check_memory(4 * numbers * self.capacity, f"{self.capacity:,} steps in {task.name} need", "--strategy.capacity")
