"""Loops that do what DDP allows, each with manyhands and by hand: ``torchrun … irregular.py FOLDER NAME…``."""

import io
import sys
from contextlib import nullcontext, redirect_stderr
from copy import deepcopy
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from manyhands import UserError, distribute

sys.path.insert(0, str(Path(__file__).parents[2]))
from loops import CASES, RANK, RESUMED_ELSEWHERE, Awkward, batch

from own_loop_by_hand import ByHand, average

STEPS = 8
OF_WEIGHTS = ("diloco:period=3", "gossip")
OF_GRADIENTS = ("all-reduce", "demo", "all-reduce:compression=top-k:0.2")
STRATEGIES = ("all-reduce", "peer-gradients", *OF_WEIGHTS)
RESUMED = ("all-reduce", *RESUMED_ELSEWHERE)


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


class Loop:
    """What a script has. By hand, it uses only torch."""

    network = staticmethod(network)
    worker = RANK

    def __init__(self, strategy, *, by_hand=False, scales=False, optimizer=None, steps=None, hand=None, **options):
        """``hand``: more arguments of `ByHand`. ``options``: of `distribute`."""
        self.model = self.network()
        self.optimizer = (optimizer or partial(torch.optim.SGD, lr=0.1, momentum=0.5))(self.model.parameters())
        self.scaler = torch.amp.GradScaler("cpu", enabled=scales)
        self.hand = self.run = None
        if by_hand:
            self.hand = ByHand(self.model, strategy, steps, **hand or {})
        else:
            self.run = distribute(self.model, self.optimizer, strategy, steps=steps, scaler=self.scaler, **options)
        self.net = self.model if by_hand else self.run.model

    def loss(self, number):
        x, y = batch(number)
        return F.cross_entropy(self.net(x), y)

    def backward(self, loss):
        self.scaler.scale(loss).backward()
        if self.hand:
            self.hand.after_backward()

    def accumulate(self, number):
        with self.net.no_sync() if self.run else nullcontext():
            self.scaler.scale(self.loss(number)).backward()

    def step(self):
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.3)
        with self.hand.step() if self.hand else nullcontext():
            self.scaler.step(self.optimizer)
        self.scaler.update()

    def train(self, number):
        self.optimizer.zero_grad()
        self.backward(self.loss(number))
        self.step()

    def loaded(self, *layers):
        if self.hand:
            self.hand.rebase([one for layer in layers or [self.model] for one in layer.parameters()])

    def finish(self):
        self.run.finish() if self.run else average(self.model.parameters(), share=self.hand.share)
        return [parameter.detach() for parameter in self.model.parameters()]


# ---- each takes one step of a loop, or none


def accumulates(loop, number):
    loop.optimizer.zero_grad()
    loop.accumulate(100 + number)
    loop.backward(loop.loss(200 + number))
    loop.backward(loop.loss(number))
    loop.step()


def skips_batches(loop, number):
    loop.loss(100 + number)
    loop.train(number)


def drops_steps(loop, number):
    if number in (0, 2, 3):
        loop.backward(loop.loss(100 + number))
    loop.train(number)


def has_leftovers(loop, number):
    loop.train(number)
    if number % 4 == 3:
        loop.accumulate(100 + number)
        if loop.run:
            loop.run.state_dict()


def overflows(loop, number):
    loss = loop.loss(number) * (1e38 if RANK == 1 and number in (0, 2, 3) else 1)
    loop.optimizer.zero_grad()
    loop.backward(loss)
    loop.step()


def overflow_and_agree(loop, number):
    """Rank 1 overflows in the last step of a period, and in another. Returns whether any rank has."""
    loop.optimizer.zero_grad()
    loop.backward(loop.loss(number) * (1e38 if RANK == 1 and number in (2, 4) else 1))
    dist.all_reduce(torch.ones(1))
    return number in (2, 4)


def gathers_before_the_step(loop, number):
    overflow_and_agree(loop, number)
    loop.step()


