"""How one host takes part in a job."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

from manyhands.scripts.job.addresses import endpoint
from manyhands.scripts.job.agent_options import AgentOptions
from manyhands.scripts.job.place import SKIPS_CHECKS
from manyhands.scripts.job.store import JOB
from manyhands.scripts.job.supervision import Supervision
from manyhands.utils.machine import network
from manyhands.utils.machine.plain import TRANSPORT, Transport
from manyhands.utils.pytorch import device

LAST_CALL = 5
"""seconds to wait for more hosts when there are enough"""
JOIN_TIMEOUT = 7 * 24 * 3600
"""seconds to wait until there are enough hosts"""


@dataclass(frozen=True, kw_only=True)
class HostSettings:
    """The options of ``launch``, with all defaults filled in."""

    script: str
    """the name of the user's file or module"""
    command: Sequence[str]
    """the words after ``python`` that start it; empty on a host that has only the store"""
    strategy: str
    """what takes the place of DDP in the script, with the option for balancing; empty if it runs as it is"""
    hosts: range
    processes: int
    address: str
    interface: str
    store: tuple[str, int]
    has_store: bool
    has_open_store: bool = False
    """whether the ranks meet at the real address of rank 0, without the key"""
    grace: int
    """seconds from SIGTERM until the script is killed"""
    transport: Transport = "auto"
    supervision: Supervision | None = None
    """if ``--ssh`` has started this host"""
    agent: AgentOptions = field(default_factory=AgentOptions)

    @property
    def name(self) -> str:
        return self.supervision.role.name if self.supervision else self.address

    @property
    def is_replaceable(self) -> bool:
        """Whether the job may go on without a host."""
        return self.supervision.role.is_replaceable if self.supervision else self.is_elastic

    @property
    def is_elastic(self) -> bool:
        return len(self.hosts) > 1

    @property
    def restarts(self) -> bool:
        """Whether the agent may start the script more than once."""
        return self.is_elastic or bool(self.agent.max_restarts)

    @property
    def restarts_any_script(self) -> bool:
        """Whether the user has asked for restarts, even of a script that is not known to resume."""
        return self.agent.max_restarts is not None or SKIPS_CHECKS in os.environ

    @property
    def is_alone(self) -> bool:
        """Whether the job has only this host."""
        return self.hosts[-1] == 1 and self.has_store and bool(self.command)

    @property
    def devices(self) -> str:
        """What the host trains on, in words."""
        gpus = min(device.gpu_count(), self.processes)
        processes = "1 process" if self.processes == 1 else f"{self.processes} processes"
        if not gpus:
            return f"{processes} without a GPU"
        return f"{processes} on 1 GPU" if gpus == 1 else f"{processes} on {gpus} GPUs"

    @property
    def address_of_ranks(self) -> str:
        """Where Gloo will listen."""
        if ip_address(self.address).is_loopback:
            return self.address
        interface = self.variables()["GLOO_SOCKET_IFNAME"].partition(",")[0]
        return network.first_address(interface) or self.address

    def variables(self) -> dict[str, str]:
        """For the script. The user's own choice of interfaces counts, unless all ranks are on this host's loopback."""
        if self.is_alone and self.address == network.LOOPBACK:
            interfaces = {"GLOO_SOCKET_IFNAME": self.interface, **network.nccl_variables(self.interface)}
        else:
            interfaces = network.interface_variables(os.environ.get("GLOO_SOCKET_IFNAME") or self.interface)
        has_two_groups = not self.is_alone and self.processes != 1  # one within the host, and one between hosts
        order = {network.NCCL_ORDER: os.environ.get(network.NCCL_ORDER, "1")} if has_two_groups else {}
        return {
            **interfaces,
            **order,
            **({} if self.transport == "auto" else {TRANSPORT: self.transport}),
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # or all would keep connecting to the first rank 0
            "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(self.grace),
        }

    def other_interfaces(self) -> list[str]:
        """The user's variables that may lead the ranks to other addresses than that of this host."""
        names = ["GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"] if device.gpu_count() else ["GLOO_SOCKET_IFNAME"]
        variables = self.variables()
        return [f"{name}={variables[name]}" for name in names if variables[name].removeprefix("=") != self.interface]

    def torchrun(self) -> list[str]:
        """The command that, with the `variables`, starts this host's part of such a job without manyhands."""
        options = {
            "nnodes": f"{self.hosts[0]}:{self.hosts[-1]}" if self.is_elastic else self.hosts[0],
            "nproc-per-node": self.processes,
            "max-restarts": 100 if self.is_elastic else 0,
            "local-addr": self.address,
            "rdzv-backend": "c10d",
            "rdzv-endpoint": endpoint(*self.store),
            "rdzv-id": JOB,
            "rdzv-conf": f"is_host={self.has_store:d},last_call_timeout={LAST_CALL},join_timeout={JOIN_TIMEOUT}",
        }
        words = [word for name, value in options.items() for word in (f"--{name}", str(value))]
        is_module = self.command[0] == "-m"  # without --, torchrun would read a script's --log as its own option
        command = ["-m", "--", *self.command[1:]] if is_module else ["--", *self.command]
        return ["torchrun", *words, *self.agent.words(), *command]
