"""What each command finds when it measures the same emulated link. Needs Linux and root.

    python benchmarks/link_ways.py [--hosts 2 8] [--rates 10 100 1000]

Each figure is a share of the payload that TCP can carry at the link's rate, which is in Mbit/s.
"""

import argparse
import socket
from dataclasses import replace
from statistics import median

import torch
import torch.distributed as dist

import manyhands
from manyhands.advice.predict import links as calibration
from manyhands.clusters.link_speed import LinkProbe
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.nodes.accounts.ledger import HEADERS, SEGMENT
from manyhands.scripts.drop_in.training import DropInTraining
from manyhands.scripts.launch.probe import slower_direction
from manyhands.studies.bench.communication import link_limit
from worth_ways import end_launched, launcher_variables

PAYLOAD = SEGMENT / (SEGMENT + HEADERS)


def by_auto() -> float:
    """All hosts send at once, for a model of four million weights."""
    torch.manual_seed(0)
    with launcher_variables():
        _wrapper = manyhands.DistributedDataParallel(torch.nn.Linear(2048, 2048))
        bandwidth = DropInTraining.running[0].chooser.link.bandwidth
        end_launched()
    return bandwidth


def by_calibrate(rank: int) -> float:
    if rank == 1:
        calibration._answer(0)
        return 0.0
    return PAYLOAD * median(calibration._ask(1)[0])


def by_launch(rank: int, address: str) -> float:
    port = torch.zeros(1, dtype=torch.int64)
    if rank == 1:
        dist.recv(port, 0)
        with socket.create_connection((address, int(port))) as connection:
            LinkProbe(connection).answer()
        return 0.0
    with socket.create_server((address, 0)) as listener:
        dist.send(port.fill_(listener.getsockname()[1]), 1)
        with listener.accept()[0] as connection:
            return slower_direction(LinkProbe(connection)).rate


def measure(place: ProcessRank, address: str) -> dict[str, float]:
    """Return the bytes per second at the first host, which has this address."""
    rates = {"auto": by_auto()}
    if place.rank < 2:
        rates["calibrate"] = by_calibrate(place.rank)
        rates["launch"] = by_launch(place.rank, address)
        speed = link_limit(place, address)
        rates["bench"] = speed.rate if speed else 0.0
    dist.barrier()
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", nargs="+", type=int, default=[2, 8])
    parser.add_argument("--rates", nargs="+", type=int, default=[10, 100, 1000])
    options = parser.parse_args()
    for hosts in options.hosts:
        cluster = manyhands.Processes(threads=1, hosts=hosts, network="1Gbit/s")
        with ProcessPool(hosts, cluster) as pool:
            for rate in options.rates:
                found = pool.call(measure, pool.hosts.address(0), options=replace(cluster, network=f"{rate}Mbit/s"))[0]
                found["train"] = pool.hosts.measure()[0]
                shares = (f"{way} {8e-6 * speed / PAYLOAD / rate:.2f}" for way, speed in found.items())
                print(f"{hosts} hosts, {rate} Mbit/s:", ", ".join(shares), flush=True)


if __name__ == "__main__":
    main()
