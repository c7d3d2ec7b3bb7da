"""Each class of the package has a name of its own, so that a search or a traceback leads to one place."""

import re
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "src" / "manyhands"
STAND_INS = {"integrations/lightning.py:Strategy", "integrations/transformers.py:Trainer"}
"""Users write them in place of another library's class, so they have its name."""


def test_no_two_classes_have_the_same_name() -> None:
    places = defaultdict(list)
    for file in PACKAGE.rglob("*.py"):
        for name in re.findall(r"^class (\w+)[(:\[]", file.read_text(encoding="utf-8"), re.MULTILINE):
            if (place := f"{file.relative_to(PACKAGE).as_posix()}:{name}") not in STAND_INS:
                places[name].append(place)
    assert "Strategy" in places
    assert [namesakes for namesakes in places.values() if len(namesakes) > 1] == []
