"""A tiny Llama and its task, in a module that other processes can import."""

from functools import partial

import torch

from manyhands.plugins.zoo.models.llama import llama
from manyhands.tasks.next_token import next_character
from manyhands.tasks.samples.tokens import IGNORED
from manyhands.tasks.task import Task

SAMPLES, CONTEXT, TOKENS, WIDTH, LAYERS = 32, 4, 11, 8, 2


def llama_task(*, tied: bool = True, layers: int = LAYERS, tokens: int = TOKENS) -> Task:
    """Two groups of two heads; a vocabulary that workers cannot divide equally; some targets that do not count."""
    texts = torch.randint(TOKENS, (SAMPLES, CONTEXT + 1), generator=torch.Generator().manual_seed(0))
    inputs, targets = texts[:, :-1], texts[:, 1:].clone()
    targets[::3, 0] = IGNORED
    model = partial(llama, CONTEXT, tokens, layers=layers, kv_heads=2, width=WIDTH, head_width=4, hidden=10, tied=tied)
    return Task(model=model, train=(inputs, targets), test=(inputs[:2], targets[:2]), loss=next_character)
