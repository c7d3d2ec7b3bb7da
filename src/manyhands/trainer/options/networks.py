"""What ``--network`` means, in every command and in Python: networks by name or in numbers.

The rates of the named networks are those of the standard or the data sheet, headers included, in each direction. If the
two directions differ, it is the slower one, because collectives and servers send as much as they receive. Latencies are
round numbers, one way, from host to host. Measure your own network with ``manyhands calibrate`` if they matter.
"""

import re
from dataclasses import dataclass, replace
from math import ceil, inf
from pathlib import Path

from manyhands.runs.migrations import format_of
from manyhands.utils.config.json_files import read_json
from manyhands.utils.config.units import bytes_of, bytes_per_second, format_rate, nanoseconds
from manyhands.utils.errors import UserError

DEFAULT_LATENCY = "50us"
"""between hosts at one Ethernet switch"""
SHORTEST_DELAY_NS = 1_000_000
"""emulated hosts get no additional latency for a named network with less: their links have some of their own"""
USUAL_WINDOW = "2.6MB"
"""what one TCP connection has under way with the buffers of Linux. Between four continents, rate × round trip was 2.4
to 2.7 MB (Erben et al. 2024, https://arxiv.org/abs/2306.03163)."""
STALL_RATE = 1e6
"""bytes/s. A full link drops packets, and a ring stalls until they are sent again. Drops per byte grow with 1 / rate²
(Mathis et al. 1997, https://doi.org/10.1145/263932.264023), so the stalls add STALL_RATE / rate to an exchange. The
value is the mean for the runs of https://github.com/Neumann-Labs/ft-diloco at 50 and 100 Mbit/s."""
MOST_STALLS = 1 / 3
"""the most that they add: a sender that halves its rate after each drop still uses three quarters of the link"""
SHARED = ",shared"
"""follows a bandwidth that all hosts have together, as on Wi-Fi: only one message crosses the channel at a time"""


def is_shared(bandwidth: str) -> bool:
    """Return whether a bandwidth is that of one channel for all hosts; see `SHARED`."""
    return bandwidth.endswith(SHARED)


def link_rate(bandwidth: str) -> float:
    """Return the bytes/s that a host has while no other host sends. Raises UserError if the text is no bandwidth."""
    return bytes_per_second(bandwidth.removesuffix(SHARED))


def rate_of_each(bandwidth: str, hosts: int) -> float:
    """Return the bytes/s that a host has while all hosts send."""
    if is_shared(bandwidth):
        return link_rate(bandwidth) / hosts
    return link_rate(bandwidth)


@dataclass(frozen=True)
class NetworkKind:
    """A network with the bandwidth and latency of `Simulated`. ``name`` is what the user writes."""

    name: str
    bandwidth: str
    latency: str
    source: str = ""
    window: str = ""
    """the bytes that one TCP connection can have under way; default: `USUAL_WINDOW`"""

    def __str__(self) -> str:
        return self.name

    @property
    def rate(self) -> float:
        """The bytes/s of the `bandwidth`."""
        return link_rate(self.bandwidth)

    def at_rate(self, rate: float) -> "NetworkKind":
        """Return a copy with so many bytes/s. A shared channel stays one."""
        return replace(self, bandwidth=f"{rate}B/s{SHARED if is_shared(self.bandwidth) else ''}")

    @property
    def round_trip(self) -> float:
        """In seconds."""
        return 2 * nanoseconds(self.latency) / 1e9

    @property
    def connection_rate(self) -> float:
        """The most bytes/s of one TCP connection: a window in each round trip.

        Within a data centre, RDMA or enough connections fill any link, so there is no such limit.
        """
        if nanoseconds(self.latency) < SHORTEST_DELAY_NS:
            return inf
        return bytes_of(self.window or USUAL_WINDOW) / self.round_trip

    def reached(self, connections: int, *, stalls: bool) -> "NetworkKind":
        """A copy with the rate that so many TCP connections reach together. ``stalls``: see `STALL_RATE`."""
        nominal = self.rate
        slowdown = 1 + min(STALL_RATE / nominal, MOST_STALLS) if stalls else 1.0
        rate = min(nominal / slowdown, connections * self.connection_rate)
        return self if rate == nominal else self.at_rate(rate)


def window_warning(network: NetworkKind, connections: int = 1) -> str:
    """What to do if TCP's window keeps so many connections from filling a link; empty if it does not."""
    rate, limit = network.rate, connections * network.connection_rate
    if limit >= rate:
        return ""
    megabytes = ceil(rate * network.round_trip / 1e6)
    buffers = f'"4096 131072 {2 * megabytes * 10**6}"'  # Linux uses up to half of a buffer for its own records
    return (
        f"TCP's window limits this link to {_rounded_rate(limit)}, and the times include that. To fill "
        f"it, run sysctl -w net.ipv4.tcp_rmem={buffers} net.ipv4.tcp_wmem={buffers} on every host, and name the "
        f"network {network.bandwidth},{network.latency},window={megabytes}MB"
    )


