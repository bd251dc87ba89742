"""Describes images and texts by numbers for a linear classifier. It needs no labels and no download."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.kernel_approximation import Nystroem

from .task import Item

# Images are scaled to a square, which is divided into cells.
SIDE, CELL, DIRECTIONS = 32, 4, 8
COMPONENTS, LANDMARKS = 128, 1000
# So many images are in memory at once, and so many choose the components.
CHUNK = 5000
TEXT_LETTERS_MAX, TERMS_MAX = 5000, 100_000

Matrix = Any


def of_texts(items: Sequence[Item]) -> Matrix:
    """Parts of words work in every language, also in those without spaces."""
    texts = [(item.text or "")[:TEXT_LETTERS_MAX].strip() or "?" for item in items]
    terms = TfidfVectorizer(
        analyzer="char_wb",
        ngram_range=(2, 4),
        max_features=TERMS_MAX,
        sublinear_tf=True,
        dtype=numpy.float32,
    )
    return terms.fit_transform(texts)


def of_images(items: Sequence[Item], unreadable: set[int]) -> Matrix:
    """Colours and edges, and then their similarity to some of the images. Adds to `unreadable`."""
    sample = numpy.random.default_rng(0).permutation(len(items))[:CHUNK]
    described = describe([items[at] for at in sample], unreadable)
    components = PCA(min(COMPONENTS, len(sample)), random_state=0)
    reduced = components.fit_transform(described)
    spread = max(float(reduced.var(axis=0).sum()), 1e-6)
    kernel = Nystroem(gamma=0.5 / spread, n_components=min(LANDMARKS, len(sample)), random_state=0)
    kernel.fit(reduced)
    features = numpy.empty((len(items), kernel.n_components), numpy.float32)
    for start in range(0, len(items), CHUNK):
        described = describe(items[start : start + CHUNK], unreadable)
        features[start : start + CHUNK] = kernel.transform(components.transform(described))
    features -= features.mean(axis=0)
    return features


def describe(items: Sequence[Item], unreadable: set[int]) -> Matrix:
    images = numpy.stack([pixels(it, unreadable) for it in items]).astype(numpy.float32) / 255
    down, right = numpy.gradient(images.mean(axis=3), axis=(1, 2))
    strength, angle = numpy.hypot(down, right), numpy.arctan2(down, right)
    parts = [pooled(images, 2) / 4]
    for turn in range(DIRECTIONS):
        # An edge counts for the two nearest directions.
        away = (angle * (DIRECTIONS / 2 / numpy.pi) - turn + 1) % DIRECTIONS - 1
        edges = strength * numpy.maximum(0, 1 - numpy.abs(away))
        parts.append(2 * numpy.sqrt(pooled(edges, CELL)))
    return numpy.hstack(parts)


def pooled(images: Matrix, cell: int) -> Matrix:
    """The means of square cells, as one row for each image."""
    cells = images.reshape(len(images), SIDE // cell, cell, SIDE // cell, cell, -1)
    return cells.mean(axis=(2, 4)).reshape(len(images), -1)


def pixels(item: Item, unreadable: set[int]) -> Matrix:
    from PIL import Image, ImageOps

    square = Image.new("RGB", (SIDE, SIDE), "grey")
    try:
        with Image.open(str(item.path)) as image:
            image.draft("RGB", square.size)
            upright = ImageOps.exif_transpose(image).convert("RGBA")
        small = upright.resize(square.size, Image.Resampling.BILINEAR)
        square.paste(small, mask=small)
    # Pillow's readers raise many kinds of errors. A browser may still show the image.
    except Exception:  # noqa: BLE001
        unreadable.add(item.index)
    return numpy.asarray(square)
