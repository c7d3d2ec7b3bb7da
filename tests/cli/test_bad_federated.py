"""What a user can get wrong about federated learning ends with one line that names it, and nothing half-written."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from manyhands.cli.main import main

Refused = Callable[..., None]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests' own."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Refused:
    """Checks that a command line is refused in one line with these words."""

    def check(argv: list[str], *words: str) -> None:
        capsys.readouterr()
        assert main(argv) == 2
        captured = capsys.readouterr()
        assert captured.err.startswith("manyhands: error: ")
        assert captured.err.count("\n") == 1
        for word in words:
            assert word in captured.err

    return check


REPLIES = {
    "--strategy.aggregation average": "unknown aggregation 'average': choose from mean, uniform, median",
    "--strategy.aggregation trimmed-mean:0.5": "must be at least 0 and below 0.5, not 0.5",
    "--strategy.aggregation trimmed-mean:0.1": "removes none of 8 clients: use a fraction of at least 0.125",
    "--strategy.aggregation krum:3": "aggregation krum:3 needs the updates of at least 9 clients, but gets only 8",
    "--strategy.aggregation krum:1 --strategy.fraction 0.5": "at least 5 clients, but gets only 4",
    "--strategy.aggregation multi-krum:1,8": "needs the updates of at least 9 clients",
    "--strategy.aggregation clipped:0": "norm must be above 0, not 0",
    "--strategy.privacy dp:1,0": "noise must be from 1e-12 to 1e+06, not 0",
    "--strategy.privacy dp:0,1": "clip must be above 0, not 0",
    "--strategy.privacy dp:1,1,delta=0": "delta must be above 0 and below 1, not 0",
    "--strategy.privacy dp:1,1 --strategy.aggregation median": "median needs each of them: use --strategy",
    "--strategy.privacy dp:1,1 --strategy.compression int8": "remove --strategy.compression int8",
    "--strategy.privacy dp:1,1 --strategy.cohort weighted": "remove --strategy.cohort weighted",
    "--strategy.privacy dp:1,1 --strategy.over-selection 0.3 --strategy.fraction 0.5": "remove --strategy.over-select",
    "--strategy.secure --strategy.aggregation krum:1": "the sum of the replies, but krum:1 needs each",
    "--strategy.secure --strategy.compression sign": "--strategy.secure does not work with compression: remove",
    "--strategy.secure --workers 1": "--strategy.secure needs at least 2 clients per round",
    "--strategy fedasync --strategy.secure": "remove it, or use fedavg",
    "--strategy fedbuff --strategy.secure": "it has no rounds in which all clients start together",
    "--strategy fedbuff --strategy.privacy dp:1,1": "fedbuff cannot use --strategy.privacy",
    "--strategy parameter-server --strategy.aggregation median --strategy.consistency async": "sync or ssp:BOUND",
    "--strategy parameter-server --strategy.aggregation krum:1 --strategy.servers 2": "use --strategy.servers 1",
    "--faults sabotage": "unknown fault 'sabotage': choose from label-flip:SHARE",
    "--faults sign-flip:2": "share must be from 0 to 1, not 2",
    "--faults sign-flip": "give a share of the clients or their ranks, e.g. clients=0+3",
    "--faults sign-flip:0.01": "a share of 0.01 of 8 clients is less than one client",
    "--faults sign-flip:clients=8": "names client 8, but the clients are 0 … 7",
    "--faults drop-out:0": "probability must be above 0 and at most 1, not 0",
    "--strategy gossip --faults sign-flip:0.5": "gossip lets no worker falsify its replies: use a federated",
    "--strategy all-reduce --faults drop-out:0.5": "the workers of all-reduce cannot miss a round",
}
"""aggregation, privacy and attacks"""


@pytest.mark.parametrize(("flags", "message"), [*REPLIES.items()])
def test_train_refuses(flags: str, message: str, refused: Refused) -> None:
    strategy = [] if "--strategy " in flags else ["--strategy", "fedavg"]
    refused(["train", "--task", "mnist-mini/logistic", *strategy, *flags.split()], message)
    assert not list(Path().iterdir())


def test_predict_says_which_strategy_cannot_be_and_why(refused: Refused) -> None:
    refused(
        ["predict", "--task", "mnist-mini/logistic", "--strategy", "fedavg:aggregation=krum:3", "--workers", "4"],
        "aggregation krum:3 needs the updates of at least 9 clients, but gets only 4",
    )


METHODS = {
    "--strategy fedper --strategy.layers 2": "is more than the number of linear layers in the model (1)",
    "--strategy fedper --strategy.compression powersgd:1": "powersgd:1, because its clients keep some of the layers",
    "--strategy fedavg --strategy.local-steps 3": "fedavg with --strategy.local-steps needs --rounds",
    "--strategy fedopt --strategy.server-optimizer adamw": "unknown server optimizer 'adamw': choose from sgd, adagrad",
    "--strategy fedopt --strategy.server-optimizer adam:lr=0": "lr must be above 0, not 0",
    "--strategy fedbuff --strategy.staleness old": "unknown staleness 'old': choose from constant, polynomial, hinge",
    "--strategy fedasync --strategy.deadline 3s": "it never waits for slow clients",
    "--strategy fedasync --strategy.cohort weighted": "cannot use --strategy.cohort",
    "--strategy fedasync --strategy.aggregation krum:1": "at least 5 clients, but gets only 1",
    "--strategy fedbuff --strategy.aggregation krum:1 --strategy.buffer 4": "at least 5 clients, but gets only 4",
    "--strategy fednova --strategy.privacy dp:1,1": "fednova cannot use --strategy.privacy",
    "--strategy fedsgd --strategy.local-epochs 2": "it takes no local steps, only one gradient",
}
"""the methods' own options"""


