"""Takes the name of a task apart, and tells which form it has. `manyhands.tasks.registry` describes the forms.

Nothing here imports torch.
"""

import os
import re

from manyhands.tasks.plugins import tabular, zoo
from manyhands.tasks.samples.suffixes import COMPRESSIONS, SUFFIXES
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import DRIVE, file_of

ENVIRONMENT_NAMES = ("cartpole", "acrobot", "gridworld")
"""the built-in environments; ``gym:NAME`` is one of Gymnasium"""
GYM, HUB = "gym:", "hf:"
NO_TABLE = "table"
"""in place of a file, for a server of sites that has no data: ``table/logistic``"""
_TABLE = rf"(?:{'|'.join(map(re.escape, (*SUFFIXES, '.json', '.txt', '.dat', *COMPRESSIONS)))})"
OWN_DATA = re.compile(rf"{DRIVE}[^:]+(/hf:.*|{_TABLE}/[\w-]+(:.*)?)", re.IGNORECASE | re.DOTALL)
"""names of tasks that mean the same with and without ``hf:`` in front"""
_OF_COLUMNS = ("targets", "inputs", "groups", "skip", "categories", "numbers", "person", "na")
_LISTS = ("inputs", "skip", "categories", "numbers", "classes", "na")
"""options that may be repeated, so that you can add what a message advises"""
_BEFORE_OPTIONS = re.compile(rf"^({DRIVE}[^:]*):?(.*)", re.DOTALL)
_PRETRAINED = re.compile(rf"({DRIVE}[^:]*)/(hf:{DRIVE}[^:]+):?(.*)", re.DOTALL)
"""the data, the model and the options"""
_GYM_OF_MODULE = re.compile(r"([\w.]+:[^:=]+):?(.*)", re.DOTALL)
"""``MODULE:NAME/MODEL``, and the options"""


def acts(name: str) -> bool:
    """Whether the workers of a built-in task act in an environment, as in reinforcement learning."""
    return name.startswith(GYM) or (name.partition("/")[0] in ENVIRONMENT_NAMES and not OWN_DATA.fullmatch(name))


def is_own_code(name: str) -> bool:
    """Whether a name has the form ``FILE.py:NAME``."""
    return file_of(name) is not None


def names_data(name: str) -> bool:
    """Whether a task has data of the hub or of your files. A built-in data set comes before a folder of its name."""
    if name.startswith(HUB) or OWN_DATA.fullmatch(name):
        return True
    dataset, _, model = _BEFORE_OPTIONS.findall(name)[0][0].rpartition("/")
    if acts(name) or not (dataset == NO_TABLE or os.path.exists(os.path.expanduser(dataset))):
        return False
    built_in = zoo()
    if dataset in (*built_in.image_datasets, *built_in.text_datasets):
        return False
    return model in (*built_in.image_models, *built_in.text_models)


def is_fine_tuning(name: str) -> bool:
    """Whether a task has a model of transformers, as in ``DATA/hf:MODEL``."""
    return names_data(name) and parse_name(name)[1].startswith(HUB)


def is_table(name: str) -> bool:
    """Whether a task has a built-in model and a table, a folder of tables, or `NO_TABLE`."""
    return names_data(name) and tabular().is_table(name)


def check_data_path(name: str) -> None:
    """Raise UserError if a task's data must be on this machine, and are not. No file name is ever sent to the hub."""
    dataset = parse_name(name)[0].removeprefix(HUB)
    if not dataset:
        raise UserError(f"task '{name}': write hf:NAME/MODEL, such as hf:ylecun/mnist/lenet5")
    if (dataset == NO_TABLE and is_table(name)) or os.path.exists(os.path.expanduser(dataset)):
        return
    if re.search(rf"{_TABLE}$", dataset, re.IGNORECASE):
        raise UserError(f"there is no file or folder {dataset}: check the path")
    if not name.startswith(HUB):
        raise UserError(f"there is no file or folder {dataset}: check the path, or write hf:NAME for data of the hub")


def parse_name(name: str) -> tuple[str, str, dict[str, str]]:
    """Dataset, model and options of a built-in task; raises UserError with the known names if one is unknown."""
    prefix = _prefix_of(name)
    left, options = _BEFORE_OPTIONS.findall(name.removeprefix(prefix))[0]
    if prefix == GYM and (with_module := _GYM_OF_MODULE.fullmatch(name.removeprefix(GYM))):
        left, options = with_module.groups()
    dataset, _, model = left.rpartition("/") if prefix else left.partition("/")
    if prefix == HUB and (pretrained := _PRETRAINED.fullmatch(name.removeprefix(HUB))):
        dataset, model, options = pretrained.groups()
    elif not acts(name):
        _check_built_in(name, dataset, model, any_dataset=prefix == HUB)
    return prefix + dataset, model, parse_options(options, f"task '{name}'")


def _prefix_of(name: str) -> str:
    """`GYM`, `HUB` or nothing. Your own files count as `HUB`, also if the name does not begin with it."""
    if name.startswith(GYM):
        return GYM
    return HUB if names_data(name) else ""


def _check_built_in(name: str, dataset: str, model: str, *, any_dataset: bool) -> None:
    """Raise UserError unless the model is built in and suits the dataset."""
    built_in = zoo()
    if model in built_in.image_models and (any_dataset or dataset in built_in.image_datasets):
        return
    if model in built_in.text_models and (any_dataset or dataset in built_in.text_datasets):
        return
    if name.lower().endswith(".py"):
        raise UserError(f"task '{name}' lacks the name of the task in that file: write {name}:NAME")
    raise UserError(
        f"unknown task '{name}': write DATASET/MODEL, where DATASET is one of {', '.join(built_in.image_datasets)} "
        f"and MODEL is one of {', '.join(built_in.image_models)}; "
        f"or one of {', '.join(built_in.text_datasets)} with one of {', '.join(built_in.text_models)}; "
        f"or one of {', '.join(ENVIRONMENT_NAMES)} with mlp; "
        "for a data set of the Hugging Face hub write hf:NAME/MODEL; for a model of the hub, DATA/hf:MODEL; "
        "for a table, FILE.csv/mlp; for your own task write FILE.py:NAME"
    )


def parse_options(text: str, owner: str) -> dict[str, str]:
    """The options in ``a=1,b=2``. The name of a column can have commas: ``targets=weight, kg``."""
    options: dict[str, str] = {}
    for part in filter(None, text.split(",")):
        if "=" not in part and (last := next(reversed(options), "")) in _OF_COLUMNS:
            options[last] += f",{part}"
            continue
        option, equals, value = part.partition("=")
        if equals and option in options and option in _LISTS:
            value = f"{options.pop(option)}+{value}"
        if not equals or option in options:
            raise UserError(f"{owner}: write each option once, as OPTION=VALUE, not '{part}'")
        options[option] = value
    return options


def whole_option(option: str, value: str | int, most: int = 9_999) -> int:
    """The number that an option has as a text; raises UserError if it is not a usual size."""
    if not str(value).isdecimal() or not 0 < int(value) <= most:
        raise UserError(f"{option} must be a whole number from 1 to {most:,}, not '{value}'")
    return int(value)


def plain_name(name: str) -> str:
    """The name of a task in a form that is safe in file names."""
    return re.sub(r"[^\w.=-]+", "-", name)
