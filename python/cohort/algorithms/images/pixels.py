"""Decodes and augments images."""

from __future__ import annotations

import base64
import io
import random
from typing import Any

from PIL import Image, ImageEnhance, ImageOps
from torchvision.transforms.functional import to_tensor

from ...serving.formats import RequestError, media_type
from .sources import DataError

FORMATS = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP")
BINARY_CONTENT_TYPES = ("application/x-image", "application/octet-stream", "")
BILINEAR = Image.Resampling.BILINEAR
PREVIEW_SIZE = 640


def decode(content: bytes, name: str, annotated_size: tuple[float, float] | None = None) -> Any:
    """Decodes an upright RGB image, and checks its aspect ratio against the annotated (width, height)."""
    try:
        raw_image = Image.open(io.BytesIO(content), formats=FORMATS)
        raw_image.load()
        image: Any = ImageOps.exif_transpose(raw_image)
    except Image.UnidentifiedImageError:
        raise DataError(f"{name} is not an image: expected {', '.join(FORMATS)}") from None
    except Exception as error:  # noqa: BLE001
        # Each format's decoder raises different exception types.
        raise DataError(f"{name} cannot be decoded: {error}") from None

    if annotated_size:
        # Some annotation tools ignore EXIF rotation, so try both orientations. A scaled copy is fine.
        matches = [
            candidate
            for candidate in (image, raw_image)
            if has_aspect_ratio(candidate.size, annotated_size)
        ]
        if not matches:
            raise DataError(
                f"{name} has {image.width}x{image.height} pixels, but its annotations are for "
                f"{annotated_size[0]:g}x{annotated_size[1]:g}"
            )
        image = matches[0]

    if image.mode in ("I", "F"):
        raise DataError(f"{name} has 32-bit pixel values, expected 8 or 16")
    if image.mode.startswith("I;16"):
        # `convert` would make everything above 255 white.
        image = image.convert("I").point(lambda value: value / 257)
    return image.convert("RGB")


def has_aspect_ratio(size: tuple[int, int], annotated_size: tuple[float, float]) -> bool:
    return abs(size[1] * annotated_size[0] / annotated_size[1] - size[0]) <= 1 + size[0] / 50


def decode_request(body: bytes, content_type: str) -> Any:
    request_type = media_type(content_type)
    if not request_type.startswith("image/") and request_type not in BINARY_CONTENT_TYPES:
        raise RequestError(
            415,
            f"found the content type {request_type}, expected image/* or {BINARY_CONTENT_TYPES[0]}",
        )
    try:
        return decode(bytes(body), "the body")
    except DataError as error:
        raise RequestError(400, str(error)) from None


def jitter_color(image: Image.Image, rng: random.Random) -> Any:
    for enhancer in (ImageEnhance.Brightness, ImageEnhance.Contrast, ImageEnhance.Color):
        image = enhancer(image).enhance(rng.uniform(0.8, 1.2))
    return image


def resize_to_tensor(image: Image.Image, size: tuple[int, int], window: Any = None) -> Any:
    """Resizes an image, or the `window` within it, to a tensor with values in [0, 1]."""
    return to_tensor(image.resize(size, BILINEAR, window))


def build_preview(title: str, image: Image.Image, boxes: list[Any]) -> dict[str, Any]:
    """Builds a preview with bounding boxes for the web console. Shrinks `image` in place."""
    image.thumbnail((PREVIEW_SIZE, PREVIEW_SIZE))
    # Keep the image's metadata out of the saved model.
    image.info.clear()
    image.save(file := io.BytesIO(), "JPEG", quality=85)
    jpeg = base64.b64encode(file.getvalue()).decode()
    return {"title": title, "type": "boxes", "jpeg": jpeg, "size": image.size, "boxes": boxes}
