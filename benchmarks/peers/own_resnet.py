"""ResNet-20 as users write it. Its own ``forward`` has to run in every step, so manyhands cannot replay its steps."""

import torch.nn.functional as F
from torch import Tensor, nn


def normed_convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first, self.second = (
            normed_convolution(inputs, outputs, 3, stride),
            normed_convolution(outputs, outputs, 3),
        )
        self.shortcut = nn.Identity() if stride == 1 else normed_convolution(inputs, outputs, 1, stride)

    def forward(self, images: Tensor) -> Tensor:
        out = self.second(F.relu(self.first(images)))
        out += self.shortcut(images)
        return F.relu(out)


class OwnResNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        widths = [16] * 4 + [32] * 3 + [64] * 3
        self.stem, self.head = normed_convolution(3, 16, 3), nn.Linear(64, 10)
        self.blocks = nn.Sequential(*map(Block, widths, widths[1:]))

    def forward(self, images: Tensor) -> Tensor:
        out = self.blocks(F.relu(self.stem(images)))
        return self.head(F.avg_pool2d(out, out.shape[-1]).view(len(out), -1))
