"""Serves the items' images and videos in formats that browsers can display."""

import io
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from PIL import Image, ImageOps

HttpResponse = tuple[str, list[tuple[str, str]], Iterable[bytes]]

VIDEO_CONTENT_TYPES = {".webm": "video/webm", ".ogv": "video/ogg"}
EXIF_ORIENTATION = 0x0112
CHUNK_BYTES = 1 << 20


def image_size(path: Path) -> tuple[int, int]:
    """Returns an image's size after EXIF rotation, which is how labelers and training jobs see it."""
    with Image.open(path) as image:
        width, height = image.size
        # Orientations 5 to 8 swap the width and the height.
        return (height, width) if image.getexif().get(EXIF_ORIENTATION, 1) > 4 else (width, height)


def image_response(path: Path) -> HttpResponse:
    with Image.open(path) as original:
        # Browsers differ in the formats for which they apply EXIF rotation.
        if original.format in ("JPEG", "PNG") and original.getexif().get(EXIF_ORIENTATION, 1) == 1:
            image_format = original.format.lower()
            data = path.read_bytes()
        else:
            upright = ImageOps.exif_transpose(original)
            buffer = io.BytesIO()
            if upright.mode.startswith("I;16"):
                upright.save(buffer, "PNG")
            else:
                mode = "RGBA" if upright.has_transparency_data else "RGB"
                upright.convert(mode).save(buffer, "PNG", compress_level=1)
            image_format = "png"
            data = buffer.getvalue()

    return "200 OK", [("Content-Type", f"image/{image_format}")], [data]


def video_response(path: Path, range_header: str) -> HttpResponse:
    """Streams a video. `range_header` is the Range header, which players need for seeking."""
    length = path.stat().st_size
    range_match = re.fullmatch(r"bytes=(\d{1,18})-(\d{0,18})", range_header)
    start = 0
    end = length
    headers = [("Content-Type", VIDEO_CONTENT_TYPES.get(path.suffix.lower(), "video/mp4"))]

    if range_match:
        start = int(range_match[1])
        end = min(int(range_match[2] or length) + 1, length)
        if start >= end:
            return "416 Range Not Satisfiable", [("Content-Range", f"bytes */{length}")], []
        headers.append(("Content-Range", f"bytes {start}-{end - 1}/{length}"))

    def read_chunks() -> Iterator[bytes]:
        with path.open("rb") as stream:
            stream.seek(start)
            for offset in range(start, end, CHUNK_BYTES):
                yield stream.read(min(CHUNK_BYTES, end - offset))

    headers += [("Accept-Ranges", "bytes"), ("Content-Length", str(end - start))]
    return "206 Partial Content" if range_match else "200 OK", headers, read_chunks()
