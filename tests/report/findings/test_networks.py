"""Which strategy is the fastest on which network, in words."""

from pathlib import Path
from shutil import copyfile
from types import ModuleType

import pytest

from manyhands.report.charts.networks import ByNetwork, network_figures
from manyhands.report.contents import Contents
from manyhands.report.results.rows import summary_rows
from manyhands.report.results_table import results_table
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError

SLOW, FAST = {"name": "4g", "bandwidth": "10Mbit/s"}, {"name": "10G", "bandwidth": "10Gbit/s"}


@pytest.mark.parametrize(
    ("gossip", "usual", "alone", "words"),
    [
        ((1, 1), (9, 1.05), 20, "all-reduce is good enough at 10G and above. Below that, the fastest is gossip on 4g."),
        (
            (3, 2),
            (9, 1),
            2,
            "all-reduce is good enough at 10G and above. Below that, the fastest is one worker alone on 4g.",
        ),
        ((1, 1), (1, 0.9), 20, "all-reduce is good enough on 4g and 10G."),
        ((3, 3), (2, 2), 1, "the fastest is one worker alone on 4g and 10G."),
        ((1, 1), (9, 2), 20, "the fastest is gossip on 4g and 10G."),
        ((9, 1), (3, 2), 20, "the fastest is all-reduce on 4g; gossip on 10G."),
    ],
)
def test_the_answer(
    gossip: tuple[float, float], usual: tuple[float, float], alone: float, words: str, fake: ModuleType, tmp_path: Path
) -> None:
    more = ("gossip", 2, (0.01, 0.01))  # has fewer workers, so it does not compete
    runs = timed(fake, tmp_path, ("gossip", 4, gossip), ("all-reduce", 4, usual), ("single", 1, (alone, alone)), more)
    found = ByNetwork.of(summary_rows(runs, 0.85))
    assert found.sentence == f"For this model, {words}"
    assert "too far apart" not in found.table.words
    coarse = ByNetwork.of(summary_rows(runs, 0.2))
    assert coarse.sentence.startswith("The evaluations are too far apart")
    assert all(row[2].startswith("≤") and set(row[3:]) == {"–"} for row in coarse.table.rows)


def timed(fake: ModuleType, tmp_path: Path, *series: tuple[str, int, tuple[float, float]]) -> list[RunView]:
    """Runs that learn the same, each with the seconds of an epoch on both networks."""
    runs = []
    for place, (strategy, workers, times) in enumerate(series):
        batch = 1 + sum(other[:2] == (strategy, workers) for other in series[:place])
        folder = fake.write_run(tmp_path / str(place), strategy, workers=workers, partition="iid", batch_size=batch)
        if runs:
            copyfile(runs[0].folder / "history.jsonl", folder / "history.jsonl")
        rows = range(len(RunView.read(folder).history))
        seconds = [[time * row for row in rows] for time in times]
        networks = [one | {"seconds": own} for one, own in zip((SLOW, FAST), seconds, strict=True)]
        RunFolder(folder).update_run(networks=networks)
        runs.append(RunView.read(folder))
    return runs


def test_all_reduce_alone_is_compared_with_one_worker(fake: ModuleType, tmp_path: Path) -> None:
    runs = timed(fake, tmp_path, ("all-reduce", 4, (7, 1)), ("all-reduce", 4, (8, 2)), ("single", 1, (2, 2)))
    found = ByNetwork.of(summary_rows(runs, 0.95))
    assert (
        found.sentence == "For this model, 4\u00a0workers with all-reduce are faster than one on 10G, but slower on 4g."
    )
    assert [row[3:] for row in found.table.rows] == [["3.5× faster"], ["2.00×"]]


def test_without_a_given_target_the_training_times_are_compared(fake: ModuleType, tmp_path: Path) -> None:
    runs = timed(fake, tmp_path, ("all-reduce", 4, (7, 1)), ("single", 1, (2, 2)))
    table = ByNetwork.of(summary_rows(runs)).table
    assert table.title == "Training time by network"
    assert [row[2] for row in table.rows] == ["70.0\u00a0s", "10.0\u00a0s"]


def test_runs_without_such_times_have_no_figure(fake: ModuleType, tmp_path: Path) -> None:
    runs = [RunView.read(fake.write_run(tmp_path / strategy, strategy)) for strategy in ("gossip", "all-reduce")]
    assert network_figures(summary_rows(runs, 0.5)) == []


def test_a_table_has_a_column_for_each_network(fake: ModuleType, tmp_path: Path) -> None:
    rows = summary_rows(timed(fake, tmp_path, ("gossip", 4, (3, 2)), ("all-reduce", 4, (9, 1))))
    text = " ".join(results_table(rows, (), {"4g": "mobile"}, by="network", bold=True).to_markdown().split())
    assert "| Method | mobile | 10G |" in text
    assert "| gossip | **30.0 s** | 20.0 s | | all-reduce | 90.0 s | **10.0 s** |" in text
    with pytest.raises(UserError, match="in_communication is known only for the network of the training"):
        results_table(rows, ["in_communication"], {}, by="network")


def test_a_run_without_other_times_is_only_in_the_column_of_its_network(fake: ModuleType, tmp_path: Path) -> None:
    runs = [RunView.read(fake.write_run(tmp_path / name, name)) for name in ("single", "gossip", "ad-psgd")]
    seconds = [row["seconds"] for row in runs[1].history]
    runs[1].record["networks"] = [SLOW | {"seconds": [2 * time for time in seconds]}, FAST | {"seconds": seconds}]
    lines = results_table(summary_rows(runs), (), {}, by="network").to_markdown().splitlines()
    header, _, single, _, asynchronous = (line.strip("| ").split(" | ") for line in lines if line.startswith("|"))
    assert header == ["Method", "4g", "10G"]
    assert single[1] == single[2] != "–"
    assert asynchronous[1] == "–" != asynchronous[2]


@pytest.mark.parametrize(("options", "is_proposed"), [("--out far--from-home", True), ("--network=1G", False)])
def test_other_networks_are_proposed_unless_one_was_chosen(options, is_proposed, fake, tmp_path):
    fake.reaches(fake.write_run(tmp_path / "run", task=Specification.task), 0.8, 8)
    command = f"manyhands compare {options}"
    fake.write_json(tmp_path / "study.json", {"format": 2, "runs": ["run"], "target": 0.8, "command": command})
    assert Contents.read([tmp_path]).next_command == (f"{command} --network 100Mbit/s 1G 10G" if is_proposed else "")
