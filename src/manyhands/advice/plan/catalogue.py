"""Finds the model that ``--model`` names."""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from math import log2
from pathlib import Path
from typing import Any

import torch

from manyhands.advice.plan.model import Block, PlannedModel
from manyhands.advice.plan.tracing import model_of, model_of_task
from manyhands.advice.plan.transformer import (
    SAME_SHAPES,
    SHAPES,
    USUAL_CONTEXT,
    Transformer,
    causal_pairs,
    from_config,
    shape_in,
)
from manyhands.learner.adapters import adapt
from manyhands.learner.inspection.measurement import measure
from manyhands.learner.lora import Lora
from manyhands.plugins.zoo.datasets.catalogue import CARDS, TEXTS
from manyhands.plugins.zoo.models import pretrained
from manyhands.tasks import transformers_library
from manyhands.tasks.names import HUB, OWN_DATA, acts, parse_name
from manyhands.tasks.profile import ForwardPasses
from manyhands.tasks.registry import outline_task
from manyhands.tasks.shapes import on_meta
from manyhands.utils import seeds
from manyhands.utils.config.json_files import read_json
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code.own_code import file_of, in_one_line

ALIKE = 0.005
"""share by which biases and norms may change the counts of a shape"""
_OWNERS = ("", "meta-llama", "mistralai", "qwen", "openai-community")
"""of the well-known shapes on the hub"""
_VARIANT = re.compile(r"^meta-|-(instruct|chat|hf|v0\.[23])\b")
"""what the name of a model on the hub has besides its shape"""


def find_model(text: str, context: int | None, lora: Lora | None = None) -> PlannedModel:
    """A well-known shape, a ``config.json`` or its folder, a task, or a model of the Hugging Face hub.

    ``context``: the tokens of a sample. Raises UserError if there is no such model.
    """
    path = Path(text).expanduser()
    if text.lower().endswith(".json") or (path / "config.json").is_file():
        return _from_config(read_json(path / "config.json" if path.is_dir() else path), text, context, lora)
    if _is_task(text):
        return _from_task(text, context, lora)
    source = text.removeprefix(HUB)
    owner, _, name = source.lower().rpartition("/")
    name = _VARIANT.sub("", name)
    if owner in _OWNERS and (shape := SHAPES.get(SAME_SHAPES.get(name, name))):
        return _with_valid_task(shape.model(text, context, lora))
    if not owner and source == text:
        raise UserError(
            f"unknown model '{text}': choose from {', '.join(SHAPES)}; or name a config.json, a model of the Hugging "
            "Face hub as OWNER/NAME, or a task such as cifar10/resnet50"
        )
    return _from_config(pretrained.config_of(source).to_dict(), source, context, lora)


def _with_valid_task(model: PlannedModel) -> PlannedModel:
    """The built-in model cannot have every shape, such as heads of an odd width."""
    try:
        if model.task:
            outline_task(model.task)
    except UserError:
        return replace(model, task="")
    return model


def _is_task(text: str) -> bool:
    with_data = text.partition("/")[0] in (*CARDS, *TEXTS) or "/hf:" in text or OWN_DATA.fullmatch(text)
    return bool(with_data or acts(text) or file_of(text) or (text.startswith(HUB) and text.count("/") > 1))


def _from_task(name: str, context: int | None, lora: Lora | None) -> PlannedModel:
    if context and name.startswith("shakespeare/") and "context" not in parse_name(name)[2]:
        name += f"{',' if ':' in name else ':'}context={context}"
    model = model_of_task(outline_task(name), lora)
    if context and context != model.tokens:
        has = f"{model.tokens:,} tokens" if model.tokens else "no tokens"
        raise UserError(f"a sample of {name} has {has}: remove --context {context}")
    return model


