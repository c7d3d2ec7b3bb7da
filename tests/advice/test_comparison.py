"""The rule that recommends a way, and its words, with invented times."""

from dataclasses import replace

import pytest

from documents import texts
from manyhands.advice.comparison import Alternative, Comparison
from manyhands.advice.evidence import ExtraSteps
from manyhands.advice.resources import blank_content
from manyhands.advice.searching.settings import Setting
from manyhands.advice.timing import Range
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report.builders.advice import advice_sheet
from manyhands.report.views import advice_text
from manyhands.strategies import AllReduce, DiLoCo, Single
from manyhands.trainer.options.networks import parse_network

PUBLISHED, UNKNOWN = ExtraSteps(1.0, 1.25, 1.4), ExtraSteps(1.0, 1.25, 1.4, outside="it is invented")


def compared(
    exchange: float, length: float | None = None, extra: ExtraSteps = PUBLISHED, network: str = "1Gbit/s"
) -> Comparison:
    """One GPU takes 4 s for a step, and each of four 1 s. At 1 Gbit/s, an exchange takes so many seconds."""

    def way(kind: str, setting: Setting, computing: float, waiting: float) -> Alternative:
        return Alternative(
            kind=kind,  # type: ignore[arg-type]
            setting=setting,
            label=kind,
            phrase=kind,
            step=Range(computing + waiting, computing / 1.5 + waiting / 1.5, computing * 1.5 + waiting * 2),
            extra_steps=extra if kind == "local" else None,
            usage={"distribute": "run = …", "trainer": "trainer = …"},
        )

    def at(bandwidth: float) -> list[Alternative]:
        seconds = exchange * 125e6 / bandwidth
        return [
            way("alone", Setting(Single(), 1, 4), 4, 0),
            way("exact", Setting(AllReduce(), 4, 1), 1, seconds),
            way("local", Setting(DiLoCo(period=50), 4, 1), 1, seconds / 50),
        ]

    return Comparison(alternatives=at(125e6), network=parse_network(network), at=at, work="per step", length=length)


@pytest.mark.parametrize(
    ("exchange", "length", "extra", "kind", "words"),
    [
        (0.2, None, PUBLISHED, "exact", "3.3 times as fast as alone (3.2 to 3.3). That saves 70 % of the time"),
        (0.1, 36_000, PUBLISHED, "exact", "That saves 29.0 h"),
        (0.1, 1, PUBLISHED, "alone", "exact would save only 2.90 s"),
        (30, None, PUBLISHED, "local", "2.0 times as fast"),
        (90, None, PUBLISHED, "alone", "within the uncertainty"),
        (120, None, UNKNOWN, "alone", "at best 1.18 times as fast as alone, which extra steps may cancel"),
        (350, None, UNKNOWN, "alone", "even local takes 2.0 times as long as alone"),
    ],
)
def test_the_choice_and_its_reason(exchange: float, length: float, extra: ExtraSteps, kind: str, words: str) -> None:
    comparison = compared(exchange, length, extra)
    assert comparison.choice.kind == kind
    assert comparison.sentence.startswith("Do not distribute: " if kind == "alone" else f"Use {kind}: ")
    assert words in " ".join(comparison.sentence.split())


def test_a_way_that_saves_too_little_does_not_rule_out_a_faster_one() -> None:
    """The exact way would save 4.8 s, and the local one 5.97 s, which is no clear lead."""
    assert compared(0.6, 2, UNKNOWN).sentence.startswith("Try local: ")


def test_the_chart_and_the_range_have_the_choice_for_each_bandwidth() -> None:
    content = compared(30).to_json()
    chart, span = content["by_bandwidth"], content["recommendation"]["bandwidths"]
    for bandwidth, choice in zip(chart["bandwidths"], chart["choices"], strict=True):
        asked = compared(30 * 1e9 / bandwidth).choice.kind
        assert chart["settings"][choice]["label"] == asked
        assert (span["low"] <= bandwidth <= span["high"]) == (asked == "local")
    assert content["ways"][2]["break_even"] == 4 / 1.6


@pytest.mark.parametrize("notes", [0, 4, 30])
def test_the_text_is_short_and_the_page_has_all(notes: int) -> None:
    comparison = compared(30, 1e5, network="1Gbit/s,80ms")
    content = blank_content("mine", "model", comparison.network, DeviceProfile.load("nominal")) | comparison.to_json()
    content["notes"] = ["A note."] * notes
    text = advice_text(content)
    assert len(text.splitlines()) < 20
    assert max(map(len, text.splitlines())) <= 80
    assert all(
        words in " ".join(text.split()) for words in ("unless it needs 2.5 times the steps", "TCP", "trainer = …")
    )
    assert text.count("A note.") == notes or "report.html has" in text
    assert texts(advice_sheet(content, trusted=True), "note") == content["notes"]


def test_rewording_changes_neither_the_columns_nor_the_legend() -> None:
    content = replace(compared(0.2, 36_000, PUBLISHED), work="to the end").to_json()
    assert content["ends_at_target"] is False
    assert [line["legend"] for line in content["by_bandwidth"]["settings"]] == ["alone", "exact ×4", "local ×4"]
