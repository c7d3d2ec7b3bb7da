"""Reinforcement learning: tasks whose workers make their own data, by acting in an environment.

Of the plug-ins, it may import `zoo` and `tabular`.
"""

from manyhands.plugins.rl.algorithms import A2C, DQN, PPO, VTrace
from manyhands.plugins.rl.environments import Acrobot, CartPole, Environment, GridWorld
from manyhands.plugins.rl.gym import GymEnvironment
from manyhands.plugins.rl.task import acting_task

__all__ = [
    "A2C",
    "DQN",
    "PPO",
    "Acrobot",
    "CartPole",
    "Environment",
    "GridWorld",
    "GymEnvironment",
    "VTrace",
    "acting_task",
]
