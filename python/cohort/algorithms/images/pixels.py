"""Decodes images, and changes them for training."""

from __future__ import annotations

import base64
import io
import random
from typing import Any

from PIL import Image, ImageEnhance, ImageOps
from torchvision.transforms.functional import to_tensor

from ...serving.formats import Refused, media_type
from .sources import BadData

FORMATS = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP")
BINARY = ("application/x-image", "application/octet-stream", "")
BILINEAR = Image.Resampling.BILINEAR
PICTURE_SIDE = 640


def decode(content: bytes, name: str, stated: tuple[float, float] | None = None) -> Any:
    """An upright RGB image. `stated`: its width and height in its annotations."""
    try:
        stored = Image.open(io.BytesIO(content), formats=FORMATS)
        stored.load()
        image: Any = ImageOps.exif_transpose(stored)
    except Image.UnidentifiedImageError:
        raise BadData(f"{name} is no image: expected {', '.join(FORMATS)}") from None
    except Exception as error:  # noqa: BLE001
        # Each format has errors of its own.
        raise BadData(f"{name} cannot be decoded: {error}") from None
    if stated:
        # Some tools annotate a photo as it is stored. A scaled copy is fine.
        fitting = [one for one in (image, stored) if has_shape(one.size, stated)]
        if not fitting:
            raise BadData(
                f"{name} has {image.width}x{image.height} pixels, but its annotations are for "
                f"{stated[0]:g}x{stated[1]:g}"
            )
        image = fitting[0]
    if image.mode in ("I", "F"):
        raise BadData(f"{name} has 32 bits for a pixel's value, expected 8 or 16")
    if image.mode.startswith("I;16"):
        # `convert` would make everything above 255 white.
        image = image.convert("I").point(lambda value: value / 257)
    return image.convert("RGB")


def has_shape(size: tuple[int, int], stated: tuple[float, float]) -> bool:
    return abs(size[1] * stated[0] / stated[1] - size[0]) <= 1 + size[0] / 50


def of_request(body: bytes, content_type: str) -> Any:
    kind = media_type(content_type)
    if not kind.startswith("image/") and kind not in BINARY:
        raise Refused(415, f"found the content type {kind}, expected image/* or {BINARY[0]}")
    try:
        return decode(bytes(body), "the body")
    except BadData as error:
        raise Refused(400, str(error)) from None


def recolour(image: Any, dice: random.Random) -> Any:
    for kind in (ImageEnhance.Brightness, ImageEnhance.Contrast, ImageEnhance.Color):
        image = kind(image).enhance(dice.uniform(0.8, 1.2))
    return image


def tensor(image: Any, size: tuple[int, int], window: Any = None) -> Any:
    """An image or a part of it in another size, with values from 0 to 1."""
    return to_tensor(image.resize(size, BILINEAR, window))


def picture(title: str, image: Any, boxes: list[Any]) -> dict[str, Any]:
    """For the console. It shrinks `image`."""
    image.thumbnail((PICTURE_SIDE, PICTURE_SIDE))
    # The image's own metadata stay out of the model.
    image.info.clear()
    image.save(file := io.BytesIO(), "JPEG", quality=85)
    jpeg = base64.b64encode(file.getvalue()).decode()
    return {"title": title, "type": "boxes", "jpeg": jpeg, "size": image.size, "boxes": boxes}
