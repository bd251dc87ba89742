"""Tests streams without a cluster. `streamed.train` checks that each epoch uses every sample once."""

import contextlib
import importlib.util
import io
import itertools
import random
import struct
import tarfile
import tempfile
from functools import partial

import torch
from forked import (
    FOLDER,
    assert_rejected,
    assert_succeeds,
    current_rank,
    interrupt_at_random,
    register_case,
    run_cases,
)
from streamed import SAMPLE_COUNT, train, write_shards
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, IterableDataset

from cohort.torch import FileStream, Lane, init_group
from cohort.torch.errors import UsageError

SAMPLES = range(SAMPLE_COUNT)
SHARDS = tempfile.mkdtemp(dir=FOLDER)
write_shards(SHARDS)


class Shuffled(IterableDataset):
    """Has no state_dict, and its order depends on the earlier epochs."""

    def __init__(self, seed=0):
        self.generator = random.Random(seed)

    def __iter__(self):
        return iter(self.generator.sample(SAMPLES, SAMPLE_COUNT))


class Loader:
    batch_size = 2

    def __init__(self, state_error=0):
        self.position = 0
        self.state_error = state_error

    def __iter__(self):
        while self.position < SAMPLE_COUNT:
            self.position += 2
            yield torch.tensor(SAMPLES[self.position - 2 : self.position])
        self.position = 0

    def state_dict(self):
        return {"position": torch.tensor(self.position and self.position + self.state_error)}

    def load_state_dict(self, state):
        self.position = int(state["position"])


def uneven_lanes(lane):
    bounds = [0, 5, 5, 30, SAMPLE_COUNT]
    yield from random.sample(SAMPLES, SAMPLE_COUNT)[bounds[lane.index] : bounds[lane.index + 1]]


def assert_resumes(create_stream, warning=None, **options):
    """Stops within and between epochs, and continues on other numbers of ranks."""

    def check(**limits):
        print(train(create_stream(), epochs=3, **options, **limits))

    folder = tempfile.mkdtemp(dir=FOLDER)
    output = "".join(
        assert_succeeds(partial(check, folder=folder, steps=steps), ranks)
        for steps, ranks in [(3, 2), (8, 1), (11, 3), (16, 1), (None, 2)]
    )
    expected = assert_succeeds(check).splitlines()[-1]
    assert output.splitlines()[-1] == expected, f"{output}expected:\n{expected}"
    assert (warning in output) if warning else ("warning:" not in output), output


@register_case
def each_kind_of_stream_resumes_on_other_ranks():
    assert_resumes(lambda: FileStream(SHARDS, shuffle=4))
    assert_resumes(Loader, batched=True)
    assert_resumes(lambda: Loader(state_error=4), "continues with another sample", batched=True)
    assert_resumes(lambda: DataLoader(Shuffled(), 2), "has no state_dict()")
    assert_resumes(lambda: uneven_lanes, "has no state_dict()")


@register_case
def interrupted_steps_get_the_same_samples():
    def check(stream, is_sharded=False, **options):
        interrupt_at_random(generations=12, max_waits=14)
        shard = partial(fully_shard, mesh=init_group(2)) if is_sharded else None
        train(stream, shard=shard, steps=35, **options)

    assert_succeeds(partial(check, Loader(), batched=True), 2)
    assert_succeeds(partial(check, Shuffled(), is_sharded=True), 4)
    assert_succeeds(partial(check, uneven_lanes, is_sharded=True), 4)


@register_case
def streams_of_other_libraries_resume():
    if not all(map(importlib.util.find_spec, ["datasets", "torchdata"])):
        print("datasets and torchdata are not installed, so their streams are not tested")
        return

    import datasets
    from torchdata.stateful_dataloader import StatefulDataLoader

    def create_loader(**options):
        torch.manual_seed(0)
        return StatefulDataLoader(SAMPLES, 2, shuffle=True, **options)

    def collate(rows):
        return torch.tensor([row["number"] for row in rows])

    def rows():
        return datasets.Dataset.from_dict({"number": SAMPLES}).to_iterable_dataset(num_shards=4)

    assert_resumes(rows, collate_fn=collate)
    assert_resumes(lambda: lambda lane: rows().shard(lane.count, lane.index), collate_fn=collate)
    assert_resumes(lambda: rows().shuffle(0, buffer_size=9), "shuffle buffer", collate_fn=collate)
    assert_resumes(lambda: StatefulDataLoader(rows(), 2, collate_fn=collate, num_workers=2))
    assert_resumes(create_loader)
    assert_resumes(partial(create_loader, num_workers=1))


