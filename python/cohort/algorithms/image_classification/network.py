"""The image classifier and its preprocessing."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from PIL import ImageOps
from torchvision.transforms.functional import normalize

from ..images import pixels, weights

if TYPE_CHECKING:
    import torch
    from PIL import Image


@dataclass
class Classifier:
    network: Any
    names: list[str]
    # Width and height of the input.
    size: tuple[int, int]
    # If set, the image's shorter side is scaled to this size before a center crop.
    resize: int | None
    is_multi_label: bool

    @classmethod
    def load(cls, folder: Path) -> Classifier:
        config = weights.read_config(folder)
        network = weights.create_network(folder, True, config["num_classes"], None)
        network.to(weights.device()).eval()
        size = weights.input_size(network)
        return cls(network, config["label_names"], size, config["resize"], config["multi_label"])

    def save(self, folder: Path) -> None:
        config = {
            "label_names": self.names,
            "resize": self.resize,
            "multi_label": self.is_multi_label,
        }
        weights.save(folder, self.network, self.network, config, self.size)

    def input(
        self, image: Image.Image, rng: random.Random | None = None, augmentation: str = ""
    ) -> Any:
        """Converts an image to a normalized tensor, applying `augmentation` if `rng` is given."""
        width, height = image.size
        if self.resize:
            scale = min(image.size) / self.resize
            width = min(width, self.size[0] * scale)
            height = min(height, self.size[1] * scale)

        x_fraction = y_fraction = 0.5
        if rng and "crop" in augmentation:
            crop_scale = 1 if self.resize else rng.uniform(0.8, 1)
            stretch = math.exp(rng.uniform(-0.15, 0.15)) if "transform" in augmentation else 1
            width = width * crop_scale * min(1, stretch)
            height = height * crop_scale / max(1, stretch)
            x_fraction = rng.random()
            y_fraction = rng.random()
            image = ImageOps.mirror(image) if rng.random() < 0.5 else image
        if rng and "color" in augmentation:
            image = pixels.jitter_color(image, rng)
        if rng and "transform" in augmentation:
            image = image.rotate(rng.uniform(-10, 10), pixels.BILINEAR)

        left = (image.width - width) * x_fraction
        top = (image.height - height) * y_fraction
        window = (left, top, min(image.width, left + width), min(image.height, top + height))
        pretrained_config = self.network.pretrained_cfg
        return normalize(
            pixels.resize_to_tensor(image, self.size, window),
            pretrained_config["mean"],
            pretrained_config["std"],
        )

    def probabilities(self, logits: torch.Tensor) -> Any:
        return logits.sigmoid() if self.is_multi_label else logits.softmax(1)
