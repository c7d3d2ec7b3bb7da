"""The options of ``manyhands launch``, and the checks of what the user has typed."""

import os
import re
import shutil
from dataclasses import dataclass, field
from typing import Annotated

from manyhands.cli.parser.flags import POSITIONAL
from manyhands.cli.parser.reader import with_hyphens
from manyhands.scripts.launch.script_command import read_shares
from manyhands.utils.bounds import Bounds, Few, Port
from manyhands.utils.errors import UserError
from manyhands.utils.machine.plain import Transport
from manyhands.utils.processes import main_module, signals
from manyhands.utils.terminal import terminal

Seconds = Annotated[int, Bounds(least=1, most=1_000_000)]


@dataclass(frozen=True, kw_only=True)
class Launch:
    """The options of ``manyhands launch``."""

    first = "--ssh --copy --python --hosts --join --strategy --balance --module --out --address --per-host --emulate"
    examples = (
        "manyhands launch --hosts 1 --per-host 2 train.py",
        "manyhands launch --standalone --nproc-per-node 2 train.py",
        "manyhands launch --ssh lab1,me@lab2 --strategy auto train.py",
        "manyhands launch --ssh hosts.txt --hosts 6 --restart-with=--resume train.py",
        "manyhands launch --hosts 2 train.py --lr 0.001",
        "manyhands launch --join 10.0.0.1 --key 5f1c09e7b2d84a6c31e0 train.py",
        "manyhands launch --hosts 2 --strategy auto -m tool.train",
        "manyhands launch --hosts 1:4 --store-only",
        "manyhands launch --hosts 2 --emulate 100Mbit/s train.py",
    )

    script: str = field(default="", metadata=POSITIONAL)
    """your Python file, followed by its own arguments"""
    module: str = ""
    """run this module instead of a script, as python -m does; its own arguments follow. You can also write -m"""
    strategy: str = ""
    """run a DDP script with auto, all-reduce, all-reduce:compression=eden:2 or streaming-sgd; options follow a colon"""
    balance: bool = False
    """divide each batch of a DDP script by the speeds of the hosts; it needs a DistributedSampler and a mean loss"""
    shares: str = ""
    """divide each batch in this ratio, such as 3,1, instead of measuring the speeds as --balance does. Give one number
    for each host or each rank, in the order of the ranks"""
    out: str = ""
    """write a run folder with this name; it needs --strategy. The folder is on the machine of rank 0"""
    ssh: str = ""
    """also run on these machines, through ssh: names such as lab1,me@lab2, or a file with one on each line"""
    copy: bool = False
    """with --ssh: keep a copy of the script's folder on each machine, with data and checkpoints, but without secrets"""
    exclude: str = ""
    """with --ssh: neither copy nor compare files and folders with these names or paths, such as 'old,data/*.zip'"""
    restart_with: str | None = None
    """with --ssh: the arguments that make your script resume. They are added when it is restarted, or when you repeat a
    job that has not finished. Write them as in --restart-with=--init_from=resume. If empty, it is restarted as it is"""
    not_here: bool = False
    """with --ssh: do not train on this machine; the first machine of --ssh has rank 0"""
    open_store: bool = False
    """let anyone in the network reach the ranks' store, for a script that needs the real address in MASTER_ADDR"""
    python: str = ""
    """with --ssh: the Python on the other machines, such as '~/venv/bin/python'; default: the same path as here"""
    env: str = ""
    """with --ssh: pass on these variables of your shell, such as HF_TOKEN,OMP_NUM_THREADS. PYTHONPATH always travels,
    and so do NCCL_*, TORCH_* and HF_*, except for secrets"""
    hosts: str = ""
    """start a job for this many machines, or for a range such as 1:4 if they may come and go; if --ssh names more
    machines, the others are spares"""
    join: str = ""
    """join the job of the machine with this address"""
    key: str = ""
    """the secret without which no machine can join; default: the variable MANYHANDS_KEY, or else a new one, which the
    first machine prints"""
    address: str = ""
    """the address at which the others reach this machine; default: a private one, or the one that leads to --join"""
    port: Port = 29400
    """port of the store. With 0, any free port is taken, which is the default for --hosts 1"""
    per_host: Few | None = None
    """processes on this machine; default: one for each GPU, or one; give 1 if the script starts its own"""
    with_local_rank: bool = False
    """give each process the argument --local_rank=N, which older scripts need"""
    transport: Transport = "auto"
    """how the CPU processes of one machine exchange with --strategy or distribute: auto uses shared memory, and gloo
    uses sockets, as PyTorch does"""
    skip_checks: bool = False
    """join without testing the connections, and train even if the machines' code, checkpoints or weights differ"""
    store_only: bool = False
    """run only the store here, and no script. Use this on a machine that stays on while the others come and go"""
    emulate: str = ""
    """run all hosts on this machine, with a link such as 100Mbit/s, 100Mbit/s,30ms or 100Mbit/s,shared (Linux, root);
    they work in the folders hosts/0, hosts/1 and so on"""
    shared_folder: bool = False
    """let all emulated hosts work in the current folder"""
    print: bool = False
    """print the commands for torchrun and Slurm instead of running the script"""
    grace: Seconds = 120
    """seconds for a save that is under way, and again from SIGTERM until the script is killed; must be longer than the
    script's own grace"""
    wait: Seconds = 20
    """seconds for which --join tries to reach the store, and --ssh its machines"""
    timeout: Seconds = 120
    """seconds after which a store, or a machine of --ssh, that does not answer counts as lost"""
    quiet: bool = False
    """print only errors and the script's output"""

    def say(self, line: str) -> None:
        if not self.quiet:
            terminal.tell(f"manyhands: {line}", always=True)  # the script may have a --quiet of its own