def _from_config(config: dict[str, Any], source: str, context: int | None, lora: Lora | None) -> PlannedModel:
    if config.pop("quantization_config", None):
        terminal.warn([f"the plan follows --weights, not the quantization_config of {source}; nf4 has 4 bits"])
    if shape := from_config(config, source):
        return _with_valid_task(shape.model(source, context, lora))
    kind = config.get("model_type")
    has = "no model_type" if kind is None else f"an unknown architecture, {kind!r}"
    unknown = f"{source} has {has}: use a model like llama or gpt2, or a task (FILE.py:NAME)"
    try:
        transformers = transformers_library.library()
    except UserError:
        raise UserError(f"{unknown}. With the library transformers, more are known") from None
    if not isinstance(kind, str) or kind not in transformers.CONFIG_MAPPING:
        raise UserError(unknown)
    try:
        with transformers_library.quietly():
            return _built(transformers, transformers.AutoConfig.for_model(**config), source, context, lora)
    except UserError as error:
        raise UserError(f"cannot plan {source} ({kind}): {error}") from None
    except Exception as error:  # the library raises many kinds, and some of its models need values
        raise UserError(f"cannot plan {source} ({kind}) from its shapes alone: {in_one_line(error)}") from None


def _built(transformers: Any, config: Any, source: str, context: int | None, lora: Lora | None) -> PlannedModel:
    """A language model of transformers, on the device "meta"."""
    is_masked = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING
    if config.is_encoder_decoder or not (is_masked or type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING):
        raise UserError("it is no language model with one stack of layers; use a task, such as DATA/hf:MODEL")
    if not hasattr(config.get_text_config(), "num_attention_heads"):
        raise UserError("it has no attention, and plans do not know the kernels of recurrent or state-space layers")
    config.use_cache = False
    kind = transformers.AutoModelForMaskedLM if is_masked else transformers.AutoModelForCausalLM
    if (module := on_meta(lambda: kind.from_config(config, dtype=torch.bfloat16))) is None:
        raise UserError("transformers cannot build it")
    longest = getattr(config, "max_position_embeddings", None)
    tokens = context or min(USUAL_CONTEXT, 2 ** int(log2(longest or USUAL_CONTEXT)))  # RoBERTa has 514 for 512 tokens
    if is_masked and longest and tokens > longest:
        raise UserError(f"it has {longest:,} positions, so --context {tokens:,} is too long")

    def check(tensor: int, pipeline: int) -> None:
        if tensor > 1:
            raise UserError(f"it is not known how GPUs would split the layers of {config.model_type}")

    text = torch.zeros(1, tokens, dtype=torch.int64, device="meta")
    mask = torch.ones(1, 1, tokens, tokens, dtype=torch.bool, device="meta")  # making one would need values

    def traced() -> PlannedModel:
        with seeds.seeded(0):
            forward = measure(module.train(), lambda: module(text, attention_mask=mask), 1, as_on_gpu=True)
        return model_of(source, module, ForwardPasses(typical=forward, few=forward, more=forward, alike=True), check)

    model, sizes = traced(), config.get_text_config()
    if not is_masked and (shape := _shape_of(model, sizes, tokens)):
        return _with_valid_task(shape.model(source, tokens, lora))
    if lora:
        with torch.device("meta"):
            adapt(module, lora.rank, lora.scale, lora.layers).bfloat16()
        model = traced()
    if not is_masked:
        model = replace(model, blocks=_causal(model.blocks, sizes, tokens), fused=_causal(model.fused, sizes, tokens))
    return replace(model, tokens=tokens, lora=lora)


def _shape_of(traced: PlannedModel, config: Any, tokens: int) -> Transformer | None:
    """The dense decoder with the sizes of the configuration, if it has the parameters and operations that were traced.

    So models of one shape get one plan, whatever their ``model_type`` is.
    """
    kinds = getattr(config, "layer_types", None) or ()
    for gated in (True, False):
        with suppress(UserError):
            shape = shape_in(config.to_dict(), traced.name, gated=gated)
            same = replace(shape, window=0).model(traced.name, tokens)
            if max(abs(same.parameters / traced.parameters - 1), abs(same.flops / traced.flops - 1)) < ALIKE:
                full = frozenset(number for number, kind in enumerate(kinds) if kind != "sliding_attention")
                return replace(shape, unwindowed=full)
    return None


def _causal(blocks: Sequence[Block], config: Any, tokens: int) -> list[Block]:
    """Blocks that were traced with a full mask, without the attention that their own masks hide."""
    window = getattr(config, "sliding_window", None) or tokens
    kinds, found = iter(getattr(config, "layer_types", None) or ()), []
    for block in blocks:
        slides = bool(block.work.attention) and next(kinds, "sliding_attention") == "sliding_attention"
        share = causal_pairs(tokens, window if slides else tokens) / tokens**2
        found.append(replace(block, work=replace(block.work, attention=share * block.work.attention)))
    return found
