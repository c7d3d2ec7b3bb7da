"""The device of a benchmark's real processes, and whether they had to share it or the processor's cores."""

from collections import defaultdict
from collections.abc import Sequence

from manyhands.report import numbers
from manyhands.report.findings.shared_cores import CoreShare, in_words, lacking
from manyhands.runs.environment import accelerators
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.utils.config.json_files import Json


class HardwareUse:
    """Collects what all timed runs have got."""

    def __init__(self) -> None:
        self._devices: dict[str, None] = {}
        self._lacking: dict[Specification, list[list[CoreShare]]] = defaultdict(list)
        """for each repeat of a run"""
        self._crowd = (0, 0)
        """the most workers that had too few GPUs, and the number of these"""

    def note(self, run: Specification, device: str, accounts: Sequence[Json]) -> None:
        """``device``: the kind that the run has chosen. ``accounts``: the entries of its ledger."""
        cluster = run.cluster.require(Processes)
        self._lacking[run].append([] if cluster.slow else lacking(accounts, cluster.cpus))
        if device == "cpu":
            self._devices[device] = None
            return
        gpus = accelerators()
        self._devices[f"{device} ({', '.join(gpus)})"] = None
        count = 1 if ":" in run.device else max(1, sum(gpus.values()))
        if run.size > count:
            self._crowd = max(self._crowd, (run.size, count))

    @property
    def conditions(self) -> dict[str, str]:
        return {"device": ", ".join(self._devices)} if self._devices else {}

    def sentences(self) -> list[str]:
        """Return what was shared. A few disturbed repeats do not count, because the tables have medians."""
        disturbed = [repeats for repeats in self._lacking.values() if 2 * sum(map(bool, repeats)) >= len(repeats)]
        sentences = in_words(share for repeats in disturbed for shares in repeats for share in shares)
        workers, gpus = self._crowd
        if workers:
            sentences.append(
                f"Up to {workers} workers shared {numbers.count(gpus, 'GPU')}, so the times do not show what more GPUs "
                "would gain. Use --device cpu, or simulate GPUs with --cluster simulated --profile a100."
            )
        if len(self._devices) > 1:
            sentences.append("The runs chose different devices, so their times cannot be compared: give --device.")
        return sentences
