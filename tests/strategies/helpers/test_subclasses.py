"""An option of your own that hides an inherited member is named."""

from dataclasses import make_dataclass
from typing import Any

import pytest

from manyhands import Strategy, UserError
from manyhands.strategies import FedAvg, Gossip


def with_option(base: type[Strategy], name: str, default: object, **members: Any) -> Any:
    namespace = {"__module__": __name__, **members}
    options = [(name, type(default), default)]
    return make_dataclass("Mine", options, bases=(base,), namespace=namespace, frozen=True, kw_only=True)()


@pytest.mark.parametrize(
    ("base", "name"),
    [(Gossip, "check"), (Gossip, "personal"), (Gossip, "needs"), (FedAvg, "batches"), (FedAvg, "cohort_size")],
)
def test_an_option_in_the_place_of_what_the_run_needs_is_refused(base: type[Strategy], name: str) -> None:
    with pytest.raises(UserError, match=f"the option {name} of Mine hides {base.__name__}.{name}"):
        with_option(base, name, 3)


@pytest.mark.parametrize(("name", "default"), [("server", 3), ("finish", 0.5), ("divisible", True)])
def test_other_options_that_hide_a_member_get_a_warning(name: str, default: object) -> None:
    with pytest.warns(UserWarning, match=f"the option {name} of Mine hides"):
        with_option(Gossip, name, default)


def test_a_hook_that_only_an_overridden_method_calls_may_be_hidden() -> None:
    async def client(self: Any, node: Any, received: Any) -> Any:
        return ()

    with pytest.warns(UserWarning, match="the option batches"):
        with_option(FedAvg, "batches", 3, client=client)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", ["rounds", "delay", "cycle", "method", "servers"])
def test_common_words_are_free(name: str) -> None:
    assert getattr(with_option(Gossip, name, 3), name) == 3
