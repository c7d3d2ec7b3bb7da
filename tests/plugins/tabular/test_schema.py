"""What the columns of a table are taken for, and the schema that says so."""

import json
from dataclasses import replace
from datetime import date

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

from manyhands import Task, load_task
from manyhands.plugins.tabular.placeholders import placeholders
from manyhands.tasks.samples.schema import Schema
from manyhands.utils.errors import UserError

ROWS = np.arange(40)
VISITS = pd.DataFrame(
    {
        "age": np.where(ROWS % 9, 30 + ROWS * 7 % 40 / 8, np.nan),
        "ward": np.resize(["east", "west", "süd"], 40),
        "smoker": ROWS % 5 == 0,
        "seen": pd.to_datetime("2024-01-05") + pd.to_timedelta(ROWS * 5, "D"),
        "label": np.resize(["ill", "well"], 40),
    }
)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def task_of(table, options=""):
    """With all rows for training, in their order."""
    table.to_csv("a.csv", index=False)
    return load_task(f"a.csv/logistic:test=a.csv,{options}")


def with_column(name, cells):
    return VISITS[["age", "label"]].fillna(1).assign(**{name: np.resize(cells, 40)})


@pytest.mark.slow
def test_the_model_gets_what_scikit_learn_would_give_it():
    from sklearn.impute import SimpleImputer
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    numbers = np.c_[VISITS.age, VISITS.smoker, ROWS * 5]
    scaled = StandardScaler().fit_transform(SimpleImputer().fit_transform(numbers))
    expected = np.c_[scaled[:, 0], OneHotEncoder().fit_transform(VISITS[["ward"]]).toarray(), scaled[:, 1:]]
    task, own = task_of(VISITS), Task(model=nn.Linear(6, 2), train=VISITS, test=VISITS)
    np.testing.assert_allclose(task.model().inputs(task.train.inputs), expected, atol=1e-5)
    np.testing.assert_allclose(own.train.inputs, expected, atol=1e-5)
    assert own.schema == task.schema


