"""Lists of values in ``manyhands compare``, and the spellings that all commands share."""

import json
import re
from dataclasses import fields
from pathlib import Path

import pytest

from manyhands.cli.advise import Advise
from manyhands.cli.compare import Compare, check, study_of
from manyhands.cli.main import main
from manyhands.cli.parser.flags import parse
from manyhands.cli.predict import Predict
from manyhands.cli.train import parse_specification
from manyhands.cli.validate import Validate
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.strategies import FedAvg
from manyhands.studies.grid import StudyPlan, labels
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

BASE = "--task mnist-mini/logistic --strategy fedavg --seed 0 --batch-size 16"


def plan(words: str) -> StudyPlan:
    argv = f"{BASE} {words}".split()
    options = parse(Compare, argv, "compare", "")
    check(options)
    return study_of(options, argv)


def compared(words: str) -> list[Specification]:
    return [run for run in plan(words).specifications if run.strategy.name != "single"]


def trained(words: str) -> Specification:
    return parse_specification(f"{BASE} {words}".split(), "train", "").specification


@pytest.mark.fast_cases("--lr 0.01 0.1", "--epochs 1 2")
@pytest.mark.parametrize(
    "words",
    [
        "--lr 0.01 0.1",
        "--epochs 1 2",
        "--rounds 3 4",
        "--task mnist-mini/mlp mnist-mini/cnn",
        "--schedule constant cosine",
        "--precision fp32 bf16",
        "--optimizer sgd:momentum=0.9 adamw",
        "--optimizer.momentum 0.5 0.9",
        "--loss.label-smoothing 0 0.1",
        "--strategy.local-epochs 1 5",
        "--strategy fedavg:fraction=0.5,local_epochs=2 gossip:topology=complete",
        "--cluster simulated:jitter=0.1 simulated:racks=2",
        "--cluster.bandwidth 1Gbit/s 10Gbit/s",
        "--cluster.network wan 300Mbit/s,1ms",
        "--jitter 0 0.1",
        "--racks 1 2",
        "--profile nominal a100",
        "--cluster.profile nominal a100",
        "--slow none 0:4+3:2",
        "--slow none 0:4",
        "--cluster.slow 1:2 0:4",
    ],
)
def test_a_list_gives_the_runs_that_train_makes_of_each_value(words: str) -> None:
    flag, *values = words.split()
    assert compared(words) == [trained(f"{flag} {value}") for value in values]
    assert len(set(labels(compared(words)))) == len(values)


