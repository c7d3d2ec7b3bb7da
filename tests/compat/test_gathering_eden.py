"""A run with eden from before the slices goes on as it began."""

import pytest

from manyhands import Specification
from manyhands._compat.legacy import Legacy
from manyhands._compat.revisions import SLICES


def with_eden(compression):
    return Specification(strategy=f"all-reduce:compression={compression}", workers=4)


def stored_with(compression, revisions=()):
    content = with_eden(compression).to_json()
    content["strategy"]["compression"] = compression
    return Legacy({"specification": content, "source": {"revisions": list(revisions)}})


@pytest.mark.parametrize("compression", ["eden", "eden:4"])
def test_it_gathers_and_has_the_options_of_its_command(compression):
    legacy, asked = stored_with(compression), with_eden(compression)
    restored = legacy.restore_defaults(asked)
    assert restored.strategy.compression.bits_back(workers=4) == 0
    for today in (asked.to_json(), restored.to_json()):
        assert legacy.options(today) == today


@pytest.mark.parametrize("compression", ["eden:4", "eden:2,reduce=slices"])
def test_other_bits_and_slices_are_other_options(compression):
    today = stored_with("eden").restore_defaults(with_eden(compression)).to_json()
    assert stored_with("eden").options(today) != today


def test_a_run_that_began_with_slices_keeps_them():
    assert stored_with("eden:2", [SLICES]).restore_defaults(with_eden("eden")) == with_eden("eden")
