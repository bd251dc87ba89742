"""The images and videos of items, as a browser can show them."""

import io
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from PIL import Image, ImageOps

Reply = tuple[str, list[tuple[str, str]], Iterable[bytes]]

VIDEOS = {".webm": "video/webm", ".ogv": "video/ogg"}
ORIENTATION = 0x0112
PIECE_BYTES = 1 << 20


def size(path: Path) -> tuple[int, int]:
    """As people and training jobs see the image: turned as its camera says."""
    with Image.open(path) as image:
        width, height = image.size
        return (height, width) if image.getexif().get(ORIENTATION, 1) > 4 else (width, height)


def image(path: Path) -> Reply:
    with Image.open(path) as stored:
        # Browsers do not agree on which formats they turn.
        if stored.format in ("JPEG", "PNG") and stored.getexif().get(ORIENTATION, 1) == 1:
            kind, data = stored.format.lower(), path.read_bytes()
        else:
            turned, buffer = ImageOps.exif_transpose(stored), io.BytesIO()
            if turned.mode.startswith("I;16"):
                turned.save(buffer, "PNG")
            else:
                mode = "RGBA" if turned.has_transparency_data else "RGB"
                turned.convert(mode).save(buffer, "PNG", compress_level=1)
            kind, data = "png", buffer.getvalue()
    return "200 OK", [("Content-Type", f"image/{kind}")], [data]


def video(path: Path, wanted: str) -> Reply:
    """`wanted`: the header `Range`, without which nobody can jump in a video."""
    length = path.stat().st_size
    asked = re.fullmatch(r"bytes=(\d{1,18})-(\d{0,18})", wanted)
    start, end = 0, length
    headers = [("Content-Type", VIDEOS.get(path.suffix.lower(), "video/mp4"))]
    if asked:
        start, end = int(asked[1]), min(int(asked[2] or length) + 1, length)
        if start >= end:
            return "416 Range Not Satisfiable", [("Content-Range", f"bytes */{length}")], []
        headers.append(("Content-Range", f"bytes {start}-{end - 1}/{length}"))

    def pieces() -> Iterator[bytes]:
        with path.open("rb") as stream:
            stream.seek(start)
            for at in range(start, end, PIECE_BYTES):
                yield stream.read(min(PIECE_BYTES, end - at))

    headers += [("Accept-Ranges", "bytes"), ("Content-Length", str(end - start))]
    return "206 Partial Content" if asked else "200 OK", headers, pieces()
