"""The options of each kind of cluster. Nothing here imports torch; the code of a cluster is its backend."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from ipaddress import ip_address
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Self, TypeVar

from manyhands.trainer.options.heterogeneity import Even, Heterogeneity
from manyhands.trainer.options.networks import is_shared, link_rate, network_options
from manyhands.utils.bounds import Bounds, Count, NotNegative, Port, Threads, Whole, WithinOne
from manyhands.utils.config.keywords import OrText, translating
from manyhands.utils.config.units import bytes_of, format_rate, nanoseconds
from manyhands.utils.config.values import Component, Family, accept, accept_fields
from manyhands.utils.errors import OptionName, UserError
from manyhands.utils.machine.network import LOOPBACK, interface_names
from manyhands.utils.machine.plain import Transport

C = TypeVar("C", bound="Cluster")

PERIOD_NS = 10_000_000
"""of a quota of processor time, simulated or emulated; kernels with 250 ticks per second do not keep shorter periods"""
PACKET_SECONDS = 250e-6
"""the longest time for one packet: large packets need less processor time, small ones share a link more evenly"""
MAX_HOSTS = 250
RATES = (1e6 / 8, 32e9 / 8)
"""least and most bytes per second of an emulated link: below, a token bucket holds packets for longer than TCP waits"""


@dataclass(frozen=True, kw_only=True)
class Cluster(Component):
    """The options of a kind of cluster. Each field of a subclass becomes an option ``--cluster.NAME``."""

    backend: ClassVar[Callable[[], Any] | str]
    """a function that makes the cluster's `manyhands.Backend`. You can also give the text ``MODULE:NAME``, which is
    imported only when it is needed"""
    clock: ClassVar[Literal["simulated", "real"]] = "real"
    """"simulated" or "real". Reports never compare simulated times with real times. With a real clock, a study trains
    only one run at a time"""
    default_workers: ClassVar[int] = 2
    """the number of workers if the run names none"""

    def __init_subclass__(cls) -> None:
        name = cls.name
        super().__init_subclass__()
        if name in CLUSTERS:  # a subclass of Simulated is still "simulated", unless it says otherwise
            cls.name = name

    def __post_init__(self) -> None:
        accept_fields(self, "--cluster.")

    def check(self, nodes: int) -> None:
        """Raise UserError if this cluster cannot have this many nodes."""

    def for_baseline(self) -> Self:
        """The cluster for one worker of the usual speed. A slow one would make all speedups look better."""
        return self

    def require(self, kind: type[C], purpose: str = "this") -> C:
        """The cluster itself, for a ``purpose`` that only one kind serves; raises UserError if it is another."""
        if not isinstance(self, kind):
            raise UserError(f"{purpose} needs a {kind.name} cluster, not {self.name}")
        return self


CLUSTERS: Family[Cluster] = Family("cluster", Cluster)


def set_by_network(network: str, name: str) -> UserError:
    """Return the error for an option of a cluster that is given, although the ``network`` sets it."""
    flag = f"--cluster.{name}"
    return UserError(f"--network {network} sets the {name}: remove it, or {flag}", option=flag)


def without_network(options: dict[str, Any]) -> dict[str, Any]:
    """The options of a simulated cluster, with the bandwidth and latency that its ``network`` stands for."""
    if not (network := accept("--cluster.network", str | None, options.pop("network", None))):
        return options
    meant = network_options(network, simulated=True)
    is_copy = options.keys() >= {field.name for field in fields(Simulated)}  # replace() passes every field
    if not is_copy and (both := sorted(meant.keys() & options.keys())):
        raise set_by_network(network, both[0])
    return options | meant


@CLUSTERS.register("simulated")
@translating(without_network)
@dataclass(frozen=True, kw_only=True)
class Simulated(Cluster):
    """All nodes in one process, with real gradients and simulated time, reproducible bit for bit.

    You can set the bandwidth and the latency together, as in ``network="10G"`` or ``network="300Mbit/s,1ms"``.
    """

    bandwidth: str = "1Gbit/s"
    """bandwidth of each host, in each direction; 100Mbit/s,shared is one channel for all hosts, as on Wi-Fi"""
    latency: str = "50us"
    """latency from host to host"""
    racks: Count = 1
    """number of racks, each with its own switch; neighbouring workers share a rack, and servers are spread over all
    racks"""
    uplink: str = ""
    """bandwidth between each rack and the others, in each direction; default: that of --cluster.bandwidth"""
    profile: str = "nominal"
    """device profile, which says how long computations take: nominal, a100, or a file from manyhands calibrate"""
    slow: OrText[tuple[str, ...]] = ()
    """nodes that are slower than the profile, as RANK:FACTOR, e.g. 3:4 gives node 3 a quarter of the speed"""
    jitter: Annotated[float, Bounds(least=0, most=10)] = 0.0
    """random variation of computation times: the standard deviation of their logarithm"""
    cpus: WithinOne = 0.0
    """share of a core that each node may use, as on emulated hosts; 0 means a whole core"""
    threads: Annotated[int, Bounds(least=1, most=1024)] | None = None
    """number of computations to run at once; default: one per core. The result does not depend on it"""
    collectives: Literal["rounds", "messages"] = "rounds"
    """how to simulate collective operations: each as a whole (rounds), or message by message (messages)"""
    executor: Literal["auto", "threads", "processes", "cohorts", "ray"] = "auto"
    """how the simulation executes the workers' steps. If steps are short, processes can be faster than threads. Choose
    ray to use a Ray cluster, or cohorts to compute many workers at once with vmap"""
    speeds: OrText[Heterogeneity] = Even()
    """each worker's slowdown factor, relative to --cluster.profile. The factors come from one of these sources"""
    links: OrText[Heterogeneity] = Even()
    """the slowdown factor of each worker's link, relative to --cluster.bandwidth. The factors come from one of these
    sources"""
    memory: str = ""
    """memory that the simulation may use, e.g. 8GB; default: half of the free memory. If the simulation needs more, it
    moves idle workers to disk, which does not change the result"""
    if TYPE_CHECKING:
        network: str = ""  # only an argument

    backend = "manyhands.clusters.simulated.backend:SimulatedBackend"
    clock = "simulated"
    default_workers = 8

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "slow", slow_nodes(self.slow))
        link_rate(self.bandwidth)
        nanoseconds(self.latency)
        self.slow_factors()
        if self.memory:
            bytes_of(self.memory)
        if self.racks > 1 and is_shared(self.bandwidth):
            raise UserError(
                f"all hosts are on the one channel {self.bandwidth}: remove --cluster.racks", option="--cluster.racks"
            )
        if self.uplink:
            link_rate(self.uplink)
            if self.racks == 1:
                raise UserError(
                    "--cluster.uplink connects racks: add --cluster.racks 2 or more, or omit it",
                    option="--cluster.uplink",
                )

    def check(self, nodes: int) -> None:
        if self.racks > nodes > 1:  # one node, such as the baseline of a study, does not use the network
            raise UserError(f"--cluster.racks {self.racks} is more than the {nodes} nodes: use at most {nodes}")

    def for_baseline(self) -> Self:
        return replace(self, slow=(), speeds=Even())

    def rack_of(self, rank: int, workers: int) -> int:
        """The rack of a node. Workers fill the racks in the order of their ranks; the sizes differ by at most one."""
        return rank * self.racks // workers if rank < workers else (rank - workers) % self.racks

    def slow_factors(self) -> dict[int, float]:
        """The factor by which each slow node is slower."""
        return _slow_factors(self.slow)

    def computing_factors(self, workers: int, seed: int) -> dict[int, float]:
        """By rank, the factors of the nodes that do not compute at the speed of the profile."""
        factors = self.speeds.factors(workers, seed, "speeds")
        return factors | {rank: slow * factors.get(rank, 1.0) for rank, slow in self.slow_factors().items()}

    def link_factors(self, workers: int, seed: int) -> dict[int, float]:
        """By rank, the factors of the nodes whose links do not have the nominal bandwidth."""
        return self.links.factors(workers, seed, "links")


