"""Generates datasets of any size, by serving the same content under many keys."""

import functools
import io
import math
import os
import random
from collections.abc import Iterable
from dataclasses import dataclass

from harness.generated_s3 import BUCKET, GeneratedObject, GeneratedS3, Pattern, random_tokens

from .common import GIB, MIB

CPUS = len(os.sched_getaffinity(0))
SEQUENCE_LENGTH = 2048
SEQUENCES_PER_GIB = GIB // (2 * SEQUENCE_LENGTH)
# Every library's token shards repeat this many sequences: 64 MiB, the peers' default shard size.
DISTINCT_SEQUENCES = 16_384
TOKENS_PER_SHARD = 128 * MIB
IMAGE_SIDE = 224
IMAGES_PER_SHARD = 2000
CLASSES = 1000
# Samples per step and rank.
TOKEN_BATCH = 256
IMAGE_BATCH = 64


@dataclass(frozen=True)
class Dataset:
    # `tokens` (Megatron's files), `tars` (WebDataset) or `folders` (one JPEG per object).
    kind: str
    samples: int

    def __str__(self) -> str:
        if self.kind == "tokens":
            return f"{self.samples / SEQUENCES_PER_GIB:g} GiB of tokens"
        return f"{self.samples:,} JPEGs in {self.kind}"

    @property
    def prefix(self) -> str:
        return f"{self.kind}-{self.samples}"

    @property
    def rank_batch(self) -> int:
        return TOKEN_BATCH if self.kind == "tokens" else IMAGE_BATCH

    def epoch_steps(self, ranks: int) -> int:
        return self.samples // (ranks * self.rank_batch)

    def job_file(self, ranks: int) -> str:
        lines = [
            "name = 'scan'",
            f"channels.train = {{ uri = 's3://{BUCKET}/{self.prefix}/', stream = true }}",
            f"batch.global = {ranks * self.rank_batch}",
            f"resources.threads_per_rank = {CPUS}",
            "stop.max_epochs = 1",
            "hyperparameters.validation_fraction = 0.0",
        ]
        if self.kind == "tokens":
            lines.append("algorithm = 'transformer'")
            lines.append(f"hyperparameters.sequence_length = {SEQUENCE_LENGTH}")
        else:
            lines.append("algorithm = 'image-classification'")
        return "\n".join(lines)


def serve_dataset(server: GeneratedS3, kind: str, min_samples: int) -> Dataset:
    """Replaces the server's objects with a dataset. Its size is rounded up to whole shards."""
    shard_samples = TOKENS_PER_SHARD // SEQUENCE_LENGTH if kind == "tokens" else IMAGES_PER_SHARD
    shard_count = math.ceil(min_samples / shard_samples)
    dataset = Dataset(kind, shard_count * shard_samples)
    shard_names = [f"{dataset.prefix}/train-{number:06}" for number in range(shard_count)]

    server.objects = {}
    if kind == "tokens":
        for name in shard_names:
            server.add_megatron_shard(name, TOKENS_PER_SHARD)
            server.objects[f"{name}.bin"].pattern = token_pattern()
    elif kind == "tars":
        server.objects = {f"{name}.tar": photo_shard() for name in shard_names}
    else:
        images = [GeneratedObject.from_bytes(jpeg) for jpeg, _ in labelled_photos()]
        for number in range(dataset.samples):
            # The names have the length of ImageNet's.
            label = f"n{number * CLASSES // dataset.samples:08}"
            key = f"{dataset.prefix}/{label}/{label}_{number:07}.jpg"
            server.objects[key] = images[number % len(images)]
    return dataset


@functools.cache
def token_pattern() -> Pattern:
    return Pattern(random_tokens(DISTINCT_SEQUENCES * SEQUENCE_LENGTH))


@functools.cache
def labelled_photos() -> list[tuple[bytes, int]]:
    """Returns one shard's JPEGs and classes: random crops of scikit-learn's two sample photos."""
    from PIL import Image
    from sklearn.datasets import load_sample_images

    photos = [Image.fromarray(pixels) for pixels in load_sample_images().images]
    generator = random.Random(1)
    samples = []
    for number in range(IMAGES_PER_SHARD):
        photo = generator.choice(photos)
        left = generator.randrange(photo.width - IMAGE_SIDE)
        top = generator.randrange(photo.height - IMAGE_SIDE)

        jpeg = io.BytesIO()
        photo.crop((left, top, left + IMAGE_SIDE, top + IMAGE_SIDE)).save(jpeg, "JPEG", quality=90)
        samples.append((jpeg.getvalue(), number % CLASSES))
    return samples


@functools.cache
def photo_shard() -> GeneratedObject:
    return write_webdataset_shard(
        {"__key__": f"{number:07}", "jpg": jpeg, "cls": label}
        for number, (jpeg, label) in enumerate(labelled_photos())
    )


def write_webdataset_shard(samples: Iterable[dict[str, object]]) -> GeneratedObject:
    from webdataset import TarWriter

    shard = io.BytesIO()
    with TarWriter(shard) as writer:
        for sample in samples:
            writer.write(sample)
    return GeneratedObject.from_bytes(shard.getvalue())
