"""Unusual ways to write a federated method, near the checks of its hooks."""

import runpy
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from unusual_programs import assert_same_weights

from manyhands.strategies import FedAvg

pytestmark = pytest.mark.slow


class Reply(NamedTuple):
    change: torch.Tensor


class NamedReply(FedAvg):
    async def client(self, node, received):
        return Reply(*await super().client(node, received))


class OwnEncoding(FedAvg):
    async def client(self, node, received):
        return *await super().client(node, received), {"layers": ["first", "last"]}

    def encode(self, node, reply, masks=None):
        return super().encode(node, reply[:1], masks)


class LongerMessage(FedAvg):
    def outgoing(self, node):
        return [node.weights, torch.tensor(1.0)]


class ArrayOfClients(FedAvg):
    def choose_clients(self, node, number):
        return np.array([1, 0])


class ReturnedWeights(FedAvg):
    def update(self, node, mean, clients):
        return node.parameters.add_(mean[0])


class ReturnedNorm(FedAvg):
    def update(self, node, mean, clients):
        super().update(node, mean, clients)
        return mean[0].norm()


class CombinedTwice(FedAvg):
    def combine(self, node, replies, clients):
        return super().combine(node, [super().combine(node, replies[:1], clients[:1]), *replies[1:]], clients)


class OwnDecoding(FedAvg):
    def decode(self, node, reply):
        return super().decode(node, reply)

    def reply_sizes(self, node):
        return [node.layout.trained_size]


class PlainLoop(FedAvg):
    async def client(self, node, received):
        model = node.model(received[0])
        optimizer = torch.optim.SGD(model.parameters(), node.lr)
        for batch in self.batches(node):
            inputs, targets = await node.load(batch)
            optimizer.zero_grad()
            F.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        return (node.weights_of(model) - received[0],)


class InLayers(FedAvg):
    async def client(self, node, received):
        (change,) = await super().client(node, received)
        return change.split(self.reply_sizes(node))

    def reply_sizes(self, node):
        return [56, 27]

    def update(self, node, mean, clients):
        super().update(node, (torch.cat(mean),), clients)


FORMS = [NamedReply, OwnEncoding, OwnDecoding, LongerMessage, ArrayOfClients]
FORMS += [ReturnedWeights, ReturnedNorm, CombinedTwice, PlainLoop, InLayers]


@pytest.mark.parametrize("kind", FORMS)
def test_another_form_of_fedavg_has_its_weights(kind, train):
    run = train(strategy=kind(), lr=0.2)
    assert_same_weights(run, train(strategy="fedavg", lr=0.2))
    assert not run.warnings


def test_an_update_that_only_returns_the_weights_is_still_named(train):
    class Pure(FedAvg):
        def update(self, node, mean, clients):
            return node.weights + mean[0]

    assert "ignores what update of Pure returns" in str(train(strategy=Pure()).warnings)


def test_a_layer_of_a_compressed_update_is_not_taken_for_a_count(train):
    assert not train(strategy=InLayers(compression="top-k:0.5")).warnings


def test_a_round_may_have_no_clients(train):
    class Late(FedAvg):
        def choose_clients(self, node, number):
            return [0, 1] if number else []

    run = train(strategy=Late(), rounds=2)
    assert_same_weights(run, train(strategy="fedavg", rounds=1))
    assert not run.warnings


def test_a_client_may_score_the_received_model_first(train):
    class Looking(FedAvg):
        async def client(self, node, received):
            inputs, targets = await node.load(node.next_batch())
            with torch.no_grad():
                node.log(before=F.cross_entropy(node.model(received[0])(inputs), targets))
            return await super().client(node, received)

    run = train(strategy=Looking())
    assert run.history[-1]["logged"]["before"] > 0
    assert not run.warnings


def test_clients_that_keep_all_layers_but_share_prototypes_are_not_said_to_train_alone(train):
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "fedproto.py"))
    assert not train(strategy=example["FedProto"]()).warnings
