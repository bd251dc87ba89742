"""Writes and reads the uncompressed formats of MosaicML Streaming and LitData.

Both deliver what Cohort's loader does: batches of 32-bit tokens, or of normalized float32 images.
Both decode JPEGs with torchvision's libjpeg-turbo. Imports are local, because only `peers` needs them.
"""

import atexit
import multiprocessing
import time
from dataclasses import dataclass
from typing import Any

from harness.generated_s3 import BUCKET, random_tokens

from .datasets import (
    CPUS,
    DISTINCT_SEQUENCES,
    IMAGE_SIDE,
    SEQUENCE_LENGTH,
    Dataset,
    labelled_photos,
)
from .scan import Timing

MOSAIC = "MosaicML"
LITDATA = "LitData"
# A sample includes the target of its last token.
SAMPLE_TOKENS = SEQUENCE_LENGTH + 1


@dataclass(frozen=True)
class Setting:
    library: str
    workers: int
    # MosaicML's shuffle algorithm, or how LitData's workers run and hand over their batches.
    variant: str

    def __str__(self) -> str:
        return f"{self.library} ({self.variant}, num_workers={self.workers})"


SETTINGS = [
    Setting(MOSAIC, 0, "py1s"),
    Setting(MOSAIC, CPUS, "py1s"),
    Setting(MOSAIC, CPUS, "py1e"),
    Setting(MOSAIC, 2 * CPUS, "py1s"),
    Setting(LITDATA, 0, "process"),
    Setting(LITDATA, CPUS, "process"),
    Setting(LITDATA, 1, "thread"),
    Setting(LITDATA, CPUS, "thread"),
    Setting(LITDATA, 2 * CPUS, "thread"),
    Setting(LITDATA, CPUS, "iceoryx2"),
]
LITDATA_OPTIONS: dict[str, dict[str, object]] = {
    "process": {"backend": "process"},
    "thread": {"backend": "thread"},
    "iceoryx2": {
        "backend": "process",
        "ipc_backend": "iceoryx2",
        "iceoryx2_zero_copy": True,
        "multiprocessing_context": "forkserver",
    },
}


def write_shard(library: str, kind: str, folder: str) -> None:
    if library == MOSAIC:
        write_mosaic_shard(kind, folder)
    else:
        write_litdata_shard(kind, folder)


def token_sequences() -> Any:
    import numpy as np

    tokens = np.frombuffer(random_tokens(DISTINCT_SEQUENCES * SAMPLE_TOKENS), np.uint16)
    return tokens.reshape(-1, SAMPLE_TOKENS)


def write_mosaic_shard(kind: str, folder: str) -> None:
    from streaming.base import MDSWriter

    if kind == "tokens":
        columns = {"tokens": "bytes"}
        samples = [{"tokens": sequence.tobytes()} for sequence in token_sequences()]
    else:
        columns = {"image": "bytes", "label": "int"}
        samples = [{"image": jpeg, "label": label} for jpeg, label in labelled_photos()]

    with MDSWriter(out=folder, columns=columns, size_limit="1gb") as writer:
        for sample in samples:
            writer.write(sample)


def write_litdata_shard(kind: str, folder: str) -> None:
    from litdata.streaming import Cache, TokensLoader

    if kind == "tokens":
        writer = Cache(folder, chunk_bytes="1GB", item_loader=TokensLoader())
        samples = token_sequences()
    else:
        writer = Cache(folder, chunk_bytes="1GB")
        samples = [{"image": jpeg, "label": label} for jpeg, label in labelled_photos()]

    for number, sample in enumerate(samples):
        writer[number] = sample
    writer.done()
    writer.merge()


def collate_images(samples: list[dict[str, Any]]) -> Any:
    import torch
    from torchvision.io import ImageReadMode, decode_jpeg

    jpegs = [torch.frombuffer(sample["image"], dtype=torch.uint8) for sample in samples]
    # Keep the decoder's channels-last layout, so that stacking is a plain copy.
    images = [image.permute(1, 2, 0) for image in decode_jpeg(jpegs, ImageReadMode.RGB)]
    labels = torch.tensor([sample["label"] for sample in samples])
    return torch.utils.data.default_collate(images), labels


