"""Language models by their shape: well-known ones by name, and others from a Hugging Face ``config.json``.

Attention is always fused. The counts for eager kernels follow the layers of transformers.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

from manyhands.advice.plan.model import Block, PlannedModel
from manyhands.learner.lora import Lora
from manyhands.tasks.cost import ForwardWork
from manyhands.utils import limits
from manyhands.utils.errors import UserError

USUAL_CONTEXT = 2048


@dataclass(frozen=True, kw_only=True)
class Transformer:
    """A decoder with dense layers. Biases are not counted."""

    layers: int
    width: int
    heads: int
    kv_heads: int
    """heads of keys and values; fewer than ``heads`` with grouped-query attention"""
    head_width: int
    hidden: int
    """width of the feed-forward layers"""
    vocabulary: int
    gated: bool
    """whether it is like Llama, with three matrices in a feed-forward block and rotary embeddings, or like GPT-2"""
    tied: bool
    positions: int = 0
    """learned embeddings of positions"""
    window: int = 0
    """the most tokens that a layer attends to; 0: all"""
    unwindowed: frozenset[int] = frozenset()
    """the layers that attend to all tokens nevertheless"""

    def model(self, name: str, context: int | None, lora: Lora | None = None) -> PlannedModel:
        """The model with ``context`` tokens in a sample. Raises UserError if ``lora`` names no layer."""
        tokens = context or min(USUAL_CONTEXT, self.positions or USUAL_CONTEXT)
        model = PlannedModel(
            name=name,
            blocks=self._blocks(tokens, lora, fused=False),
            fused=self._blocks(tokens, lora, fused=True),
            logits=tokens * self.vocabulary,
            tokens=tokens,
            task="" if lora else self._task(tokens),  # adapters are of no use on the random weights of that task
            check=self._check,
            tied=self.vocabulary * self.width if self.tied and not lora else 0,
            traced=False,
            lora=lora,
        )
        if lora and not model.trained:
            names = ", ".join(f"*{name.partition('.')[2]}" for name in self._matrices)
            raise UserError(f"--lora: the model has no dense layer called '{lora.layers}': choose from {names}")
        return model

    def _blocks(self, tokens: int, lora: Lora | None, *, fused: bool) -> list[Block]:
        windows = (tokens if number in self.unwindowed else self.window or tokens for number in range(self.layers))
        layers = [self._layer(tokens, min(tokens, window), fused) for window in windows]
        if not lora:
            return [self._embedding(tokens), *layers, self._head(tokens)]
        layers = [self._adapted(layer, number, tokens, lora, fused) for number, layer in enumerate(layers)]
        return [_frozen(self._embedding(tokens)), *layers, _frozen(self._head(tokens))]

    @property
    def _matrices(self) -> dict[str, tuple[int, int]]:
        """The inputs and outputs of a layer's matrices, by their names in the Llama of transformers."""
        queries, keys = self.heads * self.head_width, self.kv_heads * self.head_width
        return {
            "self_attn.q_proj": (self.width, queries),
            "self_attn.k_proj": (self.width, keys),
            "self_attn.v_proj": (self.width, keys),
            "self_attn.o_proj": (queries, self.width),
            **({"mlp.gate_proj": (self.width, self.hidden)} if self.gated else {}),
            "mlp.up_proj": (self.width, self.hidden),
            "mlp.down_proj": (self.hidden, self.width),
        }

    def _adapted(self, layer: Block, number: int, tokens: int, lora: Lora, fused: bool) -> Block:
        """An adapter reads the inputs of its matrix and writes outputs. Eager kernels scale and add these apart."""
        named = {f"model.layers.{number}.{name}": sides for name, sides in self._matrices.items()}
        chosen = [sides for name, sides in named.items() if fnmatchcase(name, lora.layers)]
        trained = sum(min(lora.rank, *sides) * sum(sides) for sides in chosen)
        work = ForwardWork(
            products=2 * tokens * trained,
            activations=tokens * sum(inputs + (1 if fused else 6) * outputs for inputs, outputs in chosen),
            weights=trained,
            calls=(2 if fused else 4) * len(chosen),
        )
        layer = _frozen(layer)
        return replace(layer, work=layer.work + work, flops=layer.flops + work.products, parameters=trained)

    def _check(self, tensor: int, pipeline: int) -> None:
        if self.heads % tensor or self.kv_heads % tensor:
            heads = f"{self.kv_heads} key-value heads" if self.heads % tensor == 0 else f"{self.heads} heads"
            raise UserError(f"{heads} cannot be divided among {tensor} GPUs")

    def _task(self, tokens: int) -> str:
        """A built-in task with a model of this shape."""
        sizes = {"layers": self.layers, "width": self.width, "heads": self.heads, "kv_heads": self.kv_heads}
        options: dict[str, object] = {**sizes, "hidden": self.hidden, "vocabulary": self.vocabulary, "context": tokens}
        if self.heads * self.head_width != self.width:
            options["head_width"] = self.head_width
        options |= {"gated": "false"} if not self.gated else {}
        options |= {"tied": "true"} if self.tied else {}
        return f"shakespeare/llama:{','.join(f'{key}={value}' for key, value in options.items())}"

    def _embedding(self, tokens: int) -> Block:
        vectors, table = tokens * self.width, (self.vocabulary + self.positions) * self.width
        work = ForwardWork(activations=2 * vectors, weights=table, calls=2)
        return Block(work=work, flops=0, parameters=table, kept=0, outputs=vectors, exchanged=vectors, exchanges=1)

    def _layer(self, tokens: int, seen: int, fused: bool) -> Block:
        """``seen``: the most tokens that one attends to. Eager norms work in float32, and keep these copies."""
        width, hidden = self.width, self.hidden
        queries, keys = self.heads * self.head_width, self.kv_heads * self.head_width
        widened = (1 + self.gated) * hidden  # what the first products of the feed-forward block write
        matrices = sum(inputs * outputs for inputs, outputs in self._matrices.values())
        traffic = {
            "products": 4 * width + 2 * queries + 2 * keys + widened + hidden,
            "attention": 2 * queries + 2 * keys,
            "rotary embeddings": (2 if fused else 10) * (queries + keys) * self.gated,
            "norms and residual sums": (10 if fused else 42) * width,
            "activation": (5 if self.gated else 2) * hidden,
        }
        work = ForwardWork(
            products=2 * tokens * matrices,
            attention=4 * queries * causal_pairs(tokens, seen),
            activations=tokens * sum(traffic.values()),
            weights=matrices,
            calls=(14 if self.gated else 10) * (1 if fused else 2.5),
            operands=tokens * (traffic["products"] + traffic["attention"]),
        )
        return Block(
            work=work,
            flops=work.products + 4 * queries * tokens * seen,
            parameters=matrices + 2 * width,
            kept=tokens * ((4 if fused else 9) * width + 2 * queries + 2 * keys + (4 if self.gated else 2) * hidden),
            outputs=tokens * width,
            exchanged=tokens * width,
            exchanges=4,
        )

    def _head(self, tokens: int) -> Block:
        vectors, logits, matrix = tokens * self.width, tokens * self.vocabulary, self.vocabulary * self.width
        work = ForwardWork(products=2 * tokens * matrix, activations=3 * vectors + logits, weights=matrix, calls=2)
        return Block(
            work=work,
            flops=work.products,
            parameters=self.width + (0 if self.tied else matrix),
            kept=2 * vectors,
            outputs=logits,
            exchanged=vectors,
            exchanges=1,
        )


