"""A tiny language model with its own forward pass and loss, in a module that other processes can import."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

LENGTH, WORDS, WIDTH = 6, 11, 8


class Block(nn.Module):
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.mix, self.dropout = nn.Linear(WIDTH, WIDTH), dropout

    def forward(self, hidden: Tensor, *, mask: Tensor) -> tuple[Tensor, None]:
        return F.dropout(self.mix((hidden * mask).cumsum(1)).tanh(), self.dropout, self.training), None


class Decoder(nn.Module):
    def __init__(self, dropout: float = 0.0, words: int = WORDS) -> None:
        super().__init__()
        self.unused, self.words = nn.Linear(2, 2), nn.Embedding(words, WIDTH)
        self.blocks = nn.ModuleList(Block(dropout) for _ in range(4))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, words, bias=False)
        self.head.weight = self.words.weight
        self.register_buffer("positions", torch.linspace(-1, 1, LENGTH)[:, None])

    def forward(self, input_ids: Tensor, attention_mask: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden, mask = self.words(input_ids) + self.get_buffer("positions"), attention_mask[..., None]
        for block in self.blocks:
            hidden = hidden + block(hidden, mask=mask)[0]
        logits = self.head(self.norm(hidden))
        return {"loss": F.cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:]), "logits": logits}
