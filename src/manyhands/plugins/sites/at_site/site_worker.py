"""Carries out the orders of one run at a site. The `Outlet` decides how much of each answer leaves."""

import time
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from math import isfinite
from typing import Any

import torch
from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.learner.private_learner import PrivateLearner
from manyhands.learner.scores.evaluation import Evaluation
from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.message import Message, Tensors
from manyhands.plugins.sites.at_server.replies import are_finite, check_vector
from manyhands.plugins.sites.at_site.account import Account
from manyhands.plugins.sites.at_site.site_folder import SiteFolder
from manyhands.plugins.sites.at_site.site_node import SiteNode
from manyhands.plugins.sites.messages import BadMessageError, Done, Finished, Numbers, Packet, Position, Tested
from manyhands.plugins.sites.options import Shared
from manyhands.plugins.sites.scores import scores_of
from manyhands.runs.saved_model import save_model
from manyhands.trainer.results.evaluator import Evaluator
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import DivergedError, RunError
from manyhands.utils.terminal import terminal


class SiteWorker:
    """The worker of a rank. Each order says from which state it must go on, so a restart changes nothing."""

    def __init__(
        self, runtime: Runtime, learner: Learner, rank: int, folder: SiteFolder, shared: Shared, account: Account | None
    ) -> None:
        self._account = account
        self._runtime, self._learner, self._rank, self._folder, self._shared = runtime, learner, rank, folder, shared
        self._strategy = runtime.experiment.specification.strategy
        self._make_node = runtime.make_nodes(learner, partial(SiteNode, learner=learner))
        self._evaluator = Evaluator(runtime)
        self._node = self._make_node(rank)
        self._running: Coroutine[Any, None, None] | None = None
        self._last_order: int | None = None
        """after which the node has its present state"""

    def _reach(self, order: Packet) -> bool:
        """Take on the state from which an order goes on, unless that is impossible because it was not saved."""
        position: Position = order.head["after"]
        self._runtime.experiment.observe(order.head["scores"])
        if position["order"] == self._last_order:
            return True
        if not position["saved"]:
            return False
        tensors = self._folder.load(position["file"]) if position["file"] else {}
        self.close()
        self._node = node = self._make_node(self._rank)
        if numbers := position["numbers"]:
            sampler = node.batch_source.sampler
            if sampler and numbers["offset"] > max(len(sampler.samples), sampler.length):
                raise BadMessageError("the server has a state of this site that does not fit its samples")
            node.restore({**numbers, "sampler": numbers, **NodeAccount().state(), "drawn": 0}, tensors)
        self._last_order = position["order"] or None
        return True

    def close(self) -> None:
        """End the strategy."""
        if self._running:
            self._running.close()
        self._running = None

    def work(self, order: Packet) -> Packet:
        """Run the strategy until it waits."""
        head, began = order.head, time.perf_counter()
        if not self._reach(order):
            return self._done(order, "lost", [], (), head["after"], began)
        node, self._last_order = self._node, None
        tensors = tuple([tensor.to(self._runtime.device) for tensor in order.tensors])
        if head["brings"] == "message":
            node.progress = max(node.progress, head["progress"])
            node.inbox.append(Message(node.setup.everybody, tensors, head["tag"]))
        node.result = tensors if head["brings"] == "result" else ()
        self._running = self._running or self._run(node)
        with self._accounted():
            waits, brought = self._running.send(None)
        node.meter.read_losses()
        sent, node.outbox = node.outbox, []
        if not are_finite([*brought, *(tensor for message in sent for tensor in message)]):
            raise DivergedError("an update of this site is not finite: the training diverged")
        position = self._position(head["order"], head["save"] or waits == "evaluation")
        self._folder.keep_only([*head["keep"], position["file"]])
        self._last_order = head["order"]
        return self._done(order, waits, sent, brought, position, began)

    @contextmanager
    def _accounted(self) -> Iterator[None]:
        """With DP-SGD, allow only the steps that the account covers, and enter them there."""
        account, learner = self._account, self._learner
        if not account:
            yield
            return
        assert isinstance(learner, PrivateLearner)
        self._node.sits_out, before = not account.covers_a_round, learner.steps
        if self._node.sits_out:
            terminal.warn(["this site skips a round, because repeated rounds have used up the ε of the job"])
        try:
            yield
        finally:
            account.spend(learner.steps - before)

    async def _run(self, node: SiteNode) -> None:
        await self._strategy.worker(node)
        async for _ in node.incoming(node.setup.everybody):  # a worker may end before its server
            pass

    def _position(self, order: int, save: bool) -> Position:
        node = self._node
        if not save:
            return {"order": order, "saved": False, "numbers": None, "file": 0}
        if tensors := node.saved_tensors():
            self._folder.save(order, tensors)
        sampler = node.batch_source.sampler
        assert sampler
        numbers = Numbers(
            completed=node.completed,
            progress=node.progress,
            passes=sampler.passes,
            offset=sampler.offset,
            drawn=sampler.drawn,
        )
        return {"order": order, "saved": True, "numbers": numbers, "file": order if tensors else 0}

    def _done(
        self, order: Packet, waits: str, sent: list[Message], brought: Tensors, position: Position, began: float
    ) -> Packet:
        account, self._node.account = self._node.account, NodeAccount()
        head = {
            "order": order.head["order"],
            "waits": waits,
            "messages": [{"tag": message.tag, "tensors": len(message.tensors)} for message in sent],
            "position": position,
            "progress": self._node.progress,
            "seconds": time.perf_counter() - began,
            "samples": account.samples,
            "loss_sum": account.loss_sum,
            "loss_samples": account.loss_samples,
            "figures": account.figures,
            "logged": {name: list(pair) for name, pair in account.logged.items() if isfinite(pair[0])},
        }
        return Packet(Done, head, (*(tensor for message in sent for tensor in message), *brought))

    def evaluate(self, order: Packet) -> tuple[Packet, Evaluation | None]:
        """Test the run's weights on the site's own samples. Returns the answer, and the whole evaluation."""
        head = dict.fromkeys(("test", "validation", "own")) | {"order": order.head["order"]}
        task, split = self._runtime.task, self._runtime.experiment.split
        if self._shared == "none" or not order.tensors or not len(places := split.test[self._rank]):
            return Packet(Tested, head), None
        weights, samples = self._weights_in(order), task.test.select(places)
        test = self._evaluator.at_site(self._learner, weights, "test", self._rank)
        found = {"test": test}
        if task.validation is not None and len(split.validation[self._rank]):
            found["validation"] = self._evaluator.at_site(self._learner, weights, "validation", self._rank)
        if order.head["own"] and self._node.storage.holds_weights:
            found["own"] = self._learner.evaluate(self._node.weights, samples, measured=False)
        if not all(isfinite(one.loss_sum or 0.0) for one in found.values()):
            raise DivergedError("the test loss at this site is not finite: check its data, or the training diverged")
        confusion = (torch.from_numpy(test.confusion),) if test.has_matrix else ()
        return Packet(Tested, head | {part: scores_of(one) for part, one in found.items()}, confusion), test

    def finish(self, order: Packet) -> Packet:
        """Write the final model."""
        save_model(self._learner, self._weights_in(order), self._folder.folder)
        return Packet(Finished, {"order": order.head["order"]})

    def _weights_in(self, order: Packet) -> Tensor:
        """The run's weights, with the personal ones of this site."""
        if len(order.tensors) != 1:
            raise BadMessageError("an order lacks the weights")
        check_vector(order.tensors[0], len(self._learner.initial_weights))
        weights, personal = order.tensors[0].to(self._runtime.device), self._evaluator.personal
        if not self._reach(order) and personal is not None:
            raise RunError("the server asks for personal weights that this site has not saved")
        return self._evaluator.with_own(weights, self._node.state.get("personal"), self._node.initial_weights)
