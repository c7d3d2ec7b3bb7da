"""Whoever follows the advice of an error gets the weights of the plain loop. These errors need only one rank."""

import asyncio
from contextlib import nullcontext
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from manyhands import Specification, Strategy, Task, UserError, distribute, lab
from manyhands.strategies import parse_strategy

from .advised import STEPS, Lookup, Script, accumulate, announce, end_job, loss_of, network, nothing, sgd, train
from .loops import OwnSteps

pytestmark = [pytest.mark.usefixtures("nothing_stays"), pytest.mark.slow]
BY_STEPS, BY_EPOCHS = {"steps": STEPS}, {"epochs": 2, "steps_per_epoch": 2}
LOSSLESS = "all-reduce:compression=top-k:1.0"


# ---- arguments


def options(**given):
    return {"options": given}


def with_out(name):
    def prepare(script):
        if name == "of-a-task":
            samples = torch.zeros(8, 6), torch.arange(8) % 3
            task = Task(model=network(), train=samples, test=samples)
            single = Specification(
                strategy=parse_strategy("single"), workers=1, epochs=1, batch_size=8, kernels="torch"
            )
            lab.train(single, task=task, out=script.folder / name, quiet=True)
        script.options = {"out": script.folder / name}

    return {"prepare": prepare}


def logs(accuracy):
    return {"load": lambda script: script.run.log(test_accuracy=accuracy), "stops": (STEPS,)}


ARGUMENTS = {  # the mistake, and the script after each part of the advice
    "a text such as 'diloco:period=50', or a Strategy object": (
        {"strategy": OwnSteps, "options": BY_EPOCHS},
        {"strategy": OwnSteps(), "options": BY_EPOCHS},
    ),
    "use local-sgd:period=50, or train a Task": ({"strategy": "fedavg"}, {"strategy": "local-sgd:period=50"}),
    "as in 'local-sgd:period=50'": ({"strategy": "local-sgd"}, {"strategy": "local-sgd:period=50"}),
    "give distribute `steps`": (
        {"strategy": "post-local-sgd:period=2"},
        {"strategy": "post-local-sgd:period=2", "options": BY_STEPS},
    ),
    "either `steps`, or both": (options(epochs=2), options(**BY_STEPS), options(**BY_EPOCHS)),
    "`steps` must be a whole number": (options(steps=4.0), options(steps=4)),
    "`offload` must be True or False": (options(offload="no"), options(offload=False), options(offload=True)),
    "leave `offload` out, or use all-reduce or local-sgd:period=50": (
        {"strategy": "gossip"} | options(offload=True),
        {"strategy": "gossip"},
        {"strategy": "local-sgd:period=50"} | options(offload=True),
    ),
    "leave `offload` out, or use compression=e3m0": (
        {"strategy": "diloco:period=50,compression=top-k:0.1"} | options(offload=True),
        {"strategy": "diloco:period=50,compression=e3m0"} | options(offload=True),
    ),
    "`out` must be the path": (options(out=True), with_out("mine")),
    "choose another `out`": (with_out("of-a-task"), with_out("mine")),
    "must be a torch.amp.GradScaler": (options(scaler=True), options(scaler=torch.amp.GradScaler(enabled=False))),
    "a number of seconds above 0": (options(timeout=None), options(timeout=600)),
    "a whole number from 1, or 'host'": (options(ranks_per_worker="node"), options(ranks_per_worker="host")),
    "start a multiple of 2, or give ranks_per_worker='host'": (
        options(ranks_per_worker=2),
        options(ranks_per_worker="host"),
    ),
    "such as the batch size": (options(weight=0), options(weight=8)),
    "takes one number": (logs(torch.ones(2)), logs(torch.ones(2).mean())),
    "0.95 for 95 %": (logs(95), logs(0.95)),
}


# ---- models and optimizers


class Temperature(nn.Module):
    """A criterion with a parameter. The loss does not depend on it, so that the plain loop needs none."""

    def __init__(self):
        super().__init__()
        self.value = nn.Parameter(torch.ones(()))

    def forward(self, outputs, targets):
        return self.value * (outputs - targets)


def with_criterion(owner, make=network):
    def build():
        model = make()
        owner(model).criterion = Temperature()
        return model

    return {"network": build}


def lacks_criterion(model):
    return torch.optim.SGD([*model.parameters(), *Temperature().parameters()], 0.1)


class Rotation(nn.Module):
    def __init__(self, *, as_real):
        super().__init__()
        values = torch.randn(6, dtype=torch.cfloat)
        self.weight = nn.Parameter(torch.view_as_real(values) if as_real else values)

    def forward(self, x):
        return (x * torch.view_as_complex(self.weight)).real


class Subclass(torch.Tensor):
    pass


def has_subclass(model):
    model[0].weight = nn.Parameter(model[0].weight.as_subclass(Subclass))
    return model


def after_a_batch():
    loss_of(model := nn.LazyLinear(3), 0)
    return model


def loaded_from_meta(model):
    state = model.state_dict()
    model.to("meta").load_state_dict(state, assign=True)
    return model


class Wrapper(torch.optim.Optimizer):
    def __init__(self, optimizer):
        self.optimizer = optimizer


