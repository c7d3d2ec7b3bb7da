"""Tables as people type them: numbers with units, titles between blocks, and nothing but text."""

import pytest

from manyhands import UserError, load_task


def write(file, cells):
    file.write_text("size;label\n" + "".join(f"{cell};{row % 2}\n" for row, cell in enumerate(cells)), encoding="utf-8")
    return file


def sizes(form):
    return [form.format(size) for size in range(100, 130)]


@pytest.mark.parametrize(
    ("form", "unit", "first"),
    [
        ("{} CC", "CC", 100),
        ("{}GB", "GB", 100),
        ("{},5 km/l", "km/l", 100.5),
        ("-{}.25\u00a0°C", "°C", -100.25),
        ("1,{}.5 sq. ft", "sq. ft", 1100.5),
        ("{} m²", "m²", 100),
        ("{}e2", "", 10_000),
    ],
)
def test_numbers_with_one_unit_are_numbers(form, unit, first, tmp_path):
    file = write(tmp_path / "a.csv", [*sizes(form), "NA", f" {unit}"])
    task = load_task(f"{file}/logistic:test={file}")
    assert (task.schema.inputs[0].unit, task.train.inputs[0].item()) == (unit, first)


def test_a_few_sizes_are_categories_unless_an_option_says_otherwise(tmp_path):
    file = write(tmp_path / "a.csv", ["36 months", "60 months"] * 10)
    assert load_task(f"{file}/logistic").schema.width == 2
    assert load_task(f"{file}/logistic:numbers=size").train.inputs.unique().tolist() == [36, 60]


def test_units_are_never_mixed(tmp_path):
    kilos, pounds = write(tmp_path / "a.csv", sizes("{} kg")), write(tmp_path / "b.csv", sizes("{} lb"))
    with pytest.raises(UserError, match="is in lb, but the schema has numbers in kg"):
        load_task(f"{kilos}/logistic:test={pounds}")
    with pytest.raises(UserError, match="is in kg at a, but in lb at b"):
        load_task(f"{tmp_path}/logistic")
    with pytest.raises(UserError, match="'5 kg' in 'size' is not a number in g"):
        load_task(f"{write(kilos, [*sizes('{} g'), '5 kg'])}/logistic")


@pytest.mark.parametrize("repeats", [1, 5])
def test_a_word_among_numbers_with_a_unit_is_reported(repeats, tmp_path):
    file = write(tmp_path / "a.csv", [*sizes("{} CC") * repeats, "unknown"])
    with pytest.raises(UserError, match="'unknown' in 'size' is not a number in CC"):
        load_task(f"{file}/logistic")
    assert load_task(f"{file}/logistic:na=unknown").schema.inputs[0].unit == "CC"


@pytest.mark.parametrize("title", ["Second year", "Second year;"])
def test_a_title_above_a_repeated_header_is_skipped(title, tmp_path, capsys):
    block = (file := write(tmp_path / "a.csv", sizes("{}.5"))).read_text()
    file.write_text(f"{block}{title}\n{block}")
    task = load_task(f"{file}/logistic")
    assert len(task.train) + len(task.test) == 60
    assert "line 32 is a title" in capsys.readouterr().err
    file.write_text(f"{block}Source: a survey\n")
    with pytest.raises(UserError, match="if it is a title or a note, remove the line"):
        load_task(f"{file}/logistic")


def test_the_task_that_is_advised_for_text_is_complete(tmp_path):
    file = write(tmp_path / "a.csv", sizes("Parcel {} came late"))
    with pytest.raises(UserError, match=r"a\.csv/hf:MODEL:inputs=size,targets=label$"):
        load_task(f"{file}/logistic")
