"""Whoever follows the advice of an error gets the weights of the plain loop."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from manyhands import UserError, distribute

from .scripts import OwnSteps, batch

pytestmark = pytest.mark.usefixtures("nothing_stays")
STEPS = 4


def network():
    torch.manual_seed(0)
    return nn.Linear(6, 3)


def script(folder, strategy="all-reduce", options=None, **habits):
    """Right by default. It saves after two steps, and a second run continues from there."""
    usual = {"calls": "run.model", "syncs": True, "in_averaged": False, "finishes_early": False, "wraps": False}
    does = SimpleNamespace(**usual | {"loads_model": "", "loads": {"number"}, "saves": 0} | habits)
    for end in (2, STEPS):
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        given = SimpleNamespace(optimizer=optimizer) if does.wraps else optimizer
        run = distribute(model, given, strategy, **options or {})
        try:
            if does.loads_model == "before" and end == STEPS:
                model.reset_parameters()
            first = run.load(folder, dict.fromkeys(does.loads, 0))
            if does.loads_model == "after":
                model.reset_parameters()
            for number in range(first, end):
                if does.finishes_early:
                    run.finish()
                with run.averaged() if does.in_averaged else nullcontext():
                    optimizer.zero_grad()
                    with nullcontext() if does.syncs else run.no_sync():
                        loss = (run.model if does.calls == "run.model" else model)(batch(number)[0]).square().mean()
                        run.backward(loss) if does.calls == "run.backward" else loss.backward()
                    optimizer.step()
            run.save(folder, {"number": does.saves})
        finally:
            run.finish()
    return model


BY_EPOCHS = {"epochs": 2, "steps_per_epoch": 2}
ADVICE = {  # the mistake, and the script after the advice
    "give the period in steps": ({"strategy": "local-sgd"}, {"strategy": "local-sgd:period=50"}),
    "give distribute `steps`": (
        {"strategy": "post-local-sgd:period=2"},
        {"strategy": "post-local-sgd:period=2", "options": {"steps": STEPS}},
    ),
    "either `steps`, or both": ({"options": {"epochs": 2}}, {"options": BY_EPOCHS}),
    "correct `steps`": ({"options": {"steps": 3}}, {"options": {"steps": STEPS}}),
    "correct `epochs` and `steps_per_epoch`": ({"options": BY_EPOCHS | {"epochs": 1}}, {"options": BY_EPOCHS}),
    "give distribute `epochs` and": (
        {"strategy": OwnSteps(), "options": {"steps": STEPS}},
        {"strategy": OwnSteps(), "options": BY_EPOCHS},
    ),
    "save after an epoch's last step": (
        {"strategy": OwnSteps(), "options": {"epochs": 1, "steps_per_epoch": STEPS}},
        {"strategy": OwnSteps(), "options": BY_EPOCHS},
    ),
    "one torch.optim.Optimizer": ({"wraps": True}, {}),
    "with run.model": ({"calls": "model"}, {}),
    "or call run.backward": ({"calls": "model"}, {"calls": "run.backward"}),
    "outside of run.no_sync": ({"syncs": False}, {}),
    "train after this block": ({"in_averaged": True}, {}),
    "must come before run.finish": ({"finishes_early": True}, {}),
    "the same dict as run.save": ({"loads": {"epoch"}}, {}),
    "takes numbers, texts, and objects": ({"saves": [0]}, {}),
    "after you have loaded the model": ({"loads_model": "after"}, {"loads_model": "before"}),
}


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("advice", ADVICE)
def test_the_advice_leads_to_a_right_run(advice, tmp_path):
    mistake, remedy = ADVICE[advice]
    with pytest.raises(UserError) as refusal:
        script(tmp_path / "wrong", **mistake)
    assert advice in str(refusal.value)

    optimizer = torch.optim.SGD((plain := network()).parameters(), 0.1)
    for number in range(STEPS):
        optimizer.zero_grad()
        plain(batch(number)[0]).square().mean().backward()
        optimizer.step()
    assert_close(script(tmp_path / "right", **remedy).state_dict(), plain.state_dict(), atol=1e-6, rtol=0)
