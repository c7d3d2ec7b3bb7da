"""``manyhands launch``: run a script on several processes or machines, with one command, or one on each machine."""

import os
import re
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, fields, replace
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from manyhands.cli.clusters import network_options
from manyhands.cli.flags import POSITIONAL, parse
from manyhands.cli.reader import HELP_FLAGS, with_hyphens
from manyhands.cli.script_command import ScriptCommand, is_in_file, read_shares, split_at_script, with_absolute_file
from manyhands.cli.script_process import reach_children
from manyhands.cli.startup import import_torch
from manyhands.clusters.launch import addresses
from manyhands.clusters.launch.fingerprint import ScriptFingerprint
from manyhands.clusters.launch.place import StartsOwnProcesses
from manyhands.clusters.launch.supervision import Supervision
from manyhands.utils.bounds import Bounds, Few, Port
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.system import firewall, main_module, network, output, shell, signals, terminal
from manyhands.utils.system.plain import IS_PLAIN, PLAIN, wants_plain

if TYPE_CHECKING:
    from manyhands.clusters.launch.settings import HostSettings
    from manyhands.clusters.launch.ssh.host_list import SshHost

DESCRIPTION = """Run your script on several machines. With --hosts 1, it runs only here.

--ssh starts it here and on the machines that you name. With --hosts, this machine prints a command for the others
instead. It hosts the store in which all meet. The machines test their connections and compare their scripts.
torchrun's agent then starts one process for each GPU.

Put the options before the script, and the script's own arguments after it.

With --strategy, a script that uses DDP runs on a slow link without a change: manyhands takes the place of PyTorch's
class DistributedDataParallel. With --balance, its DataLoader gives a slower machine less of each batch.

Ctrl-C and SIGTERM reach the script as SIGTERM, so that it can save. A second Ctrl-C kills it."""
TRUST = "PyTorch neither authenticates nor encrypts its connections: use a trusted network, or a VPN"
OWN_STORE = "a script that calls init_process_group listens at all addresses: if the firewall asks, deny access"
Seconds = Annotated[int, Bounds(least=1, most=1_000_000)]


@dataclass(frozen=True, kw_only=True)
class Launch:
    """The options of ``manyhands launch``."""

    first = "--ssh --copy --python --hosts --join --strategy --balance --module --out --address --per-host --emulate"
    examples = (
        "manyhands launch --hosts 1 --per-host 2 train.py",
        "manyhands launch --ssh lab1,me@lab2 --strategy auto train.py",
        "manyhands launch --hosts 2 train.py --lr 0.001",
        "manyhands launch --join 10.0.0.1 train.py --lr 0.001",
        "manyhands launch --hosts 2 --strategy auto -m tool.train",
        "manyhands launch --hosts 1:4 --store-only",
        "manyhands launch --hosts 2 --emulate 100Mbit/s train.py",
    )

    script: str = field(default="", metadata=POSITIONAL)
    """your Python file, followed by its own arguments"""
    module: str = ""
    """or -m: run this module instead of a script, as python -m does; its own arguments follow"""
    strategy: str = ""
    """run a DDP script with auto, all-reduce, all-reduce:compression=eden:2 or streaming-sgd; options follow a colon"""
    balance: bool = False
    """divide each batch of a DDP script by the speeds of the hosts; it needs a DistributedSampler and a mean loss"""
    shares: str = ""
    """balance in this ratio instead, such as 3,1: one number for each host or each rank, in the order of the ranks"""
    out: str = ""
    """write a run folder with this name; needs --strategy, and is on the machine of rank 0"""
    ssh: str = ""
    """also run on these machines, through ssh: names such as lab1,me@lab2, or a file with one on each line"""
    copy: bool = False
    """with --ssh: copy the script's folder to a new place there, without environments, runs and what git ignores"""
    python: str = ""
    """with --ssh: the Python on the other machines, such as '~/venv/bin/python'; default: the same path as here"""
    env: str = ""
    """with --ssh: pass on these variables of your shell, such as HF_HOME,OMP_NUM_THREADS; PYTHONPATH always is"""
    hosts: str = ""
    """start a job for so many machines, or for a range such as 1:4 if they may come and go"""
    join: str = ""
    """join the job of the machine with this address"""
    address: str = ""
    """the address at which the others reach this machine; default: a private one, or the one that leads to --join"""
    port: Port = 29400
    """of the store; 0: any free port, which is the default for --hosts 1"""
    per_host: Few | None = None
    """processes on this machine; default: one for each GPU, or one; give 1 if the script starts its own"""
    with_local_rank: bool = False
    """give each process the argument --local_rank=N, which older scripts need"""
    skip_checks: bool = False
    """join without testing the connections first"""
    store_only: bool = False
    """host only the store, on a machine that stays"""
    emulate: str = ""
    """run all hosts on this machine, with a link such as 100Mbit/s, 100Mbit/s,30ms or 100Mbit/s,shared (Linux, root);
    they work in hosts/0, hosts/1 …"""
    shared_folder: bool = False
    """let all emulated hosts work in the current folder"""
    print: bool = False
    """print the commands for torchrun and Slurm instead of running the script"""
    grace: Seconds = 120
    """seconds from SIGTERM until the script is killed; must be longer than the script's own grace"""
    wait: Seconds = 20
    """seconds for which --join tries to reach the store, and --ssh its machines"""
    timeout: Seconds = 120
    """seconds after which a store that does not answer counts as lost"""
    quiet: bool = False
    """print only errors and the script's output"""

    def say(self, line: str) -> None:
        if not self.quiet:
            terminal.tell(f"manyhands: {line}", always=True)  # the script may have a --quiet of its own


