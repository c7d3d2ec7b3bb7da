"""``manyhands compare``: many runs, one table, one page."""

import json
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import pytest
from pypdf import PdfReader

from briefed import without_summary
from manyhands.cli.compare import Compare, study_of
from manyhands.cli.main import main
from manyhands.cli.parser.flags import parse
from manyhands.report.numbers import duration
from manyhands.strategies import STRATEGIES
from manyhands.trainer.options.specification import Specification, Training
from shortcuts import write_no_page
from this_system import NO_SUCH_FILE

TINY = ["compare", "--task", "mnist-mini/logistic", "--batch-size", "100", "--epochs", "1", "--cluster", "simulated"]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def unread_page(monkeypatch: pytest.MonkeyPatch) -> None:
    write_no_page(monkeypatch)


@pytest.mark.slow
def test_one_command_gives_a_pdf_with_title_and_author(capsys: pytest.CaptureFixture[str]) -> None:
    heading = ["--pdf", "--title", "Lab 1", "--author", "Ada"]
    argv = [*TINY, "--strategy", "fedavg", "--workers", "2", "4", "--samples", "400", "--jobs", "1", *heading]
    assert main([*argv, "--quiet"]) == 0
    pdf, page = map(Path, capsys.readouterr().out.splitlines())
    text = " ".join(" ".join(one.extract_text() for one in PdfReader(pdf).pages).split())
    assert text.startswith("Lab 1 Ada")
    assert "Training loss of each worker: fedavg · 4 workers" in text
    assert "<h1>Lab 1</h1>" in page.read_text(encoding="utf-8")


@pytest.mark.slow
def test_table_fits_80_columns_and_the_report_comes_last(capsys: pytest.CaptureFixture[str]) -> None:
    strategies = ["gossip,fedavg:fraction=0.5", "parameter-server:consistency=async"]
    assert main([*TINY, "--strategy", *strategies, "--jobs", "1"]) == 0
    captured = capsys.readouterr()
    *table, last = captured.out.splitlines()
    assert Path(last).is_file()
    assert Path(last).name == "report.html"
    assert max(map(len, table)) <= 80
    text = "\n".join(table)
    assert all(name in text for name in ("single", "gossip", "fedavg", "parameter-server"))
    assert [line.partition(":")[0] for line in without_summary(captured.err).splitlines()] == [
        "1/4 single",
        "2/4 gossip ×8",
        "3/4 fedavg",
        "4/4 parameter-server",
    ]


@pytest.mark.slow
def test_json_has_a_row_for_each_series(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*TINY, "--strategy", "local-sgd", "--workers", "2", "4", "--seed", "0", "1", "--json"]) == 0
    captured = capsys.readouterr()
    assert captured.err == ""
    study = json.loads(captured.out)
    assert Path(study["report"]).parent == Path(study["folder"])
    rows = study["rows"]
    assert [(row["strategy"], row["workers"], len(row["runs"])) for row in rows] == [
        ("single", 1, 2),
        ("local-sgd", 2, 2),
        ("local-sgd", 4, 2),
    ]
    for row in rows:
        assert 0 <= row["accuracy"]["mean"] <= 1
        assert row["accuracy"]["half"] >= 0
        assert row["accuracy"]["n"] == 2


CROSSED = [*TINY[:-2], "--strategy", "gossip", "local-sgd", "--workers", "2", "--seed", "0", "1"]
CROSSED += ["--partition", "iid", "dirichlet:0.5", "--slow", "none", "1:4", "--one-at-a-time", "--target", "0.2"]
CROSSED += ["--jobs", "1"]