def test_every_option_of_a_run_takes_a_list(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", "--help-all"]) == 0
    listed = set(re.findall(r"^  --(?:no-)?([\w-]+)\S* \[\S+ \.\.\.\]", capsys.readouterr().out, re.MULTILINE))
    assert {part.name.replace("_", "-") for part in fields(Specification)} <= listed


def test_switches_and_options_with_several_words_take_lists() -> None:
    assert [run.augment for run in compared("--augment false true")] == [False, True]
    assert compared("--optimizer.no-decay-norms-and-biases") == [trained("--optimizer.no-decay-norms-and-biases")]
    runs = compared("--faults none or drop-out:0.1 sign-flip:0.2")
    assert runs == [trained(""), trained("--faults drop-out:0.1 sign-flip:0.2")]


def test_an_option_is_for_the_members_that_have_it() -> None:
    runs = compared("--strategy gossip local-sgd --strategy.period 2 8")
    assert [str(run.strategy) for run in runs] == ["gossip", "local-sgd:period=2", "local-sgd:period=8"]
    runs = compared("--optimizer sgd adamw --optimizer.momentum 0.9 --optimizer.nesterov")
    assert [run.optimizer for run in runs] == [SGD(momentum=0.9, nesterov=True), AdamW()]


@pytest.mark.slow
def test_tune_chooses_how_a_method_learns_and_compares_the_rest() -> None:
    def sizes(words: str) -> tuple[int, set[int]]:
        study = plan(f"--lr 0.01 0.1 --strategy.local-epochs 1 2 3 --workers 2 4 {words}")
        assert study.tuning
        return len(study.specifications), {len(study.tuning.stages[0](run)) for run in study.specifications}

    assert sizes("--tune") == (1 + 2, {6})
    assert sizes("--tune lr") == (1 + 6, {2})
    assert sizes("--tune --batch-size 8 16") == (1 + 2, {12})


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--lr 0.1 fast", "--lr must be a number, not 'fast'"),
        ("--lr 0.1 -1", "--lr must be above 0"),
        ("--lr", "--lr needs a value"),
        ("--strategy.period 2", "unknown option '--strategy.period'"),
        ("--strategy.fraction 0.5 7", "--strategy.fraction of fedavg must be"),
        ("--optimizer sgd adam", "perhaps you meant adamw"),
        ("--augment maybe", "--augment must be true or false"),
        ("--cluster.network 10G --cluster.bandwidth 1Gbit/s", "sets the bandwidth"),
        ("--cluster processes --profile a100", "--profile is only for simulated clusters"),
        ("--epochs 1 2 --tune epochs", "--tune cannot choose epochs"),
        ("--tune strategy.fraction", "needs several values"),
    ],
)
def test_a_wrong_list_gives_one_line(words: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        plan(words)


@pytest.mark.slow
def test_each_run_is_compared_with_one_worker_on_the_same_device(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = "--strategy local-sgd --workers 2 --epochs 1 --samples 320 --profile nominal a100 --slow 0:4 --jobs 1"
    assert main(["compare", *BASE.split(), *words.split(), "--out", str(tmp_path), "--json"]) == 0
    rows = [row for row in json.loads(capsys.readouterr().out)["rows"] if row["workers"] == 2]
    assert [row["speedup_per_epoch"]["mean"] for row in rows] == pytest.approx([2 / 4] * 2, rel=0.1)


@pytest.mark.parametrize(
    ("words", "cluster"),
    [
        ("--cluster simulated:slow=0:4 --speeds lognormal:1 --profile a100", Simulated(profile="a100")),
        ("--cluster processes --hosts 2 --bandwidth 10G", Processes(threads=1, hosts=1, network="10Gbit/s")),
    ],
)
def test_the_baseline_is_one_worker_of_the_usual_speed(words: str, cluster: Simulated | Processes) -> None:
    assert plan(words).specifications[0].cluster == cluster


def test_an_option_that_no_usual_strategy_has_is_refused() -> None:
    argv = ["--strategy.mu", "0.1", "1"]
    with pytest.raises(UserError, match=r"none of the strategies .* has the option --strategy\.mu"):
        study_of(parse(Compare, argv, "compare", ""), argv)


def test_train_takes_the_spellings_of_the_other_commands() -> None:
    written = trained("--strategy fedavg:fraction=0.5,local_epochs=2 --strategy.local-epochs 3")
    assert written.strategy == FedAvg(fraction=0.5, local_epochs=3)
    assert trained("--network wan --profile a100 --slow 0:4+3:2").cluster == Simulated(
        bandwidth="100Mbit/s", latency="40ms", profile="a100", slow=("0:4", "3:2")
    )
    real = "--cluster processes:hosts=2 --network"
    assert trained(f"{real} 10G").cluster == Processes(hosts=2, network="10Gbit/s")
    assert trained(f"{real} wan").cluster == Processes(hosts=2, network="100Mbit/s", delay="40ms")
    with pytest.raises(UserError, match="sets the latency"):
        trained("--network wan --cluster.latency 1ms")


@pytest.mark.parametrize("kind", [Predict, Advise, Validate])
def test_other_commands_take_the_spellings_of_train(kind: type) -> None:
    usual = parse(kind, ["--slow", "0:4", "--profile", "a100", "--network", "10Gbit/s"], "prog", "")
    for slow in ("--slow", "--cluster.slow"):
        words = [slow, "0:4", "--cluster.profile", "a100", "--cluster.bandwidth", "10Gbit/s"]
        assert parse(kind, words, "prog", "") == usual


@pytest.mark.parametrize("command", ["train", "compare", "predict", "advise", "validate", "bench scaling"])
def test_the_help_begins_with_the_usual_options(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command.split(), "--help-all"]) == 0
    usual = capsys.readouterr().out.partition("usual options:")[2].partition("more options:")[0]
    flags = re.findall(r"^  (--\S+)", usual, re.MULTILINE)
    assert {"--task", "--workers", "--network"} <= set(flags)
    assert len(flags) <= 14
