"""A person with several rows is on one side of the split, and counts once at a site, in any language."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from manyhands import Specification, lab, load_task
from manyhands.plugins.tabular.task import open_table, table_task
from manyhands.utils.errors import UserError


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(key, people=30, visits=8):
    """The weight tells who a row belongs to. ``key`` is the column that numbers the people, if any."""
    person, random = np.tile(np.arange(people), visits), np.random.default_rng(0)
    columns = {
        "Gewicht": 50 + random.permutation(people)[person] / 4,
        "Nachname": [f"Secret{'x' * number}" for number in person],
        "Leiden": np.where(person == 3, "Secret", np.array(["heart", "lung"])[person % 2]),
        "Dosis": np.where(person == 4, 777, 0),
        "Puls": random.integers(50, 60, len(person)) + 0.5,
        "label": random.choice(["ill", "well"], len(person)),
    }
    pd.DataFrame(columns | ({key: 1000 + person} if key else {})).to_csv("a.csv", index=False)


def people_in_both(options=""):
    task = load_task(f"a.csv/logistic:{options}")
    return len(set(task.train.inputs[:, 0].tolist()) & set(task.test.inputs[:, 0].tolist()))


@pytest.mark.parametrize(
    ("key", "people", "options"),
    [("patient_id", 6, ""), ("患者番号", 30, ""), ("", 30, "person=Nachname"), ("", 30, "")],
)
def test_the_test_has_other_people(key, people, options):
    write(key, people)
    assert people_in_both(options) == 0
    assert people_in_both("person=none") > 0


@pytest.mark.parametrize(
    ("key", "options", "words"),
    [
        ("patient_id", "groups=patient_id", "add person=patient_id"),
        ("patient_id", "test=a.csv", "30 of the people in 'patient_id' are also in the training data"),
    ],
)
def test_people_on_both_sides_get_a_warning(key, options, words, capsys):
    write(key)
    assert people_in_both(options) > 0
    assert words in capsys.readouterr().err


@pytest.mark.parametrize("name", ["a.csv/logistic", "a.csv/logistic:test=b.csv", "./logistic"])
def test_the_validation_has_other_people(name):
    write("patient_id")
    table = pd.read_csv("a.csv")
    table[:200].assign(Gewicht=table.Gewicht + 100).to_csv("b.csv", index=False)
    task = load_task(name).first(190).with_validation(0.2)
    trained, validated = (set(part.inputs[:, 0].tolist()) for part in (task.train, task.validation))
    assert not trained & validated
    assert len(validated) == round(0.2 * len(trained | validated))


def test_suspected_people_stay_together_in_the_validation_but_not_in_a_stored_run():
    write("")
    task = load_task("a.csv/logistic")
    validated = task.with_validation(0.2)
    assert set(validated.train.inputs[:, 0].tolist()).isdisjoint(validated.validation.inputs[:, 0].tolist())
    stored = table_task("a.csv/logistic", replace(task.schema, format=2))
    assert set(stored.train.inputs[:, 0].tolist()) >= set(stored.test.inputs[:, 0].tolist())


def test_people_can_be_named_only_in_their_first_row():
    write("patient_id")
    table = pd.read_csv("a.csv").sort_values("patient_id")
    table.assign(patient_id=table.patient_id.mask(table.patient_id.duplicated())).to_csv("a.csv", index=False)
    assert people_in_both() == 0


def test_a_measurement_with_derived_columns_names_no_people(capsys):
    age = np.random.default_rng(0).integers(20, 80, 400)
    pd.DataFrame({"age": age, "square": age**2, "log": np.log(age), "label": np.arange(400) % 2}).to_csv("a.csv")
    assert load_task("a.csv/logistic").schema.width == 3
    assert "person" not in capsys.readouterr().err


@pytest.mark.parametrize("key", ["patient_id", "Patientennummer", ""])
@pytest.mark.parametrize("people", [12, 30])
def test_what_only_one_person_has_stays_at_the_site(key, people):
    write(key, people)
    for server in ({}, {"categories": "Nachname+Dosis"}, {"inputs": "Leiden+Dosis"}):
        sent = json.dumps(summary := open_table("a.csv/logistic", server).summary())
        assert "Secret" not in sent
        assert "heart" in sent
        (dose,) = [column for column in summary["columns"] if column["name"] == "Dosis"]
        assert (dose.get("sums", {}).get("sum", 0), "777" in dose.get("values", ())) == (0, False)


def test_the_names_of_a_few_people_with_many_rows_stay_at_the_site():
    write("Nummer", people=6, visits=50)
    assert "Secretx" not in json.dumps(open_table("a.csv/logistic").summary())


def test_many_words_leave_only_if_the_site_names_their_column():
    rows = np.arange(600)
    pd.DataFrame({"Ort": [f"town {row % 30}" for row in rows], "x": rows % 7, "label": rows // 300}).to_csv("a.csv")
    assert "town" not in json.dumps(open_table("a.csv/logistic", {"categories": "Ort"}).summary())
    assert "town 29" in json.dumps(open_table("a.csv/logistic:categories=Ort").summary())
    with pytest.raises(UserError, match="add targets=Ort to the task of this site"):
        open_table("a.csv/logistic", {"targets": "Ort"}).summary()


@pytest.mark.slow
def test_dp_sgd_says_what_it_protects():
    write("patient_id")
    run = Specification(task="a.csv/logistic", strategy="fedavg:privacy=dp-sgd:3", workers=2)
    assert "a person with 8 rows has only ε = 24" in " ".join(lab.prepare(run).task.notes)


def visits(person, **columns):
    """A table with a row for each number of a person."""
    random = np.random.default_rng(0)
    measured = {"Puls": random.normal(70, 9, len(person)), "label": random.choice(["ill", "well"], len(person))}
    pd.DataFrame(columns | measured).to_csv("a.csv", index=False)


def secrets(numbers):
    return [f"Secret{'x' * number}" for number in numbers]


LISTED, MIXED = np.repeat(np.arange(12), 30), np.tile(np.arange(8), 12)
MANY = np.repeat(np.arange(40), np.arange(40) + 5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "columns",
    [
        pytest.param({"Nachname": secrets(LISTED)}, id="listed by person"),
        pytest.param({"patient": secrets(MIXED)}, id="a usual name"),
        pytest.param({"Nachname": secrets(MIXED), "Alter": 40 + np.minimum(MIXED, 5)}, id="some have the same age"),
        pytest.param({"Nachname": secrets(np.minimum(MIXED, 6)), "Nr": MIXED}, id="two have the same name"),
        pytest.param({"Nachname": secrets(np.maximum(MANY % 6, MANY - 28)), "Fall": MANY}, id="frequent surnames"),
    ],
)
def test_a_few_names_stay_at_the_site_as_inputs_and_as_the_target(columns):
    name = next(iter(columns))
    visits(columns[name], **columns)
    assert "Secret" not in json.dumps(open_table("a.csv/logistic").summary())
    with pytest.raises(UserError, match=f"add targets={name}"):
        open_table("a.csv/logistic", {"targets": name}).summary()


@pytest.mark.slow
def test_a_key_needs_no_other_column_to_protect_its_people():
    visits(MANY, Fall=[f"F-{number:03}" for number in MANY], Leiden=np.where(MANY == 30, "Secret", "heart"))
    assert "Secret" not in json.dumps(open_table("a.csv/logistic").summary())


def test_a_table_can_be_sorted_by_the_classes_of_the_server():
    visits(LISTED, kind=np.array([*"abcd"])[LISTED // 3])
    assert [*open_table("a.csv/logistic", {"targets": "kind"}).summary()["target"]["values"]] == [*"abcd"]


@pytest.mark.parametrize("option", ["categories", "targets"])
def test_a_site_can_name_categories_that_look_like_people(option):
    visits(LISTED, town=secrets(LISTED), size=LISTED * 7 % 12, height=LISTED * 5 % 12)
    held_out = option == "categories"  # the rows of one town are the test, because the towns may be people
    assert json.dumps(open_table(f"a.csv/logistic:{option}=town").summary()).count("Secret") == 12 - held_out


def test_an_amount_that_tells_people_apart_stays_an_input():
    random = np.random.default_rng(0)
    visits(MANY, **{name: random.integers(1000, 9000, 40)[MANY] for name in ("income", "rent", "debt")})
    assert load_task("a.csv/logistic").schema.width == 4
    assert people_in_both() == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["age", "Alter"])
def test_an_age_with_its_band_names_no_people(name, capsys):
    age = np.random.default_rng(0).integers(40, 70, 300)
    visits(age, **{name: age, "band": np.array([*"abcdefgh"])[(age - 40) // 4]})
    load_task("a.csv/logistic")
    assert "person" not in capsys.readouterr().err
