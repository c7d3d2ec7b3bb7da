"""Every strategy has a section, whole and true: what it says of the code is what the code says."""

import re
import sys
from pathlib import Path

import pytest
from pages import agree

from manyhands.cli import train
from manyhands.strategies import STRATEGIES, parse_strategy
from manyhands.utils.errors import UserError

DOCS = Path(__file__).parents[2] / "docs"
PAGES = DOCS / "reference" / "strategies"
sys.path.insert(0, str(DOCS))

import draw  # noqa: E402
import tables  # noqa: E402


def text(name: str) -> str:
    return (PAGES / f"{name}.md").read_text(encoding="utf-8")


FAMILIES = sorted({page.stem for page in PAGES.glob("*.md")} - {"index", "compression"})
SECTIONS = [
    (family, *found)
    for family in FAMILIES
    for found in re.findall(r"^## `([\w-]+)`$(.*?)(?=^## |\Z)", text(family), re.MULTILINE | re.DOTALL)
]


def test_each_strategy_has_one_section_with_the_facts_from_the_code() -> None:
    assert sorted(name for _, name, _ in SECTIONS) == sorted(STRATEGIES)
    for _, name, section in SECTIONS:
        for block in ("facts", "details"):
            assert f"<!-- {block} -->\n" in section, name


@pytest.mark.fast_cases("decentralised")
@pytest.mark.parametrize("page", tables.PAGES, ids=lambda page: page.stem)
def test_what_follows_from_the_code_is_up_to_date(page: Path) -> None:
    assert tables.updated(page) == page.read_text(encoding="utf-8"), "run python docs/tables.py"


@pytest.mark.fast_cases("decentralised")
@pytest.mark.parametrize("family", FAMILIES)
def test_pictures_come_from_runs_of_the_family(family: str) -> None:
    members = {name for page, name, _ in SECTIONS if page == family}
    for picture in draw.pictures(PAGES / f"{family}.md"):
        runs = [run for command in picture.commands for run in draw.specifications(command)]
        assert any(run.strategy.name in members for run in runs)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["decentralised", "every-step", "federated", "local-steps"])
def test_an_example_ends_as_its_page_says(name: str, tmp_path: Path) -> None:
    """The short ones; ``python docs/draw.py`` runs all examples."""
    (said,) = draw.RESULT.findall(text(name))
    assert agree(said, draw.results(PAGES / f"{name}.md", draw.Runs(tmp_path))), "run python docs/draw.py"


@pytest.mark.parametrize("page", sorted(PAGES.glob("*.md")), ids=lambda page: page.stem)
def test_options_and_links_exist(page: Path) -> None:
    content = page.read_text(encoding="utf-8")
    options = {option for strategy in STRATEGIES.values() for option in strategy.__dataclass_fields__}
    for option in re.findall(r"--strategy\.([\w-]+)", content):
        assert option.replace("-", "_") in options, option
    for target in re.findall(r"\]\(((?!https?://|#|pictures/)[^)#]*)[^)]*\)", content):
        assert (page.parent / target).exists(), target


def test_the_index_links_to_all() -> None:
    for family, name, _ in SECTIONS:
        assert f"[`{name}`]({family}.md#{name})" in text("index")


@pytest.mark.slow
def test_a_picture_is_drawn(tmp_path: Path) -> None:
    page = tmp_path / "gossip.md"
    page.write_text(
        "```bash\nmanyhands train --task mnist-mini/logistic --samples 64 --strategy gossip --workers 4 \\\n"
        "    --epochs 1 --batch-size 8\n```\n\n![Four workers](pictures/gossip-topology.svg)\n"
    )
    (file,) = draw.draw([page], tmp_path)
    assert file == tmp_path / "gossip-topology.svg"
    assert file.read_text(encoding="utf-8").startswith("<svg")


def test_a_compact_picture_keeps_its_labels() -> None:
    svg = '<text class="label" aria-hidden="true" x="1.23456">0.00125</text>'
    assert draw.compact(svg) == '<text x="1.23">0.00125</text>'


def test_other_names_lead_to_strategies_that_exist() -> None:
    table = text("index").partition("## Other names")[2].partition("\n## ")[0]
    assert all(name in table for name in ("decentralized parameter server", "MirroredStrategy", "| DataParallel"))
    for strategy, page in re.findall(r"\[`(.*?)`\]\((.*?)\)", table):
        assert page.endswith((f"#{parse_strategy(strategy).name}", "compression.md"))


def test_the_error_for_another_name_says_ours() -> None:
    with pytest.raises(UserError, match=r"'DDP': here it is called all-reduce$"):
        parse_strategy("DDP")
    for ours in STRATEGIES.other_names.values():
        assert parse_strategy(ours).name in STRATEGIES


def test_writing_results_leaves_the_rest_of_a_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page, rest = tmp_path / "gossip.md", "<!-- end -->\nWords.\n<!-- options -->\n<!-- end -->\n"
    page.write_text(f"<!-- result -->\n{rest}")
    monkeypatch.setattr(draw, "results", lambda *_: "table")
    draw.write_results(page, draw.Runs(tmp_path))
    assert page.read_text() == f"<!-- result -->\ntable\n{rest}"


def test_details_have_the_traffic_and_only_the_options_that_differ_from_fedavg() -> None:
    details = tables.details(STRATEGIES["fednova"]())
    assert details.startswith("- **Not as in the paper:** the server always scales")
    assert "a worker sends `C · (P + 4)` bytes per round, and the server sends `n · C · P` bytes per round" in details
    assert re.findall(r"--strategy\.([\w-]+)", details) == ["mu", "privacy"]
    assert "- It refuses dp for `--strategy.privacy`, because clients also send" in details


def test_details_of_a_variant_have_only_the_defaults_that_differ() -> None:
    details = tables.details(STRATEGIES["noloco"]())
    assert re.findall(r"--strategy\.([\w-]+)", details) == ["outer-momentum", "compression"]
    assert "the same as with `fedavg`" in tables.details(STRATEGIES["fedprox"]())


@pytest.mark.fast_cases("gossip")
@pytest.mark.parametrize("name", sorted(STRATEGIES))
def test_the_help_explains_the_options_that_a_section_lists(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        train.run(["--strategy", name, "--help"])
    printed = "".join(capsys.readouterr().out.split())
    for option in tables._options(STRATEGIES[name]()):
        assert option.flag in printed
        assert "".join(option.help.split()) in printed
