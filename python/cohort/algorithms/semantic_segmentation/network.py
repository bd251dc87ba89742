"""A backbone whose features are 1/8 of the image, and a head that classifies each of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torchvision.models.segmentation.deeplabv3 import DeepLabHead
from torchvision.models.segmentation.fcn import FCNHead
from torchvision.transforms.functional import normalize, to_tensor

from ..images import pixels, weights

STRIDE = 8


def resized(maps: Any, size: Any) -> Any:
    return functional.interpolate(maps, tuple(size), mode="bilinear")


class Pyramid(nn.Module):  # type: ignore[misc]
    """The head of PSPNet (Zhao et al. 2017)."""

    def __init__(self, width: int, classes: int) -> None:
        super().__init__()
        self.pools = nn.ModuleList(
            nn.Sequential(nn.AdaptiveAvgPool2d(side), nn.Conv2d(width, width // 4, 1), nn.ReLU())
            for side in (1, 2, 3, 6)
        )
        self.head = FCNHead(width + width // 4 * 4, classes)

    def forward(self, maps: Any) -> Any:
        pooled = [resized(pool(maps), maps.shape[2:]) for pool in self.pools]
        return self.head(torch.cat([maps, *pooled], 1))


class Segmenter(nn.Module):  # type: ignore[misc]
    def __init__(self, base: Any, names: list[str], algorithm: str, side: int) -> None:
        """`side`: the longer side to which images are scaled."""
        super().__init__()
        self.base = base
        self.about: dict[str, Any] = {"names": names, "algorithm": algorithm, "side": side}
        head = {"fcn": FCNHead, "psp": Pyramid, "deeplab": DeepLabHead}[algorithm]
        self.head = head(base.num_features, len(names))
        if algorithm == "deeplab":
            # Its norm has one value for each image, so it would refuse a batch of one.
            self.head[0].convs[-1][2] = nn.Identity()

    @classmethod
    def load(cls, folder: Path) -> Segmenter:
        base = weights.create(folder, False, 0, None, output_stride=STRIDE)
        model = cls(base, **weights.config(folder)["segmenter"])
        model.load_state_dict(weights.read(folder))
        model.to(weights.device()).eval()
        return model

    def save(self, folder: Path) -> None:
        weights.save(folder, self, self.base, {"segmenter": self.about}, [self.about["side"]] * 2)

    def size(self, image: Any, zoom: float = 1) -> tuple[int, int]:
        scale = zoom * self.about["side"] / max(image.size)
        return max(1, round(image.width * scale)), max(1, round(image.height * scale))

    def input(self, image: Any) -> Any:
        own = self.base.pretrained_cfg
        return normalize(to_tensor(image), own["mean"], own["std"])

    def forward(self, inputs: Any) -> Any:
        return self.head(self.base.forward_features(inputs))

    def logits(self, image: Any) -> Any:
        """For each class and each pixel of the image."""
        inputs = self.input(image.resize(self.size(image), pixels.BILINEAR))[None]
        with torch.no_grad():
            found = self(inputs.to(weights.device(), memory_format=torch.channels_last))
        return resized(found, image.size[::-1])[0]
