"""Runs a DDP script with a strategy. ``manyhands launch --strategy`` starts this at each rank, and so can torchrun.

    python -m manyhands.cli.runner --strategy auto train.py --lr 0.001

The script sees what it would see under ``python train.py``, except that torch is imported and has another DDP class.
"""

import os
import sys
from argparse import ArgumentParser
from collections.abc import Sequence

from manyhands.cli.script_command import RUNNER, ScriptCommand, split_at_script
from manyhands.utils.errors import UserError
from manyhands.utils.system import main_module


def main(argv: Sequence[str]) -> None:
    try:
        command = _read(argv)
        main_module.prepare(command.name, command.arguments, is_module=command.is_module)
        _replace_ddp(command)
    except UserError as error:
        print(f"manyhands: error: {error}", file=sys.stderr)
        sys.exit(2)
    main_module.run(command.name, is_module=command.is_module)


def _read(argv: Sequence[str]) -> ScriptCommand:
    parser = ArgumentParser(
        prog=f"python -m {RUNNER}",
        usage="%(prog)s --strategy STRATEGY [--out FOLDER] (SCRIPT | -m MODULE) [ARGUMENT ...]",
        allow_abbrev=False,
    )
    parser.add_argument("--strategy", required=True, help="what takes the place of DDP, such as auto")
    parser.add_argument("--out", metavar="FOLDER", help="write a run folder")
    parser.add_argument("--module", help="or -m: run this module instead of a script")
    parser.add_argument("script", nargs="?", help="your Python file")
    own, arguments = split_at_script(argv, switches={"-h", "--help"})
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
    )


def _replace_ddp(command: ScriptCommand) -> None:
    """This imports torch, and with it `multiprocessing`, which must already find the script's ``__main__``."""
    from manyhands.own_loop.drop_in.replacement import replace_ddp

    replace_ddp(command.strategy, command.out)


if __name__ == "__main__":
    main(sys.argv[1:])
