"""What the recorded events say about asynchronous methods."""

from pathlib import Path

import pytest
from events import recorded
from test_references import Case, clouds, specify

from manyhands import Simulated, train

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("topology", ["ring", "complete", "star", "directed-ring"])
def test_exchanges_of_ad_psgd_are_atomic(topology: str, tmp_path: Path) -> None:
    """A worker that waits for an answer neither asks nor answers others."""
    cluster = Simulated(threads=1, slow=("0:3",), jitter=0.5, bandwidth="3Mbit/s")
    specification = specify(Case(f"ad-psgd:topology={topology}", {"workers": 5, "cluster": cluster}))
    with recorded() as events:
        train(specification, task=clouds(), out=tmp_path / "run")
    waiting: dict[int, int] = {}  # by worker: the one that it has asked
    for event, node, peer in events:
        if event == "send" and waiting.get(peer) != node:
            assert node not in waiting
            waiting[node] = peer
        elif event == "send":
            assert node not in waiting
        elif event == "receive" and waiting.get(node) == peer:
            del waiting[node]
    assert not waiting
    assert any(event == "send" for event, *_ in events)