WRITERS = {
    **dict.fromkeys(("b.csv.gz", "b.csv.bz2", "b.csv.xz", "b.csv.zip", "b.data"), VISITS.to_csv),
    "b.xlsx": lambda file: VISITS.to_excel(file, startrow=2, startcol=1, index=False),
    "b.parquet": VISITS.astype({"ward": "category"}).set_axis(ROWS**2).to_parquet,
    "levels.parquet": VISITS.set_index([ROWS // 4, ROWS % 4]).to_parquet,
    "b.json": lambda file: VISITS.to_json(file, orient="records", date_format="iso"),
    "b.jsonl": lambda file: VISITS.to_json(file, orient="records", date_format="iso", lines=True),
    "german.csv": lambda file: VISITS.to_csv(file, sep=";", decimal=",", date_format="%d.%m.%Y", na_rep="."),
    "american.csv": lambda file: VISITS.to_csv(file, date_format="%m/%d/%Y %I:%M %p", na_rep="<NA>"),
    "headless.csv": lambda file: VISITS.to_csv(file, header=False, index=False, na_rep="?"),
    "r.txt": lambda file: VISITS.set_axis(ROWS + 1).to_csv(file, sep=" ", index_label=False, na_rep="NA", quoting=2),
}


@pytest.mark.fast_cases("b.csv.gz", "b.csv.bz2")
@pytest.mark.parametrize("file", WRITERS)
def test_all_formats_give_the_same_samples(file):
    WRITERS[file](file)
    assert load_task(f"{file}/mlp:test={file}").train.digest == task_of(VISITS).train.digest


@pytest.mark.slow
def test_numbers_that_pandas_has_saved_as_categories_stay_categories():
    with_column("pain", [1, 2, 4]).astype({"pain": "category"}).to_parquet("b.parquet")
    assert load_task("b.parquet/mlp").schema.inputs[-1].categories == ("1", "2", "4")


def test_an_identifier_that_pandas_has_saved_as_a_category_is_skipped():
    with_column("order", [f"A{row}" for row in ROWS]).astype({"order": "category"}).to_parquet("b.parquet")
    assert load_task("b.parquet/mlp").schema.skipped == {"order": "identifier"}


@pytest.mark.slow
@pytest.mark.parametrize("cells", [["1/1000", "1/2000", "1/4000", "1/8000"], ["01-2040", "02-2310", "04-1150"]])
def test_titres_and_part_numbers_are_no_months(cells):
    assert set(task_of(with_column("x", cells)).schema.inputs[-1].categories) == set(cells)


@pytest.mark.slow
def test_merged_cells_and_durations_in_a_workbook():
    table = VISITS.sort_values("ward").set_index(["ward", "label"]).assign(stay=ROWS % 7 * 21600)
    with pd.ExcelWriter("b.xlsx", engine="openpyxl") as writer:
        table.assign(stay=table.stay / 86400).to_excel(writer, startrow=1, startcol=1, merge_cells=True)
        for cell in writer.book.active["G"]:
            cell.number_format = "[h]:mm:ss"
    assert load_task("b.xlsx/mlp:test=b.xlsx").train.digest == task_of(table.reset_index()).train.digest


@pytest.mark.parametrize("file", ["b.xlsx", "b.parquet", "b.csv.gz", "b.csv.zst", "b.zip"])
def test_a_damaged_file_is_named(file, tmp_path):
    (tmp_path / file).write_text("age,label\n1,2\n")
    with pytest.raises(UserError, match=f"{file} is damaged or not"):
        load_task(f"{file}/mlp")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "cells", "kind", "words"),
    [
        ("PatientID", 1000 + ROWS**2, "identifier", "does not learn from 'PatientID'"),
        ("patient_id", ROWS // 8, "identifier", "does not learn"),
        ("x", [f"came on day {day}" for day in ROWS], "text", "does not learn"),
        ("x", ["NA"], "empty", "does not learn"),
        ("x", 1000 + ROWS**2, "number", "looks like an identifier"),
        *[(name, ROWS // 8, "identifier", "does not learn") for name in ("Patient #", "PatNr", "patient_nbr")],
        *[(name, ["Ames", "Bell"], "identifier", "does not learn") for name in ("LastName", "surname", "E-mail")],
        ("subject", ROWS % 25, "identifier", "does not learn"),
        ("patient", [f"P{one}" for one in ROWS % 25], "identifier", "does not learn"),
        ("Sample code number", ROWS % 35 * 37, "number", "looks like an identifier"),
        ("x", ROWS * 7 % 40, "number", "looks like an identifier"),
        ("admitted", [20240131, 20231205], "number", "if it has dates"),
        ("diag_1", 250.1 + ROWS * 7, "number", "if its numbers are codes"),
        ("x", [f"{120 + one}/80" for one in ROWS], "text", "one plain number in each cell"),
        ("x", [-3, 4, -999], "number", "add na=x:-999"),
        ("label", ROWS % 15, "number", "counts as 15 classes"),
        (",,", [",", ",,,"], "empty", "does not learn"),
        *[("label", [*cells, -99], "number", "add na=label:-99") for cells in ([0, 1], ROWS[:30] / 4 - 2)],
        ("zip", [10115, 80331], "category", "count as categories"),
        ("x", [250.01, 401.9, 428], "number", "if its numbers are codes"),
        ("x", ["007", "012"], "number", "if its numbers are codes"),
        ("x", ["1", "2", "3+"], "category", "count as categories"),
        *[("x", ["2024-03-01", gap], "date", f"'{gap}' in 'x'") for gap in ("9999-12-31", "1900-01-01", "1899-12-30")],
        ("x", [f"{size} {unit}" for size in range(60, 66) for unit in ("CC", "L")], "category", "write plain numbers"),
        ("x", [f"120/{low}" for low in range(60, 72)], "category", "write plain numbers"),
        ("label", ["ill", "well", "-"], "number", "'-' in 'label' counts as a class"),
        ("x", ["yes", ""], "category", "missing cells"),
        ("x", ["Male", "male", "female"], "category", "does not count as 'Male'"),
        ("", ROWS / 4, "number", "without a name are called column3"),
    ],
)
def test_doubtful_columns_are_named(name, cells, kind, words, capsys):
    schema = task_of(with_column(name, cells)).schema
    assert schema.skipped.get(name, schema.inputs[-1].type) == kind
    assert words in capsys.readouterr().err


DAY = (date(2024, 2, 1) - date(1970, 1, 1)).days


@pytest.mark.parametrize(
    ("cells", "options", "values"),
    [
        (["Yes", "no", "none", "TRUE"], "", [1, 0, 0, 1]),
        (["$1,200.50", "-$3"], "", [1200.5, -3]),
        (["50%", "12.5 %"], "", [0.5, 0.125]),
        (["2", "4", "-999.0", "unknown"], "na=-999+unknown", [2, 4, 3, 3]),
        (["2", "4", "9", "unknown"], "na=x:9+X:unknown+age:4", [2, 4, 3, 3]),
        (["01/02/2024", "02/02/2024"], "dates=dmy", [DAY, DAY + 1]),
        (["01.02.2024", "02.02.2024"], "", [DAY, DAY + 1]),
        (["02.01.2024", "02.02.2024"], "dates=mdy", [DAY, DAY + 1]),
        (["02.13.2024", "02.14.2024"], "dates=mdy", [DAY + 12, DAY + 13]),
        (["02/2024", "Feb 2024", "March 2024"], "", [DAY, DAY, DAY + 29]),
        (["Thursday, February 1, 2024", "Fri 2 Feb 2024", "2024年2月3日"], "", [DAY, DAY + 1, DAY + 2]),
        (["1 Feb 2024", "February 2, 2024 6:00 pm", "2024-02-01T14:00+02:00"], "", [DAY, DAY + 1.75, DAY + 0.5]),
    ],
)
def test_cells_have_their_values(cells, options, values):
    assert task_of(with_column("x", cells), options).train.inputs[: len(values), 1].tolist() == values


@pytest.mark.parametrize(
    ("usual", "codes"),
    [
        (ROWS / 4 + 1, [-200]),
        (ROWS * 40 + 600, [-200]),
        (ROWS % 4 + 1, [-1]),
        (ROWS % 5 + 1, [9]),
        (ROWS % 11, [97, 98, 99]),
        (ROWS - 10.5, [-273, 8888]),
        (ROWS + 1950, [0]),
        (ROWS / 4, [-999.25]),
        (ROWS % 7, [77, 88, 99]),
        *[
            (usual, [])
            for usual in (ROWS % 3 - 1, ROWS % 3 + 2020, ROWS - 5, 2 ** (ROWS % 8), ROWS // 36 * (ROWS + 500))
        ],
    ],
)
def test_placeholders_are_found_whatever_their_digits(usual, codes):
    assert placeholders(np.array([*usual, np.nan, *codes * 3], float)) == codes


def test_a_missing_cell_of_one_column_can_have_a_colon(capsys):
    task = task_of(with_column("x", ["00:00", "early", "late"]), "na=x:00:00")
    assert task.schema.inputs[-1].categories == ("early", "late")
    assert "changes nothing" not in capsys.readouterr().err


def test_a_code_with_decimals_is_the_one_without_zeros():
    task = task_of(with_column("x", [1, 2]).assign(label=np.resize(["0420", "420", "420.0"], 40)))
    assert (task.classes, task.train.targets[:3].tolist()) == (("0420", "420"), [0, 1, 1])


@pytest.mark.slow
def test_codes_keep_their_zeros(capsys):
    task = task_of(
        with_column("x", ["007", "7", "12"]).assign(label=np.resize(["0420", "420", "0010"], 40)), "categories=x"
    )
    assert (task.classes, task.schema.inputs[-1].categories) == (("0010", "0420", "420"), ("007", "7", "12"))
    assert task.train.targets[:3].tolist() == [1, 2, 0]
    with_column("x", [7]).assign(label=10).to_csv("b.csv", index=False)
    assert set(load_task("a.csv/mlp:categories=x,test=b.csv").test.targets.tolist()) == {0}
    assert "'10' in 'label' counts as '0010'" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("above", "below", "options"),
    [
        ([], ["years,,,,"], ""),
        ([], [",Response,Response,,Response", "continuous,discrete,discrete,time,class"], ""),
        (["1,2,3,4,5"], [], ""),
        (["Patient,,,Visit,"], ["(years),,,(ISO),"], ""),
        (["one;line"] * 12, [], "header=13"),
        (["a,b,c,d,e"], ["1,2,3,4,5"], "header=2-3"),
    ],
)
def test_rows_around_the_names_are_no_samples(above, below, options, tmp_path):
    names, *rows = VISITS.to_csv(index=False, lineterminator="\n").splitlines()
    (tmp_path / "b.csv").write_text("\n".join([*above, names, *below, *rows]), encoding="utf-8")
    assert load_task(f"b.csv/mlp:test=b.csv,{options}").train.digest == task_of(VISITS).train.digest


@pytest.mark.slow
def test_one_message_has_all_columns_that_need_a_decision():
    table = with_column("seen", ["01/02/2024"]).assign(crp=[*ROWS[1:] / 2, "<0.5"], size=["tall", *ROWS[1:]])
    with pytest.raises(UserError, match=r"3 columns .* dates=dmy .* line 41: '<0.5' in 'crp' .* line 2: 'tall'"):
        task_of(table)


@pytest.mark.parametrize("form", ["<{} kg", "({})", "<{}"])
def test_measurements_with_signs_are_not_taken_for_identifiers(form):
    with pytest.raises(UserError, match=r"line 2: .* in 'x' is not a number"):
        task_of(with_column("x", list(map(form.format, ROWS / 4))))


@pytest.mark.slow
def test_rows_without_a_label_are_skipped_unless_that_is_a_class(capsys):
    table = with_column("label", ["EU", "NA", "none", ""])
    assert (task_of(table).classes, len(task_of(table).train)) == (("EU", "none"), 20)
    assert "line 3: 'NA' in 'label' is missing, so the row is skipped (20 in all)" in capsys.readouterr().err
    assert task_of(table, "classes=EU+NA+none").train.targets.tolist() == [0, 1, 2] * 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "rows"),
    [(["", 390, 1170], 40), (["Average", 9.75, 29.25], 40), (["", 380, 1100], 41), (["Max", 3, 4], 41)],
)
def test_a_row_of_sums_is_no_sample(last, rows):
    table = pd.DataFrame([*([f"P{row}", row / 2, row * 1.5] for row in ROWS), last], columns=["id", "x", "label"])
    assert len(task_of(table).train) == rows


def test_quotes_that_swallow_rows_are_named(tmp_path, capsys):
    (tmp_path / "a.tsv").write_text('x\tlabel\tnote\n1\t0\t"a\n2\t1\tb\n3\t0\t6"\n' + "4\t1\tc\n" * 12)
    load_task("a.tsv/mlp")
    assert "line 2: a quote in 'note' makes one cell of 3 lines" in capsys.readouterr().err


@pytest.mark.slow
def test_the_test_is_aligned_by_names_and_meanings(capsys):
    task_of(VISITS[["age", "ward"]].assign(**{"ill, now": ["no", "yes"] * 20}), "targets=ill, now")
    pd.DataFrame({"Ill, now": [0, 1], "WARD": ["West", "north"], "age": [1, 2]}).to_csv("b.csv")
    test = load_task("a.csv/mlp:targets=ill, now,test=b.csv").test
    assert sorted(zip(test.targets.tolist(), test.inputs.tolist(), strict=True)) == [
        (0, [1, 0, 0, 1]),
        (1, [2, 0, 0, 0]),
    ]
    assert "line 3: 'north' in 'WARD' is not one of east, süd, west" in capsys.readouterr().err


@pytest.mark.slow
def test_an_edited_schema_is_followed(tmp_path):
    schema = task_of(VISITS).schema
    content = json.loads(schema.to_text())
    assert Schema.from_json(content) == schema
    content["inputs"] = [content["inputs"][1] | {"categories": ["west"]}, {"name": "age", "type": "number", "fill": -1}]
    content["target"]["classes"].reverse()
    (tmp_path / "s.json").write_text(json.dumps(content))
    for task in (
        task_of(VISITS, "schema=s.json"),
        Task(model=nn.Linear(2, 2), train=VISITS, test=VISITS, schema="s.json"),
    ):
        assert task.train.inputs[:2].tolist() == [[0, -1], [1, 30.875]]
        assert (task.classes, task.train.targets[:2].tolist()) == (("well", "ill"), [1, 0])
    with pytest.raises(UserError, match="contradicts skip=age"):
        task_of(VISITS, "schema=s.json,skip=age")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"std": 0}, "inputs.0..std"),
        ({"type": "category"}, "list of its categories"),
        ({"fil": 1}, "unknown entry 'fil'"),
        ({"name": "y"}, "twice"),
    ],
)
def test_mistakes_in_a_schema_are_named(change, words):
    with pytest.raises(UserError, match=words):
        Schema.from_json(
            {"target": {"name": "y", "type": "number"}, "inputs": [{"name": "x", "type": "number"} | change]}
        )