def _frozen(block: Block) -> Block:
    work = replace(block.work, weights=0.0, frozen_weights=block.work.weights, frozen=block.work.products)
    return replace(block, work=work, parameters=0.0, frozen=block.parameters)


def causal_pairs(tokens: int, window: int) -> float:
    """How many pairs of tokens attention computes, if each sees at most ``window`` earlier ones."""
    seen = min(tokens, window)
    return seen * (tokens - seen / 2)


def llama(layers: int, width: int, heads: int, kv_heads: int, hidden: int, vocabulary: int) -> Transformer:
    """A model like Llama, without tied embeddings."""
    return Transformer(
        layers=layers,
        width=width,
        heads=heads,
        kv_heads=kv_heads,
        head_width=width // heads,
        hidden=hidden,
        vocabulary=vocabulary,
        gated=True,
        tied=False,
    )


def gpt(layers: int, width: int, heads: int, vocabulary: int = 50_257, positions: int = 1024) -> Transformer:
    """A model like GPT-2."""
    shape = llama(layers, width, heads, heads, 4 * width, vocabulary)
    return replace(shape, gated=False, tied=True, positions=positions)


SHAPES = {
    "gpt2": gpt(12, 768, 12),
    "gpt2-medium": gpt(24, 1024, 16),
    "gpt2-large": gpt(36, 1280, 20),
    "gpt2-xl": gpt(48, 1600, 25),
    "gpt3-175b": gpt(96, 12_288, 96, positions=2048),
    "llama-2-7b": llama(32, 4096, 32, 32, 11_008, 32_000),
    "llama-2-13b": llama(40, 5120, 40, 40, 13_824, 32_000),
    "llama-2-70b": llama(80, 8192, 64, 8, 28_672, 32_000),
    "llama-3.2-1b": replace(llama(16, 2048, 32, 8, 8192, 128_256), tied=True),
    "llama-3.2-3b": replace(llama(28, 3072, 24, 8, 8192, 128_256), tied=True),
    "llama-3.1-8b": llama(32, 4096, 32, 8, 14_336, 128_256),
    "llama-3.1-70b": llama(80, 8192, 64, 8, 28_672, 128_256),
    "llama-3.1-405b": llama(126, 16_384, 128, 8, 53_248, 128_256),
    "mistral-7b": llama(32, 4096, 32, 8, 14_336, 32_768),
    "mistral-7b-v0.1": replace(llama(32, 4096, 32, 8, 14_336, 32_000), window=4096),
    "qwen2.5-7b": llama(28, 3584, 28, 4, 18_944, 152_064),
}
SAME_SHAPES = {"llama-3-8b": "llama-3.1-8b", "llama-3-70b": "llama-3.1-70b", "llama-3.3-70b": "llama-3.1-70b"}

