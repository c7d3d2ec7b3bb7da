"""The results of each client: rows, fairness and personalisation gain."""

import json
import math
from typing import Any

import numpy as np
import pytest

from manyhands.trainer.results.recorder import Clients


def clients(**changes: Any) -> Clients:
    """Four clients, of which the third has no test samples; the others have 10, 20 and 5."""
    return Clients(
        **{
            "loss_sums": np.array([1.0, 50.0, 0.0, 10.0]),
            "right": np.array([9, 10, 0, 5]),
            "samples": np.array([10, 20, 0, 5]),
            "classified": np.array([10, 20, 0, 5]),
            "trained": {},
            "own": {},
            **changes,
        }
    )


def test_fairness_counts_every_client_once_and_those_without_samples_never() -> None:
    figures = clients().figures()
    assert figures["worst_decile"] == 0.5
    assert figures["spread"] == pytest.approx(np.std([0.9, 0.5, 1.0]))
    assert (figures["personal_accuracy"], figures["personalisation_gain"]) == (None, None)


def test_the_gain_is_over_the_same_samples_of_the_same_clients() -> None:
    figures = clients(trained={0: 0.1, 1: 0.2, 2: 0.3}, own={0: (2.0, 8), 1: (10.0, 16)}).figures()
    assert figures["personal_accuracy"] == 24 / 30
    assert figures["personalisation_gain"] == pytest.approx(24 / 30 - 19 / 30)


def test_a_row_has_all_clients_and_those_that_trained() -> None:
    row = clients(trained={3: 0.25, 0: 0.123456789, 2: 7.0}, own={0: (2.0, 8)}).row(4)
    assert row == {
        "completed": 4,
        "ranks": [0, 2, 3],
        "train_loss": [0.12346, 7.0, 0.25],
        "own_loss": [0.2, None, None],
        "own_accuracy": [0.8, None, None],
        "loss": [0.1, 2.5, None, 2.0],
        "accuracy": [0.9, 0.5, None, 1.0],
    }
    assert json.loads(json.dumps(row, allow_nan=False)) == row


def test_what_is_no_number_is_null() -> None:
    row = clients(trained={0: math.inf}, own={0: (math.nan, 1)}).row(1)
    assert row["train_loss"] == row["own_loss"] == [None]
    json.dumps(row, allow_nan=False)
