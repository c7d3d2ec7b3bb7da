"""What ``--network`` means, in every command and in Python: networks by name or in numbers.

The rates of the named networks are those of the standard or the data sheet, headers included, in each direction. If the
two directions differ, it is the slower one, because collectives and servers send as much as they receive. Latencies are
round numbers, one way, from host to host. Measure your own network with ``manyhands calibrate`` if they matter.
"""

from dataclasses import dataclass
from pathlib import Path

from manyhands.runs.migrations import format_of
from manyhands.utils.config.json_files import read_json
from manyhands.utils.config.units import bytes_per_second, nanoseconds
from manyhands.utils.errors import UserError

DEFAULT_LATENCY = "50us"
"""between hosts at one Ethernet switch"""
SHORTEST_DELAY_NS = 1_000_000
"""emulated hosts get no additional latency for a named network with less: their links have some of their own"""


@dataclass(frozen=True)
class NetworkKind:
    """A network with the bandwidth and latency of `Simulated`. ``name`` is what the user writes."""

    name: str
    bandwidth: str
    latency: str
    source: str = ""

    def __str__(self) -> str:
        return self.name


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


def parse_network(text: str) -> NetworkKind:
    """Read a name (``10G``), a bandwidth (``1Gbit/s``), a bandwidth and a latency (``300Mbit/s,1ms``), or a file
    from ``manyhands calibrate`` (``network.json``).

    Raises UserError for anything else.
    """
    if text in NETWORKS:
        return NETWORKS[text]
    if text.lower().endswith(".json"):
        return _measured(Path(text))
    bandwidth, comma, latency = text.partition(",")
    latency = latency if comma else DEFAULT_LATENCY
    try:
        bytes_per_second(bandwidth)
        nanoseconds(latency)
    except UserError as error:
        raise UserError(
            f"unknown network '{text}': {error}. Use one of {', '.join(NETWORKS)}, or BANDWIDTH,LATENCY, e.g. "
            "300Mbit/s,1ms"
        ) from None
    return NetworkKind(text, bandwidth.strip(), latency.strip())


def _measured(file: Path) -> NetworkKind:
    """The network measured in a file. It is named by its numbers, so commands and reports do not need the file."""
    content = read_json(file)
    format_of(content, file)
    try:
        bandwidth, latency = content["network"]["bandwidth"], content["network"]["latency"]
        bytes_per_second(bandwidth)
        nanoseconds(latency)
    except (KeyError, TypeError, UserError):
        raise UserError(f"{file} has no measured network: run manyhands calibrate under torchrun") from None
    return NetworkKind(f"{bandwidth},{latency}", bandwidth, latency, source=str(file))


def network_options(text: str, *, simulated: bool) -> dict[str, str]:
    """The options of a simulated cluster, or of emulated hosts, that give it this network."""
    network = parse_network(text)
    latency_given = "," in network.name or text in NETWORKS
    if simulated:
        return {"bandwidth": network.bandwidth} | ({"latency": network.latency} if latency_given else {})
    delayed = "," in text or nanoseconds(network.latency) >= SHORTEST_DELAY_NS
    return {"network": network.bandwidth} | ({"delay": network.latency} if delayed else {})
