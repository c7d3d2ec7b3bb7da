"""``manyhands launch``: run a script on several processes or machines, with one command, or one on each machine."""

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import fields, replace
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.parser.flags import parse
from manyhands.cli.parser.launch_flags import flags_of_variables, take_flags
from manyhands.cli.parser.launch_options import Launch, check_options, check_script, read_counts, shared_options
from manyhands.cli.parser.launch_torchrun import count_processes, in_users_words, translate
from manyhands.cli.parser.reader import HELP_FLAGS, with_hyphens
from manyhands.scripts.job import addresses, gate
from manyhands.scripts.job.place import SKIPS_CHECKS, StartsOwnProcesses
from manyhands.scripts.job.supervision import Supervision
from manyhands.scripts.launch.fingerprint import ScriptFingerprint
from manyhands.scripts.launch.script_command import (
    ScriptCommand,
    is_in_file,
    read_shares,
    split_at_script,
    with_absolute_file,
)
from manyhands.scripts.ranks.script_process import reach_children
from manyhands.trainer.options.networks import network_options
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.machine import firewall, network
from manyhands.utils.machine.plain import IS_PLAIN, wants_plain
from manyhands.utils.processes import output, shell, signals
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.scripts.job.settings import HostSettings

DESCRIPTION = """Run your script on several machines. With --hosts 1, it runs only here.

--ssh starts it here and on the machines that you name, and starts it again if a machine is lost. Without --ssh, the
machine with --hosts prints a command with the job's key for the others, and runs the store, a small server through
which the machines find each other. The machines test their connections and compare their scripts. torchrun's agent then
starts one process for each GPU.

Put the options before the script, and the script's own arguments after it. launch also takes torchrun's flags.

With --strategy, a script that uses DDP runs on a slow link without a change: manyhands takes the place of PyTorch's
class DistributedDataParallel. With --balance, its DataLoader gives a slower machine less of each batch.

Ctrl-C and SIGTERM reach the script as SIGTERM, so that it can save. A second Ctrl-C kills it."""
NO_HOSTS = "before the script, give --hosts N on the first machine and --join ADDRESS on the others, or --ssh HOSTS"
TRUST = "Gloo and NCCL neither authenticate nor encrypt their connections: use a trusted network, or a VPN"


def run(argv: Sequence[str]) -> int:
    options, flags, arguments = _read(argv)
    try:
        return _run(*_make_command(options, flags, arguments), argv)
    except UserError as error:
        raise in_users_words(error, flags) from error.__cause__


def _run(options: Launch, command: ScriptCommand, argv: Sequence[str]) -> int:
    signals.ignore_repeated_termination()
    supervision = Supervision.claim()
    options = _with_key(options, command, supervision)
    with output.dropped_if_lost():
        if options.ssh:
            from manyhands.cli.launch_ssh import supervise

            supervise(options, command, argv)
            return 0
        if supervision:
            return _run_supervised(options, command, supervision)
        return _run_here(options, command, None)