@pytest.mark.parametrize(("flags", "message"), [*METHODS.items()])
def test_methods_refuse(flags: str, message: str, refused: Refused) -> None:
    refused(["train", "--task", "mnist-mini/logistic", *flags.split()], message)
    assert not list(Path().iterdir())


PARTITIONS = {
    "--partition dirichlet:0.3+linear": "both dirichlet:0.3 and linear assign the samples: keep one",
    "--partition iid+even": "unknown partition 'even': choose from iid, dirichlet:ALPHA",
    "--partition noise:-1": "sigma must be above 0, not -1",
    "--partition rotation": "partition 'rotation': needs degrees (a number)",
    "--partition quantity:0": "alpha must be from 1e-09 to 1e+09",
    "--partition quantity:1,least=1000": "8 workers with at least 1,000 samples each need more than 6,000",
    "--partition exponential --workers 20": "leaves worker 0 of 20 without samples: use fewer workers",
    "--partition groups": "the task has no groups: use groups:FILE, where FILE has one group per training",
    "--partition groups:nowhere.txt": "nowhere.txt is missing",
}
"""who holds what"""


@pytest.mark.parametrize(("flags", "message"), [*PARTITIONS.items()])
def test_partitions_refuse(flags: str, message: str, refused: Refused) -> None:
    refused(["train", "--task", "mnist-mini/logistic", "--strategy", "fedavg", *flags.split()], message)
    assert not list(Path().iterdir())


@pytest.mark.slow
def test_groups_in_a_file_must_fit_samples_and_workers(refused: Refused) -> None:
    Path("groups.txt").write_text("a\nb\n")
    flags = ["train", "--task", "mnist-mini/logistic", "--strategy", "fedavg", "--partition", "groups:groups.txt"]
    refused(flags, "groups.txt has 2 groups for 6,000 training samples: give one per sample")
    refused([*flags, "--samples", "2", "--workers", "3"], "--workers 3 is more than the 2 training samples")
    Path("groups.txt").write_text("a\nb\n" * 3)
    refused([*flags, "--samples", "6", "--workers", "3"], "needs a group for each worker: use at most 2 workers, not 3")
    assert [path.name for path in Path().iterdir()] == ["groups.txt"]