@CLUSTERS.register("processes")
@dataclass(frozen=True, kw_only=True)
class Processes(Cluster):
    """One real process per node. They use shared memory on one machine's CPUs, NCCL between GPUs, or else Gloo."""

    transport: Transport = "auto"
    """how CPU processes of one machine exchange: auto uses shared memory, and gloo uses sockets, as PyTorch does"""
    port: Port = 0
    """port on which the processes find each other; 0 chooses a free one"""
    interface: str = ""
    """one or several network interfaces, e.g. eth0 or ib0,ib1. The default is the loopback interface, or Gloo's choice
    under torchrun"""
    threads: Threads = 0
    """threads of each process for its computations; 0 divides the cores of a host among its processes"""
    timeout: Annotated[float, Bounds(above=0, most=86_400)] = 120.0
    """seconds without a heartbeat after which a node counts as lost; a step may take longer than this"""
    hosts: Whole = 0
    """number N of hosts to emulate on this machine (needs Linux and root); node r is on host r % N"""
    network: str = "1Gbit/s"
    """bandwidth of each emulated host, in each direction; 100Mbit/s,shared is one channel for all hosts"""
    delay: str = ""
    """additional latency between emulated hosts, e.g. 5ms"""
    cpus: NotNegative = 0.0
    """cores that each emulated host may use; 0 divides the machine's cores among the hosts, with at most one core per
    host"""
    slow: OrText[tuple[str, ...]] = ()
    """nodes whose emulated host is slower, as RANK:FACTOR, e.g. 3:4 gives node 3 a quarter of the cores"""

    backend = "manyhands.clusters.processes.backend:process_backend"

    def __post_init__(self) -> None:
        super().__post_init__()
        meant = network_options(self.network, simulated=False)
        if self.delay and "delay" in meant:
            raise set_by_network(self.network, "delay")
        for name, value in {**meant, "slow": slow_nodes(self.slow)}.items():
            object.__setattr__(self, name, value)
        self._check_hosts()

    def for_baseline(self) -> Self:
        return replace(self, slow=(), hosts=min(self.hosts, 1), transport="auto")

    @property
    def allows_shared_memory(self) -> bool:
        """False if the user has asked for Gloo, or for a network."""
        return self.transport == "auto" and not self.hosts and not self.interface

    def _check_hosts(self) -> None:
        for name in ("network", "delay", "cpus", "slow"):
            if not self.hosts and getattr(self, name) != getattr(Processes, name):
                flag = f"--cluster.{name}"
                raise UserError(f"{flag} is for emulated hosts: add --cluster.hosts, or remove it", option=flag)
        self.slow_factors()
        if self.hosts:
            check_count(self.hosts)
            check_rate(link_rate(self.network))
            if self.delay:
                nanoseconds(self.delay)
            if self.interface:
                raise UserError(
                    "emulated hosts have their own network interfaces: remove --cluster.interface",
                    option="--cluster.interface",
                )

    def check(self, nodes: int) -> None:
        if self.hosts > nodes:
            raise UserError(f"--cluster.hosts {self.hosts} is more than the {nodes} nodes: each host needs a node")
        if beyond := [rank for rank in self.slow_factors() if rank >= nodes]:
            raise UserError(f"--cluster.slow names node {beyond[0]}, but the nodes are 0 to {nodes - 1}")
        interfaces = interface_names()
        if self.interface and not set(self.interface.split(",")) <= set(interfaces):
            raise UserError(f"--cluster.interface must be {' or '.join(interfaces)}, not '{self.interface}'")

    def slow_factors(self) -> dict[int, float]:
        """The factor by which each slow node is slower."""
        return _slow_factors(self.slow)


