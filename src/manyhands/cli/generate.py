"""``manyhands generate``: write text with the language model of a run."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands.cli.parser.flags import AsJson, parse
from manyhands.utils.bounds import Count, NotNegative, Whole
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

DESCRIPTION = """Write text with the language model of a run, one character after another.

The run must have a task such as shakespeare/gpt or addition/gpt. With addition, give a --prompt such as 27+58=."""


@dataclass(frozen=True, kw_only=True)
class Generate:
    """The options of ``manyhands generate``."""

    examples = ("manyhands generate runs/sums --prompt 27+58= --temperature 0",)

    run: Path
    """folder of a run"""
    prompt: str = "\n"
    """the beginning of the text, such as 'ROMEO:'; with addition, a sum such as 27+58="""
    length: Count = 500
    """number of characters to write; the result of a sum is shorter"""
    temperature: NotNegative = 0.8
    """0: always the most likely character; 1: sample from the model's probabilities"""
    seed: Whole = 0
    """seed of the random numbers"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and the text"""


def run(argv: Sequence[str]) -> int:
    options = parse(Generate, argv, "manyhands generate", DESCRIPTION)

    from manyhands.plugins.zoo.datasets.built_in import card_of
    from manyhands.plugins.zoo.datasets.catalogue import TEXTS
    from manyhands.runs.folder import RunFolder

    folder = RunFolder(options.run)
    name = str(folder.read_run()["specification"]["task"])
    if name.partition("/")[0] not in TEXTS:
        raise UserError(f"{options.run} is a run of {name}, not of a language model: use one of {', '.join(TEXTS)}")
    card = card_of(name)
    if unknown := sorted(set(options.prompt) - set(card.classes)):
        hint = "; in bash, write a new line as $'\\n'" if unknown == ["\\"] else ""
        raise UserError(f"--prompt has {unknown[0]!r}, but {card.name} has no such character{hint}")
    length = options.length
    if card.format == "sums":
        if not re.fullmatch(r"\d\d\+\d\d=\d?\d?", options.prompt):
            raise UserError("the model adds two-digit numbers: use a --prompt such as 27+58= or 03+04=")
        length = min(length, card.input_shape[0] + 1 - len(options.prompt))
    elif not options.prompt:
        raise UserError("--prompt must have at least one character")

    import torch

    from manyhands.plugins.zoo.datasets.texts import encode
    from manyhands.plugins.zoo.models.text import continue_text
    from manyhands.runs.client_models import has_own_models, only_shared
    from manyhands.tasks.registry import outline_task

    module = outline_task(name).model()
    try:
        module.load_state_dict(folder.read_model())
    except RuntimeError:
        raise UserError(f"{options.run / 'model.safetensors'} does not fit {name}: it has different tensors") from None
    if has_own_models(folder.read_run()):
        raise UserError(f"{only_shared(options.run)}: load a client's model with manyhands.load_model")
    start = torch.from_numpy(encode(options.prompt, card))
    context, characters = card.input_shape[0], len(card.classes)
    codes = continue_text(module, start, length, context, options.temperature, options.seed, characters)
    text = "".join(card.classes[code] for code in codes.tolist())
    print(json.dumps({"folder": str(options.run), "text": text}) if options.json else text)
    if card.format == "sums":
        terminal.tell("Read the sum from right to left: its last digit comes first.")
    return 0