def check_options(options: Launch) -> None:
    if options.hosts:
        check_shares(options, read_counts(options.hosts))
    conflicts = {
        "store_only": ("join", "emulate", "print", "per_host"),
        "emulate": ("join", "address", "print"),
        "ssh": ("join", "key", "emulate", "print", "store_only"),
    }
    for name, others in conflicts.items():
        for other in others:
            if getattr(options, name) and getattr(options, other):
                raise UserError(f"--{name} cannot be combined with --{other}: remove one".replace("_", "-"))
    for name in ("copy", "exclude", "restart_with", "not_here", "python", "env"):
        if getattr(options, name) != getattr(Launch, name) and not options.ssh:
            flag = with_hyphens(f"--{name}")
            raise UserError(f"{flag} is for the machines of --ssh: remove it, or add --ssh lab1,lab2")
    if options.ssh and not signals.can_signal_process():
        raise UserError("--ssh does not work on Windows: use WSL, or --hosts here and --join on the other machines")
    if options.shared_folder and not options.emulate:
        raise UserError("--shared-folder is for emulated hosts: remove it, or add --emulate 100Mbit/s")
    if options.port == 0 and (options.join or options.print):
        raise UserError("--join and --print need the number of the store's --port, not 0")
    if options.print and not options.hosts:
        raise UserError("--print needs the number of machines: add --hosts")
    if options.out and not options.strategy:
        raise UserError("--out needs --strategy: add --strategy auto, or give `out` to distribute in your script")


def check_shares(options: Launch, hosts: range) -> None:
    count = len(read_shares(options.shares))
    if count and len(hosts) > 1:
        raise UserError("--shares needs a fixed number of --hosts: use --balance instead")
    if 0 < count < hosts[0]:
        raise UserError(f"--shares has {count} numbers for {hosts[0]} hosts: give one for each host, or each rank")


def check_script(options: Launch, *, is_program: bool) -> None:
    if options.store_only:
        if name := options.module or options.script:
            raise UserError(f"--store-only runs no script: remove it, or '{name}'")
    elif options.module:
        _check_module(options)
    elif not options.script:
        raise UserError("name your script after the options, as in: manyhands launch --hosts 2 train.py")
    elif is_program:
        if not (options.print or shutil.which(options.script)):
            raise UserError(f"there is no program '{options.script}': give its path, and make it executable")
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


def read_counts(text: str) -> range:
    numbers = re.fullmatch(r"([1-9]\d{0,3})(?::([1-9]\d{0,3}))?", text)
    if not numbers or not (hosts := range(int(numbers[1]), int(numbers[2] or numbers[1]) + 1)):
        raise UserError(f"--hosts takes a number from 1 to 9999, or a range such as 1:4, not '{text}'")
    return hosts


def shared_options(options: Launch) -> list[str]:
    """The options that all hosts of a job should have."""
    shared = "per_host", "transport", "grace", "timeout"
    names = [name for name in shared if getattr(options, name) != getattr(Launch, name)]
    words = [word for name in names for word in (with_hyphens(f"--{name}"), str(getattr(options, name)))]
    return words + [with_hyphens(f"--{name}") for name in ("skip_checks", "open_store") if getattr(options, name)]
