"""If you do what an error or a warning about a table or a site says, it goes away."""

import re
from pathlib import Path

import pytest

from manyhands import Specification, load_task
from manyhands.plugins.sites import checks
from manyhands.plugins.sites.at_site.consent import Consent
from manyhands.plugins.sites.options import SiteOptions
from manyhands.plugins.tabular.summary import merge
from manyhands.plugins.tabular.task import open_table
from manyhands.strategies.fedavg import FedAvg
from manyhands.trainer.options.cluster import Sites
from manyhands.utils.errors import UserError

ROWS = range(60)


def csv(x=None, label=None, names="dose,size (cm),label", delimiter=",", rows=ROWS):
    """``x`` and ``label`` give the cells of the second and the third column for the number of a row."""
    x, label = x or (lambda row: row % 7 / 2), label or (lambda row: "ab"[row % 11 % 2])
    return "\n".join([names, *(delimiter.join(map(str, (row * 37 % 61 / 4, x(row), label(row)))) for row in rows)])


def follow(attempt, advice, remedy, capsys):
    """``attempt`` takes what the user adds. The ``remedy`` is a template for the match of the ``advice``."""
    try:
        attempt("")
        message = capsys.readouterr().err
    except UserError as error:
        message = f"{capsys.readouterr().err}{error}"
    found = re.search(advice, message)
    assert found, message
    attempt(found.expand(remedy))
    assert not re.search(advice, capsys.readouterr().err)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()
    Path("other.csv").write_text(csv())


ADD = r"add (\w+=\S+)"
TALL = csv(lambda row: "tall" if row == 3 else row % 7)
TABLES = {
    "no target": (csv(names='a,b,"ill=1, well=0"'), "", r"targets=COLUMN, from .* (\S+)", r"targets=\1"),
    "a word among numbers": (TALL, "", r"'(\w+)' in .* na=WORD", r"na=\1"),
    "a word, as a category": (TALL, "", r"(categories=\S+)", r"\1"),
    "a word, with another column skipped": (TALL.replace("\n", ",x\n") + ",x", "skip=x", r"(skip=\S+)", r"\1"),
    "a word, with another one named": (TALL, "na=unknown", r"'(\w+)' in .* na=WORD", r"na=\1"),
    "decimal mark": (csv(lambda row: f'"1,{row + 100}"').replace(".", ""), "", r"(decimal=comma)", r"\1"),
    "order of dates": (csv(lambda row: f"01/0{row % 9 + 1}/2024"), "", r"(dates=dmy)", r"\1"),
    "amounts or classes": (csv(label=lambda row: row % 30), "", r"(regression=true)", r"\1"),
    "amounts as classes": (csv(label=lambda row: row % 15), "", ADD, r"\1"),
    "classes as amounts": (csv(label=lambda row: 100 + row % 25), "", ADD, r"\1"),
    "a word among classes": (csv(label=lambda row: row % 3 if row else "x"), "", ADD, r"\1"),
    "a target of identifiers": (csv(label=lambda row: f"x{row}"), "", ADD, r"\1"),
    "one class": (csv(label=lambda row: "a"), "", r"classes=A\+B", "classes=a+b"),
    "a class called NA": (csv(label=lambda row: ["EU", "US", "NA"][row % 3]), "", r"classes=A\+B", "classes=EU+US+NA"),
    "few rows": (csv(rows=range(6)), "", "test=FILE", "test=other.csv"),
    "no names": (csv(names="x,1,2"), "targets=column3", r"(header=false)", r"\1,categories=1+3"),
    "other names above": ("a,b,c\n" + csv(), "targets=label", r"(header=\d+)", r"\1"),
    "a long title": ("a title, of May\n" * 12 + csv(), "", r"(header=\d+)", r"\1"),
    "a sample like a subheader": (csv().replace("\n", "\nlow,low,c\n", 1), "na=low", "header=LINE", "header=1"),
    "chosen texts": (csv(lambda row: f"x{row}"), "inputs=size (cm)", r"(categories=\S+)", r"\1"),
    "a placeholder": (csv(lambda row: row % 4 if row % 9 else 99), "", ADD, r"\1"),
    "an identifier": (csv(lambda row: row), "", ADD, r"\1"),
    "codes": (csv(lambda row: f"0{row % 4}"), "", ADD, r"\1"),
    "amounts called code": (csv(lambda row: row % 4, names="dose,size code,label"), "", ADD, r"\1"),
    "people": (csv(lambda row: f"P{row % 12}", lambda row: "ab"[row % 2]), "", r"(person=\S+)", r"\1"),
}