@pytest.mark.slow
@pytest.mark.usefixtures("early", "unread_page")
def test_conditions_are_groups_of_the_one_table_and_json_tells_their_times(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*CROSSED, "--out", "study"]) == 0
    captured = capsys.readouterr()
    lines = captured.out.splitlines()
    assert max(map(len, lines)) <= 80
    assert len(lines) <= 24
    table = lines[lines.index("") :]
    assert sum(line.startswith(("gossip", "local-sgd")) for line in table) == 6
    assert "Not ranked: slow 1:4" in table
    assert " local-sgd ×2 dirichlet:0.5 seed 1" in captured.err
    assert "local-sgd ×2 slow 1:4 seed 0" in captured.err
    assert json.loads(Path("study/study.json").read_text())["factors"][-2:] == ["seed", "stragglers"]

    assert main([*CROSSED, "--out", "study", "--json"]) == 0
    study = json.loads(capsys.readouterr().out)
    assert [(row["partition"], row["stragglers"]) for row in study["rows"]][1:4] == [
        ("iid", ""),
        ("iid", "1:4"),
        ("dirichlet:0.5", ""),
    ]
    (table,) = study["time_to_accuracy"]
    assert (table["clock"], table["target"], table["reference"]) == ("simulated", 0.2, "iid")
    by_name = {(time["strategy"], time["condition"]): time for time in table["times"]}
    assert len(by_name) == len(table["times"]) == 6
    slow, usual = by_name["local-sgd", "iid, slow 1:4"], by_name["local-sgd", "iid"]
    assert usual["factor"] is None
    assert slow["seconds"]["n"] == 2
    assert slow["factor"]["mean"] == pytest.approx(slow["seconds"]["mean"] / usual["seconds"]["mean"])
    assert slow["factor"]["mean"] > 1.5  # the last worker decides