@pytest.mark.parametrize(
    ("stated", "words"), [("1", "its format is wrong"), (0, "its format is wrong"), (99, "later version")]
)
def test_a_wrong_format_of_a_schema_is_named(stated, words):
    with pytest.raises(UserError, match=words):
        Schema.from_json({"format": stated})


@pytest.mark.slow
@pytest.mark.parametrize("table", [VISITS, with_column("x", ROWS)])
def test_dataframes_are_aligned_by_name(table):
    other = table[table.columns[::-1]]
    task = Task(model=nn.LazyLinear(2), train={"a": table, "b": other}, test=other)
    assert torch.equal(task.train.inputs, task.test.inputs.repeat(2, 1))
    assert torch.equal(replace(task, test=other).test.inputs, task.test.inputs)
    assert replace(task, train={"a": table[["age", "label"]]}, test=other[["age", "label"]]).schema.width == 1
    with pytest.raises(UserError, match="test= lacks the column 'age'"):
        Task(model=nn.LazyLinear(2), train=table, test=table.rename(columns={"age": "weight"}))


@pytest.mark.slow
def test_a_dataframe_of_numbers_stays_as_it_is_if_the_model_takes_it():
    class Filling(nn.Linear):
        def forward(self, x):
            return super().forward(x.nan_to_num())

    def inputs(model, cells):
        data = pd.DataFrame({"x": cells}), [0, 1, 0]
        return str(Task(model=model, train=data, test=data).train.inputs[:, 0].tolist())

    assert inputs(nn.Embedding(9, 2), [1, 2, 5]) == "[1, 2, 5]"
    assert inputs(nn.Linear(1, 2), [1, 2, 5]) == "[1.0, 2.0, 5.0]"
    assert inputs(Filling(1, 2), [1, None, 5]) == "[1.0, nan, 5.0]"
    assert inputs(nn.Linear(1, 2), pd.array([1, None, 5])) == "[1.0, 3.0, 5.0]"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["hf:gone.parquet/mlp", "hf:a/gone.xlsx/cnn", "hf:gone.csv.gz/gpt", "hf:here/cnn"])
def test_files_are_not_looked_up_at_the_hub(name, tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.load_dataset", lambda *_, **__: pytest.fail("it was looked up"))
    (tmp_path / "here").write_text("a,b")
    with pytest.raises(UserError, match=r"there is no file|cannot read here"):
        load_task(name)


@pytest.mark.slow
@pytest.mark.parametrize(("trained", "tested"), [("{}%", "{}"), ("{}", "{}%"), ("{}", "{}")])
def test_another_unit_than_in_the_training_is_named(trained, tested, capsys):
    for file, form in (("a.csv", trained), ("b.csv", tested)):
        with_column("x", list(map(form.format, 40 + ROWS / 2))).to_csv(file, index=False)
    load_task("a.csv/logistic:test=b.csv")
    assert ("check its unit" in capsys.readouterr().err) == (trained != tested)