@pytest.mark.parametrize("case", TABLES)
def test_advice_about_a_table(case, capsys):
    content, options, advice, remedy = TABLES[case]
    Path("a.csv").write_text(content)
    follow(lambda added: load_task(f"a.csv/logistic:{options},{added}"), advice, remedy, capsys)


WIDER = csv().replace("\n", ",3\n").replace("label,3", "label,ward") + ",4"
WORDS = csv(lambda row: ["low", "high"][row % 2])
TOWNS = csv(lambda row: "town" + "s" * (row % 10))
SITES = {
    "a lacking column": (csv(), WIDER, r"lacks '(\w+)'.* skip=COLUMN", r"skip=\1"),
    "words and numbers": (csv(), WORDS, r"'(.+)' is a category.* categories=COLUMN", r"categories=\1"),
    "rare classes": (*[csv(label=lambda row: "ab"[row < 2])] * 2, r"classes=A\+B", "classes=a+b"),
    "numbers as names": (*[csv(names="a,b,0")] * 2, r"(header=true)", r"\1"),
    "many words": (TOWNS, TOWNS, ADD, r"\1"),
}


@pytest.mark.parametrize("case", SITES)
def test_advice_about_a_folder_of_sites(case, capsys):
    *contents, advice, remedy = SITES[case]
    for site, content in zip("ab", contents, strict=True):
        Path(f"sites/{site}.csv").write_text(content)
    follow(
        lambda added: load_task(f"sites/logistic:targets={'0' if 'names' in case else 'label'},{added}"),
        advice,
        remedy,
        capsys,
    )


@pytest.mark.parametrize("case", ["a lacking column", "words and numbers", "rare classes"])
def test_the_server_can_follow_that_advice(case, capsys):
    *contents, advice, remedy = SITES[case]

    def agree(added):
        server = dict([added.split("=")] if added else [])
        for site, content in zip("ab", contents, strict=True):
            Path(f"{site}.csv").write_text(content)
        tables = {site: open_table(f"{site}.csv/logistic", server) for site in "ab"}
        schema = merge({site: table.summary() for site, table in tables.items()})
        return [table.task(schema) for table in tables.values()]

    follow(agree, advice, remedy, capsys)


@pytest.mark.parametrize("server", [{"categories": "dose"}, {"targets": "size (cm)"}])
def test_a_site_can_agree_to_send_many_words(server, capsys):
    Path("a.csv").write_text(TOWNS)
    follow(lambda added: open_table(f"a.csv/logistic:{added}", server).summary(), ADD, r"\1", capsys)


def test_a_test_among_the_sites(capsys):
    for name in ("a", "b", "test"):
        Path(f"sites/{name}.csv").write_text(csv())
    follow(lambda added: load_task(f"sites/logistic:{added}"), ADD, r"\1", capsys)


@pytest.mark.parametrize(
    ("demands", "advice", "remedy"),
    [
        ({"max_epsilon": 3}, r"--strategy\.privacy (\S+)", r"privacy=\1"),
        ({"min_sites": 2}, r"--cluster\.keep-quorum", "keep_quorum=true"),
    ],
)
def test_a_server_can_meet_the_demands_of_a_site(demands, advice, remedy, capsys):
    def join(added):
        name, _, value = added.partition("=")
        strategy = FedAvg(privacy=value) if name == "privacy" else FedAvg()
        run = Specification(strategy=strategy, workers=2, cluster=Sites(keep_quorum=name == "keep_quorum"))
        terms = {"run": "", "specification": checks.job_of(run), "fewest_sites": checks.fewest_sites(run), "table": {}}
        Consent(SiteOptions(**demands)).check(terms, run)

    follow(join, advice, remedy, capsys)