GATED = ("llama", "mistral", "qwen2", "qwen3", "gemma", "gemma2", "phi3", "olmo", "olmo2", "granite", "smollm3")
PLAIN = ("gpt2", "gpt_neox", "gptj", "gpt_bigcode", "opt", "mpt", "bloom", "phi", "starcoder2")
"""the values of ``model_type`` that are such transformers"""
_TIED = ("gemma", "gemma2", "smollm3", "gpt2", "gpt_bigcode", "opt", "mpt", "bloom", "starcoder2")
"""unless their configuration says otherwise"""
_DEFAULTS = {
    "mistral": {"num_key_value_heads": 8, "sliding_window": 4096},
    "qwen2": {"num_key_value_heads": 32},
    "qwen3": {"num_key_value_heads": 32, "head_dim": 128},
    "gemma": {"num_key_value_heads": 16, "head_dim": 256},
    "gemma2": {"num_key_value_heads": 4, "head_dim": 256},
    "smollm3": {"num_key_value_heads": 4},
    "starcoder2": {"num_key_value_heads": 2},
}
"""what transformers takes for missing keys, where that does not follow from the others"""
_WITH_POSITIONS = ("gpt2", "gpt_bigcode", "opt")


def from_config(config: Mapping[str, Any], source: str) -> Transformer | None:
    """The shape in a ``config.json``; None for another architecture. Raises UserError if a size is missing or wrong."""
    kind = config.get("model_type")
    if kind not in (*GATED, *PLAIN):
        return None
    window = {} if kind in ("mistral", "phi3", "starcoder2") else {"sliding_window": None}
    return shape_in({**_DEFAULTS.get(kind, {}), **config, **window}, source, gated=kind in GATED)


def shape_in(config: Mapping[str, Any], source: str, *, gated: bool) -> Transformer:
    """The sizes in any configuration, read as those of such a transformer. Raises UserError as `from_config` does."""
    kind = config.get("model_type")

    def size(*keys: str, default: int | None = None) -> int:
        key = next((key for key in keys if config.get(key) is not None), keys[0])
        value = config.get(key)
        if value is None and default is not None:
            return default
        if type(value) is not int or not 0 < value <= 100_000_000:
            raise UserError(f"{source}: {key} must be a whole number from 1 to 100,000,000, not {value!r}")
        return value

    width, heads = size("hidden_size", "n_embd", "d_model", "n_embed"), size("num_attention_heads", "n_head", "n_heads")
    if width % heads and config.get("head_dim") is None:
        raise UserError(f"{source}: a width of {width} cannot be divided among {heads} heads")
    usual_hidden = None if gated else size("expansion_ratio", default=4) * width
    one_head = kind == "gpt_bigcode" and config.get("multi_query", True)
    kv_heads = 1 if one_head else size("num_key_value_heads", default=heads)
    if heads % kv_heads:
        raise UserError(f"{source}: {heads} heads cannot form {kv_heads} equal groups")
    layers = size("num_hidden_layers", "n_layer", "n_layers")
    limits.BLOCKS.check(layers, f"{source} has {layers:,} layers", "plan a model with fewer")
    return Transformer(
        layers=layers,
        width=width,
        heads=heads,
        kv_heads=kv_heads,
        head_width=size("head_dim", default=width // heads),
        hidden=size("intermediate_size", "n_inner", "ffn_dim", default=usual_hidden),
        vocabulary=size("vocab_size"),
        gated=gated,
        tied=bool(config.get("tie_word_embeddings", kind in _TIED)),
        positions=size("n_positions", "max_position_embeddings", default=1024) if kind in _WITH_POSITIONS else 0,
        window=size("sliding_window", default=0),
    )