def _with_key(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> Launch:
    """Leave the key empty if nothing gives one. The script does not inherit the variable."""
    key_of_shell = os.environ.pop(gate.VARIABLE, "")
    key = supervision.role.key if supervision else options.key or key_of_shell
    if not key and command.agent.has_endpoint:  # all hosts start at once, so none can print a key for the others
        key = gate.key_of_user()
    return replace(options, key=key)


def _run_here(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> int:
    if options.skip_checks:
        os.environ[SKIPS_CHECKS] = "1"
    if options.strategy or not options.emulate:
        _import_torch_quietly()
    if options.strategy:
        command = replace(command, strategy=_read_strategy(options.strategy))
    if options.emulate:
        return _emulate(options, command)
    if kind := command.agent.flags.get("--nproc-per-node"):
        flags = {flag: value for flag, value in command.agent.flags.items() if flag != "--nproc-per-node"}
        command = replace(command, agent=replace(command.agent, flags=flags))
        options = replace(options, per_host=count_processes(kind))
    if options.print:
        _print_torchrun(options, command)
    elif options.join:
        _join(options, command, supervision)
    else:
        _begin(options, command, supervision)
    return 0


def _run_supervised(options: Launch, command: ScriptCommand, supervision: Supervision) -> int:
    """Leave the last line to the supervisor, which has one for all hosts."""
    try:
        supervision.end_with_keeper()
        try:
            return _run_here(options, command, supervision)
        finally:
            signals.on_any_request_to_end(lambda: None)  # the supervisor stops all hosts, also one that is ending
    except (UserError, RunError) as error:
        supervision.tell_failure(error)
        return 2
    except KeyboardInterrupt:
        return 128 + signals.TERMINATION


# ---- options


def _read(argv: Sequence[str]) -> tuple[Launch, dict[str, str], list[str]]:
    """Return our own options, torchrun's flags, and the script's arguments."""
    types = {with_hyphens(f"--{option.name}"): option.type for option in fields(Launch)}
    switches = HELP_FLAGS | {name for name, kind in types.items() if kind is bool}
    flags, words = take_flags(argv, types, switches)
    own, arguments = split_at_script(words, switches)
    if any(word.startswith("--strategy.") for word in own):
        raise UserError("write the options of a strategy after its name, as in --strategy streaming-sgd:period=4")
    if "--restart-with" in own[:-1]:  # its value usually begins with a hyphen, which only this form allows
        index = own.index("--restart-with")
        own[index : index + 2] = ["=".join(own[index : index + 2])]
    options = parse(Launch, own, "manyhands launch", DESCRIPTION)
    if not (options.hosts or options.join or options.ssh):
        flags = flags_of_variables() | flags
        is_misplaced = any(word.partition("=")[0] in ("--hosts", "--join", "--ssh") for word in arguments)
        if not flags and (is_misplaced or options.store_only or options.emulate):
            raise UserError(NO_HOSTS)
    return options, flags, arguments


def _make_command(options: Launch, flags: Mapping[str, str], arguments: list[str]) -> tuple[Launch, ScriptCommand]:
    if options.balance or options.shares:
        options = replace(options, balance=True, strategy=options.strategy or "all-reduce")
    options, agent = translate(options, flags)
    check_options(options)
    check_script(options, is_program=agent.is_program)
    if options.balance and wants_plain():
        options.say(f"all ranks get equal shares, because {IS_PLAIN}")
        options = replace(options, balance=False, shares="")
    return options, ScriptCommand(
        name=options.module or options.script,
        is_module=bool(options.module),
        arguments=arguments,
        out=options.out or None,
        balance=options.balance,
        shares=read_shares(options.shares),
        with_local_rank=options.with_local_rank,
        agent=agent,
    )


def _read_strategy(text: str) -> str:
    """The usual text of a strategy, by which hosts can compare theirs. Raises UserError if it cannot replace DDP."""
    from manyhands.scripts.drop_in.supported import read_ddp_strategy

    strategy = read_ddp_strategy(text)
    return text if is_in_file(text) else str(strategy)


def _import_torch_quietly() -> None:
    """torch would print pages of C++ frames for a lost store. The script keeps its warnings."""
    if "TORCH_CPP_LOG_LEVEL" not in os.environ:
        os.environ["TORCH_CPP_LOG_LEVEL"] = "FATAL"
        import torch  # noqa: F401

        del os.environ["TORCH_CPP_LOG_LEVEL"]


def _settings(
    options: Launch, command: ScriptCommand, hosts: range, supervision: Supervision | None = None
) -> "HostSettings":
    from manyhands.scripts.job.settings import HostSettings
    from manyhands.utils.pytorch import device

    joined = options.join and addresses.resolve(options.join, "--join")
    if options.address:
        address = addresses.resolve(options.address, "--address")
    elif joined:
        address = addresses.address_towards(joined)
    elif hosts[-1] == 1 and command.name:
        address = network.LOOPBACK
    else:
        if supervision:
            _override_loopback(options)
        addresses.check_chosen_interfaces()
        address = addresses.private_address()
        if ip_address(address).is_loopback:
            variable = f"GLOO_SOCKET_IFNAME={os.environ['GLOO_SOCKET_IFNAME']}"
            terminal.warn([f"with your {variable}, no other machine can join: unset it, and start again"], always=True)
    if not ip_address(address).is_loopback:
        _override_loopback(options)
        addresses.check_chosen_interfaces()
    store = (joined or address, options.port)
    if supervision:
        store = (network.LOOPBACK, supervision.tunnel_port)
    settings = HostSettings(
        script=command.name,
        command=command.python_words() if command.name else [],
        strategy=" ".join(command.method),
        hosts=hosts,
        processes=options.per_host or device.gpu_count() or 1,
        address=address,
        interface=addresses.interface_of(address),
        store=store,
        has_store=not joined,
        has_open_store=options.open_store,
        grace=options.grace,
        supervision=supervision,
        agent=command.agent,
        transport=options.transport,
    )
    if not options.address and address != joined:
        addresses.check_reachable(address, settings.interface)
    if command.name:
        _check_ranks(settings)
    return settings


def _override_loopback(options: Launch) -> None:
    if dropped := addresses.drop_loopback_choice():
        options.say(f"ignoring your {' and '.join(dropped)}, because other machines cannot reach that interface")


def _check_ranks(settings: "HostSettings") -> None:
    """Refuse or warn if the script would not use the address or the GPUs that the user expects."""
    from manyhands.utils.pytorch import device

    if settings.interface in settings.variables()["GLOO_SOCKET_IFNAME"].split(","):
        addresses.check_ranks_listen_at(settings.address, settings.interface, has_gpus=device.gpu_count() > 0)
    for variable in settings.other_interfaces():
        terminal.warn([f"with your {variable}, the ranks may listen elsewhere than at {settings.address}"], always=True)
    if advice := device.advice_for_unused_gpu():
        terminal.warn([f"the script cannot use a GPU, because {advice}"], always=True)


# ---- real hosts


def _begin(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> None:
    from manyhands.scripts.job.store import JobStore, PortInUse, StoreServer
    from manyhands.scripts.launch.checks import HostChecks
    from manyhands.scripts.launch.host import JobHost
    from manyhands.utils.pytorch import device

    settings = _settings(options, command, read_counts(options.hosts), supervision)
    needs_no_known_port = settings.is_alone and options.port == Launch.port  # so that several such jobs can run
    key = options.key or gate.new_key()
    try:
        server = StoreServer(settings.store[0], 0 if needs_no_known_port else options.port, key)
    except PortInUse:
        if not command.agent.may_join:
            raise
        _join(replace(options, join=settings.address), command, supervision)
        return
    settings = replace(settings, store=(settings.store[0], server.port))
    store = JobStore(*settings.store, key)
    checks = None
    if settings.command:
        checks = HostChecks(settings, store, store.admit(settings.strategy, has_gpus=device.gpu_count() > 0))
        checks.enter(_fingerprint(command, settings), tries_network=False)
    if not settings.is_alone:
        _invite(options, settings, command, key)
    store.announce(settings.hosts, command.agent.run_id)
    if supervision:
        supervision.tell_store(settings.address, server.port)
    reach_children(os.environ)
    has_own_threads = "OMP_NUM_THREADS" in os.environ
    try:
        JobHost(settings, store, options.timeout, options.say).run(checks)
    except StartsOwnProcesses:
        if options.per_host or not settings.is_alone:
            raise
        options.say(f"{command.name} starts its own processes, so it begins again, as with --per-host 1")
        if not has_own_threads:
            del os.environ["OMP_NUM_THREADS"]
        _begin(replace(options, per_host=1, port=0), command, supervision)


def _invite(options: Launch, settings: "HostSettings", command: ScriptCommand, key: str) -> None:
    if settings.supervision:
        options.say(f"the store is reached only through ssh; the ranks use {settings.address}, on {settings.interface}")
    else:
        endpoint = addresses.endpoint(*settings.store)
        options.say(f"the hosts meet at the job's store, which listens at {endpoint} (interface {settings.interface})")
    others = [address for address in addresses.usable_addresses() if address != settings.address]
    if others and not (options.address or settings.supervision):
        options.say(f"if the others reach this machine at {' or '.join(others)}, give that as --address")
    options.say(TRUST)
    if settings.address != network.LOOPBACK and (rule := firewall.rule_of_active_firewall(settings.address)):
        options.say(f"if this machine's firewall keeps a host out, run: {rule.replace(settings.address, 'ADDRESS')}")
    if not options.key or not (options.quiet or settings.supervision or command.agent.has_endpoint):
        options.say("on each other machine, run:")
        print(_command_for_others(options, settings, command, ["--key", key]), flush=True)


def _command_for_others(options: Launch, settings: "HostSettings", command: ScriptCommand, more: list[str]) -> str:
    address, port = settings.store
    words = ["manyhands", "launch", "--join", address, *shared_options(options), *more]
    if port != Launch.port:
        words += ["--port", str(port)]
    return shell.join([*words, *replace(command, name=command.name or "SCRIPT").words()])


def _join(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> None:
    from manyhands.scripts.launch.host import JobHost
    from manyhands.scripts.launch.joining import JoinRequest

    if terminal.is_watched():
        options.say(f"connecting to {options.join}")
    request = JoinRequest(options.join, options.port, options.key, options.wait, supervision)
    store = request.store
    with nullcontext() if supervision else request.telling_refusal():
        hosts = request.read_hosts(tries_network=not (options.skip_checks or supervision))
        if options.hosts and read_counts(options.hosts) != hosts:
            raise UserError(
                f"the job at {store.where} was not started with --hosts {options.hosts}: give the same on all hosts"
            )
        settings = _settings(options, command, hosts, supervision)
        checks = request.enter(settings, _fingerprint(command, settings), tries_network=not options.skip_checks)
    options.say(f"joining the job at {store.where} from {settings.address}, on {settings.interface}")
    options.say(TRUST)
    reach_children(os.environ)
    JobHost(settings, store, options.timeout, options.say).run(checks)


def _fingerprint(command: ScriptCommand, settings: "HostSettings") -> ScriptFingerprint:
    is_whole = not settings.is_alone
    return ScriptFingerprint.of(command.name, command.arguments, is_module=command.is_module, is_whole=is_whole)


def _print_torchrun(options: Launch, command: ScriptCommand) -> None:
    hosts = read_counts(options.hosts)
    settings = _settings(options, command, hosts)
    print(shell.join(["env", *map("=".join, settings.variables().items()), *settings.torchrun()]))
    options.say(f"torchrun's stores have no key, and listen at all addresses of a machine. {TRUST}")
    if settings.has_store and hosts[-1] > 1:
        others = _command_for_others(options, settings, command, ["--hosts", options.hosts, "--print"])
        options.say(f"each other machine gets its command from: {others}")
    if settings.has_store:
        for_slurm = _slurm_command(replace(options, per_host=settings.processes), command)
        options.say(f"in a Slurm job with one task on each node, run instead: {for_slurm}")


def _slurm_command(options: Launch, command: ScriptCommand) -> str:
    """Return a line for a job script. Slurm decides the hosts, and passes the line's new key on to them."""
    first_host = '$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)'
    cores = "${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}"  # Slurm 22.05 and 23.02 do not pass it on
    return (
        f"{gate.VARIABLE}=$(head -c 15 /dev/urandom | base64) srun {cores} manyhands launch "
        f'--nnodes "$SLURM_NNODES" --rdzv-backend c10d --rdzv-endpoint "{first_host}:{options.port}" '
        f"{shell.join([*shared_options(options), *command.words()])}"
    )


# ---- emulated hosts


def _emulate(options: Launch, command: ScriptCommand) -> int:
    from manyhands.clusters.emulated_hosts.commands import run_on_hosts
    from manyhands.clusters.emulated_hosts.errors import CannotEmulate
    from manyhands.clusters.emulated_hosts.hosts import Hosts
    from manyhands.utils.pytorch.device import gpu_count

    if gpu_count():
        options.say("emulated hosts use no GPU: to compare them with a real host, set CUDA_VISIBLE_DEVICES=-1 for that")
    count = read_counts(options.hosts)[-1]
    launch = [sys.executable, "-m", "manyhands", "launch", "--quiet", *shared_options(options)]
    variables = {gate.VARIABLE: gate.new_key()}
    if command.is_module:  # the hosts work in other folders, but must find the module in this one
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [os.getcwd(), os.environ.get("PYTHONPATH")]))
    else:
        command = replace(command, name=os.path.abspath(command.name))
    script = replace(command, strategy=with_absolute_file(command.strategy)).words()
    try:
        link = network_options(options.emulate, simulated=False)
        with Hosts.on_network(count, link["network"], link.get("delay", "")) as hosts:
            folders = [Path() if options.shared_folder else _make_folder(number) for number in range(count)]
            for number, folder in enumerate(folders):
                options.say(f"host {number} is {hosts.address(number)}, and works in {folder.absolute()}")
            join = ["--join", hosts.address(0), "--wait", str(options.timeout)]
            roles = [["--hosts", options.hosts], *[join] * (count - 1)]
            commands = [[*launch, *role, "--address", hosts.address(host), *script] for host, role in enumerate(roles)]
            statuses = run_on_hosts(hosts, commands, folders, variables)
        for run in dict.fromkeys(folder / options.out for folder in folders if options.out):
            if not any(statuses) and (run / "run.json").exists():
                options.say(f"to see the run: {shell.join(['manyhands', 'report', str(run)])}")
    except CannotEmulate as error:
        raise UserError(
            error.problem, "start each host in its own terminal instead, with --address 127.0.0.1"
        ) from None
    except UserError as error:
        own_names = {"--cluster.hosts": "--hosts", "--cluster.network": "--emulate"}
        raise UserError(error.describe(lambda option: own_names.get(option, option))) from None
    return 2 if any(statuses) else 0


def _make_folder(host: int) -> Path:
    folder = Path("hosts", str(host))
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"cannot make the folder {folder} ({error.strerror}): start in another folder") from None
    return folder
