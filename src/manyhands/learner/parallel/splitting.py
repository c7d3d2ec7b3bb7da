"""Splits the layers of a model among the workers of a tensor axis.

As in Megatron-LM (Shoeybi et al. 2019, https://arxiv.org/abs/1909.08053, section 3): of two dense layers with an
activation between them, each worker has some columns of the first and the same rows of the second. The sum of all
workers' outputs is the output of both layers. Attention is split by heads. Your own modules can be split if they have a
method ``share(place, ways)`` that returns the part of one worker; see `manyhands.tasks.layers.protocols`.

Shares do not run the code of the layers that they come from. So a layer with hooks or another forward pass stays whole.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeGuard, cast

from torch import nn

from manyhands.learner.known_layers import hooks_of, is_known
from manyhands.tasks.layers.protocols import ResidualBlock, ResidualStack, Shareable
from manyhands.tasks.layers.shares import columns, rows
from manyhands.tasks.layers.vocabulary import EmbeddingShare, Head, HeadShare, TokenEmbedding
from manyhands.utils.pytorch.tensors import statistics_buffers, trainable

BETWEEN = (nn.ReLU, nn.GELU, nn.Tanh, nn.SiLU, nn.Sigmoid)
"""element-wise activation functions: only these can be between two dense layers that workers split"""


class Layer(NamedTuple):
    """One worker's part of some layers: x → f(whole(x)), or x + f(whole(x)), where f sums the outputs of all shares."""

    whole: nn.Module | None
    """layers that each worker of the tensor axis computes in full; None if the split layers come first"""
    share: nn.Module | None = None
    """this worker's share of the layers after them; None if no layer is split"""
    adds: bool = False
    """whether the result is added to the input, as in a residual block"""
    kind: Literal["embedding", "hidden", "head"] = "hidden"
    """the share of an embedding takes tokens; that of a head also takes the targets, and returns parts of the loss"""
    follows: bool = False
    """whether it is in the same module of the model as the layer before it, so that both are recomputed together"""
    by_position: bool = False
    """sequence parallelism: whether a worker has only its own positions of the hidden state outside the share"""
    recomputed: bool = False
    """whether the workers keep only the inputs of its block, and compute it again for the backward pass"""


Chunk = Sequence[Layer]
"""consecutive layers that a worker computes one after another"""


def modules_in(chunks: Iterable[Chunk]) -> list[nn.Module]:
    """All modules of some chunks, in order."""
    return [module for chunk in chunks for layer in chunk for module in layer[:2] if module]


def modules_of(chunks: Iterable[Chunk]) -> nn.ModuleList:
    """All modules of some chunks, in order, as one module."""
    return nn.ModuleList(modules_in(chunks))


def parameters_of(
    chunks: Sequence[Chunk], among: Callable[[nn.Module], Iterable[nn.Parameter]] = trainable
) -> list[list[nn.Parameter]]:
    """The trainable parameters of each chunk, or others. A tied one belongs to the first chunk that uses it."""
    by_chunk: list[list[nn.Parameter]] = []
    seen = set[nn.Parameter]()
    for chunk in chunks:
        by_chunk.append([parameter for parameter in among(modules_of([chunk])) if parameter not in seen])
        seen.update(by_chunk[-1])
    return by_chunk


def blocks_in(chunk: Chunk) -> list[Chunk]:
    """The layers of a chunk, by the block of the model that they come from."""
    starts = [place for place, layer in enumerate(chunk) if not layer.follows]
    return [chunk[start:end] for start, end in zip(starts, [*starts[1:], len(chunk)], strict=True)]


def ends_of(blocks: Sequence[nn.Module]) -> tuple[TokenEmbedding, Head] | None:
    """The embedding and the head, if these blocks are a language model that has them without changes."""
    first, last = next((block for block in blocks if list(block.parameters())), None), blocks[-1]
    if not (_is_plain(first, TokenEmbedding) and _is_plain(last, Head) and _is_plain(last.dense, nn.Linear)):
        return None
    if first.padding_idx is not None or first.max_norm is not None or first.scale_grad_by_freq or first.sparse:
        return None
    return (first, last) if last.dense.bias is None else None


def divides_positions(blocks: Sequence[nn.Module]) -> bool:
    """Whether these blocks are a language model in which nothing but the shares needs all positions of a text."""
    if not (ends := ends_of(blocks)):
        return False
    embedding, head = ends
    norms = [head.norm]
    for block in blocks[blocks.index(embedding) + 1 : -1]:
        if not (_is_stack(block) and can_split(block)):
            return False
        norms += [part.tensor_parallel_branch().norm for part in block.tensor_parallel_blocks()]
    return all(_is_plain(norm, nn.RMSNorm) or _is_plain(norm, nn.LayerNorm) for norm in norms)


def can_split(block: object) -> bool:
    """Whether a block has shares that compute what it does."""
    if _is_stack(block):
        return all(_is_residual(part) and can_split(part) for part in block.tensor_parallel_blocks())
    if _is_residual(block):
        return _has_shares(block.tensor_parallel_branch().inner)
    return _has_shares(block)


