"""``manyhands launch --ssh``: turns the options into a job for the supervisor."""

import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from manyhands.cli.parser.launch_options import Launch, check_shares, read_counts, shared_options
from manyhands.scripts.job.gate import new_key
from manyhands.scripts.job.project import Project
from manyhands.scripts.launch.script_command import ScriptCommand
from manyhands.scripts.ssh.client import SshClient
from manyhands.scripts.ssh.host_list import SshHost, read_hosts
from manyhands.scripts.ssh.job import SshJob, split_off_this_machine
from manyhands.scripts.ssh.keeper import KeeperOrder
from manyhands.scripts.ssh.mirror import Original
from manyhands.scripts.ssh.record import JobRecord
from manyhands.scripts.ssh.supervisor import Supervisor
from manyhands.scripts.ssh.variables import library_variables, named_variables
from manyhands.utils.errors import UserError

BEATS, LONGEST_BEAT = 10, 5.0
"""a keeper's signs of life within ``--timeout``, and the most seconds between two"""


@dataclass(frozen=True)
class _SshArguments:
    """The arguments of the ``launch`` on each host."""

    options: Launch
    here: SshHost | None
    command: ScriptCommand
    command_of_others: ScriptCommand

    def of_first(self, host: SshHost, count: int, address: str) -> list[str]:
        options = self.options
        port = 0 if options.port == Launch.port else options.port  # so that no host can end up in another job
        words = ["--hosts", str(count), "--port", str(port)]
        if address := options.address or address:
            words += ["--address", address]
        if options.quiet:
            words.append("--quiet")
        return [*words, *self._shared(host)]

    def of_other(self, host: SshHost, store: tuple[str, int]) -> list[str]:
        wait = max(self.options.wait, self.options.timeout)  # the first host is known to be there, but may be busy
        words = ["--join", store[0], "--port", str(store[1]), "--wait", str(wait), "--quiet"]
        return [*words, *self._shared(host)]

    def _shared(self, host: SshHost) -> list[str]:
        options = self.options
        if not (options.per_host or "--nproc-per-node" in self.command.agent.flags):
            options = replace(options, per_host=host.slots)
        command = self.command if host == self.here else self.command_of_others
        return [*shared_options(options), *command.words()]


def supervise(options: Launch, command: ScriptCommand, argv: Sequence[str]) -> None:
    order = _order_of(options, command)
    this_machine, others = split_off_this_machine(read_hosts(options.ssh), options.wait)
    here = None if options.not_here else this_machine
    hosts = [here, *others] if here else others
    counts = _counts_of(options, len(hosts))
    check_shares(options, counts)
    command = replace(command, strategy=options.strategy)  # the first host's launch checks it, for that needs torch
    script = "" if command.is_module else command.name
    original = Original(script, order.excluded) if options.copy else None
    command_of_others = replace(command, name=original.script) if original and script else command
    job = SshJob(
        hosts=hosts,
        here=here,
        counts=counts,
        is_persistent=bool(options.hosts),
        client=SshClient(python=options.python or sys.executable, wait=options.wait, timeout=options.timeout),
        order=order,
        project=Project.of_script(script, order.excluded),
        original=original,
        arguments=_SshArguments(options, here, command, command_of_others),
        restart_arguments=_read_restart_arguments(options.restart_with),
        key=new_key(),
        command=["manyhands", "launch", *argv],
        skips_checks=options.skip_checks,
    )
    with JobRecord(_without_ending(command.words(), job.restart_arguments), may_be_twin=options.skip_checks) as record:
        Supervisor(job, record, options.say).run()


def _without_ending(words: list[str], ending: Sequence[str] | None) -> list[str]:
    """It is the same job if the user adds the arguments for resuming by hand."""
    return words[: -len(ending)] if ending and words[-len(ending) :] == list(ending) else words


def _order_of(options: Launch, command: ScriptCommand) -> KeeperOrder:
    named = named_variables(options.env)
    return KeeperOrder(
        folders=_working_folders(),
        script=command.name,
        is_module=command.is_module,
        grace=options.grace,
        beat=min(options.timeout / BEATS, LONGEST_BEAT),
        variables=named,
        library_variables={name: value for name, value in library_variables().items() if name not in named},
        excluded=[os.path.normpath(pattern.strip()) for pattern in options.exclude.split(",") if pattern.strip()],
    )


def _counts_of(options: Launch, named: int) -> range:
    """Return the numbers of hosts that an attempt may have."""
    if not named:
        raise UserError("--ssh names only this machine: add others, or remove --not-here")
    counts = read_counts(options.hosts or str(named))
    if named < counts[0]:
        included = "without" if options.not_here else "with"
        raise UserError(f"{included} this machine, --ssh gives {named} hosts: name more, or lower --hosts")
    return range(counts[0], min(counts[-1], named) + 1)


def _read_restart_arguments(text: str | None) -> list[str] | None:
    try:
        return None if text is None else shlex.split(text)
    except ValueError as error:
        raise UserError(f"cannot read --restart-with ({str(error).lower()}): write it as in a shell") from None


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
