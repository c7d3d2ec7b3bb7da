"""Shortens the training of a command. The model and the batch size stay as the page has them."""

import re

SHORTER = {
    r"--(from|resume|replay|print) ": "",
    r"advise .*--budget": "--budget 6s --epochs 1",  # six runs, by the clock in conftest.py
    r"bench communication": "--repeats 1",
    r"bench batch-size .*resnet": "--samples 64 --repeats 1",
    r"bench batch-size": "--samples 512 --repeats 1",
    r"bench scaling": "--samples 512 --test-samples 64 --repeats 1",
    r"bench large-batch": "--samples 1024 --epochs 2 --seed 0",
    r"compare --task addition/gpt": "--samples 256 --test-samples 8",
    r"reviews.csv/": "--samples 64 --test-samples 4 --epochs 1",
    r"train .*(--cluster sites|targets=|photos/|speeches)": "--epochs 1",
    r"--task (gridworld|gym:)": "--epochs 1 --seed 0",
    r"--cluster.executor ray": "--samples 2000 --test-samples 32 --strategy.fraction 0.004 --rounds 1",
    r"train .*resnet18": "--samples 64 --test-samples 32 --epochs 1",
    r"train .*--workers 1000": "--samples 2000 --test-samples 64 --epochs 1",
    r"manyhands train ": "--samples 256 --test-samples 64 --epochs 1",
    r"manyhands compare": "--samples 256 --test-samples 64 --epochs 1 --seed 0",
    r"examples/own_loop.py": "--epochs 1",
}
"""The first pattern that a command has gives its options. They replace those of the same name."""
UNREAD = re.compile("compare --task addition/gpt")
"""the commands that are also shortened in a block of ``bash``, because the page shows no output that depends on them"""


def shortened(command: str) -> str:
    options = next((options for pattern, options in SHORTER.items() if re.search(pattern, command)), "")
    if "--rounds" in command:
        options = options.replace("--epochs", "--rounds")
    for option in re.findall(r"--\S+", options):
        command = re.sub(rf" {option}( \d\S*)+", "", command)
    return f"{command} {options}".strip()
