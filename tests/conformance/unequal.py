"""An awkward task: clients of sizes 1 : 20, one with a single class, padding, class weights, an AUC and OneCycleLR."""

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torchmetrics.classification import MulticlassAUROC

from manyhands import Task

CLASS_WEIGHTS = torch.tensor([1.0, 4.0, 20.0])


class Tags(nn.Module):
    def __init__(self):
        super().__init__()
        self.last = nn.Linear(6, 3)

    def forward(self, features):
        return self.last(features).transpose(1, 2)


def tagger():
    blocks = [nn.Sequential(nn.LayerNorm(6), nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 6)) for _ in range(2)]
    return nn.Sequential(nn.Embedding(12, 6), *blocks, Tags())


def clients(seed):
    generator = torch.Generator().manual_seed(seed)

    def sentences(count, longest, words):
        texts = [torch.randint(words, (2 + 5 * row % longest,), generator=generator) for row in range(count)]
        return [(text, text // 4) for text in texts]

    return {"large": sentences(40, 4, 12), "one class": sentences(9, 13, 4), "small": sentences(2, 9, 12)}


def pad(items):
    words, tags = zip(*items, strict=True)
    return pad_sequence(words, batch_first=True), pad_sequence(tags, batch_first=True, padding_value=-100)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05)


def one_cycle(optimizer, steps):
    return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps)


TRAIN, VALIDATION, TEST = map(clients, range(3))
UNEQUAL = Task(
    model=tagger,
    train=TRAIN,
    validation=VALIDATION,
    test=TEST,
    collate=pad,
    loss=nn.CrossEntropyLoss(weight=CLASS_WEIGHTS),
    metrics={"auc": MulticlassAUROC(3, ignore_index=-100)},
    optimizer=sgd,
    scheduler=one_cycle,
)
