"""The fields of our errors, and errors of other libraries in one line."""

import pickle

import pytest
import torch.distributed as dist

from manyhands import Strategy
from manyhands.clusters.emulated_hosts.errors import CannotEmulate
from manyhands.clusters.processes import exchanges
from manyhands.clusters.processes.start.worker_process import describe_failure
from manyhands.utils.config.json_files import read_json
from manyhands.utils.config.values import accept
from manyhands.utils.errors import OptionName, RunError, UserError, brief
from manyhands.utils.user_code.own_code import in_one_line

NCCL = "NCCL error in: NCCLUtils.cpp:94, remote process exited or there was a network error, NCCL version 2.30.7"
CLASS = "ncclRemoteError: A call failed possibly due to a network error or a remote process exiting prematurely."
CAUSE = "socketPollConnect: connect returned No route to host"
TRACEBACK = "Exception raised from create at NCCLUtils.cpp:94 (most recent call first):\nframe #0: c10::Error"


@pytest.mark.parametrize(
    ("message", "line"),
    [
        (f"{NCCL}\n{CLASS}\nLast error:\n{CAUSE}", f"{NCCL} ({CAUSE})"),
        (f"{NCCL}\n{CLASS}\nLast error:\n{CAUSE}\n{TRACEBACK}", f"{NCCL} ({CAUSE})"),
        (f"{NCCL}\n{CLASS}\nLast error:\n", f"{NCCL} ({CLASS})"),
        (f"{NCCL}\n{CLASS}\nLast error:\n\n{TRACEBACK}", f"{NCCL} ({CLASS})"),
        (f"{NCCL}\n{TRACEBACK}", NCCL),
        (f"{NCCL} ({CAUSE})", f"{NCCL} ({CAUSE})"),
        ("\nCUDA error: out of memory\nFor debugging consider passing", "CUDA error: out of memory"),
        ("", ""),
    ],
    ids=["cause", "traceback", "no cause", "no cause but a traceback", "only a traceback", "twice", "CUDA", "empty"],
)
def test_only_an_error_of_nccl_keeps_more_than_its_first_line(message, line):
    assert brief(RuntimeError(message)) == line


def test_every_message_about_a_failure_of_nccl_has_its_cause(monkeypatch):
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    error = dist.DistBackendError(f"{NCCL}\n{CLASS}\nLast error:\n{CAUSE}")
    with pytest.raises(exchanges.PeerLost, match=CAUSE), exchanges.expecting():
        raise error
    assert CAUSE in describe_failure(error, 0)
    assert CAUSE in in_one_line(error)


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
        ("auto:compression=sign", "auto cannot use --strategy.compression", "--strategy.compression"),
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
