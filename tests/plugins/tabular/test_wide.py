"""A wide table gets one summary of its warnings, and its work grows only with its cells."""

import numpy as np
import pandas as pd
import pytest

from manyhands import load_task
from manyhands.plugins.tabular import people

pytestmark = pytest.mark.slow


def warnings_for(frame, folder, capsys):
    frame.assign(label=np.arange(len(frame)) % 2).to_csv(file := folder / "wide.csv", index=False)
    load_task(f"{file}/logistic")
    return capsys.readouterr().err.splitlines()


def pixels(columns):
    values = np.random.default_rng(0).integers(256, size=(200, columns))
    values[:, :8] = 0
    values[:3, :8], values[3:5, :8] = 150 + np.arange(8), [[1], [2]]
    return pd.DataFrame(values).add_prefix("p")


def test_a_bright_pixel_is_no_placeholder_but_a_number_beyond_all_is(tmp_path, capsys):
    frame = pixels(60)
    assert warnings_for(frame, tmp_path, capsys) == []
    frame.loc[:5, "p30"] = -999
    (warning,) = warnings_for(frame, tmp_path, capsys)
    assert warning.endswith("add na=p30:-999")


def test_many_warnings_become_one_line_with_each_remedy(tmp_path, capsys):
    codes = np.random.default_rng(0).choice([101, 257, 933], size=(200, 60))
    (warning,) = warnings_for(pd.DataFrame(codes).add_prefix("c"), tmp_path, capsys)
    assert "add categories=c0 (and 59 more like it)" in warning


def test_people_are_found_among_many_columns_without_trying_all(tmp_path, capsys, monkeypatch):
    tried, traits = [], people._traits
    monkeypatch.setattr(people, "_traits", lambda *arguments: tried.append(1) or traits(*arguments))
    frame, person = pixels(200), np.arange(200) // 4
    frame.insert(100, "kunde", [f"K-{number:03}" for number in person])
    frame = frame.assign(a=person * 7 % 31, b=person * 11 % 29)
    assert any("same 'kunde', so they stay together" in line for line in warnings_for(frame, tmp_path, capsys))
    assert len(tried) <= 40


def test_a_withheld_category_names_its_option(tmp_path, capsys):
    for site in "ab":
        ward = np.random.default_rng(0).choice(["east", "west"], 60).tolist()
        frame = pd.DataFrame({"ward": ["roof", *ward[1:]], "x": np.arange(60) / 7, "label": np.arange(60) % 2})
        frame.to_csv(tmp_path / f"{site}.csv", index=False)
    load_task(f"{tmp_path}/logistic")
    assert "lower that number with least=" in capsys.readouterr().err
    load_task(f"{tmp_path}/logistic:least=1")
    assert "roof" not in capsys.readouterr().err
