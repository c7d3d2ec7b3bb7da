"""The cluster that an advice is for, as the options describe it."""

from dataclasses import dataclass
from math import ceil

from manyhands.advice.devices import count_hosts, read_devices
from manyhands.advice.options import AdviceOptions
from manyhands.advice.searching.question import Device
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.networks import NetworkKind, parse_network
from manyhands.utils import limits
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

USUAL_COUNTS = (1, 2, 4, 8)


@dataclass(frozen=True, kw_only=True)
class Resources:
    """Devices in hosts. Ranks fill one host after another."""

    counts: tuple[int, ...]
    """the numbers of devices that a search tries; other advice is for the greatest"""
    per_host: int
    network: NetworkKind
    device: Device | None = None
    """if the user has named one"""
    profiles: tuple[DeviceProfile, ...] = ()
    """of that device, or of each host's"""
    slow: tuple[str, ...] = ()

    @classmethod
    def of(cls, options: AdviceOptions) -> "Resources":
        """Any two of workers, hosts and devices per host give the third. Raises UserError if they disagree."""
        name, workers, per_host = options.gpu or options.profile, options.workers, options.per_host
        profiles = read_devices(options.gpu) if options.gpu else ()
        if options.profile:
            profiles = (DeviceProfile.load(options.profile),)
        hosts = count_hosts(profiles, options.hosts, has_slow=bool(options.slow))
        if hosts and workers:
            if per_host == 1:
                per_host = ceil(max(workers) / hosts)
            if hosts * per_host != max(workers):
                raise UserError(
                    f"{max(workers):,} workers do not fill {hosts:,} hosts: give only --hosts and --per-host"
                )
        size = hosts * per_host if hosts else per_host * ceil(max(USUAL_COUNTS) / per_host)
        counts = workers or sorted({*(count for count in USUAL_COUNTS if count < size), size})
        return cls(
            counts=tuple(counts),
            per_host=per_host,
            network=parse_network(options.network),
            device=Device(name=name, profile=profiles[0]) if name else None,
            profiles=profiles,
            slow=options.slow,
        )

    @property
    def size(self) -> int:
        return max(self.counts)

    @property
    def in_host(self) -> int:
        """The devices that are used in each host."""
        return min(self.per_host, self.size)

    @property
    def hosts(self) -> int:
        return self.size // self.in_host

    def slow_factors(self) -> dict[int, float]:
        """By rank. Raises UserError unless the devices fill whole hosts, and the slow ones exist."""
        limits.WORKERS.check(self.size, f"the cluster has {self.size:,} devices", "use fewer")
        if self.size % self.in_host:
            raise UserError(
                f"{self.size:,} workers do not fill hosts of {self.per_host:,}: give --hosts and --per-host"
            )
        try:
            factors = Simulated(slow=self.slow).slow_factors()
        except UserError as error:
            raise UserError(error.describe(lambda _: "--slow")) from None
        if (rank := max(factors, default=0)) >= self.size:
            raise UserError(f"--slow names worker {rank}, but the workers are 0 … {self.size - 1}")
        return factors


def blank_content(name: str, source: str, network: NetworkKind, profile: DeviceProfile) -> Json:
    """All entries of ``advice.json``. Those that a source does not fill stay null or empty."""
    return {
        "task": name,
        "source": source,
        "status": "recommended",
        **dict.fromkeys(("sentence", "basis", "recommendation", "work", "ends_at_target", "by_bandwidth", "train")),
        **dict.fromkeys(("target", "metric", "epochs", "steps", "budget")),
        **{key: [] for key in ("details", "notes", "ways", "options", "predictions", "not_predicted")},
        "conditions": {},
        "network": {"name": network.name, "bandwidth": network.bandwidth, "latency": network.latency},
        "profile": {"name": profile.name, "digest": profile.digest, "source": profile.source},
    }