def modules_with_shares(block: object) -> list[Shareable]:
    """The modules in a block whose ``share`` the workers call."""
    if not can_split(block):
        return []
    if _is_stack(block):
        return [module for part in block.tensor_parallel_blocks() for module in modules_with_shares(part)]
    return [cast(Shareable, block.tensor_parallel_branch().inner if _is_residual(block) else block)]


def _has_shares(module: object) -> bool:
    if not (isinstance(module, nn.Module) and isinstance(module, Shareable)):
        return False
    if not is_known(module.share):  # your own method knows your layers
        return not hooks_of(module)
    return _is_as_declared(module, "share") and all(_is_plain(layer, nn.Linear) for layer in module.children())


@dataclass(frozen=True, kw_only=True)
class Splitting:
    """What else workers do if they split layers."""

    vocabulary: bool = False
    """whether they divide the `ends_of` the model, and with them the loss"""
    positions: bool = False
    """whether they divide the positions between the shares (Korthikanti et al. 2022, arXiv:2205.05198)"""
    recompute: bool = False
    """whether they compute each split block again for the backward pass, with its sums"""

    def layers(self, blocks: Sequence[nn.Module], place: int, ways: int) -> Iterator[Layer]:
        """The blocks as one layer, or as several if workers split some of them."""
        before: list[nn.Module] = []
        left = list(blocks)
        while left:
            split = self._split(left, place, ways) if ways > 1 else []
            if not split:
                before.append(left.pop(0))
                continue
            if before and split[0].whole:
                yield Layer(nn.Sequential(*before))
            elif before:
                split[0] = split[0]._replace(whole=nn.Sequential(*before))
            before = []
            # A second pass would change statistics again.
            again = self.recompute and split[0].kind == "hidden" and not statistics_buffers(modules_of([split]))
            yield from (layer._replace(by_position=self.positions, recomputed=again) for layer in split)
        if before:
            yield Layer(nn.Sequential(*before))

    def groups(self, blocks: Sequence[nn.Module], ways: int) -> Iterator[Sequence[nn.Module]]:
        """The blocks in the smallest groups that `layers` can split one by one."""
        left = list(blocks)
        while left:
            start = len(blocks) - len(left)
            if not self._split(left, 0, ways):
                del left[0]
            yield blocks[start : len(blocks) - len(left)]

    def _split(self, left: list[nn.Module], place: int, ways: int) -> list[Layer]:
        """Take the next blocks, if workers can split them, and return this worker's part of them."""
        match left[:3]:
            case [block, *_] if _is_stack(block) and can_split(block):
                del left[0]
                first, *others = (_split_residual(part, place, ways) for part in block.tensor_parallel_blocks())
                return [first, *(layer._replace(follows=True) for layer in others)]
            case [block, *_] if _is_residual(block) and can_split(block):
                del left[0]
                return [_split_residual(block, place, ways)]
            case [Shareable() as block, *_] if can_split(block):
                del left[0]
                return [Layer(None, block.share(place, ways))]
            case [TokenEmbedding(weight=weight), *_] if self.vocabulary:
                del left[0]
                return [Layer(None, EmbeddingShare(weight, place, ways), kind="embedding")]
            case [Head(norm=norm, dense=dense)] if self.vocabulary:
                del left[0]
                return [Layer(norm, HeadShare(dense.weight, place, ways), kind="head")]
            case [first_dense, activation, second_dense] if (
                _is_plain(first_dense, nn.Linear)
                and isinstance(activation, BETWEEN)
                and _is_plain(second_dense, nn.Linear)
            ):
                del left[:3]
                share = nn.Sequential(columns(first_dense, place, ways), activation, rows(second_dense, place, ways))
                return [Layer(None, share)]
        return []


def _split_residual(block: ResidualBlock, place: int, ways: int) -> Layer:
    norm, inner = block.tensor_parallel_branch()
    assert isinstance(inner, Shareable)
    return Layer(norm, inner.share(place, ways), adds=True)


def _is_residual(block: object) -> TypeGuard[ResidualBlock]:
    return _is_as_declared(block, "tensor_parallel_branch")


def _is_stack(block: object) -> TypeGuard[ResidualStack]:
    return _is_as_declared(block, "tensor_parallel_blocks")


def _is_as_declared(layer: object, method: str) -> bool:
    """Whether a layer has this method of a protocol, and still computes what the class that defines it does."""
    author = next((kind for kind in type(layer).__mro__ if method in vars(kind)), None)
    return author is not None and _is_plain(layer, author)


def _is_plain[M: nn.Module](layer: object, kind: type[M]) -> TypeGuard[M]:
    """Whether it is a layer of this kind without changes, such as hooks or weight norm, which a share would lack."""
    if not isinstance(layer, kind) or getattr(layer.forward, "__func__", None) is not kind.forward:
        return False
    if type(layer) is not kind and hasattr(layer, "weight"):  # a subclass may compute it
        return False
    return not any(map(hooks_of, [layer, *layer.parameters(recurse=False)]))