ROUNDS = {
    "--strategy.fraction 1.5": "--strategy.fraction of fedavg must be above 0 and at most 1, not 1.5",
    "--strategy.deadline soon": "--strategy.deadline of fedavg: 'soon' is not a time: write a number and one of ns, us",
    "--strategy.deadline 30": "--strategy.deadline of fedavg: '30' is not a time",
    "--strategy.deadline=-3s": "the time '-3s' must be positive and finite",
    "--strategy.over-selection=-0.5": "--strategy.over-selection of fedavg must be at least 0, not -0.5",
    "--strategy.over-selection nan": "must be at least 0, not nan",
    "--strategy.over-selection 0.3": "needs 10 clients per round (cohort of 8 plus 30 % over-selection), but there",
    "--strategy.cohort best": "unknown cohort 'best': choose from uniform, poisson, weighted, available:FILE",
    "--strategy.cohort available:nowhere.json": "nowhere.json is missing",
    "--strategy.cohort available:x,period=-1": "period must be at least 0, not -1",
    "--strategy.cohort diurnal:10,2": "share must be above 0 and at most 1, not 2",
    "--strategy.cohort diurnal:-10,0.5": "period must be above 0, not -10",
    "--cluster.speeds fast": "unknown heterogeneity 'fast': choose from even, lognormal:SIGMA, uniform:LOW,HIGH",
    "--cluster.speeds lognormal:-1": "heterogeneity 'lognormal:-1': sigma must be above 0 and at most 10, not -1",
    "--cluster.links uniform:0,2": "low must be above 0, not 0",
    "--cluster.links file:nowhere.json": "nowhere.json is missing",
}
"""cohorts, deadlines, and clients that are not alike"""


@pytest.mark.parametrize(("flags", "message"), [*ROUNDS.items()])
def test_rounds_are_refused(flags: str, message: str, refused: Refused) -> None:
    refused(["train", "--task", "mnist-mini/logistic", "--strategy", "fedavg", *flags.split()], message)
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("{", "trace.json is damaged: it must hold one JSON object, but it ends too early"),
        ('{"0": [[0, 9]]}', "availability trace 'trace.json' has no client 1: it must contain all clients from 0 to 1"),
        ('{"0": [[0, 9]], "1": [[-1, 9]]}', "client 1 cannot be available from -1 to 9 s"),
        ('{"0": [[0, 9]], "1": [[9, 10]]}', "a round needs 2 clients, but availability trace 'trace.json' never"),
    ],
)
def test_a_trace_that_does_not_do(content: str, message: str, refused: Refused) -> None:
    Path("trace.json").write_text(content)
    flags = "--strategy fedavg --strategy.cohort available:trace.json --workers 2 --out out"
    refused(["train", "--task", "mnist-mini/logistic", *flags.split()], message)
    assert [path.name for path in Path().iterdir()] == ["trace.json"]


@pytest.mark.slow
def test_clients_that_are_gone_stop_the_training(refused: Refused) -> None:
    """What was done till then is kept."""
    Path("trace.json").write_text('{"0": [[0, 0.001]], "1": [[0, 0.001]]}')
    flags = "--strategy fedavg --strategy.cohort available:trace.json --workers 2 --out out --rounds 3 --quiet"
    refused(["train", "--task", "mnist-mini/logistic", *flags.split()], "no client is available after ")
    assert len((Path("out") / "history.jsonl").read_text().splitlines()) == 2


@pytest.mark.slow
def test_a_deadline_that_no_client_can_meet_skips_rounds_and_counts_them(
    refused: Refused, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = "--strategy fedavg --strategy.deadline 1us --workers 2 --samples 100 --out out --rounds 3"
    assert main(["train", "--task", "mnist-mini/logistic", *flags.split()]) == 0
    said = "0 replies in time, 6 late; 3 of 3\u00a0rounds were skipped, so the model did not change"
    assert said in capsys.readouterr().out.splitlines()
    rows = [json.loads(line) for line in (Path("out") / "history.jsonl").read_text().splitlines()]
    assert [row.get("figures", {}).get("skipped", 0) for row in rows] == [0, 1, 2, 3]
    assert len({row["test_loss"] for row in rows}) == 1
    words = ["predict", "--task", "mnist-mini/logistic", "--strategy", "fedavg:deadline=1us", "--workers", "2"]
    refused(words, "no client starts to train before its round is over")
