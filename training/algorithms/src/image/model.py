"""The image classifier of this folder in plain PyTorch, to use or to train on.

    from model import load
    model = load()
    probabilities = model(pixels).softmax(1)

`pixels` are [batch, channels, height, width] in the scale of the training data; the model normalises
them. `config.json` has the sizes and the label of every output. Needs `torch` and `safetensors`.
"""

import json
from pathlib import Path

from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import relu

FOLDER = Path(__file__).parent


class Convolution(nn.Module):
    def __init__(self, inputs, outputs, stride, groups, epsilon):
        super().__init__()
        self.convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        self.norm = nn.GroupNorm(groups, outputs, epsilon)

    def forward(self, x):
        return self.norm(self.convolution(x))


class Residual(nn.Module):
    def __init__(self, inputs, outputs, stride, groups, epsilon):
        super().__init__()
        self.first = Convolution(inputs, outputs, stride, groups, epsilon)
        self.second = Convolution(outputs, outputs, 1, groups, epsilon)
        self.shortcut = nn.Identity()
        if stride != 1 or inputs != outputs:
            self.shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False)

    def forward(self, x):
        return relu(self.second(relu(self.first(x))) + self.shortcut(x))


class Network(nn.Module):
    def __init__(self, config):
        super().__init__()
        self.mean, self.std = config["mean"], config["std"]
        stages, epsilon = config["stages"], config["epsilon"]
        channels, groups = stages[0]["channels"], stages[0]["groups"]
        self.stem = Convolution(
            config["channels"], channels, config["stem_stride"], groups, epsilon
        )
        self.stages = nn.Sequential()
        for stage in stages:
            blocks = nn.Sequential()
            for index in range(stage["blocks"]):
                stride = stage["stride"] if index == 0 else 1
                outputs, groups = stage["channels"], stage["groups"]
                blocks.append(Residual(channels, outputs, stride, groups, epsilon))
                channels = outputs
            self.stages.append(blocks)
        self.head = nn.Linear(channels, len(config["labels"]))

    def forward(self, pixels):
        x = relu(self.stem((pixels - self.mean) / self.std))
        return self.head(self.stages(x).mean((2, 3)))


def load():
    """The trained model; its outputs are logits."""
    model = Network(json.loads((FOLDER / "config.json").read_text()))
    model.load_state_dict(load_file(FOLDER / "model.safetensors"))
    return model.eval()