def guards_the_scaler(loop, number):
    if not overflow_and_agree(loop, number):
        loop.step()
    elif number == 2:
        loop.scaler.unscale_(loop.optimizer)
        loop.scaler.update()
        dist.all_reduce(torch.ones(1))


def guards_one_scaler(loop, number):
    if overflow_and_agree(loop, number) and loop.worker == (0 if dist.get_world_size() > 2 else 1):
        loop.scaler.unscale_(loop.optimizer)
        with loop.hand.step() if loop.hand else nullcontext():
            loop.scaler.update()
    else:
        loop.step()
    dist.all_reduce(torch.ones(1))


def has_a_closure(loop, number):
    def closure():
        loop.optimizer.zero_grad()
        loop.backward(loss := loop.loss(number))
        return loss

    if loop.run:
        assert loop.optimizer.step(closure).requires_grad
        return
    closure()
    with loop.hand.step():
        loop.optimizer.step()


def has_a_penalty(loop, number):
    x = batch(number)[0].requires_grad_()
    (slope,) = torch.autograd.grad(loop.net(x).sum(), x, create_graph=True)
    loop.optimizer.zero_grad()
    loop.backward(loop.loss(number) + slope.square().mean() + loop.model[2].bias.square().sum())
    loop.step()


def rolls_back(loop, number):
    if number in (0, 4):
        loop.loss(100)
        loop.model.load_state_dict(loop.network(1 + number).state_dict())
        loop.loaded()
    loop.train(number)


def loads_one_layer(loop, number):
    if number == 4:
        for parameter, value in zip(loop.model[2].parameters(), loop.network(1)[2].parameters(), strict=True):
            parameter.data.copy_(value)
        loop.loaded(loop.model[2])
    loop.train(number)


def clamps(loop, number):
    loop.train(number)
    loop.model[0].weight.data.clamp_(-0.3, 0.3)


def adds_noise(loop, number):
    loop.train(number)
    if RANK or number < 2:
        loop.model[2 * (number > 2)].weight.data.add_(0.001 * (RANK + 1))
    if number == 4:
        loop.model.load_state_dict(loop.network(1).state_dict())
        loop.loaded()


def adds_equal_noise(loop, number):
    loop.train(number)
    if number % 3 == 2:  # right after an exchange
        torch.manual_seed(number)
        for parameter in loop.model.parameters():
            parameter.data.add_(0.01 * torch.randn(parameter.shape))


def copies_earlier_weights(loop, number):
    loop.train(number)
    if number == 2:
        loop.earlier = [parameter.detach().clone() for parameter in loop.model.parameters()]
    if number == 5:  # right after an exchange, too
        for parameter, value in zip(loop.model.parameters(), loop.earlier, strict=True):
            parameter.data.copy_(value)
        loop.loaded()


def resets_rows(loop, number):
    """As the manual has it."""
    loop.train(number)
    if number == 3 and loop.run:
        with loop.run.averaged():
            state = deepcopy(loop.model.state_dict())
        state["0.weight"][:2] = 0
        loop.model.load_state_dict(state)
    elif number == 3:
        average(loop.model.parameters())
        loop.model[0].weight.data[:2] = 0
        loop.loaded()


def changes_one_rank(loop, number):
    loop.optimizer.zero_grad()
    loop.backward(loop.loss(number))
    if RANK and number == 2:  # while the other begins an exchange
        loop.model[0].weight.data.add_(0.01)
    loop.step()


def shrinks(loop, number):
    loop.train(number)
    for parameter in loop.model.parameters() if number % 3 == 2 else ():
        parameter.data.mul_(0.9)


def guards_against_nan(loop, number):
    if number in (1, 2):
        loop.optimizer.zero_grad()
        loop.backward(loop.loss(100) * (torch.nan if RANK else 1))
        dist.all_reduce(torch.ones(1))  # the ranks agree to skip it
    loop.train(number)


