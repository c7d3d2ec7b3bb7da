"""A simulated and a real run of the same specification: the report measures how much their weights differ."""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
from safetensors.numpy import save_file

from manyhands.report.findings.answers import find_answers
from manyhands.report.results.rows import Row
from manyhands.report.results.twins import relative_difference
from manyhands.runs.reading import RunView

RowsOf = Callable[[Path], list[Row]]
WEIGHTS = {"a": np.full((2, 3), 2.0, np.float32), "b": np.full(3, 4.0, np.float32)}

REAL = "real processes that share 2\u00a0cores"


def write(fake: ModuleType, folder: Path, clock: str, error: float, **options: object) -> RunView:
    fake.write_run(folder, "gossip", clock=clock, partition="iid", **options)
    save_file({name: part * np.float32(1 + error) for name, part in WEIGHTS.items()}, folder / "model.safetensors")
    return RunView.read(folder)


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (0.0, f"{REAL}, exactly the same weights as in the simulation"),
        (
            2.0**-20,
            f"{REAL}, the same weights as in the simulation (relative difference 1·10⁻⁶)",
        ),
        (
            0.25,
            f"{REAL}, other weights than in the simulation "
            "(relative difference 0.25, from rounding or the order of messages)",
        ),
    ],
)
def test_the_report_says_whether_the_weights_are_the_same(
    fake: ModuleType, tmp_path: Path, rows_of: RowsOf, error: float, words: str
) -> None:
    simulated, real = (
        write(fake, tmp_path / clock, clock, error * (clock == "real")) for clock in ("simulated", "real")
    )
    assert relative_difference(real, simulated) == pytest.approx(error, rel=1e-3)
    (found,) = find_answers(rows_of(tmp_path))
    assert [reason for reason, _ in found.apart] == [words]


def test_only_the_same_specification_is_compared(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    write(fake, tmp_path / "a", "simulated", 0)
    write(fake, tmp_path / "b", "real", 0, batch_size=64)
    (found,) = find_answers(rows_of(tmp_path))
    assert [reason for reason, _ in found.apart] == [REAL]


def test_a_missing_model_is_no_error(fake: ModuleType, tmp_path: Path, rows_of: RowsOf) -> None:
    for clock in ("simulated", "real"):
        write(fake, tmp_path / clock, clock, 0)
    (tmp_path / "real" / "model.safetensors").write_bytes(b"damaged")
    (found,) = find_answers(rows_of(tmp_path))
    assert [reason for reason, _ in found.apart] == [REAL]
