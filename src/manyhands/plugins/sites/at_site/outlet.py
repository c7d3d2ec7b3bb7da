"""The only way out of a site. It knows what each field of a message reveals, and lets pass only what may leave.

A field that `FIELDS` lacks cannot be sent. In a job with DP-SGD, every field that passes is covered by ε, follows from
the job and the site's noisy size, or is a result that the site has chosen to share.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

from manyhands.plugins.sites import messages
from manyhands.plugins.sites.at_site.consent import Objection
from manyhands.plugins.sites.messages import Done, Finished, Hello, Offer, Packet, Ready, Tested
from manyhands.plugins.sites.options import Shared, SiteOptions
from manyhands.plugins.sites.transport import Connection
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.record_privacy import record_privacy

NEEDS_SCHEMA = (
    "with DP-SGD, it sends no statistics of its table: write a schema from public knowledge, and give it to the "
    "server's task, and to any task with DataFrames, as schema="
)


class Reveals(Enum):
    """What a field depends on."""

    NOTHING = auto()
    """the job, the model, or a schema that was given"""
    SIZE = auto()
    """the number of training samples. With DP-SGD, it has noise, and the site trains as if it had so many"""
    UPDATE = auto()
    """the training, which has noise with DP-SGD"""
    TIME = auto()
    """how long the training took, and so how many records it drew"""
    TRAINING_RESULTS = auto()
    TEST_RESULTS = auto()
    CONFUSION = auto()
    STATISTICS = auto()
    """exact sums, counts and words of a table"""


TENSORS = "tensors"
FIELDS: Mapping[Any, Mapping[str, Reveals]] = {
    Hello: {"version": Reveals.NOTHING},
    Offer: {"summary": Reveals.STATISTICS, "schema": Reveals.NOTHING},
    Ready: {
        "samples": Reveals.SIZE,
        "test_samples": Reveals.TEST_RESULTS,
        **dict.fromkeys(("model", "differences", "start", "schema"), Reveals.NOTHING),
    },
    Done: {
        **dict.fromkeys(("order", "waits", "messages"), Reveals.NOTHING),
        **dict.fromkeys(("position", "progress", "samples"), Reveals.SIZE),
        **dict.fromkeys(("loss_sum", "loss_samples", "figures", "logged"), Reveals.TRAINING_RESULTS),
        "seconds": Reveals.TIME,
        TENSORS: Reveals.UPDATE,
    },
    Tested: {
        "order": Reveals.NOTHING,
        **dict.fromkeys(("test", "validation", "own"), Reveals.TEST_RESULTS),
        TENSORS: Reveals.CONFUSION,
    },
    Finished: {"order": Reveals.NOTHING},
}
_EMPTY: Mapping[str, object] = {
    **dict.fromkeys(("summary", "test", "validation", "own")),
    **dict.fromkeys(("test_samples", "seconds", "loss_sum", "loss_samples"), 0),
    **{name: {} for name in ("figures", "logged")},
}
"""what is sent in place of a withheld field"""


def shared_results(options: SiteOptions, specification: Specification) -> Shared:
    """Return which results a site shares in a job. No noise hides them, so with DP-SGD it must ask for that."""
    if options.metrics != "auto":
        return options.metrics
    return "none" if record_privacy(specification) else "summary"


class Outlet:
    """Sends the messages of a site."""

    def __init__(self, options: SiteOptions) -> None:
        self._options, self._allowed = options, {Reveals.NOTHING}

    def open_for(self, specification: Specification) -> None:
        """Allow what may leave in a job to which the site has agreed."""
        is_private, shared = bool(record_privacy(specification)), shared_results(self._options, specification)
        conditions = {
            Reveals.TIME: not is_private,
            Reveals.STATISTICS: not is_private,
            Reveals.TRAINING_RESULTS: not is_private and shared != "none",
            Reveals.TEST_RESULTS: shared != "none",
            Reveals.CONFUSION: shared == "confusion",
        }
        self._allowed = {Reveals.NOTHING, Reveals.SIZE, Reveals.UPDATE}
        self._allowed |= {kind for kind, holds in conditions.items() if holds}

    def cleared(self, packet: Packet) -> Packet:
        """Return a message whose withheld fields are empty. Raises Objection if the server cannot do without one."""
        fields = FIELDS[packet.kind]
        head = {name: value if fields[name] in self._allowed else _EMPTY[name] for name, value in packet.head.items()}
        if packet.kind is Offer and head != packet.head:
            raise Objection(NEEDS_SCHEMA)
        return Packet(packet.kind, head, packet.tensors if packet.tensors and fields[TENSORS] in self._allowed else ())

    def send(self, connection: Connection, packet: Packet) -> None:
        messages.send(connection, self.cleared(packet))
