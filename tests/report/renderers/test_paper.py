"""Figures as files: which are chosen, how large they are, and what can be read on them."""

import re
from pathlib import Path
from types import ModuleType

import pytest
from PIL import Image

import manyhands
from manyhands.report.charts.coursework import COURSEWORK
from manyhands.report.contents import Contents
from manyhands.report.document import Figure
from manyhands.report.paper import NAMES, choose, name_of, write_charts, write_figure
from manyhands.report.renderers import pictures
from manyhands.report.renderers.pictures import draw, read_width
from manyhands.utils.errors import UserError


@pytest.fixture(scope="module")
def files(study: Path) -> list[list[Figure]]:
    return Contents.read([study]).files


def keys(files: list[list[Figure]], *names: str) -> list[str]:
    return [figure.key for figure in choose(files, names)]


@pytest.mark.slow
def test_each_figure_has_a_name_and_a_key(files: list[list[Figure]]) -> None:
    assert keys(files, "coursework") == list(COURSEWORK)
    assert keys(files, "loss_by_epoch") == ["loss_by_epoch"]  # and not that of the training loss
    assert keys(files, "accuracy_by_time") == ["accuracy_by_real_time", "accuracy_by_simulated_time"]
    assert keys(files, "confusion-matrix") == ["confusion_matrix"]
    assert keys(files, "gossip_seed_1_confusion_matrix") == ["gossip_seed_1_confusion_matrix"]


def test_a_name_stands_for_the_first_seed_if_a_figure_shows_one_run(files: list[list[Figure]]) -> None:
    (key,) = keys(files, "staleness")
    assert key.endswith("_seed_0_staleness")


@pytest.mark.slow
def test_all_is_everything_once(study: Path, files: list[list[Figure]]) -> None:
    everything = keys(files, "all")
    assert len(everything) == len(set(everything))
    contents = Contents.read([study])
    groups = [contents.times_figures, *contents.sections.values(), *contents.of_runs]
    groups += [part.figures for part in (*contents.sweeps, *contents.joinings)]
    assert set(everything) == {*COURSEWORK, *(figure.key for group in groups for figure in group)}


def test_every_figure_of_the_report_has_a_name(fake: ModuleType, files: list[list[Figure]], tmp_path: Path) -> None:
    fake.with_sample_images(fake.write_run(tmp_path / "run", "fedavg", partition="noise:0.1"))
    figures = [*choose(files, ["all"]), *choose(Contents.read([tmp_path]).files, ["all"])]
    unnamed = {name_of(figure.key) for figure in figures} - set(NAMES)
    assert not unnamed, "add them to NAMES"


@pytest.mark.slow
@pytest.mark.parametrize(("width", "points"), [("3.3in", 237.6), ("7in", 504), ("8cm", 226.77), ("240pt", 240)])
def test_a_figure_is_as_wide_as_it_will_be_printed(files: list[list[Figure]], width: str, points: float) -> None:
    for figure in choose(files, ["accuracy_by_epoch", "speedup", "time_shares"]):
        svg = draw(figure, read_width(width))
        assert float(re.findall(r'width="([\d.]+)pt"', svg)[0]) == pytest.approx(points, rel=0.01)


@pytest.mark.slow
def test_charts_of_one_figure_stand_below_each_other_or_in_pairs(files: list[list[Figure]]) -> None:
    (figure,) = choose(files, ["training_curves"])

    def places(width: str) -> list[list[float]]:
        nested = re.findall(r'<svg [^>]*x="([\d.]+)" y="([\d.]+)" width="([\d.]+)"', draw(figure, read_width(width)))
        return [list(map(float, place)) for place in nested]

    narrow, wide = places("3.3in"), places("7in")
    assert len(narrow) == len(wide) == 3
    assert [x for x, *_ in narrow] == [0, 0, 0]
    assert len({y for _, y, _ in narrow}) == 3
    assert [x > 0 for x, *_ in wide] == [False, False, True]  # the first has a row to itself
    assert wide[1][1] == wide[2][1]
    assert wide[0][2] == pytest.approx(693, rel=0.01)


@pytest.mark.parametrize("width", ["", "3", "in", "0in", "99in", "-3in", "3.3 inches", "nan"])
def test_what_is_no_width_is_an_error(width: str) -> None:
    with pytest.raises(UserError, match=re.escape(f"a figure cannot be '{width}' wide")):
        read_width(width)