def run(argv: Sequence[str]) -> int:
    options, command = _read(argv)
    signals.ignore_repeated_termination()
    with output.dropped_if_lost():
        if options.ssh:
            _supervise(options, command)
            return 0
        if supervision := Supervision.claim():
            return _run_supervised(options, command, supervision)
        return _run_here(options, command, None)


def _run_here(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> int:
    if options.strategy or not options.emulate:
        _import_torch_quietly()
    if options.strategy:
        command = replace(command, strategy=_read_strategy(options.strategy))
    if options.emulate:
        return _emulate(options, command)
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
        return _run_here(options, command, supervision)
    except (UserError, RunError) as error:
        supervision.tell_failure(error)
        return 2
    except KeyboardInterrupt:
        return 128 + signals.TERMINATION


# ---- options


def _read(argv: Sequence[str]) -> tuple[Launch, ScriptCommand]:
    switches = HELP_FLAGS | {with_hyphens(f"--{option.name}") for option in fields(Launch) if option.type is bool}
    own, arguments = split_at_script(argv, switches)
    if any(word.startswith("--strategy.") for word in own):
        raise UserError("write the options of a strategy after its name, as in --strategy streaming-sgd:period=4")
    options = parse(Launch, own, "manyhands launch", DESCRIPTION)
    if options.balance or options.shares:
        options = replace(options, balance=True, strategy=options.strategy or "all-reduce")
    _check(options)
    _check_script(options)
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
    )


def _check(options: Launch) -> None:
    if not (options.hosts or options.join or options.ssh):
        raise UserError(
            "before the script, give --hosts N on the first machine and --join ADDRESS on the others, or --ssh HOSTS"
        )
    if options.hosts:
        _check_shares(options, _read_hosts(options.hosts))
    conflicts = {
        "store_only": ("join", "emulate", "print", "per_host"),
        "emulate": ("join", "address", "print"),
        "ssh": ("join", "emulate", "print", "store_only"),
    }
    for name, others in conflicts.items():
        for other in others:
            if getattr(options, name) and getattr(options, other):
                raise UserError(f"--{name} cannot be combined with --{other}: remove one".replace("_", "-"))
    for name in ("copy", "python", "env"):
        if getattr(options, name) and not options.ssh:
            raise UserError(f"--{name} is for the machines of --ssh: remove it, or add --ssh lab1,lab2")
    if options.ssh and not signals.can_signal_process():
        raise UserError("--ssh does not work on Windows: use WSL, or --hosts here and --join on the other machines")
    if options.shared_folder and not options.emulate:
        raise UserError("--shared-folder is for emulated hosts: remove it, or add --emulate 100Mbit/s")
    if options.port == 0 and (options.join or options.print):
        raise UserError("--join and --print need the number of the store's --port, not 0")
    if options.print and not network.store_has_libuv():
        raise UserError("torchrun does not work on Windows: remove --print, and launch starts your script itself")
    if options.out and not options.strategy:
        raise UserError("--out needs --strategy: add --strategy auto, or give `out` to distribute in your script")


def _check_shares(options: Launch, hosts: range) -> None:
    count = len(read_shares(options.shares))
    if count and len(hosts) > 1:
        raise UserError("--shares needs a fixed number of --hosts: use --balance instead")
    if 0 < count < hosts[0]:
        raise UserError(f"--shares has {count} numbers for {hosts[0]} hosts: give one for each host, or each rank")


