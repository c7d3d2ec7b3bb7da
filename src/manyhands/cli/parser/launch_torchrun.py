"""Turns torchrun's flags into the options of ``manyhands launch``."""

import re
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_address

from manyhands.cli.parser.launch_options import Launch, read_counts
from manyhands.cli.parser.reader import with_hyphens
from manyhands.scripts.job import addresses
from manyhands.scripts.job.agent_options import LOG_FLAGS, AgentOptions
from manyhands.utils.errors import UserError
from manyhands.utils.machine import network

EQUIVALENTS = {
    "--nnodes": "hosts",
    "--nproc-per-node": "per_host",
    "--local-addr": "address",
    "--shutdown-timeout": "grace",
}
"""flags that mean the same as a field of `Launch`"""
OF_AGENT = (
    *LOG_FLAGS,
    *("--duplicate-stdout-filters", "--duplicate-stderr-filters", "--log-line-prefix-template"),
    *("--max-restarts", "--monitor-interval", "--no-python", "--rdzv-id", "--role"),
)
OF_ENDPOINT = ("--standalone", "--rdzv-endpoint", "--master-addr", "--master-port", "--node-rank")
STATIC_PORT = 29500
WAIT = 900
"""seconds for which torchrun waits for the first host, which a scheduler may start last"""


def translate(options: Launch, flags: Mapping[str, str]) -> tuple[Launch, AgentOptions]:
    """Return the options that do what the flags ask for. Raises UserError if they contradict each other."""
    _check_conflicts(options, flags)
    has_own_hosts = bool(options.hosts or options.join or options.ssh)
    agent_flags = {flag: value for flag, value in flags.items() if flag in OF_AGENT}
    for flag, name in EQUIVALENTS.items():
        if flag == "--nproc-per-node" and flags.get(flag, "").isalpha():
            agent_flags[flag] = flags[flag]  # each host counts its own devices
        elif flag in flags:
            value = flags[flag] if isinstance(getattr(Launch, name), str) else max(1, int(flags[flag]))
            options = replace(options, **{name: value})  # type: ignore[arg-type]
    if not has_own_hosts:
        options = replace(options, hosts=options.hosts or "1")
        if not (options.per_host or options.store_only or "--nproc-per-node" in flags):
            options = replace(options, per_host=1)
    agent = AgentOptions(flags=agent_flags)
    if options.join or options.ssh or options.emulate or options.print:
        return options, agent
    return _meet(options, agent, flags)


def count_processes(kind: str) -> int:
    """Return what ``--nproc-per-node`` means on this machine with ``gpu``, ``cpu``, ``xpu`` or ``auto``."""
    from torch.distributed.run import determine_local_world_size

    try:
        return int(determine_local_world_size(kind))
    except ValueError:
        raise UserError(f"--nproc-per-node {kind} finds no {kind.upper()} here: give a number, or cpu") from None


def in_users_words(error: UserError, flags: Mapping[str, str]) -> UserError:
    """Return the error with the flags that the user has typed in place of our options."""
    if any(flag in str(error) for flag in flags if flag in (*EQUIVALENTS, *OF_ENDPOINT)):
        return error
    typed = {with_hyphens(f"--{name}"): flag for flag, name in EQUIVALENTS.items() if flag in flags}
    if "--rdzv-endpoint" in flags:
        typed["--port"] = "port in --rdzv-endpoint"
    elif not flags.keys().isdisjoint(OF_ENDPOINT):
        typed["--port"] = "--master-port"
    message = re.sub(r"--[\w-]+", lambda option: typed.get(option[0], option[0]), str(error))
    return error if message == str(error) else UserError(message)


def _check_conflicts(options: Launch, flags: Mapping[str, str]) -> None:
    conflicts = {name: [flag] for flag, name in EQUIVALENTS.items()}
    conflicts |= {name: list(OF_ENDPOINT) for name in ("join", "ssh", "emulate", "print")}
    conflicts |= {"port": ["--rdzv-endpoint", "--master-port"], "strategy": ["--no-python"], "module": ["--no-python"]}
    conflicts["ssh"].append("--no-python")
    conflicts["emulate"].append("--no-python")
    for name, others in conflicts.items():
        for flag in others:
            if flag in flags and getattr(options, name) != getattr(Launch, name):
                raise UserError(f"{with_hyphens(f'--{name}')} cannot be combined with {flag}: remove one")
    if options.ssh and "--max-restarts" in flags:
        raise UserError("--ssh restarts your script by itself: replace --max-restarts by --restart-with=ARGUMENTS")


def _meet(options: Launch, agent: AgentOptions, flags: Mapping[str, str]) -> tuple[Launch, AgentOptions]:
    """Decide whether this host begins the job or joins it. With torchrun, all hosts may have the same command."""
    most = read_counts(options.hosts)[-1]
    is_static = flags.get("--rdzv-backend", "static") == "static"
    node_rank = int(flags["--node-rank"]) if is_static and "--node-rank" in flags else None
    if node_rank is not None and node_rank >= most:
        raise UserError(f"--node-rank counts from 0, so {node_rank} needs --nnodes {node_rank + 1} or more")
    flag, name, port = _read_endpoint(flags, STATIC_PORT if is_static else Launch.port)
    if most == 1:
        return options, replace(agent, port_of_ranks=port if is_static and "--master-port" in flags else 0)
    if "--standalone" in flags:
        raise UserError("--standalone is for one machine: remove it, and name the first machine with --rdzv-endpoint")
    if is_static and flags.keys().isdisjoint(OF_ENDPOINT):
        return options, agent
    if options.port == Launch.port:
        options = replace(options, port=port)
    settings = dict(re.findall(r"(\w+)=(\w+)", flags.get("--rdzv-conf", "")))
    if options.wait == Launch.wait:
        waits = [int(settings[key]) for key in ("timeout", "join_timeout", "read_timeout") if key in settings]
        options = replace(options, wait=max(waits, default=WAIT))
    agent = replace(agent, has_endpoint=port != 0, node_rank=node_rank)
    address = addresses.resolve(name, flag)
    is_here = addresses.is_own(address)
    if node_rank is not None:
        is_first = node_rank == 0
    elif "is_host" in settings:
        is_first = settings["is_host"][0].lower() in "1ty"
    else:
        is_first = is_here
        agent = replace(agent, may_join=not options.store_only)
    if is_here and not _is_for_listening(name, address):
        address = options.address or addresses.private_address()
    if not is_first:
        return replace(options, join=address), agent
    # Otherwise, a router or a container forwards the address to this machine.
    return replace(options, address=options.address or (address if is_here else "")), agent


def _read_endpoint(flags: Mapping[str, str], usual_port: int) -> tuple[str, str, int]:
    """Return the flag that names the first host, that name, and the port."""
    if "--rdzv-endpoint" not in flags:
        flag, name, port = "--master-addr", flags.get("--master-addr", network.LOOPBACK), flags.get("--master-port")
    elif with_port := re.fullmatch(r"(.+):(\d+)", flags["--rdzv-endpoint"]):
        flag, name, port = "--rdzv-endpoint", with_port[1], with_port[2]
    else:
        flag, name, port = "--rdzv-endpoint", flags["--rdzv-endpoint"], None
    if port and int(port) > 65535:
        raise UserError(f"there is no port {port}: give a number up to 65535")
    return flag, name, int(port) if port else usual_port


def _is_for_listening(name: str, address: str) -> bool:
    """Whether the other hosts mean the same address. Debian resolves its own name to one of loopback."""
    if ip_address(address).is_loopback:
        return name.strip("[]") in ("localhost", address)
    return not ip_address(address).is_unspecified
