"""The pages on federated learning list all that there is, and quote their example as it is."""

import re
import textwrap
from pathlib import Path

import pytest

from manyhands.nodes.faults import FAULTS
from manyhands.strategies.helpers.cohort import COHORTS
from manyhands.tasks.partition import PARTITIONS
from manyhands.updates.aggregation import AGGREGATIONS

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "docs/reference/federated-in-detail.md").read_text()


def section(heading: str) -> str:
    return TEXT.partition(f"\n## {heading}")[2].partition("\n## ")[0]


def first_column(heading: str) -> set[str]:
    """The names in code in the first column of a section's table."""
    rows = [line.split("|")[1] for line in section(heading).splitlines() if line.startswith("| `")]
    return {name.partition(":")[0] for row in rows for name in re.findall(r"`([^`]+)`", row)}


@pytest.mark.parametrize(
    ("heading", "members"),
    [
        ("Partitions", set(PARTITIONS)),
        ("Client selection", set(COHORTS)),
        ("Aggregation", set(AGGREGATIONS)),
        ("Attacks", set(FAULTS)),
    ],
)
def test_tables_are_whole(heading: str, members: set[str]) -> None:
    assert first_column(heading) == members


def test_the_guide_quotes_the_example() -> None:
    fragments = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/federated.md").read_text(), re.DOTALL)
    example = (ROOT / "examples/fedcm.py").read_text()
    assert fragments
    for fragment in fragments:
        assert fragment in example or textwrap.indent(fragment, "    ") in example