def repairs_nan(loop, number):
    loop.optimizer.zero_grad()
    loop.backward(loop.loss(number))
    if number == 2:
        loop.backward(loop.net(batch(0)[0]).sum() * 0 + loop.model[2].bias[0] * (torch.nan if RANK else 0))
        loop.model[2].bias.grad.nan_to_num_()
    loop.step()


def loads_one_row(loop, number):
    if number == 3:
        state = deepcopy(loop.model[0].state_dict())
        state["weight"][1, 0] = 0.5
        loop.model[0].load_state_dict(state)
        loop.loaded(loop.model[0])
    loop.train(number)


def evaluates_other_weights(loop, number):
    loop.train(number)
    if number in (1, 3):
        own = deepcopy(loop.model.state_dict())
        loop.model.load_state_dict(loop.network(1 + loop.worker * (number == 3)).state_dict())
        with loop.run.averaged() if loop.run else nullcontext():
            pass
        loop.model.load_state_dict(own)
    if number == 4:
        for parameter, value in zip(loop.model.parameters(), loop.network().parameters(), strict=True):
            parameter.data.copy_(value)
        loop.loaded()


HABITS = {
    **dict.fromkeys([accumulates, drops_steps, has_leftovers, overflows, has_a_closure], STRATEGIES),
    **dict.fromkeys([guards_against_nan, repairs_nan], STRATEGIES[:3]),
    **dict.fromkeys([skips_batches, has_a_penalty], STRATEGIES[:2]),
    **dict.fromkeys([rolls_back, loads_one_layer, evaluates_other_weights], OF_WEIGHTS),
    **dict.fromkeys([loads_one_row, clamps, shrinks, adds_noise, changes_one_rank], OF_WEIGHTS[:1]),
    **dict.fromkeys([adds_equal_noise, copies_earlier_weights, resets_rows], OF_WEIGHTS[:1]),
    **dict.fromkeys([gathers_before_the_step, guards_the_scaler, guards_one_scaler], OF_WEIGHTS[:1]),
}
WITH_SCALER = (overflows, gathers_before_the_step, guards_the_scaler, guards_one_scaler)


def habits(_, cases=HABITS, make=Loop):
    results = {}
    for habit, strategies in cases.items():
        for strategy in strategies:
            for by_hand in (False, True):
                steps = STEPS if habit in (has_leftovers, drops_steps) else None
                loop = make(strategy, by_hand=by_hand, scales=habit in WITH_SCALER, steps=steps)
                for number in range(STEPS):
                    habit(loop, number)
                results.setdefault((habit.__name__, strategy), []).append(loop.finish())
    return results


def lbfgs(_):
    results = []
    for by_hand in (False, True):
        loop = Loop("all-reduce", by_hand=by_hand, optimizer=partial(torch.optim.LBFGS, lr=0.1, max_iter=3))

        def closure(loop=loop):
            loop.optimizer.zero_grad()
            loop.backward(loss := loop.loss(0))
            return loss

        loop.optimizer.step(closure)
        results.append(loop.finish())
    return results


def constant_loss(_):
    results = []
    for by_hand in (False, True):
        loop = Loop("all-reduce", by_hand=by_hand)
        loss = torch.zeros((), requires_grad=True) if RANK else loop.loss(0)
        for parameter in loop.model.parameters() if by_hand else ():
            parameter.grad = torch.zeros_like(parameter)
        loop.backward(loss) if by_hand else loop.run.backward(loss)
        loop.step()
        results.append(loop.finish())
    return results


