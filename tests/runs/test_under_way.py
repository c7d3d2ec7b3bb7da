"""What can be read of an unfinished run."""

import json
from pathlib import Path
from typing import Any

import pytest

from manyhands import lab
from manyhands.runs.files import accounts_so_far, last_row
from manyhands.runs.reading import RunView
from manyhands.strategies import Gossip
from manyhands.trainer.options.cluster import Cluster, Processes, Simulated
from manyhands.trainer.options.specification import Specification


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [Simulated(), Processes(threads=1)])
def test_a_run_under_way_tells_what_its_nodes_did_and_spent(cluster: Cluster, tmp_path: Path) -> None:
    folder, seen = tmp_path / "run", []

    def observe(row: dict[str, Any]) -> None:
        if row["completed"] >= 2 and (accounts := accounts_so_far(folder, 2)):  # none while a checkpoint is replaced
            seen.append((RunView.read(folder), last_row(folder), accounts))
            raise KeyboardInterrupt

    specification = Specification(strategy=Gossip(), cluster=cluster, workers=2, epochs=1000, samples=128)
    with pytest.raises(KeyboardInterrupt):
        lab.train(specification, out=folder, observer=observe)
    ((view, row, accounts),) = seen
    assert view.ledger is None
    assert view.status == "running"
    assert "gradient" in {span.name for span in view.spans[1] if span.kind == "compute"}
    assert row is not None
    assert row["completed"] >= 2
    assert [(node["rank"], node["role"]) for node in accounts] == [(0, "worker"), (1, "worker")]
    assert accounts[0]["bytes_sent"] > 0


@pytest.mark.parametrize("text", ["", "{", '{"a": 1}', "[1]\n", "null\n", "\n\n"])
def test_no_row_is_no_row(text: str, tmp_path: Path) -> None:
    (tmp_path / "history.jsonl").write_text(text)
    assert last_row(tmp_path) is None


def test_a_long_history_is_read_from_its_end(tmp_path: Path) -> None:
    lines = [json.dumps({"completed": number}) + "\n" for number in range(5000)]
    (tmp_path / "history.jsonl").write_text("".join([*lines, '{"completed": 5000']))
    assert last_row(tmp_path) == {"completed": 4999}


@pytest.mark.parametrize(
    "state", ["", "[]", '{"nodes": []}', '{"nodes": {"x": {}}}', '{"nodes": {"0": {"ledger": {"a": 1}}}}']
)
def test_a_damaged_checkpoint_tells_nothing(state: str, tmp_path: Path) -> None:
    (tmp_path / "checkpoints" / "000001").mkdir(parents=True)
    (tmp_path / "checkpoints" / "000001" / "state.json").write_text(state)
    assert accounts_so_far(tmp_path, 1) == []
    assert accounts_so_far(tmp_path / "nothing", 1) == []
