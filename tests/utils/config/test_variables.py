"""Which values count as the settings of some code."""

import time
from argparse import Namespace

from manyhands.utils.config.variables import keeping_counters, settings_read_by

args = Namespace(clip=5.0, milestones=[120, 200], seeds=3, device="cuda", folder="a/b", model=Namespace(depth=2))
CONFIG = {"loss": {"weight": 0.5}, "unused": 1}
OPTIONS = {"lr": 0.1, "betas": (0.9, 0.99)}
STARTED, LOG, STATE, BOX = time.time(), [], {"steps": 0}, [0]
calls = 0


def reads(node):
    return args.clip, args.milestones, args.device, args.folder, args.model.depth, node.seeds, CONFIG["loss"]["weight"]


def counts():
    global calls
    calls += 1
    STATE["steps"] += 1
    BOX[0] += 1
    LOG.append(calls)
    return STATE["steps"], len(LOG), time.time() - STARTED


class Loss:
    margin = 0.2

    def __init__(self, gamma, config):
        self.g, self.config, self.made, self.calls = gamma, config, time.perf_counter(), 0

    def __call__(self):
        self.calls += 1
        return self.g, self.margin, self.config["weight"], self.calls, dict(**OPTIONS)


def test_what_is_read_by_name_counts():
    assert settings_read_by(reads) == {
        "CONFIG.loss.weight": ["0.5"],
        "args.clip": ["5"],
        "args.milestones": ["0: 120, 1: 200"],
        "args.model.depth": ["2"],
    }


def test_so_do_attributes_under_any_name():
    assert settings_read_by(Loss(2, {"weight": 3}), Loss(1, {"weight": 3})) == {
        "Loss.config.weight": ["3"],
        "Loss.g": ["1", "2"],
        "Loss.margin": ["0.2"],
        "OPTIONS": ["'lr': 0.1, 'betas': 0: 0.9, 1: 0.99"],
    }


def test_state_and_times_do_not():
    counts()
    assert settings_read_by(counts) == {}


def test_counters_get_their_values_back():
    inner = 0

    def step():
        nonlocal inner
        inner += 1
        counts()

    before = calls, STATE["steps"], BOX[0]
    with keeping_counters(step):
        step()
        assert (inner, calls) == (1, before[0] + 1)
    assert (inner, calls, STATE["steps"], BOX[0]) == (0, *before)


def test_whole_numbers_keep_all_their_digits():
    assert settings_read_by(Loss(20240101, {}), Loss(20240102, {}))["Loss.g"] == ["20240101", "20240102"]
