"""The segmentation network: a backbone with output stride 8, and a head that classifies each position."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn import functional
from torchvision.models.segmentation.deeplabv3 import DeepLabHead
from torchvision.models.segmentation.fcn import FCNHead
from torchvision.transforms.functional import normalize, to_tensor

from ..images import pixels, weights

if TYPE_CHECKING:
    from PIL import Image

OUTPUT_STRIDE = 8
# Larger inference batches take more memory, but are no faster.
MAX_BATCH_PIXELS = 512 * 512


def resize_bilinear(feature_maps: torch.Tensor, size: Sequence[int]) -> Any:
    return functional.interpolate(feature_maps, tuple(size), mode="bilinear")


class PyramidPoolingHead(nn.Module):  # type: ignore[misc]
    """The head of PSPNet (Zhao et al. 2017)."""

    def __init__(self, in_channels: int, class_count: int) -> None:
        super().__init__()
        self.pools = nn.ModuleList(
            nn.Sequential(
                nn.AdaptiveAvgPool2d(side), nn.Conv2d(in_channels, in_channels // 4, 1), nn.ReLU()
            )
            for side in (1, 2, 3, 6)
        )
        self.head = FCNHead(in_channels + in_channels // 4 * 4, class_count)

    def forward(self, maps: torch.Tensor) -> Any:
        pooled = [resize_bilinear(pool(maps), maps.shape[2:]) for pool in self.pools]
        return self.head(torch.cat([maps, *pooled], 1))


class Segmenter(nn.Module):  # type: ignore[misc]
    def __init__(self, base: torch.nn.Module, names: list[str], algorithm: str, side: int) -> None:
        """Creates the network. Images are scaled so that their longer side is `side`."""
        super().__init__()
        self.base = base
        # The constructor arguments, which are saved with the model.
        self.about: dict[str, Any] = {"names": names, "algorithm": algorithm, "side": side}
        head_class = {"fcn": FCNHead, "psp": PyramidPoolingHead, "deeplab": DeepLabHead}[algorithm]
        self.head = head_class(base.num_features, len(names))
        if algorithm == "deeplab":
            # The global pooling branch's batch norm sees one value per image, so it would fail on a batch of one.
            self.head[0].convs[-1][2] = nn.Identity()

    @classmethod
    def load(cls, folder: Path) -> Segmenter:
        base = weights.create_network(folder, False, 0, None, output_stride=OUTPUT_STRIDE)
        model = cls(base, **weights.read_config(folder)["segmenter"])
        model.load_state_dict(weights.read(folder))
        model.to(weights.device()).eval()
        return model

    def save(self, folder: Path) -> None:
        weights.save(folder, self, self.base, {"segmenter": self.about}, [self.about["side"]] * 2)

    def size(self, image: Image.Image, zoom: float = 1) -> tuple[int, int]:
        scale = zoom * self.about["side"] / max(image.size)
        return max(1, round(image.width * scale)), max(1, round(image.height * scale))

    def input(self, image: Image.Image) -> Any:
        pretrained_config = self.base.pretrained_cfg
        return normalize(to_tensor(image), pretrained_config["mean"], pretrained_config["std"])

    def forward(self, inputs: torch.Tensor) -> Any:
        return self.head(self.base.forward_features(inputs))

    def logits(self, image: Image.Image) -> Any:
        """Returns the class logits for every pixel, at the image's original size."""
        return next(self.logits_of_each([image]))

    def logits_of_each(self, images: Sequence[Image.Image]) -> Iterator[Any]:
        """Yields the `logits` of each image. Small consecutive images of the same shape share a pass."""
        for (width, height), group in itertools.groupby(images, self.size):
            batch_size = max(1, MAX_BATCH_PIXELS // (width * height))
            same_shape = list(group)
            for start in range(0, len(same_shape), batch_size):
                batch = same_shape[start : start + batch_size]
                for image, logits in zip(batch, self.coarse_logits(batch), strict=True):
                    yield resize_bilinear(logits, image.size[::-1])[0]

    def coarse_logits(self, images: Sequence[Image.Image]) -> Any:
        """Returns the network's output for each image, as a batch of one."""
        inputs = torch.stack(
            [self.input(it.resize(self.size(it), pixels.BILINEAR)) for it in images]
        )
        with torch.no_grad():
            return self(inputs.to(weights.device(), memory_format=torch.channels_last)).split(1)