def _check_script(options: Launch) -> None:
    if options.store_only:
        if name := options.module or options.script:
            raise UserError(f"--store-only runs no script: remove it, or '{name}'")
    elif options.module:
        _check_module(options)
    elif not options.script:
        raise UserError("name your script after the options, as in: manyhands launch --hosts 2 train.py")
    elif options.script in ("python", "python3"):
        raise UserError(f"name your script without '{options.script}', as in: manyhands launch --hosts 2 train.py")
    elif not options.print and not os.path.isfile(options.script):
        if not options.script.endswith(".py") and main_module.may_be_module(options.script):
            advice = f"to run a module, write -m {options.script}"
        elif options.ssh and not options.script.endswith(".py"):
            advice = "check its path, and write the hosts without spaces, as in --ssh lab1,lab2"
        elif options.hosts == "1" or options.ssh:
            advice = "check its path"
        else:
            advice = "each machine needs its own copy"
        raise UserError(f"there is no script '{options.script}': {advice}")


def _check_module(options: Launch) -> None:
    if options.module.endswith(".py") and os.path.isfile(options.module):
        raise UserError(f"'{options.module}' is a script, not a module: remove -m")
    if not options.print and not main_module.may_be_module(options.module):
        raise UserError(f"there is no module '{options.module}': check its name, and install it on each machine")


def _read_strategy(text: str) -> str:
    """The usual text of a strategy, by which hosts can compare theirs. Raises UserError if it cannot replace DDP."""
    from manyhands.own_loop.drop_in.supported import read_ddp_strategy

    strategy = read_ddp_strategy(text)
    return text if is_in_file(text) else str(strategy)


def _read_hosts(text: str) -> range:
    numbers = re.fullmatch(r"([1-9]\d{0,3})(?::([1-9]\d{0,3}))?", text)
    if not numbers or not (hosts := range(int(numbers[1]), int(numbers[2] or numbers[1]) + 1)):
        raise UserError(f"--hosts takes a number from 1 to 9999, or a range such as 1:4, not '{text}'")
    return hosts


def _import_torch_quietly() -> None:
    """torch would print pages of C++ frames for a lost store. The script keeps its warnings."""
    if "TORCH_CPP_LOG_LEVEL" not in os.environ:
        os.environ["TORCH_CPP_LOG_LEVEL"] = "FATAL"
        import_torch()
        del os.environ["TORCH_CPP_LOG_LEVEL"]


