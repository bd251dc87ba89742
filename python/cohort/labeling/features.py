"""Extracts image and text features for a linear classifier, without labels or downloads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.kernel_approximation import Nystroem

from .task import Item

# Images are resized to a square and divided into cells.
IMAGE_SIZE = 32
CELL_SIZE = 4
ORIENTATION_BINS = 8
PCA_COMPONENTS = 128
# The number of sample images in the Nystroem kernel approximation.
LANDMARKS = 1000
# The number of images in memory at once, which is also the sample size for fitting the PCA.
CHUNK_SIZE = 5000
MAX_TEXT_CHARS = 5000
MAX_TERMS = 100_000

Matrix = Any


def text_features(items: Sequence[Item]) -> Matrix:
    """Returns TF-IDF character n-grams, which work in any language, even one without spaces."""
    texts = [(item.text or "")[:MAX_TEXT_CHARS].strip() or "?" for item in items]
    vectorizer = TfidfVectorizer(
        analyzer="char_wb",
        ngram_range=(2, 4),
        max_features=MAX_TERMS,
        sublinear_tf=True,
        dtype=numpy.float32,
    )
    return vectorizer.fit_transform(texts)


def image_features(items: Sequence[Item], unreadable: set[int]) -> Matrix:
    """Returns RBF kernel features of colours and edges. Adds undecodable images to `unreadable`."""
    sample = numpy.random.default_rng(0).permutation(len(items))[:CHUNK_SIZE]
    descriptors = image_descriptors([items[index] for index in sample], unreadable)
    pca = PCA(min(PCA_COMPONENTS, len(sample)), random_state=0)
    projected = pca.fit_transform(descriptors)

    total_variance = max(float(projected.var(axis=0).sum()), 1e-6)
    kernel = Nystroem(
        gamma=0.5 / total_variance, n_components=min(LANDMARKS, len(sample)), random_state=0
    )
    kernel.fit(projected)

    features = numpy.empty((len(items), kernel.n_components), numpy.float32)
    for start in range(0, len(items), CHUNK_SIZE):
        descriptors = image_descriptors(items[start : start + CHUNK_SIZE], unreadable)
        features[start : start + CHUNK_SIZE] = kernel.transform(pca.transform(descriptors))
    features -= features.mean(axis=0)
    return features


def image_descriptors(items: Sequence[Item], unreadable: set[int]) -> Matrix:
    images = (
        numpy.stack([load_thumbnail(it, unreadable) for it in items]).astype(numpy.float32) / 255
    )
    gradient_y, gradient_x = numpy.gradient(images.mean(axis=3), axis=(1, 2))
    magnitude = numpy.hypot(gradient_y, gradient_x)
    angle = numpy.arctan2(gradient_y, gradient_x)

    parts = [average_pool(images, 2) / 4]
    for orientation in range(ORIENTATION_BINS):
        # Each edge is shared between the two nearest orientation bins.
        bin_distance = (
            angle * (ORIENTATION_BINS / 2 / numpy.pi) - orientation + 1
        ) % ORIENTATION_BINS - 1
        edges = magnitude * numpy.maximum(0, 1 - numpy.abs(bin_distance))
        parts.append(2 * numpy.sqrt(average_pool(edges, CELL_SIZE)))
    return numpy.hstack(parts)


def average_pool(images: Matrix, cell: int) -> Matrix:
    """Averages square cells, returning one row per image."""
    cells = images.reshape(len(images), IMAGE_SIZE // cell, cell, IMAGE_SIZE // cell, cell, -1)
    return cells.mean(axis=(2, 4)).reshape(len(images), -1)


def load_thumbnail(item: Item, unreadable: set[int]) -> Matrix:
    from PIL import Image, ImageOps

    square = Image.new("RGB", (IMAGE_SIZE, IMAGE_SIZE), "grey")
    try:
        with Image.open(str(item.path)) as image:
            image.draft("RGB", square.size)
            upright = ImageOps.exif_transpose(image).convert("RGBA")
        thumbnail = upright.resize(square.size, Image.Resampling.BILINEAR)
        square.paste(thumbnail, mask=thumbnail)
    # Pillow's decoders raise many exception types. A browser may still be able to show the image.
    except Exception:  # noqa: BLE001
        unreadable.add(item.index)
    return numpy.asarray(square)
