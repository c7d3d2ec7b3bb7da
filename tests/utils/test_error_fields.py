"""Callers learn what an error is about from its fields, so the text of a path or a value cannot mislead them."""

import pickle

import pytest

from manyhands import Strategy
from manyhands.clusters.emulated_hosts.errors import CannotEmulate
from manyhands.utils.config.json_files import read_json
from manyhands.utils.config.values import accept
from manyhands.utils.errors import OptionName, RunError, UserError


@pytest.mark.parametrize("error", [CannotEmulate("no root: ", "ask"), RunError("no root: ", advice="ask")])
def test_the_problem_stays_apart_from_the_advice_in_another_process(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (str(copy), copy.problem, copy.advice) == ("no root: ask", "no root: ", "ask")


def test_only_an_error_without_an_option_gets_a_subject():
    assert str(UserError("'a--b' is no time").about("--cluster")) == "--cluster: 'a--b' is no time"
    assert str(UserError("remove ", OptionName("--out")).about("--cluster")) == "remove --out"


@pytest.mark.parametrize(
    ("text", "beginning", "option"),
    [
        ("zero:stage=1,overlap=true", "--strategy.overlap needs", "--strategy.overlap"),
        ("fedavg:deadline=soon", "--strategy.deadline of fedavg", "--strategy.deadline"),
        ("auto:compression=sign", "--strategy: auto chooses", "--strategy"),
    ],
)
def test_a_wrong_strategy_names_its_option_once(text, beginning, option):
    with pytest.raises(UserError, match=f"^{beginning}") as refusal:
        accept("--strategy", Strategy, text)
    assert refusal.value.option == option


def test_an_error_knows_its_file(tmp_path):
    (file := tmp_path / "run.json").write_text("[]")
    with pytest.raises(UserError) as refusal:
        read_json(file)
    assert refusal.value.problem == f"{file} is damaged"
    assert refusal.value.describe_within(tmp_path) == "run.json is damaged: it must hold one JSON object"
    assert refusal.value.describe_within(tmp_path / "other") == str(refusal.value)
