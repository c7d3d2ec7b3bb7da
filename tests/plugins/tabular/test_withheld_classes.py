"""A client withholds a rare class. The warning says so, and its advice keeps the class."""

from pathlib import Path

import pytest

from manyhands import load_task


@pytest.mark.slow
@pytest.mark.parametrize("option", ["classes=attack+normal+rare", "least=3"])
def test_the_advice_keeps_the_class(option: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for day, rare in (("monday", 0), ("friday", 4)):
        labels = ["rare"] * rare + ["normal", "attack"] * 20
        rows = "".join(f"{number * 37 % 41 / 7:.3f},{label}\n" for number, label in enumerate(labels))
        (tmp_path / f"{day}.csv").write_text(f"size,label\n{rows}")

    assert "rare" not in load_task(f"{tmp_path}/logistic").classes
    said = " ".join(capsys.readouterr().err.split())
    assert "a client withholds a class that fewer than 5 people have" in said
    assert f"{option.partition('=')[0]}=" in said
    assert "rare" in load_task(f"{tmp_path}/logistic:{option}").classes
    assert "is not one of" not in capsys.readouterr().err
