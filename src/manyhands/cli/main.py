"""``manyhands``: runs a command, and prints one line for every error that the user can fix."""

import importlib
import os
import sys
from collections.abc import Sequence

from manyhands import __version__
from manyhands.cli.startup import hide_torch_from_collector
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.processes import output, signals
from manyhands.utils.terminal import terminal

GROUPS = {
    "for students": {
        "compare": "compare strategies by time, accuracy and traffic",
        "train": "train one model with one strategy",
        "bench": "measure communication, scaling and the effect of batch size",
        "report": "write a page or a PDF about runs and studies",
    },
    "for teachers": {
        "strategies": "list the strategies and their options, or check a solution",
        "grade": "give points and feedback to a folder of solutions",
        "schedule": "draw when each worker of a pipeline computes",
        "retime": "compute a finished run's time on another network or device",
    },
    "for federated researchers": {
        "reproduce": "repeat published numbers, and say how close ours are",
        "invite": "write the invitations with which sites join a server",
        "join": "join a federated run with your local data",
        "nvflare": "write an NVFlare job that repeats a run at real sites",
    },
    "for engineers": {
        "advise": "find the fastest strategy for your model and network",
        "plan": "fit a large model on your GPUs, or find how many you need",
        "predict": "predict the time of an epoch with each strategy",
        "launch": "run your script on several processes or machines",
        "calibrate": "measure this machine, or your network (with torchrun)",
        "validate": "compare predictions with real runs on emulated hosts",
    },
    "for everyone": {
        "doctor": "show what this machine has and what is missing",
        "examples": "copy the examples that the guides use into this folder",
        "data": "list, download, check and show datasets",
        "ui": "watch, compare and start runs on a local page",
        "evaluate": "evaluate the final model of a run again",
        "generate": "write text with the language model of a run",
        "export": "write runs for TensorBoard, MLflow or W&B, or as .pth",
    },
}
COMMANDS = {name: about for group in GROUPS.values() for name, about in group.items()}


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command; returns the exit status.

    0: success; 1: a failed check; 2: an error of the user, or a failed run; 130: interrupted by Ctrl-C; 143: by SIGTERM
    or SIGHUP.
    """
    words, ended = list(sys.argv[1:] if argv is None else argv), False

    def terminate() -> None:
        nonlocal ended
        ended = True
        raise KeyboardInterrupt

    if argv is None:  # this is a program of its own
        signals.on_termination(terminate)
        terminal.accept_all_characters()
        hide_torch_from_collector()
    try:
        with signals.no_interrupt_lost(), terminal.silenced(not {"--quiet", "--json"}.isdisjoint(words)):
            status = _run(words)
        sys.stdout.flush()
        return status
    except (UserError, RunError) as error:
        print(terminal.one_line(f"manyhands: error: {error}{_hint_at_examples(words)}"), file=sys.stderr)
        return 2
    except MemoryError:
        print("manyhands: error: there is not enough memory: use a smaller job or file", file=sys.stderr)
        return 2
    except SystemExit as end:  # after --help
        return int(end.code or 0)
    except KeyboardInterrupt as stop:
        with output.dropped_if_lost():
            print(f"manyhands: interrupted{f'; {stop}' if str(stop) else ''}", file=sys.stderr)
        return 143 if ended else 130
    except OSError as error:
        if not terminal.is_closed_pipe(error):
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # the flush at exit must not fail again
        return 0


def _hint_at_examples(words: Sequence[str]) -> str:
    """Return the end of an error if a command names a file in ``examples``, and there is no such folder here."""
    names_example = any(word.startswith(("examples/", "examples\\")) for word in words)
    if names_example and not os.path.exists("examples"):
        return ". To get the examples, run: manyhands examples"
    return ""


def _run(words: Sequence[str]) -> int:
    if not words or words[0] in ("-h", "--help", "--help-all"):
        print(_usage())
        return 0
    if words[0] == "--version":
        print(f"manyhands {__version__}")
        return 0
    if words[0] not in COMMANDS:
        raise UserError(f"unknown command '{words[0]}': choose from {', '.join(COMMANDS)}")
    status: int = importlib.import_module(f"manyhands.cli.{words[0]}").run(words[1:])
    return status


def _usage() -> str:
    commands = "\n\n".join(
        "\n".join([f"{title}:", *(f"  {name:<12}{about}" for name, about in group.items())])
        for title, group in GROUPS.items()
    )
    return f"""usage: manyhands COMMAND [OPTIONS]

Train the same model in many distributed ways, and see what each one costs.

{commands}

Try 'manyhands compare'. For the options of a command: manyhands COMMAND --help"""


if __name__ == "__main__":
    sys.exit(main())
