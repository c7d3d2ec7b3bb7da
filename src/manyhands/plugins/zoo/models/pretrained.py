"""Models of the transformers library, from the Hugging Face hub or from a folder, with what prepares their inputs."""

from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import nn

from manyhands.tasks.samples.spelling import shortened
from manyhands.tasks.transformers_library import library, name_classes, quietly
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.defaults import replacing_default_gpu
from manyhands.utils.pytorch.device import CPU
from manyhands.utils.terminal.terminal import warn


@dataclass(frozen=True)
class Pretrained:
    """Calling it returns a new model with the weights of a checkpoint. A head that the checkpoint lacks is random."""

    source: str
    """a name on the hub, or a folder"""
    kind: str
    """the class of transformers that loads it, such as ``AutoModelForCausalLM``"""
    config: Any
    dtype: str
    revision: str | None = None
    """the commit on the hub; None for a folder"""

    def __call__(self) -> nn.Module:
        with replacing_default_gpu(CPU):
            model: nn.Module = self._load()[0]
        return model

    def check(self) -> None:
        """Download the weights. Raises UserError if they cannot be loaded, and warns if the backbone lacks some."""
        model, report = replace(self, dtype="auto")._load()  # unconverted weights stay in their file
        new = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
        if lacking := sorted(name for name in new if name.startswith(f"{model.base_model_prefix}.")):
            warn(
                [f"{self.source} has no weights for {len(lacking)} tensors such as {lacking[0]}: they start at random"]
            )

    def _load(self) -> tuple[Any, dict[str, Any]]:
        options = {"config": deepcopy(self.config), "dtype": self.dtype, "revision": self.revision}
        options |= {"ignore_mismatched_sizes": True, "output_loading_info": True}
        with suppress(UserError):  # without asking the hub each time
            return tuple(_load(self.kind, "the weights", self.source, local_files_only=True, **options))
        return tuple(_load(self.kind, "the weights", self.source, **options))


def config_of(source: str, revision: str | None = None) -> Any:
    """Raises UserError if there is no such model. ``revision``: a branch, tag or commit on the hub."""
    if source.startswith((".", "/")) and not (Path(source) / "config.json").is_file():
        raise UserError(f"there is no {Path(source) / 'config.json'}: choose a folder that save_pretrained has written")
    return _load("AutoConfig", "the model", source, revision=revision)


def commit_of(source: str, revision: str | None) -> str | None:
    """The commit from which `config_of` has just read a model of the hub; None for a folder."""
    if Path(source).is_dir():
        if revision:
            raise UserError(f"{source} is a folder, which has no revisions: remove revision={revision}")
        return None
    config_file = library().utils.cached_file(source, "config.json", revision=revision, local_files_only=True)
    return Path(config_file).parent.name  # the cache has a folder for each commit


def takes_images(config: Any) -> bool:
    """Whether transformers can classify images with this model."""
    return type(config) in library().MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING


def classifier(source: str, config: Any, classes: Sequence[str], dtype: str, revision: str | None) -> Pretrained:
    """The model with a head for these classes. It keeps its own head if that has as many."""
    if not takes_images(config) and type(config) not in library().MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        raise UserError(f"{source} ({config.model_type}) can classify neither texts nor images: choose another model")
    name_classes(config, classes)
    config.problem_type = "single_label_classification"
    kind = "AutoModelForImageClassification" if takes_images(config) else "AutoModelForSequenceClassification"
    return Pretrained(source, kind, config, dtype, revision)


def predicts_tokens(config: Any) -> bool:
    """Whether the model is a decoder. transformers also loads BERT as one, but that would see the tokens to come."""
    encodes = type(config) in library().MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
    both = getattr(config, "is_encoder_decoder", False)
    return type(config) in library().MODEL_FOR_CAUSAL_LM_MAPPING and not encodes and not both


def tokenizer_of(source: str, config: Any, revision: str | None = None) -> Any:
    """The model's tokenizer. If it has no token for padding, it pads with that for the end of a text."""
    tokenizer = _load("AutoTokenizer", "the tokenizer", source, revision=revision)
    if len(tokenizer) <= len(set(tokenizer.all_special_tokens)):  # what transformers makes up without the files
        raise UserError(f"{source} has no tokenizer: save one there with tokenizer.save_pretrained")
    if tokenizer.pad_token is None:
        if tokenizer.eos_token is None:
            raise UserError(f"the tokenizer of {source} has no token for padding or for the end of a text: add one")
        tokenizer.pad_token = tokenizer.eos_token
    if hasattr(config, "pad_token_id"):
        config.pad_token_id = tokenizer.pad_token_id
    return tokenizer


def processor_of(source: str, revision: str | None = None) -> Any:
    """What resizes and normalises the model's images."""
    return _load("AutoImageProcessor", "the image processor", source, revision=revision)


def longest(tokenizer: Any, config: Any) -> int:
    """The most tokens that the model takes."""
    positions = getattr(config, "max_position_embeddings", None) or -1
    return int(min(tokenizer.model_max_length, positions if positions > 0 else 1_000_000))


def _load(kind: str, what: str, source: str, **options: Any) -> Any:
    revision = options.get("revision")
    named = f"{source} at revision {revision}" if revision else source
    with quietly():
        try:
            return getattr(library(), kind).from_pretrained(source, trust_remote_code=False, **options)
        except Exception as error:  # the library raises its own errors, and those of the network and of file formats
            raise UserError(f"cannot load {what} of {named}: {shortened(error)}") from None
