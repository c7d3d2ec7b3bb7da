"""Sites agree on the schema that their pooled rows would have, and keep rare values to themselves."""

import json

import numpy as np
import pandas as pd
import pytest

from manyhands import load_task
from manyhands.plugins.tabular.summary import merge, summary_lines
from manyhands.plugins.tabular.task import open_table
from manyhands.utils.errors import UserError

RANDOM = np.random.default_rng(0)
NORTH = pd.DataFrame(
    {"time": 1e7 + RANDOM.random(30), "sex": ["F", "M"] * 15, "smokes": ["no", "yes"] * 15, "label": [*"abc"] * 10}
)
SOUTH = pd.DataFrame({"label": "c", "smokes": [0, 1] * 10, "Sex": ["f", "x"] * 10, "time": [1e7 + 3, np.nan] * 10})


@pytest.fixture
def summary(tmp_path):
    def of(table, options=""):
        table.to_csv(file := tmp_path / "site.csv", index=False)
        return json.loads(json.dumps(open_table(f"{file}/mlp:test={file},{options}").summary()))

    return of


def test_the_schema_is_that_of_all_rows(summary):
    schema = merge({"south": summary(SOUTH), "north": summary(NORTH)})
    time, sex, smokes = schema.inputs
    pooled = pd.concat([NORTH.time, SOUTH.time])
    assert time.fill == time.mean == pytest.approx(pooled.mean(), rel=1e-14)
    assert time.std == pytest.approx(pooled.fillna(pooled.mean()).std(ddof=0))
    assert (schema.classes, sex.categories) == (("a", "b", "c"), ("F", "M", "x"))
    assert (smokes.type, smokes.mean, smokes.std) == ("boolean", 0.5, 0.5)


@pytest.mark.slow
def test_rare_values_make_no_difference_to_a_summary(summary):
    def table(word, number):
        return NORTH.assign(
            name=[f"{word} {row}" for row in range(30)],
            sex=[word] * 4 + ["F"] * 26,
            label=[word] * 4 + ["a"] * 26,
            dose=[number] + [0] * 29,
            weight=[number + row for row in range(4)] + [None] * 26,
        )

    assert summary(table("secret", 77)) == summary(table("other", 5))
    assert "sex: category; F (26), secret (4)" in summary_lines(summary(table("secret", 77), "least=4"))


@pytest.mark.slow
def test_one_error_has_all_differences(summary):
    other = NORTH.rename(columns={"time": "weight"}).assign(sex=[1, 2] * 15)
    with pytest.raises(
        UserError, match=r"south lacks 'time'.*'sex' is a category at north, but a number at south.*'weight'"
    ):
        merge({"north": summary(NORTH), "south": summary(other)})
    with pytest.raises(UserError, match="has numbers at south, but words at north"):
        merge({"north": summary(NORTH), "south": summary(NORTH.assign(label=3))})


@pytest.mark.parametrize("wrong", [{"count": 0}, {"sum": float("nan")}, {"squares": -1}, {"sum": 1e59}])
def test_wrong_sums_are_refused(wrong, summary):
    sent = summary(NORTH)
    sent["columns"][0]["sums"] |= wrong
    with pytest.raises(UserError, match=r"summary of north|too large"):
        merge({"north": sent})


@pytest.mark.slow
def test_a_folder_gives_each_client_the_samples_of_its_site(tmp_path):
    NORTH.to_csv(tmp_path / "north.csv")
    SOUTH.to_parquet(tmp_path / "south.parquet")
    sites = {file.stem: open_table(f"{file}/mlp") for file in tmp_path.iterdir()}
    task = load_task(f"{tmp_path}/mlp")
    assert task.clients == ("north", "south")
    assert task.schema == merge({name: site.summary() for name, site in sites.items()})
    for number, name in enumerate(task.clients):
        own = sites[name].task(task.schema)
        assert task.train.select(np.flatnonzero(task.groups == number)).digest == own.train.digest
        assert task.test.select(np.flatnonzero(task.test_groups == number)).digest == own.test.digest
    NORTH.to_csv(tmp_path / "test.csv")
    with pytest.raises(UserError, match="would be a site"):
        load_task(f"{tmp_path}/mlp")
    tested = load_task(f"{tmp_path}/mlp:test={tmp_path / 'test.csv'}")
    assert (len(tested.train), len(tested.test)) == (50, 30)


def test_the_server_cannot_make_a_skipped_column_the_target(tmp_path):
    NORTH.to_csv(file := tmp_path / "site.csv", index=False)
    with pytest.raises(UserError, match=r"target 'smokes' contradicts skip=sex\+smokes"):
        open_table(f"{file}/mlp:skip=sex+smokes", {"targets": "Smokes"}).summary()


@pytest.mark.slow
def test_other_spellings_and_units_at_a_site_are_named(summary, capsys):
    merge({"north": summary(NORTH), "south": summary(SOUTH)})
    assert "south" not in capsys.readouterr().err
    other = NORTH.assign(time=NORTH.time * 60, sex=["woman", "man"] * 15, label=[*"xyz"] * 10)
    merge({"north": summary(NORTH), "south": summary(SOUTH), "west": summary(other)})
    told = capsys.readouterr().err
    assert all(part in told for part in ("'sex' at west:", "'label' at west:", "1e+07 at north, but 6e+08 at west"))
