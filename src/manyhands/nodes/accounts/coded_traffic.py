"""What the messages of ``eden`` count as, in the ledger and on the simulated clock."""

from collections.abc import Sequence

from manyhands.nodes.collectives import ALL_GATHER, HalfRing, Slices
from manyhands.updates.codes.eden_coder import Part
from manyhands.updates.codes.eden_slices import SlicedPart


def as_collective(parts: Sequence[Part], workers: int) -> tuple[HalfRing | Slices, int]:
    """Return the collective operation that carries these parts, and the bytes for its ``traffic``."""
    size = sum(part.payload_bytes for part in parts)
    if not (sliced := [part.payloads for part in parts if isinstance(part, SlicedPart)]):
        return ALL_GATHER, workers * size
    there, back = (tuple(map(sum, zip(*trip, strict=True))) for trip in zip(*sliced, strict=True))
    return Slices(there, back), size