def distributes_before(*, finishes):
    def prepare(script):
        run = distribute(script.model, script.optimizer)
        if finishes:
            run.finish()

    return {"prepare": prepare}


def unfreezes(*, distributes_again):
    def step(script):
        if script.number == 0:
            script.model.requires_grad_()
            if distributes_again:
                script.run.finish()
                script.distribute()
        train(script)

    return {"prepare": lambda script: script.model[0].requires_grad_(False), "step": step, "stops": (STEPS,)}


MODELS = {
    "one torch.optim.Optimizer": ({"optimize": lambda model: SimpleNamespace(optimizer=sgd(model))}, {}),
    "the optimizer that it wraps": ({"optimize": lambda model: Wrapper(sgd(model))}, {}),
    "run a batch through lazy layers": ({"network": partial(nn.LazyLinear, 3)}, {"network": after_a_batch}),
    "load them": ({"wrap": lambda model: model.to("meta")}, {"wrap": loaded_from_meta}),
    "all its parameters are frozen": ({"wrap": lambda model: model.requires_grad_(False)}, {}),
    "with ordinary tensors": ({"wrap": has_subclass}, {}),
    "torch.view_as_real": ({"network": partial(Rotation, as_real=False)}, {"network": partial(Rotation, as_real=True)}),
    "`model.criterion = criterion`": (
        {"network": partial(nn.Linear, 6, 3), "optimize": lacks_criterion},
        with_criterion(lambda model: model, partial(nn.Linear, 6, 3)),
    ),
    "`model[0].criterion = criterion`": ({"optimize": lacks_criterion}, with_criterion(lambda model: model[0])),
    "make it from model.parameters()": ({"prepare": lambda script: loaded_from_meta(script.model)}, {}),
    "call its finish() first": (distributes_before(finishes=False), distributes_before(finishes=True)),
    "and then distribute again": (unfreezes(distributes_again=False), unfreezes(distributes_again=True)),
    "use sparse=False, or local-sgd:period=50": (
        {"network": partial(Lookup, sparse=True), "strategy": LOSSLESS},
        {"network": partial(Lookup, sparse=False), "strategy": LOSSLESS},
        {"network": partial(Lookup, sparse=True), "strategy": "local-sgd:period=50"},
    ),
}


# ---- loops


def calls_the_bare_model(script, backward=lambda script, loss: loss.backward()):
    backward(script, script.loss(script.model))
    script.optimizer.step()


def within(block):
    def step(script):
        with block(script.run):
            train(script)

    return step


def has_a_closure(script):
    def closure():
        script.optimizer.zero_grad()
        (loss := script.loss()).backward()
        return loss

    script.optimizer.step(closure)


class IgnoresClosure(torch.optim.Optimizer):
    def __init__(self, model):
        super().__init__(model.parameters(), {})

    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter -= 0.1 * parameter.grad


def finishes_in(block):
    def save(script):
        with block(script.run):
            script.run.finish()

    return {"save": save, "stops": (STEPS,)}


def finishes_before_the_last(script):
    if script.number == STEPS - 1:
        script.run.finish()
    train(script)


class CallsClosureTwice(IgnoresClosure):
    def step(self, closure):
        closure()
        return closure()


TWO_PASSES = {"optimize": CallsClosureTwice, "step": has_a_closure}
LBFGS = {"optimize": lambda model: torch.optim.LBFGS(model.parameters(), 0.1, max_iter=2), "step": has_a_closure}
LOOPS = {
    "with run.model(…), outside of run.no_sync(), or call run.backward": (
        {"step": calls_the_bare_model},
        {},
        {"step": partial(calls_the_bare_model, backward=announce)},
    ),
    "outside of run.no_sync": ({"step": within(lambda run: run.no_sync())}, {}),
    "train after this block": ({"step": within(lambda run: run.averaged())}, {}),
    "has exchanged this step's gradient already": (
        {"strategy": LOSSLESS, "step": accumulate(syncs=True)},
        {"strategy": LOSSLESS},
        {"strategy": LOSSLESS, "step": accumulate(syncs=False)},
    ),
    "use local-sgd:period=50, or all-reduce without options": (
        TWO_PASSES | {"strategy": LOSSLESS},
        LBFGS | {"strategy": "local-sgd:period=50"},
        LBFGS,
    ),
    "call it yourself, and then optimizer.step()": ({"optimize": IgnoresClosure, "step": has_a_closure}, {}),
    "must come before run.finish": ({"step": finishes_before_the_last}, {}),
    "call run.finish() after `with": (finishes_in(lambda run: run.averaged()), finishes_in(nullcontext)),
}


# ---- strategies of the user's own