@pytest.mark.slow
def test_failed_runs_are_reported_and_the_others_go_on(capsys: pytest.CaptureFixture[str]) -> None:
    argv = [
        *TINY,
        "--strategy",
        "gossip",
        "local-sgd",
        "--lr",
        "9e18",
        "--optimizer",
        "sgd",
        "--optimizer.weight-decay",
        "9e18",
        "--out",
        "study",
    ]
    assert main(argv) == 2
    captured = capsys.readouterr()
    assert captured.out.splitlines()[-1] == "study/report.html"
    assert captured.err.splitlines()[-1].startswith("manyhands: error: 3 of 3 runs failed, first single-x1-")
    assert len(list(Path("study").glob("*/run.json"))) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "used"),
    [
        ([], {"single": ("sgd", 0.05), "gossip": ("adamw", 0.001)}),
        (["--lr", "0.1"], {"single": ("sgd", 0.1), "gossip": ("adamw", 0.1)}),
        (["--optimizer", "lamb"], {"single": ("lamb", 0.01), "gossip": ("lamb", 0.01)}),
        (["--optimizer.momentum", "0.5"], {"single": ("sgd", 0.05), "gossip": ("sgd", 0.05)}),
    ],
)
@pytest.mark.usefixtures("unread_page")
def test_each_strategy_takes_its_own_optimizer_unless_one_is_given(
    flags: list[str], used: dict[str, tuple[str, float]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(STRATEGIES["gossip"], "default_optimizer", "adamw")
    words = "--strategy gossip --samples 200 --jobs 1 --out study --quiet"
    assert main([*TINY, *words.split(), *flags]) == 0
    saved = [json.loads(path.read_text())["specification"] for path in sorted(Path("study").glob("*/run.json"))]
    assert {one["strategy"]["name"]: (one["optimizer"]["name"], one["lr"]) for one in saved} == used
    assert not {"optimizer", "lr"} & set(json.loads(Path("study/study.json").read_text())["factors"])


STUDY = """\
from manyhands import Specification
from manyhands.strategies import FedAvg
from manyhands.tasks.partition import Dirichlet

NAME = "Two fractions"
TARGET = 0.5

def specifications():
    return [
        Specification(
            task="mnist-mini/logistic", strategy=FedAvg(fraction=fraction), workers=4, rounds=3, batch_size=100,
            samples=1000, partition=Dirichlet(1.0), seed=seed,
        )
        for seed in (0, 1) for fraction in (0.5, 1.0)
    ]
"""


@pytest.fixture
def study_file(tmp_path: Path) -> Path:
    path = tmp_path / "shares.py"
    path.write_text(STUDY)
    return path


@pytest.mark.slow
def test_a_study_in_a_file_is_grouped_by_strategy_over_seeds(
    study_file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", "--from", "shares.py", "--jobs", "1"]) == 0
    captured = capsys.readouterr()
    assert [line.partition(": final test accuracy")[0] for line in without_summary(captured.err).splitlines()] == [
        "1/4 fedavg:fraction=0.5 seed 0",
        "2/4 fedavg seed 0",
        "3/4 fedavg:fraction=0.5 seed 1",
        "4/4 fedavg seed 1",
    ]
    *text, report = captured.out.splitlines()
    folder = Path(report).parent
    assert folder == Path("runs/shares")
    assert max(map(len, text)) <= 80
    assert any("rounds" in line and "time to" in line for line in text)
    study = json.loads((folder / "study.json").read_text())
    assert (study["name"], study["target"], study["factors"]) == ("Two fractions", 0.5, ["strategy", "seed"])
    assert "Rounds to accuracy" in Path(report).read_text()

    assert main(["compare", "--from", "shares.py", "--json"]) == 0
    study = json.loads(capsys.readouterr().out)
    assert [(row["name"], row["accuracy"]["n"]) for row in study["rows"]] == [
        ("fedavg · fraction 0.5", 2),
        ("fedavg · fraction 1.0", 2),
    ]
    for row in study["rows"]:
        finals = [json.loads((Path(run) / "history.jsonl").read_text().splitlines()[-1]) for run in row["runs"]]
        assert row["accuracy"]["mean"] == pytest.approx(sum(final["test_accuracy"] for final in finals) / 2)
        assert row["accuracy"]["half"] > 0
    (table,) = study["rounds_to_accuracy"]
    assert [line["rounds"]["n"] for line in table["series"]] == [2, 2]
    assert all(0 < line["rounds"]["mean"] <= 3 for line in table["series"])


@pytest.mark.slow
@pytest.mark.usefixtures("unread_page")
def test_flags_change_a_file_and_quiet_prints_the_report_alone(
    study_file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ["--seed", "7", "--rounds", "2", "--samples", "500", "--evaluate-every", "2", "--out", "study", "--quiet"]
    assert main(["compare", "--from", "shares.py", *flags]) == 0
    saved = [json.loads(path.read_text())["specification"] for path in sorted(Path("study").glob("*/run.json"))]
    changed = [(one["seed"], one["rounds"], one["samples"], one["evaluate_every"]) for one in saved]
    assert changed == [(7, 2, 500, 2)] * 2
    assert capsys.readouterr() == ("study/report.html\n", "")


@pytest.mark.slow
@pytest.mark.usefixtures("unread_page")
def test_a_stopped_study_goes_on(
    study_file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from manyhands.trainer.results.recorder import Recorder

    whole, rows = Recorder.record, []

    def record(*arguments: object, **quantities: object) -> None:
        rows.append(quantities)
        if len(rows) == 7:  # three of the second run's four
            raise KeyboardInterrupt
        whole(*arguments, **quantities)  # type: ignore[arg-type]

    with monkeypatch.context() as patch:
        patch.setattr(Recorder, "record", record)
        assert main(["compare", "--from", "shares.py", "--out", "study", "--jobs", "1"]) == 130
    assert "interrupted; run the same command again to continue" in capsys.readouterr().err
    assert main(["compare", "--from", "shares.py", "--out", "study"]) == 0
    captured = capsys.readouterr()
    assert [line[:3] for line in without_summary(captured.err).splitlines()] == ["1 o", "1/3", "2/3", "3/3"]
    assert captured.out.splitlines()[-1] == "study/report.html"
    assert main(["compare", "--from", "shares.py", "--out", "study", "--json"]) == 0
    study = json.loads(capsys.readouterr().out)
    assert [row["accuracy"]["n"] for row in study["rows"]] == [2, 2]
    assert len(study["rounds_to_accuracy"]) == 1, "the file's target is kept"


OWN = """\
from dataclasses import dataclass, replace
from manyhands import Node, Processes, Simulated, Specification, Strategy, register

NAME = "Of my own"

@register("own-mean")
@dataclass(frozen=True, kw_only=True)
class OwnMean(Strategy):
    \"""All-reduce, written down again.\"""

    async def worker(self, node: Node) -> None:
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch))

def specifications():
    own = Specification(task="mnist-mini/logistic", strategy=OwnMean(), workers=2, samples=256, epochs=1)
    return [replace(own, cluster=cluster) for cluster in (Simulated(), Processes())]
"""


@pytest.fixture
def own_mean(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "own_mean.py").write_text(OWN)
    yield tmp_path / "own_mean.py"
    STRATEGIES.pop("own-mean", None)
    sys.modules.pop("own_mean", None)


@pytest.mark.slow
@pytest.mark.usefixtures("unread_page")
def test_an_edited_strategy_is_trained_again_and_never_pooled(
    own_mean: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    argv = ["compare", "--from", "own_mean.py"]
    assert main([*argv, "--json"]) == 0
    first = json.loads(capsys.readouterr().out)
    assert main(argv) == 0
    assert capsys.readouterr().err == "2 of 2 runs are already in runs/own_mean\n"

    own_mean.write_text(OWN.replace("mean_gradient(batch)", "mean_gradient(batch) * 0.5"))
    assert main([*argv, "--seed", "0", "1"]) == 0
    told = without_summary(capsys.readouterr().err).splitlines()
    assert told[:2] == [
        "own-mean seed 0: again, because OwnMean.worker changed",
        "own-mean real seed 0: again, because OwnMean.worker changed",
    ]
    assert "--unchanged" in told[2]
    assert told[3].startswith("the report does not show 2 other runs in runs/own_mean")
    assert [line[:3] for line in told[4:]] == ["1/4", "2/4", "3/4", "4/4"]
    old = [run for row in first["rows"] for run in row["runs"]]
    assert main(["report", "runs/own_mean", *old, "--out", "all.html", "--tables", "--quiet"]) == 0
    rows = Path("tables/performance_comparison.csv").read_text().splitlines()
    assert len(rows) == 1 + 4, "the old algorithm has rows of its own"

    own_mean.write_text(OWN)
    capsys.readouterr()
    assert main([*argv, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rows"] == first["rows"], "the first results are still there"


@pytest.mark.slow
def test_rounds_without_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    argv = [*TINY, "--strategy", "fedavg", "--rounds", "2", "--target", "0.99", "--json"]
    assert main(argv) == 0
    study = json.loads(capsys.readouterr().out)
    (table,) = study["rounds_to_accuracy"]
    assert [(line["strategy"], line["rounds"]) for line in table["series"]] == [("fedavg", None)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--from", "nothing.py"], f"cannot read nothing.py ({NO_SUCH_FILE}): --from takes a Python file"),
        (["--from", "broken.py"], "broken.py, line 2: NameError: name 'x' is not defined"),
        (["--from", "shares.py", "--workers", "4"], "--from runs a study as its file describes it: remove --workers"),
        (["--from", "shares.py", "--rounds", "0"], "--rounds must be at least 1, not 0"),
        (["--from", "shares.py", "--target", "95"], "--target must be above 0 and at most 1, e.g. 0.95"),
        (["--strategy", "gossip", "--rounds", "2"], "--rounds is for federated strategies"),
    ],
)
def test_bad_studies_give_one_line(
    argv: list[str], message: str, study_file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("broken.py").write_text("NAME = 'x'\nx\n")
    assert main(["compare", *argv]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("manyhands: error: ")
    assert message in captured.err
    assert captured.err.count("\n") == 1
    assert not Path("runs").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("unread_page")
def test_a_slow_uplink_between_racks_turns_the_order_round(capsys: pytest.CaptureFixture[str]) -> None:
    """Push-sum waits for fewer messages than all-reduce, but sends more of them to the other rack."""

    def fastest_first(*options: str) -> list[str]:
        assert main([*TINY, "--strategy", "all-reduce", "push-sum", "--jobs", "1", "--json", *options]) == 0
        rows = json.loads(capsys.readouterr().out)["rows"]
        shared = [row for row in rows if row["workers"] > 1]
        return [row["strategy"] for row in sorted(shared, key=lambda row: row["seconds"]["mean"])]

    assert fastest_first() == ["push-sum", "all-reduce"]
    assert fastest_first("--racks", "2", "--uplink", "10Mbit/s") == ["all-reduce", "push-sum"]


def planned(*argv: str) -> list[Specification]:
    """The runs of a command, without carrying them out."""
    options = parse(Compare, argv, "manyhands compare", "")
    return list(study_of(options, argv).specifications)


def test_without_options_all_have_the_same_workers_data_and_target() -> None:
    runs = planned()
    assert {(one.until, one.validation, str(one.partition), one.task) for one in runs} == {
        (0.95, 0.104, "iid", "mnist-mini/lenet5")
    }
    assert {one.size for one in runs if one.strategy.name != "single"} == {8}
    assert [one.seed for one in runs] == [0] * 4 + [1] * 4 + [2] * 4
    assert planned("--seed", "0") == runs[:4]
    assert set(planned("--strategy", "all-reduce")) < set(runs)  # so a later command finds these runs


@pytest.mark.parametrize(
    ("strategies", "until", "optimizer", "rates"),
    [
        ("gossip --workers 4", 0.95, "adamw", [0.002, 0.0032]),
        ("local-sgd diloco fedavg --partition dirichlet:0.1", 0.95, "adamw", [0.002, 0.004, 0.004, 0.004]),
        ("parameter-server parameter-server:consistency=ssp:4", 0.95, "adamw", [0.002, 0.008, 0.0005]),
        ("all-reduce scaffold", 0.95, "sgd", [0.1, 0.1, 0.1]),
        ("fedavg fedprox", 0.95, "sgd", [0.1, 0.1, 0.1]),
        ("all-reduce --lr 0.1", 0.95, "sgd", [0.1, 0.1]),
        ("all-reduce --lr-scaling linear", 0.95, "sgd", [None, None]),
        ("gossip --epochs 3", None, "sgd", [0.1, 0.2]),
        ("gossip --until 0.9 --epochs 3", 0.9, "sgd", [0.1, 0.2]),
        ("all-reduce --task mnist/mlp", None, "sgd", [None, None]),
    ],
)
def test_one_change_leaves_the_rest_sensible(
    strategies: str, until: float | None, optimizer: str, rates: list[float | None]
) -> None:
    runs = planned("--strategy", *strategies.split())
    assert {(run.until, run.chosen_optimizer.name) for run in runs} == {(until, optimizer)}
    assert [run.lr for run in runs] == rates


def test_a_study_takes_all_options_of_a_training() -> None:
    flags = ["--warm-up", "2", "--loss.label-smoothing", "0.1", "--faults", "drop-out:0.1", "--evaluate-untrained"]
    single, fedavg = planned("--strategy", "fedavg", *flags)
    assert (fedavg.warm_up, fedavg.loss.label_smoothing, fedavg.evaluate_untrained) == (2, 0.1, True)
    assert (list(map(str, fedavg.faults)), single.faults) == (["drop-out:0.1"], ())
    assert {part.name for part in fields(Training)} <= {part.name for part in fields(Compare)}


@pytest.mark.slow
@pytest.mark.usefixtures("early", "unread_page")
def test_the_answer_comes_first_and_its_numbers_are_those_of_the_history(capsys: pytest.CaptureFixture[str]) -> None:
    """The first steps are evaluated one by one, so the time to the target is that of one of them."""
    assert main([*TINY, "--strategy", "gossip", "--target", "0.3", "--out", "study"]) == 0
    first, *table = capsys.readouterr().out.replace("\u00a0", " ").splitlines()

    def seconds(name: str) -> float:
        (path,) = Path("study").glob(f"{name}*/early.jsonl")
        return float(
            next(row for row in map(json.loads, path.read_text().splitlines()) if row["test_accuracy"] >= 0.3)[
                "seconds"
            ]
        )

    assert seconds("single") / seconds("gossip") == pytest.approx(1, abs=0.05)  # both need equally many steps
    assert first.startswith("At 1 Gbit/s, 8 workers with gossip reach 30 % accuracy about as fast as one.")
    for name in ("gossip", "single"):
        assert any(line.split()[:3] == [name, *duration(seconds(name)).split()] for line in table)


@pytest.mark.parametrize(
    ("words", "bandwidth"),
    [
        ("--network 100Mbit/s", "100Mbit/s"),
        ("--network home-dsl 10G", "10Mbit/s"),
        ("--network home-dsl 1G", "1Gbit/s"),
        ("--network 10G --cluster.network 1G", "1Gbit/s"),
        ("--network 100Mbit/s --cluster processes --cluster.hosts 2", "100Mbit/s"),
    ],
)
def test_runs_train_on_a_network_that_was_named(words: str, bandwidth: str) -> None:
    study = study_of(parse(Compare, words.split(), "compare", ""), words.split())
    clusters = [run.to_json()["cluster"] for run in study.specifications]
    assert {one.get("bandwidth") or one["network"] for one in clusters} == {bandwidth}


@pytest.mark.slow
@pytest.mark.usefixtures("early")
@pytest.mark.parametrize(
    ("networks", "start"), [("wan", "At 100 Mbit/s with 40 ms latency, "), ("wan 10G", "For this")]
)
def test_terminal_page_and_pdf_begin_with_the_named_network(
    networks: str, start: str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = f"--strategy all-reduce --workers 2 --samples 2000 --target 0.5 --jobs 1 --pdf --network {networks}"
    assert main([*TINY, *words.split()]) == 0
    shown = capsys.readouterr().out
    first = " ".join(shown.partition("\n\n")[0].split())
    assert first.startswith(start)
    assert "1 Gbit/s" not in " ".join(shown.split())
    pdf, page = map(Path, shown.splitlines()[-2:])
    assert f'<h1 class="sentence">{first.partition(". ")[0]}' in " ".join(page.read_text(encoding="utf-8").split())
    assert first[:40] in " ".join(PdfReader(pdf).pages[0].extract_text().split())[:120]


FAULTY = """
from manyhands.strategies import FedAvg

class Faulty(FedAvg):
    async def client(self, node, received):
        if node.seed == 1: raise KeyError("x")
        return await super().client(node, received)
"""


@pytest.mark.slow
@pytest.mark.parametrize("jobs", ["1", "2"])
def test_an_exception_of_your_strategy_fails_only_its_run(
    jobs: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, out = tmp_path / f"faulty{jobs}.py", tmp_path / "study"
    file.write_text(FAULTY.replace("Faulty", f"Faulty{jobs}"))
    words = ["compare", "--task", "mnist-mini/logistic", "--strategy", f"{file}:Faulty{jobs}", "fedavg"]
    words += ["--seed", "0", "1", "--workers", "2", "--rounds", "1", "--jobs", jobs, "--out", str(out)]
    words += ["--samples", "200"]
    assert main(words) == 2
    assert f"KeyError: 'x' ({file}, line 6)" in capsys.readouterr().err.splitlines()[-1]
    statuses = [json.loads(record.read_text())["status"] for record in out.glob("*/run.json")]
    assert sorted(statuses) == ["failed", *["finished"] * 5], "two of them are the baseline"
    assert "KeyError" in (out / "report.html").read_text()
