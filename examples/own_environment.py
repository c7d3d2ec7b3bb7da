"""An environment of your own: move a bat to catch a falling ball.

manyhands train --task examples/own_environment.py:catch --strategy all-reduce --workers 4 --batch-size 8 --epochs 5
"""

import torch

from manyhands import Environment, acting_task


class Catch(Environment):
    name = "catch"
    shape = (2,)  # of an observation
    actions = 3  # left, stay, right
    limit = 10  # steps after which an episode is cut off

    def start(self, rng):
        return [rng.integers(7), 0, 3]  # column and row of the ball, column of the bat

    def observe(self, states):
        ball, row, bat = states.float().unbind(1)
        return torch.stack([ball - bat, row], dim=1) / 6

    def step(self, states, actions):
        ball, row, bat = states.unbind(1)
        row, bat = row + 1, (bat + actions - 1).clamp(0, 6)
        over = row == 6
        rewards = torch.where(ball == bat, 1.0, -1.0) * over
        return torch.stack([ball, row, bat], dim=1), rewards, over


catch = acting_task(Catch(), steps=4000)
