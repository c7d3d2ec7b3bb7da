"""The processor that starts the kernels and collective operations of a GPU."""

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.tasks.cost import ForwardWork


class Launches:
    """The clock of the processor that starts a GPU's kernels.

    Within a pass, it runs ahead of its GPU. So it delays a split model only if the kernels are short.

    work: of the forward pass of the whole model.
    slower: how many times as long this processor needs.
    """

    def __init__(self, profile: DeviceProfile, work: ForwardWork, slower: float) -> None:
        assert profile.gpu
        self._passes_ns = slower * (1 + profile.backward_to_forward) * profile.launch_seconds(work) * 1e9
        self._call_ns = round(slower * profile.gpu.efficiency.call_seconds * 1e9)
        self._pass, self._done = "", 0

    def note_layer(self, name: str, share: float, now: int) -> None:
        """The GPU begins a layer in the pass of this name; it has a share of the kernels of both passes."""
        if name != self._pass:
            self._pass, self._done = name, now
        self._done += round(share * self._passes_ns)

    def collective(self) -> int:
        """Start a collective operation between two layers; returns when the processor is done with that (ns)."""
        self._done += self._call_ns
        return self._done
