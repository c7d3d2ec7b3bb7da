"""The check against the previous release would see each kind of difference, and holds its list to the truth."""

from copy import deepcopy

import pytest

from previous.comparison import differences, verdict


def records():
    history = {"test_loss": [1.0, 0.5], "logged": [None, {"drift": 0.25}]}
    run = {"status": "finished", "warnings": ["too slow"], "history": history, "weights": {"model": "abc"}}
    step = {"commands": ["manyhands train"], "runs": {"runs/a": run}, "saved": {}, "warnings": []}
    return {"page": {"steps": [step], "failure": ""}}


def differences_after(change):
    now = records()
    (step,) = now["page"]["steps"]
    change(step, step["runs"]["runs/a"])
    return list(differences(records(), now))


CHANGES = {
    "warnings": lambda step, run: step["warnings"].append("new"),
    "trainings": lambda step, run: step["runs"].update({"runs/a (2)": deepcopy(run)}),
    "saved weights": lambda step, run: step["saved"].update(model="abc"),
    "runs/a: warnings": lambda step, run: run["warnings"].clear(),
    "runs/a: status": lambda step, run: run.update(status="diverged"),
    "runs/a: weights": lambda step, run: run["weights"].update(model="abd"),
    "runs/a: test_loss": lambda step, run: run["history"].update(test_loss=[1.0001, 0.5]),
    "runs/a: logged": lambda step, run: run["history"].pop("logged"),
}


@pytest.mark.parametrize("subject", CHANGES)
def test_a_difference_is_named(subject):
    assert differences_after(CHANGES[subject]) == [f"page #1: {subject}"]


def test_other_words_new_columns_and_rounding_are_no_differences():
    def change(step, run):
        run["warnings"] = ["not fast enough"]
        run["history"].update(test_loss=[1.0, 0.5 + 1e-9], new=[1, 2])

    assert differences_after(change) == []


def test_a_program_that_fails_counts_even_if_it_fails_with_both():
    failed = {"page": {"steps": [], "failure": "unknown option"}}
    assert differences(records(), failed) == {"page #1: fails with today's package": "unknown option"}
    assert len(differences(failed, failed)) == 2


def test_only_the_listed_differences_pass_and_each_must_occur():
    found, corrected = {"page #1: runs/a: weights": "abc → abd"}, {"page #1: runs/a: *": "it was wrong"}
    lines, has_passed = verdict(found, corrected)
    assert has_passed
    assert "  page #1: runs/a: * (1 found): it was wrong" in lines
    assert not verdict(found, {})[1]
    assert not verdict({}, corrected)[1]
    assert not verdict(found | {"page #1: trainings": "1 → 2"}, corrected)[1]
