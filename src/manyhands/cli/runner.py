"""Runs a DDP script with a strategy. ``manyhands launch --strategy`` starts this at each rank, and so can torchrun.

    python -m manyhands.cli.runner --strategy auto train.py --lr 0.001

The script sees what it would see under ``python train.py``, except that torch has another DDP class. So do the
processes that it starts.
"""

import atexit
import json
import os
import shutil
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from tempfile import mkdtemp

from manyhands.scripts.job.place import HOST_SIZES, Place
from manyhands.scripts.launch.script_command import (
    RUNNER,
    ScriptCommand,
    read_shares,
    shares_of_ranks,
    split_at_script,
    with_absolute_file,
)
from manyhands.scripts.ranks.script_process import Patches
from manyhands.utils.errors import UserError
from manyhands.utils.processes import main_module
from manyhands.utils.terminal.notices import inform_on_host


def main(argv: Sequence[str]) -> None:
    try:
        command = _read(argv)
        shares = shares_of_ranks(command.shares, json.loads(os.environ.get(HOST_SIZES, "[]")))
    except UserError as error:
        print(f"manyhands: error: {error}", file=sys.stderr)
        sys.exit(2)
    notice = _UnusedNotice("--balance" if command.balance else "--strategy")
    main_module.prepare(command.name, command.arguments, is_module=command.is_module)
    strategy = with_absolute_file(command.strategy)  # the script may change its folder
    Patches(strategy, command.out, command.balance, shares, notice.use_file).apply_here_and_in_children()
    try:
        main_module.run(command.name, is_module=command.is_module)
    except BaseException as error:
        notice.has_failed = not isinstance(error, SystemExit) or bool(error.code)
        raise


class _UnusedNotice:
    """Says at the exit that the option has done nothing. Until then, any process may still make a DDP model."""

    def __init__(self, option: str) -> None:
        place = Place.read()
        self._folder = mkdtemp(prefix="manyhands-", dir=place.folder if place else None)
        self._option, self._pid = option, os.getpid()
        self.use_file, self.has_failed = os.path.join(self._folder, "used"), False
        atexit.register(self._show)

    def _show(self) -> None:
        if os.getpid() != self._pid or not os.path.isdir(self._folder):
            return
        if not self.has_failed and not os.path.exists(self.use_file):
            remedy = ""
            if self._option == "--balance":
                remedy = ": give the shares as weight= to manyhands.distribute or an integration"
            inform_on_host(
                f"{self._option} did nothing, because the script has made no DistributedDataParallel model{remedy}"
            )
        shutil.rmtree(self._folder, ignore_errors=True)


def _read(argv: Sequence[str]) -> ScriptCommand:
    parser = ArgumentParser(
        prog=f"python -m {RUNNER}",
        usage="%(prog)s --strategy STRATEGY [OPTION ...] (SCRIPT | -m MODULE) [ARGUMENT ...]",
        allow_abbrev=False,
    )
    parser.add_argument("--strategy", required=True, help="what takes the place of DDP, such as auto")
    parser.add_argument("--out", metavar="FOLDER", help="write a run folder")
    parser.add_argument("--balance", action="store_true", help="divide each batch by the speeds of the hosts")
    parser.add_argument("--shares", default="", help="divide each batch in this ratio instead, such as 3,1")
    parser.add_argument("--module", help="or -m: run this module instead of a script")
    parser.add_argument("script", nargs="?", help="your Python file")
    own, arguments = split_at_script(argv, switches={"-h", "--help", "--balance"})
    given = parser.parse_args(own)
    if not given.module and not given.script:
        raise UserError("name your script after the options, or a module after -m")
    if given.script and not os.path.exists(given.script):
        raise UserError(f"there is no script '{given.script}': each machine needs its own copy")
    return ScriptCommand(
        name=given.module or given.script,
        is_module=bool(given.module),
        arguments=arguments,
        strategy=given.strategy,
        out=given.out,
        balance=given.balance or bool(given.shares),
        shares=read_shares(given.shares),
    )


if __name__ == "__main__":
    main(sys.argv[1:])