def _settings(
    options: Launch, command: ScriptCommand, hosts: range, supervision: Supervision | None = None
) -> "HostSettings":
    from manyhands.clusters.launch.settings import HostSettings
    from manyhands.utils.system import device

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
    settings = HostSettings(
        script=command.name,
        command=command.python_words() if command.name else [],
        strategy=" ".join(command.method),
        hosts=hosts,
        processes=options.per_host or device.gpu_count() or 1,
        address=address,
        interface=addresses.interface_of(address),
        store=(joined or address, options.port),
        has_store=not joined,
        grace=options.grace,
        supervision=supervision,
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
    from manyhands.utils.system import device

    if settings.interface in settings.variables()["GLOO_SOCKET_IFNAME"].split(","):
        addresses.check_ranks_listen_at(settings.address, settings.interface, has_gpus=device.gpu_count() > 0)
    for variable in settings.other_interfaces():
        terminal.warn([f"with your {variable}, the ranks may listen elsewhere than at {settings.address}"], always=True)
    if advice := device.advice_for_unused_gpu():
        terminal.warn([f"the script cannot use a GPU, because {advice}"], always=True)


# ---- real hosts


def _begin(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> None:
    from manyhands.clusters.launch.checks import HostChecks
    from manyhands.clusters.launch.host import JobHost
    from manyhands.clusters.launch.store import JobStore, serve
    from manyhands.utils.system import device

    settings = _settings(options, command, _read_hosts(options.hosts), supervision)
    needs_no_known_port = settings.is_alone and options.port == Launch.port  # so that several such jobs can run
    server = serve(settings.address, 0 if needs_no_known_port else options.port)
    settings = replace(settings, store=(settings.address, server.port))
    store = JobStore(*settings.store)
    checks = None
    if settings.command:
        checks = HostChecks(settings, store, store.admit(settings.strategy, has_gpus=device.gpu_count() > 0))
        checks.enter(_fingerprint(command), tries_network=False)
    if settings.command and not network.store_has_libuv():
        options.say(OWN_STORE)
    if not settings.is_alone:
        _invite(options, settings, command)
    store.announce(settings.hosts)
    if supervision:
        supervision.tell_store(*settings.store)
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


def _invite(options: Launch, settings: "HostSettings", command: ScriptCommand) -> None:
    options.say(f"the store listens at {addresses.endpoint(*settings.store)}, on {settings.interface}")
    others = [address for address in addresses.usable_addresses() if address != settings.address]
    if others and not (options.address or settings.supervision):
        options.say(f"if the others reach this machine at {' or '.join(others)}, give that as --address")
    options.say(TRUST)
    if settings.address != network.LOOPBACK and (rule := firewall.rule_of_active_firewall(settings.address)):
        options.say(f"if this machine's firewall keeps a host out, run: {rule.replace(settings.address, 'ADDRESS')}")
    if not (options.quiet or settings.supervision):
        options.say("on each other machine, run:")
        print(_command_for_others(options, settings, command), flush=True)


def _shared_options(options: Launch) -> list[str]:
    """The options that all hosts of a job should have."""
    names = [name for name in ("per_host", "grace", "timeout") if getattr(options, name) != getattr(Launch, name)]
    words = [word for name in names for word in (with_hyphens(f"--{name}"), str(getattr(options, name)))]
    return [*words, "--skip-checks"] if options.skip_checks else words


def _command_for_others(options: Launch, settings: "HostSettings", command: ScriptCommand) -> str:
    address, port = settings.store
    words = ["manyhands", "launch", "--join", address, *_shared_options(options)]
    if port != Launch.port:
        words += ["--port", str(port)]
    if options.print:
        words += ["--hosts", options.hosts, "--print"]
    return shell.join([*words, *replace(command, name=command.name or "SCRIPT").words()])


def _join(options: Launch, command: ScriptCommand, supervision: Supervision | None) -> None:
    from manyhands.clusters.launch.host import JobHost
    from manyhands.clusters.launch.joining import JoinRequest

    if terminal.is_watched():
        options.say(f"connecting to {options.join}")
    request = JoinRequest(options.join, options.port, options.wait, is_supervised=bool(supervision))
    store = request.store
    with nullcontext() if supervision else request.telling_refusal():
        hosts = request.read_hosts(tries_network=not options.skip_checks)
        if options.hosts and _read_hosts(options.hosts) != hosts:
            raise UserError(
                f"the job at {store.where} was not started with --hosts {options.hosts}: remove that option"
            )
        settings = _settings(options, command, hosts, supervision)
        checks = request.enter(settings, _fingerprint(command), tries_network=not options.skip_checks)
    options.say(f"joining the job at {store.where} from {settings.address}, on {settings.interface}")
    options.say(TRUST)
    reach_children(os.environ)
    JobHost(settings, store, options.timeout, options.say).run(checks)


def _fingerprint(command: ScriptCommand) -> ScriptFingerprint:
    return ScriptFingerprint.of(command.name, command.arguments, is_module=command.is_module)


def _print_torchrun(options: Launch, command: ScriptCommand) -> None:
    from torch.distributed.launcher.api import LaunchConfig

    from manyhands.clusters.launch.joining import JoinRequest

    if options.hosts:
        hosts = _read_hosts(options.hosts)
    else:
        hosts = JoinRequest(options.join, options.port, options.wait).read_hosts(tries_network=False)
    settings = _settings(options, command, hosts)
    print(shell.join(["env", *map("=".join, settings.variables().items()), *settings.torchrun()]))
    options.say(f"torchrun's stores listen at all addresses of a machine. {TRUST}")
    if "shutdown_timeout" not in {option.name for option in fields(LaunchConfig)}:
        warning = "this version of torchrun ignores --grace, and kills the script 30 s after SIGTERM"
        terminal.warn([f"{warning}: upgrade PyTorch, or remove --print"], always=True)
    if settings.has_store and hosts[-1] > 1:
        options.say(f"each other machine gets its command from: {_command_for_others(options, settings, command)}")
    if settings.has_store:
        options.say(f"in a Slurm job with one task on each node, run instead: {_slurm_command(settings)}")


def _slurm_command(settings: "HostSettings") -> str:
    """A line for a job script. Slurm decides the hosts, so the line has no address or interface of this machine."""
    first_host = '$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)'
    return (
        f'srun torchrun --nnodes "$SLURM_NNODES" --nproc-per-node {settings.processes} --rdzv-id "$SLURM_JOB_ID" '
        f'--rdzv-backend c10d --rdzv-endpoint "{first_host}:{settings.store[1]}" '
        f"{shell.join(settings.torchrun_command())}"
    )


# ---- hosts that ssh starts


@dataclass(frozen=True)
class _SshArguments:
    """The arguments of the ``launch`` on each host."""

    options: Launch
    command: ScriptCommand
    command_of_others: ScriptCommand

    def of_first(self, host: "SshHost", address: str) -> list[str]:
        options = self.options
        port = 0 if options.port == Launch.port else options.port  # so that no host can end up in another job
        words = ["--hosts", options.hosts, "--port", str(port)]
        if address := options.address or address:
            words += ["--address", address]
        if options.quiet:
            words.append("--quiet")
        return [*words, *self._shared(host), *self.command.words()]

    def of_other(self, host: "SshHost", store: tuple[str, int]) -> list[str]:
        words = ["--join", store[0], "--port", str(store[1]), "--wait", str(self.options.wait), "--quiet"]
        return [*words, *self._shared(host), *self.command_of_others.words()]

    def _shared(self, host: "SshHost") -> list[str]:
        return _shared_options(replace(self.options, per_host=self.options.per_host or host.slots))


def _supervise(options: Launch, command: ScriptCommand) -> None:
    from manyhands.clusters.launch.ssh.client import SshClient
    from manyhands.clusters.launch.ssh.folder_copy import FolderCopy
    from manyhands.clusters.launch.ssh.host_list import read_hosts
    from manyhands.clusters.launch.ssh.keeper import KeeperOrder
    from manyhands.clusters.launch.ssh.supervisor import SshJob, Supervisor, with_this_machine_first

    order = KeeperOrder(
        _working_folders(), command.name, command.is_module, "", _read_variables(options.env), options.grace
    )
    hosts = with_this_machine_first(read_hosts(options.ssh), options.wait)
    options = replace(options, hosts=options.hosts or str(len(hosts)))
    counts = _read_hosts(options.hosts)
    if len(hosts) not in counts:
        raise UserError(f"with this machine, --ssh gives {len(hosts)} hosts: remove --hosts {options.hosts}")
    _check_shares(options, counts)
    command = replace(command, strategy=options.strategy)  # this machine's launch checks it, for that needs torch
    copy, command_of_others = None, command
    if options.copy and command.is_module:
        copy = FolderCopy("")
    elif options.copy:
        copy = FolderCopy(command.name)
        command_of_others = replace(command, name=copy.script)
    job = SshJob(
        hosts=hosts,
        fewest_hosts=counts[0],
        client=SshClient(python=options.python or sys.executable, wait=options.wait, timeout=options.timeout),
        order=order,
        copy=copy,
        arguments=_SshArguments(options, command, command_of_others),
    )
    Supervisor(job, options.say).run()


def _working_folders() -> list[str]:
    """Return the real path, and the shell's. On a file server, only the second may be the one that its clients have."""
    try:
        folder = os.getcwd()
    except FileNotFoundError:
        raise UserError("the current folder has been deleted: start in another one") from None
    of_shell = os.environ.get("PWD", "")
    if os.path.isabs(of_shell) and os.path.realpath(of_shell) == folder:
        return [folder, of_shell]
    return [folder]


def _read_variables(names: str) -> dict[str, str]:
    variables = {PLAIN: "1"} if wants_plain() else {}
    for name in filter(None, map(str.strip, names.split(","))):
        if name not in os.environ:
            raise UserError(f"--env takes names of variables, and your shell has no '{name}': export it first")
        variables[name] = os.environ[name]
    return variables


# ---- emulated hosts


def _emulate(options: Launch, command: ScriptCommand) -> int:
    from manyhands.clusters.emulated_hosts.commands import run_on_hosts
    from manyhands.clusters.emulated_hosts.errors import CannotEmulate
    from manyhands.clusters.emulated_hosts.hosts import Hosts
    from manyhands.utils.system.device import gpu_count

    if gpu_count():
        options.say("emulated hosts use no GPU: to compare them with a real host, set CUDA_VISIBLE_DEVICES=-1 for that")
    count = _read_hosts(options.hosts)[-1]
    launch = [sys.executable, "-m", "manyhands", "launch", "--quiet", *_shared_options(options)]
    variables = {}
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
