"""The models and the local training of the contenders that use PyTorch, as their users would write them."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from work import CHARACTERS, CLASSES, CONTEXT, HEADS, LAYERS, WIDTH, WORKS, Work, load_data


def logistic() -> nn.Module:
    return nn.Linear(784, CLASSES)


def lenet5() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, CLASSES)),
    )


def normalised_convolution(inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs))


class ResidualBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.first = normalised_convolution(inputs, outputs, 3, stride)
        self.second = normalised_convolution(outputs, outputs, 3)
        self.shortcut = nn.Identity() if stride == 1 else normalised_convolution(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.second(F.relu(self.first(x), inplace=True)) + self.shortcut(x), inplace=True)


def resnet8() -> nn.Module:
    return nn.Sequential(
        *(normalised_convolution(3, 16, 3), nn.ReLU(inplace=True)),
        *(ResidualBlock(16, 16, 1), ResidualBlock(16, 32, 2), ResidualBlock(32, 64, 2)),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, CLASSES)),
    )


class TransformerLayer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.query_key_value = nn.Sequential(nn.LayerNorm(WIDTH, bias=False), nn.Linear(WIDTH, 3 * WIDTH, bias=False))
        self.mix = nn.Linear(WIDTH, WIDTH, bias=False)
        up, down = nn.Linear(WIDTH, 4 * WIDTH, bias=False), nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.dense = nn.Sequential(nn.LayerNorm(WIDTH, bias=False), up, nn.GELU(), down)

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.query_key_value(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        seen = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.mix(seen.transpose(1, 2).flatten(2))
        return x + self.dense(x)


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(CHARACTERS, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.layers = nn.Sequential(*(TransformerLayer() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH, bias=False), nn.Linear(WIDTH, CHARACTERS, bias=False))

    def forward(self, text: Tensor) -> Tensor:
        return self.head(self.layers(self.characters(text) + self.places.weight))


MODELS = {"logistic": logistic, "lenet5": lenet5, "resnet8": resnet8, "gpt": GPT}


def make_model(name: str) -> nn.Module:
    model = MODELS[name]()
    assert sum(parameter.numel() for parameter in model.parameters()) == WORKS[name].parameters
    return model


def load_tensors() -> tuple[Tensor, Tensor]:
    inputs, targets = load_data()
    return torch.from_numpy(inputs), torch.from_numpy(targets)


def train_client(
    model: nn.Module, optimizer: torch.optim.Optimizer, inputs: Tensor, targets: Tensor, work: Work
) -> None:
    """Train one local epoch."""
    for chosen in torch.randperm(work.samples).split(work.batch):
        optimizer.zero_grad()
        F.cross_entropy(model(inputs[chosen]).flatten(0, -2), targets[chosen].flatten()).backward()
        optimizer.step()
