"""Writes the final model of a run. A model of transformers or peft also gets the files that ``from_pretrained`` reads.

``model.safetensors`` always has the names of the model's own ``state_dict``, so it loads strictly into your module.
They lack only the prefixes of its wrappers.
"""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from manyhands.learner.learner import Learner
from manyhands.runs.folder import RunFolder, disk_errors
from manyhands.runs.model_description import DESCRIPTION, save_description
from manyhands.runs.tensor_file import pieces
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.tasks.samples.schema import SCHEMA
from manyhands.tasks.task import Task
from manyhands.tasks.transformers_library import library, name_classes, quietly
from manyhands.utils import seeds
from manyhands.utils.files.files import flush, when_closed

CONFIGS = ("config.json", "adapter_config.json")
BASE = "base"
"""the folder in a run with the model under the adapters of peft, if no checkpoint has it"""
PREPARING = ("tokenizer*", "vocab.*", "merges.txt", "*_tokens*.json", "*.model", "*processor_config.json", "chat_*")
"""the files of tokenizers and processors"""
BESIDE_THE_WEIGHTS = (
    *(*CONFIGS, *PREPARING, "generation_config.json", "*/*config.json", "**/adapter_model.*", f"{BASE}/*"),
    *("model.keras", "model.weights.h5", SCHEMA, DESCRIPTION),
)
"""the files that `save_model` may write beside ``model.safetensors``"""


def save_model(learner: Learner, weights: Tensor, folder: RunFolder) -> None:
    """Write the learner's model with these weights.

    The files that make ``from_pretrained`` accept the folder come last, so it never loads half a model.
    """
    task, state = learner.task, learner.named_tensors(weights)
    module = task.saved_part(learner.module)
    save_description(task, folder)
    if isinstance(module, AdaptedModel):
        for name, content in module.files().items():
            folder.write_bytes(name, content)
    if not hasattr(type(module), "save_pretrained") or not hasattr(getattr(module, "config", None), "model_type"):
        folder.write_bytes("model.safetensors", pieces(state))
        return
    folder.write_bytes("model.safetensors", pieces(state, metadata={"format": "pt"}))
    with _staged(folder) as scratch, quietly(), seeds.seeded(0):
        _save_preparer(scratch, task, module.config)
        if getattr(module, "peft_config", None):
            _save_adapters(scratch, task, state, folder.path.resolve() / BASE)
        else:
            _save_config(scratch, task, module)


def copy_pretrained(run: Path, folder: RunFolder) -> None:
    """Copy the files that `save_model` has written beside ``model.safetensors``, if there are any."""
    if files := {file for pattern in BESIDE_THE_WEIGHTS for file in run.glob(pattern) if file.is_file()}:
        with _staged(folder) as scratch:
            for file in files:
                (target := scratch / file.relative_to(run)).parent.mkdir(exist_ok=True)
                shutil.copyfile(file, target)


@contextmanager
def _staged(folder: RunFolder) -> Iterator[Path]:
    """An empty folder. When all has been written, its files move into the run, the configs last."""
    scratch = folder.path / ".pretrained"
    with disk_errors(folder.path):
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir()
        try:
            yield scratch
            files = [file for file in scratch.rglob("*") if file.is_file()]
            for file in sorted(files, key=lambda file: (file.name in CONFIGS, file.parent == scratch)):
                target = folder.path / file.relative_to(scratch)
                target.parent.mkdir(exist_ok=True)
                flush(file)
                when_closed(os.replace, file, target)
        finally:
            shutil.rmtree(scratch, ignore_errors=True)


def _save_config(scratch: Path, task: Task, model: Any) -> None:
    config = deepcopy(model.config)
    config.architectures, config.dtype = [type(model).__name__], model.dtype
    _name_classes(config, task)
    config.save_pretrained(scratch)
    if model.can_generate():  # its own save_pretrained refuses settings that transformers only warns of elsewhere
        model.generation_config.to_json_file(scratch / "generation_config.json")


def _name_classes(config: Any, task: Task) -> None:
    if len(task.classes) == config.num_labels:
        name_classes(config, task.classes)


def _save_preparer(scratch: Path, task: Task, config: Any) -> None:
    """The tokenizer or processor of the task's ``collate``; otherwise that beside the checkpoint of its model."""
    collate = getattr(task.train, "collate", None)  # also that of a DataLoader
    holders = (collate, *(getattr(collate, name, None) for name in ("tokenizer", "processor", "__self__")))
    if preparer := next((one for one in holders if hasattr(one, "save_pretrained")), None):
        preparer.save_pretrained(scratch)
    elif source := _checkpoint(config.name_or_path):
        before = json.loads((source / "config.json").read_bytes()).get("vocab_size")
        if before in (None, getattr(config, "vocab_size", None)):  # otherwise tokens were added
            for file in {file for pattern in PREPARING for file in source.glob(pattern) if file.is_file()}:
                shutil.copyfile(file, scratch / file.name)


def _checkpoint(name: str) -> Path | None:
    """The folder on this machine from which a model was loaded."""
    with suppress(OSError, ValueError):
        if found := name and library().utils.cached_file(name, "config.json", local_files_only=True):
            return Path(found).parent
    return None


def _save_adapters(scratch: Path, task: Task, state: Mapping[str, Tensor], own_base: Path) -> None:
    """The adapters of peft. They name the checkpoint of their base model if that has the same weights.

    Otherwise the base model is saved too: it can have a new head or new batch statistics, or no checkpoint at all.
    """
    model: Any = task.saved_part(task.model())
    model.load_state_dict(state)
    model.save_pretrained(scratch)
    (scratch / "README.md").unlink(missing_ok=True)  # an empty form
    if not hasattr(model, "get_base_model"):  # adapters that transformers has added to its own model
        return
    base = model.get_base_model() if model.active_peft_config.is_prompt_learning else model.unload()
    if _is_unchanged(base):
        return
    _name_classes(base.config, task)
    for file in list(scratch.rglob("adapter_config.json")):
        config = json.loads(file.read_bytes()) | {"base_model_name_or_path": str(own_base), "revision": None}
        if isinstance(config.get("init_lora_weights"), str):  # such as PiSSA, which would change the base again
            config["init_lora_weights"] = True
        file.write_text(json.dumps(config, indent=2), encoding="utf-8")
    base.save_pretrained(scratch / BASE)


def _is_unchanged(base: Any) -> bool:
    """Whether the checkpoint that a model came from has all its weights."""
    if not (source := _checkpoint(base.name_or_path)):
        return False
    try:
        stored = type(base).from_pretrained(source, dtype=base.dtype).state_dict()
    except OSError, RuntimeError, ValueError:
        return False
    return all(name in stored and torch.equal(stored[name], one) for name, one in base.state_dict().items())
