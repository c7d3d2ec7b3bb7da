"""The libraries share their checks with `distribute`, and can train again after an exception."""

import pytest
from torch.testing import assert_close

from manyhands import RunView

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]


def scenario(name, *arguments):
    from integrations import entrances  # only the ranks import the libraries

    return getattr(entrances, name)(*arguments)


@pytest.mark.parametrize("library", ["trainer", "lightning", "accelerate"])
def test_a_search_goes_on_after_an_exception_as_with_ddp(library, at_two_hosts, tmp_path):
    for result in at_two_hosts(scenario, "after_exceptions", library):
        assert_close(*result, atol=1e-6, rtol=0)
    assert RunView.read(tmp_path / "a" / "out" / "manyhands-run").status == "finished"


@pytest.mark.parametrize("name", ["sync_each_batch", "schedule_free", "fabric"])
def test_what_works_with_ddp_works_here(name, at_two_hosts):
    for result in at_two_hosts(scenario, name):
        assert_close(*result, atol=1e-6, rtol=0)


@pytest.mark.parametrize("library", ["trainer", "lightning", "accelerate"])
def test_the_default_type_changes_no_bit(library, at_two_hosts):
    for result in at_two_hosts(scenario, "default_type", library):
        assert_close(*result, atol=0, rtol=0)


def test_errors_name_the_options_of_the_library(at_two_hosts, tmp_path):
    said = at_two_hosts(scenario, "mistakes")[0]
    for words, message in said.items():
        assert words in message
        assert "distribute" not in message
    assert not list(tmp_path.rglob(".lr_find*"))


def test_a_moving_average_of_each_worker_is_neither_validated_nor_saved(at_two_hosts):
    for refused, allowed in at_two_hosts(scenario, "moving_averages"):
        assert ["such as a moving average, which diloco" in message for message in refused] == [True] * 3
        assert not any("moving average" in message for message in allowed)


def test_a_moving_average_at_the_end_is_averaged(at_two_hosts):
    for result in at_two_hosts(scenario, "average_at_the_end"):
        assert_close(*result, atol=1e-6, rtol=0)


def test_a_save_needs_few_meetings(at_two_hosts):
    """Each costs several round trips on a slow link."""
    assert at_two_hosts(scenario, "meetings_in_saves") == [[8, 3, 8, 3]] * 2