def collate_tokens(samples: list[Any]) -> Any:
    """Joins the samples' buffers, which is faster than the default of stacking them."""
    import torch

    if isinstance(samples[0], dict):
        samples = [sample["tokens"] for sample in samples]
    return torch.frombuffer(bytearray().join(samples), dtype=torch.uint16).view(-1, SAMPLE_TOKENS)


def allow_http(_worker: int = 0) -> None:
    """Lets LitData's fastest S3 client use an endpoint without TLS. It has no public option for that."""
    from litdata.streaming import downloader

    downloader._OBSTORE_CLIENT_OPTIONS["allow_http"] = True


def start_forkserver() -> None:
    """Imports LitData ahead of time for iceoryx2's workers, which cannot be forked from this process."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["litdata", "torchvision", "boto3"])
    process = context.Process()
    process.start()
    process.join()


def open_loader(setting: Setting, dataset: Dataset, cache: str) -> Any:
    import litdata
    from streaming.base import StreamingDataset
    from torch.utils.data import DataLoader

    uri = f"s3://{BUCKET}/{setting.library}"
    options: dict[str, Any] = {
        "batch_size": dataset.rank_batch,
        "num_workers": setting.workers,
        "collate_fn": collate_tokens if dataset.kind == "tokens" else collate_images,
    }
    if setting.library == MOSAIC:
        samples = StreamingDataset(
            remote=uri,
            local=cache,
            batch_size=dataset.rank_batch,
            shuffle=True,
            shuffle_algo=setting.variant,
            num_canonical_nodes=1,
        )
        return DataLoader(samples, **options)

    allow_http()
    item_loader = litdata.TokensLoader(SAMPLE_TOKENS) if dataset.kind == "tokens" else None
    samples = litdata.StreamingDataset(
        uri, cache, item_loader, shuffle=True, max_cache_size="100GB"
    )
    return litdata.StreamingDataLoader(
        samples, worker_init_fn=allow_http, **options, **LITDATA_OPTIONS[setting.variant]
    )


def read_epoch(
    setting: Setting, dataset: Dataset, cache: str, normalize: bool, max_seconds: float
) -> Timing:
    """Reads an epoch, but for at most `max_seconds` after the first batch. Needs its own process."""
    import torch

    multiprocessing.set_start_method("fork", force=True)
    if setting.variant == "iceoryx2":
        start_forkserver()

    # Converting last, into reused buffers, lets the workers hand over the fewest bytes.
    tokens = torch.empty(dataset.rank_batch, SAMPLE_TOKENS, dtype=torch.int32)
    pixels = torch.empty(dataset.rank_batch, IMAGE_SIDE, IMAGE_SIDE, 3)

    started_at = time.monotonic()
    batch_times = []
    samples = 0
    loader = open_loader(setting, dataset, cache)
    for batch in loader:
        if dataset.kind == "tokens":
            tokens[: len(batch)].copy_(batch)
            samples += len(batch)
        else:
            images, labels = batch
            samples += len(labels)
            if normalize:
                # One image at a time stays in the CPU's cache.
                for target, image in zip(pixels, images, strict=False):
                    target.copy_(image).sub_(114.0).mul_(1 / 58.0)

        batch_times.append(time.monotonic())
        if batch_times[-1] - batch_times[0] > max_seconds:
            break

    if setting.library == MOSAIC and not setting.workers:
        # Its download threads continue after a partial epoch.
        loader.dataset._iterator.non_blocking_exit()
        loader.dataset._executor.shutdown()
    # MosaicML frees its shared memory in exit handlers, which multiprocessing does not run.
    atexit._run_exitfuncs()
    return Timing(
        samples, batch_times[0] - started_at, batch_times[-1] - batch_times[0], len(batch_times)
    )