NETWORKS = {
    kind.name: kind
    for kind in (
        NetworkKind("loopback", "40Gbit/s", "10us", "TCP within one host: no standard, the order of magnitude today"),
        NetworkKind("1G", "1Gbit/s", "50us", "IEEE 802.3ab (1000BASE-T), one switch"),
        NetworkKind("10G", "10Gbit/s", "20us", "IEEE 802.3ae, one switch, kernel TCP"),
        NetworkKind("25G", "25Gbit/s", "15us", "IEEE 802.3by, one switch, kernel TCP"),
        NetworkKind(
            "100G-roce",
            "100Gbit/s",
            "3us",
            "IEEE 802.3ba with RDMA over Converged Ethernet (InfiniBand Trade Association, RoCEv2, 2014)",
        ),
        NetworkKind(
            "400G-infiniband",
            "400Gbit/s",
            "2us",
            "NDR, four lanes of 100 Gbit/s (InfiniBand Trade Association, roadmap)",
        ),
        NetworkKind(
            "nvlink",
            "450GB/s",
            "2us",
            "NVLink 4, 18 links of 25 GB/s each way (NVIDIA H100 Tensor Core GPU Architecture, 2022)",
        ),
        NetworkKind(
            "wan",
            "100Mbit/s",
            "40ms",
            "between data centres of a continent; the order of magnitude, see Hsieh et al. 2017, Gaia, "
            "https://www.usenix.org/conference/nsdi17/technical-sessions/presentation/hsieh",
        ),
        NetworkKind(
            "home-dsl",
            "10Mbit/s",
            "15ms",
            "the upstream of a VDSL2 line (ITU-T G.993.2) sold as 50 Mbit/s down and 10 Mbit/s up",
        ),
        NetworkKind(
            "4g",
            "10Mbit/s",
            "30ms",
            "LTE upstream; an assumption: a fifth of the 50 Mbit/s peak of category 4 (3GPP TS 36.306)",
        ),
    )
}


def _rounded_rate(rate: float) -> str:
    return format_rate(float(f"{8 * rate:.2g}") / 8).replace(" ", "")


def parse_network(text: str) -> NetworkKind:
    """Read a name (``10G``), a bandwidth (``1Gbit/s``), a bandwidth and a latency (``300Mbit/s,1ms``), or a file
    from ``manyhands calibrate`` (``network.json``). The latency may be followed by TCP's window, as in
    ``1Gbit/s,50ms,window=16MB``. With ``100Mbit/s,shared``, all hosts share one channel.

    Raises UserError for anything else.
    """
    if text in NETWORKS:
        return NETWORKS[text]
    if text.lower().endswith(".json"):
        return _measured(Path(text))
    plain_text = _without_shared(text)
    shared = SHARED if plain_text != text else ""
    if named := NETWORKS.get(plain_text):
        return replace(named, name=text, bandwidth=named.bandwidth + shared)
    link, has_window, window = plain_text.partition(",window=")
    bandwidth, comma, latency = link.partition(",")
    latency = latency if comma else DEFAULT_LATENCY
    try:
        bytes_per_second(bandwidth)
        nanoseconds(latency)
        if has_window and not bytes_of(window):
            raise UserError("a window must be larger than 0")
    except UserError as error:
        raise UserError(
            f"unknown network '{text}': {error}. Use one of {', '.join(NETWORKS)}, or BANDWIDTH,LATENCY, e.g. "
            f"300Mbit/s,1ms. Add {SHARED} if all hosts share one channel"
        ) from None
    return NetworkKind(text, bandwidth.strip() + shared, latency.strip(), window=window.strip())


def _without_shared(text: str) -> str:
    return re.sub(f"{SHARED}(?=,|$)", "", text, count=1)


def _measured(file: Path) -> NetworkKind:
    """The network measured in a file. It is named by its numbers, so commands and reports do not need the file."""
    content = read_json(file)
    format_of(content, file)
    try:
        bandwidth, latency = content["network"]["bandwidth"], content["network"]["latency"]
        bytes_per_second(bandwidth)
        nanoseconds(latency)
    except KeyError, TypeError, UserError:
        raise UserError(f"{file} has no measured network: run manyhands calibrate under torchrun") from None
    network = NetworkKind(f"{bandwidth},{latency}", bandwidth, latency, source=str(file))
    if (rate := bytes_per_second(bandwidth)) <= network.connection_rate:
        return network
    window = f"{ceil(rate * network.round_trip / 1e6)}MB"  # the measurement shows that the buffers are this large
    return replace(network, name=f"{network.name},window={window}", window=window)


def check_window(network: NetworkKind) -> None:
    """Raise UserError if a stated window limits the network, because the times of a training would ignore that."""
    if network.window and network.connection_rate < network.rate:
        limit = _rounded_rate(network.connection_rate)
        raise UserError(f"only predictions know TCP's window: use the network '{limit},{network.latency}'")


def network_options(text: str, *, simulated: bool) -> dict[str, str]:
    """The options of a simulated cluster, or of emulated hosts, that give it this network."""
    network = parse_network(text)
    check_window(network)
    plain_text = _without_shared(text)
    latency_given = "," in _without_shared(network.name) or plain_text in NETWORKS
    if simulated:
        return {"bandwidth": network.bandwidth} | ({"latency": network.latency} if latency_given else {})
    delayed = "," in plain_text or nanoseconds(network.latency) >= SHORTEST_DELAY_NS
    return {"network": network.bandwidth} | ({"delay": network.latency} if delayed else {})