def own(learn, **parts):
    """A script whose strategy awaits ``learn(node, batch)`` for each batch."""

    @dataclass(frozen=True, kw_only=True)
    class Own(Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                await learn(node, batch)

    return {"strategy": Own(), "options": BY_STEPS, **parts}


def learns(node, batch):
    return node.learn(batch)


async def looks_ahead(node, batch):
    node.parameters.add_(0)
    node.step(await node.gradient(batch))


async def wants_two_gradients(node, batch):
    await node.gradient(batch)
    await node.gradient(batch)


def saves_before_the_step(script):
    script.loss().backward()
    script.save(script)


STRATEGIES = {
    "give distribute `epochs` and": (
        {"strategy": OwnSteps(), "options": BY_STEPS},
        {"strategy": OwnSteps(), "options": BY_EPOCHS},
    ),
    "save after an epoch's last step": (
        {"strategy": OwnSteps(), "options": {"epochs": 1, "steps_per_epoch": STEPS}},
        {"strategy": OwnSteps(), "options": BY_EPOCHS},
    ),
    "use node.learn(batch)": (own(wants_two_gradients), own(learns)),
    "not a call of its node": (own(lambda node, batch: asyncio.sleep(0)), own(learns)),
    "before the forward pass: call run.model": (
        own(looks_ahead, step=accumulate(syncs=False, backward=announce, calls_run=False)),
        own(looks_ahead, step=accumulate(syncs=False, backward=announce)),
    ),
    "save right after optimizer.step()": (own(looks_ahead, step=saves_before_the_step), own(looks_ahead)),
}


# ---- checkpoints


class Holder:
    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


def loads(*, before=nothing, after=nothing, block=nullcontext):
    """The functions are called only when the script resumes."""

    def load(script):
        if script.first:
            before(script)
        with block(script.run):
            script.run.load(script.folder)
        if script.first:
            after(script)

    return {"load": load}


def resets(script):
    script.model[0].reset_parameters()


def has_frozen_bias(*, loads_it):
    """The script that resumes has other values in it."""

    def build():
        model = network()
        model[0].bias.requires_grad_(False)
        return model

    def load_bias(script):
        torch.manual_seed(0)
        script.model.load_state_dict(build().state_dict())

    def prepare(script):
        script.model[0].bias.add_(script.first)

    return {"network": build, "prepare": prepare} | loads(before=load_bias if loads_it else nothing)


def damages(*, restores):
    def before(script):
        (file,) = script.folder.iterdir()
        content = file.read_bytes()
        file.write_bytes(content if restores else content[:100])

    return loads(before=before)


def in_one_file(change=lambda state: state):
    saved = []

    def load(script):
        if script.first:
            script.run.load_state_dict(change(saved[0]))

    return {"save": lambda script: saved.append(script.run.state_dict()), "load": load}


def has_a_second_model(name):
    def save(script):
        script.run.save(script.folder)
        run = distribute(model := network(), sgd(model))
        run.save(script.folder / name)
        run.finish()

    return {"save": save}


def saves_below_a_file(script):
    script.folder.write_text("")
    script.run.save(script.folder / "checkpoints")


def allows_fractions(call):
    def allowed(script):
        with torch.serialization.safe_globals([Fraction]):
            call(script)

    return allowed


WITH_FRACTION = {"state": {"share": Holder(Fraction(1, 3))}}
CHECKPOINTS = {
    "the path of a folder first": ({"save": lambda script: script.run.save({}, script.folder)}, {}),
    "takes a dict such as": ({"save": lambda script: script.run.save(script.folder, [1])}, {"state": {"number": 1}}),
    "give it the object that has this state": (
        {"state": {"held": Holder(1).state_dict()}},
        {"state": {"held": Holder(1)}},
    ),
    "the same dict as run.save": ({"save": lambda script: script.run.save(script.folder, {"epoch": 1})}, {}),
    "cannot store this state": ({"state": {"held": Holder(lambda: 1)}}, {"state": {"held": Holder(torch.ones(1))}}),
    "add_safe_globals": (
        WITH_FRACTION,
        WITH_FRACTION | {"save": allows_fractions(Script.save), "load": allows_fractions(Script.load)},
    ),
    "choose a writeable folder": ({"load": nothing, "save": saves_below_a_file}, {}),
    "restore it, or choose another folder": (damages(restores=False), damages(restores=True)),
    "give each run its own folder": (has_a_second_model(""), has_a_second_model("second")),
    "after you have loaded the model": (loads(after=resets), loads(before=resets)),
    "call run.load() after `with": (loads(block=lambda run: run.averaged()), loads()),
    "load the model's own state_dict() before": (has_frozen_bias(loads_it=False), has_frozen_bias(loads_it=True)),
    "takes what run.state_dict() has returned": (in_one_file(lambda state: {"run": state}), in_one_file()),
    "use the same": ({"prepare": lambda script: script.options.update(seed=script.first)}, options(seed=2)),
}
ADVICE = ARGUMENTS | MODELS | LOOPS | STRATEGIES | CHECKPOINTS


@pytest.mark.parametrize("advice", ADVICE)
def test_the_advice_leads_to_a_right_run(advice, tmp_path):
    mistake, *remedies = ADVICE[advice]
    with pytest.raises(UserError) as refusal:
        Script(folder=tmp_path / "wrong", **mistake).weights()
    assert advice in str(refusal.value)
    end_job()

    for number, remedy in enumerate(remedies):
        script = Script(folder=tmp_path / str(number), **remedy)
        assert_close(script.weights(), script.plain_weights(), atol=1e-6, rtol=0)