@CLUSTERS.register("sites")
@dataclass(frozen=True, kw_only=True)
class Sites(Cluster):
    """A server on this machine, to which sites connect with manyhands join. Each site keeps its own data."""

    keys: str = "server-keys"
    """folder of the server's keys, from manyhands invite; all sites that were invited with these keys take part"""
    listen: str = LOOPBACK
    """IP address on which the server listens. Use 0.0.0.0 to let other machines reach it"""
    port: Port = 0
    """port on which the server listens; 0 means the port in the invitations"""
    quorum: Whole = 0
    """number of sites that must have joined before the run starts; 0 means all. The others can join later. If --workers
    is more than the number of invited sites, you can also invite sites later"""
    keep_quorum: bool = False
    """every round needs the replies of --cluster.quorum sites; if fewer reply, the server waits for the missing sites
    to return"""
    timeout: Annotated[float, Bounds(above=0, most=7 * 86_400)] = 600.0
    """seconds that a site has for each reply"""
    grace: Annotated[float, Bounds(least=0, most=7 * 86_400)] = 60.0
    """seconds to wait for a site that has lost its connection; after that, rounds continue without it"""

    backend = "manyhands.plugins.sites.at_server.backend:SitesBackend"

    def __post_init__(self) -> None:
        super().__post_init__()
        try:
            ip_address(self.listen)
        except ValueError:
            raise UserError(
                f"--cluster.listen takes an IP address, such as 0.0.0.0, not '{self.listen}'", option="--cluster.listen"
            ) from None

    @property
    def default_workers(self) -> int:  # type: ignore[override]
        return len(invited(Path(self.keys))) or Cluster.default_workers


def invited(keys: Path) -> list[str]:
    """The sites that have a certificate in a server's folder of keys, sorted by name, and numbers in it by value."""
    try:
        names = [file.stem for file in keys.glob("*.crt")]
    except OSError, ValueError:
        return []
    return sorted(names, key=lambda name: (re.sub(r"\d+", lambda number: number[0].zfill(40), name), name))


def check_count(count: int) -> None:
    """Raise UserError for an impossible number of hosts."""
    if not 1 <= count <= MAX_HOSTS:
        raise UserError(OptionName("--cluster.hosts"), f" must be between 1 and {MAX_HOSTS}, not {count}")


def check_rate(rate: float) -> None:
    """Raise UserError for a rate that links cannot have."""
    if not RATES[0] <= rate <= RATES[1]:
        least, most = map(format_rate, RATES)
        shown = format_rate(rate) if 0 <= rate < inf else str(rate)
        raise UserError(
            OptionName("--cluster.network"), f" must be between {least} and {most} for emulated hosts, not {shown}"
        )


def slow_nodes(words: Sequence[str]) -> tuple[str, ...]:
    """The slow nodes of one run, each as RANK:FACTOR, from words such as ``0:4+3:2`` and ``none``."""
    return tuple(node for word in words if word != "none" for node in word.split("+"))


def _slow_factors(slow: tuple[str, ...]) -> dict[int, float]:
    factors: dict[int, float] = {}
    option = OptionName("--cluster.slow")
    for text in slow:
        rank, _, factor = text.partition(":")
        try:
            node, slowdown = int(rank), float(factor)
        except ValueError:
            raise UserError(option, f" takes RANK:FACTOR, e.g. 3:4, not '{text}'") from None
        if node < 0 or not 0 < slowdown < inf:
            raise UserError(option, f" takes a rank from 0 and a positive factor, not '{text}'")
        if node in factors:
            raise UserError(option, f" names node {node} twice: give one factor for each node")
        factors[node] = slowdown
    return factors