@register_case
def unsuitable_streams_are_rejected():
    def unseeded_lanes(lane):
        return list(Shuffled(current_rank()))[lane.index :: lane.count]

    assert_rejected(lambda: train(Shuffled(current_rank()), epochs=1), "different samples", 2)
    assert_rejected(lambda: train(unseeded_lanes, epochs=1), "different samples", 2)
    assert_rejected(lambda: train(iter(SAMPLES), epochs=2), "no samples in epoch 1")
    assert_rejected(lambda: train(Loader(), epochs=1), "may yield samples or batches")
    assert_rejected(lambda: train(DataLoader(Shuffled(), 3), epochs=1), "expected a multiple")

    resume = partial(train, FileStream(SHARDS), folder=FOLDER / "lanes")
    assert_succeeds(partial(resume, steps=1))
    assert_rejected(partial(resume, steps=2, microbatch=4), "different data order")


def read_file(name):
    stream = FileStream(FOLDER / name, tokens=3, shuffle=0)
    return [it.tolist() if torch.is_tensor(it) else it for it in stream(Lane(0, 1, 0, 0))]


@register_case
def several_splits_are_read_only_on_request():
    folder = FOLDER / "splits"
    folder.mkdir()
    for split in ("train", "test"):
        (folder / f"{split}.txt").write_text(split)

    def read_folder(**options):
        return list(FileStream(folder, shuffle=0, **options)(Lane(0, 1, 0, 0)))

    assert_rejected(read_folder, "holds several splits", 1)
    assert read_folder(pattern="train*") == ["train"]
    assert read_folder(all_splits=True) == ["test", "train"]


@register_case
def damaged_shards_give_one_line_errors():
    tokens = struct.pack("<7H", *range(40_000, 40_007))
    pack_header = b"\x89CHPACK\n" + struct.pack("<4IQ64x", 1, 50_000, 2, 2, 7)
    (FOLDER / "a.pack").write_bytes(pack_header + b"{}" + tokens)
    (FOLDER / "a.bin").write_bytes(tokens)
    (FOLDER / "a.idx").write_bytes(
        b"MMIDIDX\0\0" + struct.pack("<QBQQ2i2q", 1, 8, 2, 0, 3, 4, 0, 6)
    )
    with tarfile.open(FOLDER / "a.tar", "w") as archive:
        for key, extension in itertools.product("12", ["jpg", "cls"]):
            member = tarfile.TarInfo(f"{key}.{extension}")
            member.size = 1
            archive.addfile(member, io.BytesIO(key.encode()))

    sequences = [[40_000, 40_001, 40_002], [40_003, 40_004, 40_005]]
    images = [{"__key__": key, "jpg": key.encode(), "cls": key.encode()} for key in "12"]
    generator = random.Random(0)
    for name, damaged_name, expected in [
        ("a.pack", "a.pack", sequences),
        ("a.bin", "a.idx", sequences),
        ("a.tar", "a.tar", images),
    ]:
        assert read_file(name) == expected
        content = (FOLDER / damaged_name).read_bytes()
        for _ in range(200):
            position = generator.randrange(len(content))
            (FOLDER / damaged_name).write_bytes(content[:position])
            with contextlib.suppress(UsageError):
                assert read_file(name) == expected, (name, position)

            changed = content[:position] + generator.randbytes(1) + content[position + 1 :]
            (FOLDER / damaged_name).write_bytes(changed)
            with contextlib.suppress(UsageError):
                assert len(read_file(name)) == 2, (name, position)


run_cases()