def resumed(folder):
    """With a teacher that is a moving average. It saves within step 5 and after step 7."""

    def train(strategy, folder, how):
        torch.manual_seed(0)
        model = Awkward()
        torch.manual_seed(RANK + 100 * (how != "save"))
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        run = distribute(model, optimizer, strategy, steps=9)
        teacher = deepcopy(model).eval().requires_grad_(False)
        state = {"teacher": teacher, "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 2), "batch": 0}
        if how == "resume":
            assert run.load(folder, state) == state["batch"] // 2
        while (number := state["batch"]) < 18:
            x, y = batch(number)
            with nullcontext() if number % 2 else run.no_sync():
                F.cross_entropy(run.model(x) + teacher(x) / 2, y).backward()
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
                state["scheduler"].step()
                torch._foreach_lerp_(list(teacher.parameters()), [one.data for one in model.parameters()], 0.3)
            state["batch"] += 1
            if how == "save" and state["batch"] in (9, 14):
                run.save(folder / str(state["batch"]), state)
            if how == "roll back" and state["batch"] == 17:
                run.load(folder / "14", state)
                how = "go on"
        run.finish()
        return model.state_dict()

    results = {}
    for number, name in enumerate(RESUMED):
        own = folder / str(number)
        ways = (own, "save"), (own / "9", "resume"), (own, "roll back")
        results[name] = [train(CASES[name], *way) for way in ways]
    return results


def interrupted_save(folder):
    loop, folder = Loop("diloco:period=3"), folder / "interrupted" / str(RANK)  # the ranks share no disk
    for number in range(3):
        loop.train(number)
        loop.run.save(folder)
    older, newer = sorted(folder.iterdir())
    if RANK:
        newer.unlink()
    step = loop.run.load(folder)
    if RANK:
        older.unlink()
    steps = step, loop.run.load(folder)
    loop.finish()
    return steps


def late_partner(_):
    """Rank 1 waits until rank 0 has taken two steps with a mean on its way. It hangs if an epoch waits for that."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = distribute(model, optimizer, "eager-diloco:period=6", epochs=12, steps_per_epoch=1)
    for number in range(12):
        if number == (6 if RANK else 8):
            dist.barrier()
        run.model(batch(number)[0]).sum().backward()
        optimizer.step()
    run.finish()
    return "finished"


def small_moves(_):
    """The share of their distance that is left after the ranks have only mixed their weights of 16 bits."""
    torch.manual_seed(0)
    model = nn.Linear(20, 20, bias=False).bfloat16()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    run, distances = distribute(model, optimizer, "gossip:compression=top-k:0.05"), []
    torch.manual_seed(RANK + 1)
    push = 0.005 * torch.randn(20, 20).bfloat16()
    for number in range(100):
        model.weight.grad = push * (number == 0)
        optimizer.step()
        if number in (0, 99):
            average([mean := model.weight.detach().float()])
            distances.append((mean - model.weight).norm().item())
    run.finish()
    return distances[1] / distances[0]


def with_epochs(_):
    """Plain passes before ``run.backward``, and only plain passes. Each is compared with a run that gives `steps`."""

    def train(strategy, kind, by_epochs):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        length = {"epochs": 1, "steps_per_epoch": 3} if by_epochs else {"steps": 3}
        run = distribute(model, optimizer, strategy, **length)
        for number in range(3):
            x, y = batch(number)
            optimizer.zero_grad()
            with nullcontext() if kind == "plain" else run.no_sync():
                F.cross_entropy(run.model(x.requires_grad_()), y).backward()
            if kind == "adversarial":
                optimizer.zero_grad()
            if kind != "plain":
                run.backward(F.cross_entropy(run.model(x.detach() + 0.1 * x.grad.sign()), y))
            optimizer.step()
        run.finish()
        return model.state_dict()

    return [
        {
            (name, kind): train(name, kind, by_epochs)
            for name in OF_GRADIENTS
            for kind in ("plain", "sum", "adversarial")
        }
        for by_epochs in (True, False)
    ]


def dropped_spike(folder):
    def train(strategy, how):
        loop = Loop(strategy)
        for number in range(4):
            if how != "none" and number in (0, 2):
                loop.optimizer.zero_grad()
                loop.backward(1e3 * loop.loss(100))
                if how == "resumed":
                    loop.run.save(folder / "spike" / str(OF_GRADIENTS.index(strategy)))
                    loop.run.load(folder / "spike" / str(OF_GRADIENTS.index(strategy)))
            loop.train(number)
        return loop.finish()

    return [{name: train(name, how) for name in OF_GRADIENTS[1:]} for how in ("none", "dropped", "resumed")]


def saved_overflow(folder):
    """It saves and loads after a pass that has overflowed at one rank, within an accumulation."""

    def train(strategy, *, saves, syncs):
        loop = Loop(strategy, scales=True)
        try:
            for number in range(4):
                loop.optimizer.zero_grad()
                with nullcontext() if syncs else loop.run.no_sync():
                    loop.backward(loop.loss(100 + number) * (1e38 if RANK and number == 2 else 1))
                if saves and number in (1, 2):
                    loop.run.save(folder / "overflow" / strategy[:3])
                    loop.run.load(folder / "overflow" / strategy[:3])
                loop.backward(loop.loss(number))
                loop.step()
        finally:
            weights = loop.finish()
        return weights

    cases = {"all-reduce": True, "diloco:period=3": False}
    ends = [{name: train(name, saves=saves, syncs=syncs) for name, syncs in cases.items()} for saves in (True, False)]
    return ends, said(partial(train, "diloco:period=3", saves=True, syncs=True))


def said(call, *arguments):
    with redirect_stderr(io.StringIO()) as printed:
        try:
            call(*arguments)
        except UserError as error:
            return str(error)
    return printed.getvalue()


def remarks(_):
    def under_ddp(early):
        model = network()
        optimizer, wrapper = torch.optim.SGD(model.parameters(), 0.1), early and DistributedDataParallel(model)
        run = distribute(model, optimizer, "local-sgd:period=2")
        wrapper = wrapper or DistributedDataParallel(model)
        try:
            for number in range(2):
                wrapper(batch(number)[0]).sum().backward()
                optimizer.step()
        finally:
            run.finish()
            wrapper(batch(0)[0])

    def one_epoch():
        model = network()
        distribute(model, torch.optim.SGD(model.parameters(), 0.1), "diloco", epochs=1, steps_per_epoch=900).finish()

    def script(strategy, metrics=False):
        loop = Loop(strategy)
        ema = deepcopy(loop.model)
        for number in range(21):
            loop.train(number)
            ema[0].weight.data.lerp_(loop.model[0].weight.data, 0.1)
            if metrics:
                dist.all_reduce(torch.ones(1))
        loop.run.state_dict()
        loop.finish()

    def untold_scaler():
        loop = Loop("demo")
        loop.scaler = torch.amp.GradScaler("cpu")
        loop.train(0)
        loop.finish()

    def checkpointed(strategy, reentrant):
        loop = Loop(strategy)
        loop.model.forward = lambda x: checkpoint(loop.model[2], loop.model[0](x), use_reentrant=reentrant)
        try:
            loop.train(0)
        finally:
            loop.finish()

    def sharded(strategy):
        loop = Loop(strategy, optimizer=partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.SGD, lr=0.1))
        loop.train(0)
        loop.finish()

    return {
        "sharded": said(sharded, "local-sgd:period=4"),
        "sharded with all-reduce": said(sharded, "all-reduce"),
        "ddp before": said(under_ddp, True),
        "ddp after": said(under_ddp, False),
        "one epoch": said(one_epoch),
        "all-reduce": said(script, "all-reduce", True),
        "moving average": said(script, "local-sgd:period=4"),
        "metrics": said(script, "local-sgd:period=4", True),
        "scaler": said(untold_scaler),
        "reentrant": said(checkpointed, "all-reduce", True),
        "not reentrant": said(checkpointed, "all-reduce", False),
        "reentrant with messages": said(checkpointed, "peer-gradients", True),
    }


if __name__ == "__main__":
    place = Path(sys.argv[1])
    dist.init_process_group("gloo")
    torch.save({name: globals()[name](place) for name in sys.argv[2:]}, place / f"{RANK}.pt")
    dist.destroy_process_group()