@pytest.mark.slow
def test_texts_have_eight_points_and_both_axes_a_title(files: list[list[Figure]]) -> None:
    (figure,) = choose(files, ["accuracy_by_epoch"])
    svg = draw(figure, read_width("3.3in"))
    pixels, points = (
        float(re.findall(pattern, svg)[0]) for pattern in (r'viewBox="0 0 ([\d.]+)', r'width="([\d.]+)pt"')
    )
    assert set(re.findall(r'font-size="([\d.]+)px"', svg)) == {"11"}
    assert 11 * points / pixels == pytest.approx(8, rel=0.01)
    assert {">Test accuracy<", ">epoch<"} <= set(re.findall(r">[\w ]+<", svg))


@pytest.mark.slow
def test_a_figure_asks_for_the_font_of_its_layout(files: list[list[Figure]]) -> None:
    (figure,) = choose(files, ["accuracy_by_epoch"])
    (fonts,) = set(re.findall(r'font-family="([^"]+)"', draw(figure, read_width("7in"))))
    assert fonts.startswith("'Liberation Sans', Arial")


def test_lines_differ_without_colour(files: list[list[Figure]]) -> None:
    spec = pictures._for_paper(choose(files, ["accuracy_by_epoch"])[0], 326, low=True)
    drawn = {row["series"]: row["dash"] for row in spec["datasets"]["lines"] if row["width"] > 1}  # not the target
    assert len(set(map(str, drawn.values()))) == len(drawn) > 5
    assert {row["series"]: row["dash"] for row in spec["datasets"]["names"]} == drawn


@pytest.mark.slow
def test_all_names_have_room_in_a_narrow_figure(fake: ModuleType, tmp_path: Path) -> None:
    names = [f"a-strategy-with-a-name · {option}" for option in ("ring", "exponential", "complete")]
    for place, name in enumerate(names):
        fake.write_run(tmp_path / str(place), name)
    (figure,) = choose(Contents.read([tmp_path]).files, ["time_shares"])
    svg = draw(figure, read_width("3.3in"))
    for name in names:
        assert all(f">{part}<" in svg for part in name.split(" · "))
    assert ">exposed communication<" in svg


@pytest.mark.slow
@pytest.mark.usefixtures("print_quality")
def test_each_format_is_a_file(files: list[list[Figure]], tmp_path: Path) -> None:
    written = write_charts(choose(files, ["speedup"]), tmp_path / "new", ["pdf", "svg", "png"])
    assert [file.name for file in written] == ["speedup.pdf", "speedup.svg", "speedup.png"]
    starts = [file.read_bytes()[:4] for file in written]
    assert starts == [b"%PDF", b"<svg", b"\x89PNG"]
    with Image.open(written[-1]) as image:
        assert image.width == pytest.approx(3.3 * 300, abs=2)
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="cannot write"):
        write_charts(choose(files, ["speedup"]), tmp_path / "file")


@pytest.mark.slow
def test_one_figure_from_python(study: Path, tmp_path: Path) -> None:
    assert manyhands.write_figure is write_figure
    file = write_figure(study, "accuracy_by_epoch", tmp_path / "figure.pdf", width="7in")
    assert file == tmp_path / "figure.pdf"
    assert file.read_bytes().startswith(b"%PDF")
    with pytest.raises(UserError, match="2 figures 'accuracy_by_time': choose one of accuracy_by_real_time, "):
        write_figure(study, "accuracy_by_time", tmp_path / "figure.pdf")
    with pytest.raises(UserError, match=r"its name must end in \.pdf, \.svg, \.png"):
        write_figure(study, "accuracy_by_epoch", tmp_path / "figure.eps")


def test_all_reduce_has_no_consensus_distance_even_if_its_run_has_stored_one(fake, tmp_path):
    file = fake.write_run(tmp_path / "run", epochs=2) / "history.jsonl"
    file.write_text(file.read_text().replace('"consensus": 0.0', '"consensus": 0.5'))
    with pytest.raises(UserError, match="all nodes have the same parameters"):
        write_figure(tmp_path, "consensus_by_epoch", tmp_path / "a.svg")
