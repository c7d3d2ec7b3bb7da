import re

import pytest
import torch
from torch import nn

from manyhands.plugins.zoo.models.llama import llama
from manyhands.plugins.zoo.models.text import continue_text
from manyhands.tasks.layers.vocabulary import EmbeddingShare, HeadShare
from manyhands.tasks.next_token import next_character, next_token_of_shares
from manyhands.tasks.registry import outline_task
from manyhands.tasks.samples.tokens import IGNORED
from manyhands.tasks.shapes import without_weights
from manyhands.utils.errors import UserError


def parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


@pytest.mark.slow
@pytest.mark.parametrize(("kv_heads", "head_width", "tied"), [(2, 6, True), (4, 4, False)])
def test_logits_and_gradients_are_those_of_transformers(kv_heads: int, head_width: int, tied: bool) -> None:
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=19,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=kv_heads,
        head_dim=head_width,
        rms_norm_eps=1e-5,
        rope_theta=500.0,
        tie_word_embeddings=tied,
        attn_implementation="eager",
    )
    theirs = transformers.LlamaForCausalLM(config)
    ours = llama(9, 19, layers=2, kv_heads=kv_heads, width=16, head_width=head_width, hidden=24, theta=500, tied=tied)
    same = [theirs.model.embed_tokens]
    for layer in theirs.model.layers:
        same += [layer.input_layernorm, layer.self_attn, layer.post_attention_layernorm, layer.mlp]
    in_our_order = nn.ModuleList([*same, theirs.model.norm, theirs.lm_head])
    pairs = list(zip(ours.parameters(), in_our_order.parameters(), strict=True))
    with torch.no_grad():
        for own, other in pairs:
            own.copy_(other.normal_(std=0.5))
    tokens = torch.randint(19, (3, 9))
    logits, wanted = ours(tokens), theirs(tokens, labels=tokens)
    torch.testing.assert_close(logits, wanted.logits, rtol=1e-4, atol=1e-5)
    next_character(logits[:, :-1], tokens[:, 1:]).mean().backward()
    wanted.loss.backward()
    for own, other in pairs:
        torch.testing.assert_close(own.grad, other.grad, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("options", "published"),
    [
        ("layers=16,width=2048,heads=32,kv_heads=8,hidden=8192,vocabulary=128256,tied=true", 1_235_814_400),
        ("layers=32,width=4096,heads=32,kv-heads=8,hidden=14336,vocabulary=128256,context=32768", 8_030_261_248),
    ],
)
def test_it_has_as_many_parameters_as_llama_3(options: str, published: int) -> None:
    assert parameters(without_weights(outline_task(f"shakespeare/llama:{options}").model)) == published


def test_without_gates_a_layer_has_the_matrices_of_gpt() -> None:
    assert parameters(llama(4, 5, width=8, gated=False)[1]) == 12 * 8**2 + 2 * 8


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("kv_heads=3", "4 heads cannot form 3 equal groups"),
        ("width=12", "rotary positions need heads of an even width, not 3"),
        ("width=10", "width 10 cannot be divided among 4 heads"),
        ("vocabulary=64", "vocabulary must be at least 65"),
        ("tied=perhaps", "tied must be true or false"),
        ("hidden=0", "hidden must be a whole number from 1"),
    ],
)
def test_wrong_shapes_are_refused(options: str, message: str) -> None:
    with pytest.raises(UserError, match=re.escape(message)):
        outline_task(f"shakespeare/llama:{options}")


def test_shares_of_the_vocabulary_add_up_to_the_embedding_and_the_loss() -> None:
    """Also if they have different sizes, and if the logits are far apart."""
    torch.manual_seed(0)
    weight, vectors = 30 * torch.randn(11, 4), torch.randn(5, 6, 4)
    tokens = torch.randint(IGNORED, 11, (5, 6))
    embedded = sum(EmbeddingShare(weight, place, 3)(tokens.abs()) for place in range(3))
    assert embedded.equal(weight[tokens.abs()])
    sums = sum(HeadShare(weight, place, 3)(vectors, tokens) for place in range(3))
    torch.testing.assert_close(next_token_of_shares(sums, tokens), next_character(vectors @ weight.t(), tokens))


def test_a_text_goes_on_with_characters_only() -> None:
    model = llama(4, 3, layers=1, width=8, vocabulary=100)
    assert continue_text(model, torch.tensor([1]), 8, 4, 1.0, 0, characters=3).max() < 3
