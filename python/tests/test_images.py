"""Tests the parts of the image algorithms that do not need PyTorch."""

import json
import random
import struct

import pytest

from cohort.algorithms.image_classification import labels
from cohort.algorithms.images.sources import (
    RECORDIO_MAGIC,
    ChannelFiles,
    ClassIndex,
    DataError,
    ImageSource,
)
from cohort.algorithms.job import Channel
from cohort.algorithms.object_detection import objects, precision
from cohort.algorithms.object_detection.objects import Box
from cohort.algorithms.object_detection.precision import Detection


def write_channels(folder, contents, content_type="", selects_files=False):
    """Writes `contents` as input channels. Each path starts with its channel's name."""
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        text = content if isinstance(content, str | bytes) else json.dumps(content)
        (folder / name).write_bytes(text.encode() if isinstance(text, str) else text)

    channels = {
        path.name: Channel(path.name, path, content_type, False, selects_files)
        for path in folder.iterdir()
    }
    return ChannelFiles(channels, "train", "notes")


def test_a_channel_reads_the_images_and_lists_of_its_split(tmp_path):
    images = ["train/cat/test_1.png", "train/dog/1.png", "val/cat/2.png"]
    lists = {
        "train_notes/train.lst": "0\t1\tval/cat/2.png",
        "train_notes/val.lst": "0\t0\ttrain/dog/1.png",
    }
    contents = {f"train/{name}": "image" for name in images} | lists
    files = write_channels(tmp_path, contents, selects_files=True)

    assert [files.relative(path) for path in files.split_images()] == images[:2]
    assert [source.name for _, source, _ in files.rows()] == ["train/val/cat/2.png"]


def recordio_record(numbers, image):
    """Encodes a record as MXNet does, splitting it wherever the magic number occurs at a 4-byte boundary."""
    header = (len(numbers), 0) if len(numbers) > 1 else (0, numbers[0])
    content = struct.pack(f"<IfQQ{header[0]}f", *header, 0, 0, *numbers[: header[0]]) + image

    parts = [b""]
    for word in (content[index : index + 4] for index in range(0, len(content), 4)):
        parts[-1:] = [parts[-1], b""] if word == RECORDIO_MAGIC else [parts[-1] + word]

    # 0 marks a complete record. 1, 2 and 3 mark the first, middle and last parts of a split record.
    flags = [0] if len(parts) == 1 else [1, *[2] * (len(parts) - 2), 3]
    return b"".join(
        RECORDIO_MAGIC + struct.pack("<I", flag << 29 | len(part)) + part + bytes(-len(part) % 4)
        for flag, part in zip(flags, parts, strict=True)
    )


def test_recordio_round_trips_images_and_detects_truncation(tmp_path):
    rng = random.Random(1)
    images = [b"".join(rng.choices([RECORDIO_MAGIC, b"abcd", b"x"], k=9)) for _ in range(20)]
    records = [recordio_record([index], image) for index, image in enumerate(images)]
    rows = list(write_channels(tmp_path, {"train/data": b"".join(records)}).rows())
    assert [(source.read(), label) for _, source, label in rows] == [
        (image, [index]) for index, image in enumerate(images)
    ]

    for length in range(1, len(records[1]) - 3):
        with pytest.raises(DataError, match="data, record 2: the file is truncated in this record"):
            list(write_channels(tmp_path, {"train/data": records[0] + records[1][:length]}).rows())


MANIFEST = '{"source-ref": "s3://b/x/a/1.png", "job": 1, "job-metadata": {"class-name": "cat"}}'


# Here and below, `notes` holds the annotation files, by path.
@pytest.mark.parametrize(
    ("notes", "kind", "is_multiple", "keys", "names"),
    [
        ({}, "", False, ["a"], {}),
        ({"train_notes/t.lst": "\ufeff7\t1.000000\ta\\1.png\r\n\r\n"}, "", False, [1], {}),
        ({"train/t.lst": "7\t0\t1\t1\ta/1.png"}, "", True, [1, 2], {0: "0", 1: "1", 2: "2"}),
        ({"train/t.lst": "7\t0\t4\ta/1.png"}, "x; label-format=class-id", True, [0, 4], {}),
        ({"train/t.manifest": MANIFEST}, "", False, [1], {1: "cat"}),
    ],
)
def test_label_formats(tmp_path, notes, kind, is_multiple, keys, names):
    class_names = {}
    channel_files = write_channels(tmp_path, {"train/a/1.png": "image", **notes}, kind)
    [example] = labels.read(channel_files, is_multiple, class_names)
    assert (example.source.read(), example.keys, class_names) == (b"image", keys, names)


@pytest.mark.parametrize(
    ("notes", "message"),
    [
        ({"train/2.png": "x"}, "2.png has no label"),
        ({"train/t.lst": "1\t0\tb/1.png"}, "line 1: the channel train has no image 'b/1.png'"),
        ({"train/t.lst": "1,0,a/1.png"}, "separated by tabs"),
        ({"train/t.lst": "1\t0.5\ta/1.png"}, "found the class 0.5"),
        ({"train/t.lst": "1\t0\t1\ta/1.png"}, "set multi_label"),
        ({"train/t.manifest": '{"source-ref": "a/1.png", "a": 1, "b": 2}'}, "one label"),
        ({"train/t.rec": "text, not records"}, "not a RecordIO record"),
    ],
)
def test_bad_labels_give_specific_errors(tmp_path, notes, message):
    with pytest.raises(DataError, match=message):
        labels.read(write_channels(tmp_path, {"train/a/1.png": "x", **notes}), False, {})


def test_classes_come_from_the_training_data(tmp_path):
    assert ClassIndex(["10", "b", "9", "a"], {}, None).names == ["9", "10", "a", "b"]
    assert ClassIndex([0, 2], {2: "cat"}, None).names == ["0", "1", "cat"]
    with pytest.raises(DataError, match="num_classes is 3, but the channel train has 2"):
        ClassIndex(["a", "b"], {}, 3)
    with pytest.raises(DataError, match="x.png: found the class 2, expected one of 0, 1"):
        ClassIndex([1, 2], {}, 2).number(2, ImageSource("x.png", tmp_path))


# The header length, the number of values per box, and then one box: its class and corners.
PACKED_BOX_LABEL = [2, 5, 1, 0.25, 0.25, 0.5, 1]
SAGEMAKER_ANNOTATION = {
    "image_size": [{"width": 200, "height": 100}],
    "annotations": [{"class_id": 1, "left": 50, "top": 25, "width": 50, "height": 75}],
}
COCO = {
    "images": [{"id": 9, "file_name": "1.png", "width": 200, "height": 100}],
    "categories": [{"id": 90, "name": "cat"}],
    "annotations": [{"image_id": 9, "category_id": 90, "bbox": [50, 25, 50, 80]}],
}
VOC = """<annotation><filename>old.tif</filename><size><width>200</width><height>100</height></size>
<object><name> cat </name><part><name>ear</name><bndbox><xmin>1</xmin></bndbox></part>
<bndbox><xmin>50</xmin><xmax>100.0</xmax><ymin>25</ymin><ymax>100</ymax></bndbox></object></annotation>"""


@pytest.mark.parametrize(
    ("notes", "key"),
    [
        ({"train/t.rec": recordio_record([*PACKED_BOX_LABEL, *[-1] * 5], b"image")}, 1),
        ({"train/t.lst": "\t".join(map(str, [0, *PACKED_BOX_LABEL, "a/1.png"]))}, 1),
        ({"train_notes/1.json": {"file": "C:\\photos\\a\\1.png", **SAGEMAKER_ANNOTATION}}, 1),
        ({"train/t.manifest": {"source-ref": "s3://b/a/1.png", "boxes": SAGEMAKER_ANNOTATION}}, 1),
        ({"train/coco.json": COCO}, "cat"),
        ({"train_notes/1.xml": VOC}, "cat"),
    ],
)
def test_all_formats_give_the_same_box(tmp_path, notes, key):
    [example] = objects.read(write_channels(tmp_path, {"train/a/1.png": "image", **notes}), {})
    assert (example.source.read(), example.boxes) == (b"image", [Box(key, (0.25, 0.25, 0.5, 1))])


@pytest.mark.parametrize(
    ("notes", "message"),
    [
        ({}, "found 1 images and no annotations"),
        ({"train/t.lst": "0\t2\t5\t0\t10\t10\t20\t20\t1.png"}, "within 1x1"),
        ({"train/t.rec": recordio_record([3], b"image")}, "--pack-label"),
        ({"train/1.json": SAGEMAKER_ANNOTATION}, "'file' is missing"),
        ({"train/1.json": "[1, "}, "not JSON"),
        ({"train/c.json": COCO | {"categories": []}}, "category 90 is not listed"),
        ({"train/1.xml": VOC[:-9]}, "1.xml: expected Pascal VOC"),
        ({"train/1.xml": VOC.replace("100.0", "nan")}, "found a box"),
        ({"train/1.xml": VOC.replace("100.0", "10")}, "found a box"),
    ],
)
def test_bad_annotations_give_specific_errors(tmp_path, notes, message):
    with pytest.raises(DataError, match=message):
        objects.read(write_channels(tmp_path, {"train/1.png": "x", **notes}), {})


def random_scene(rng):
    """Generates object and crowd boxes of three classes, with detections both near them and elsewhere."""

    def corners():
        left = rng.random()
        top = rng.random()
        return left, top, left + rng.uniform(0.1, 0.3), top + rng.uniform(0.1, 0.3)

    boxes = [Box(int(rng.random() * 3), corners(), rng.random() < 0.15) for _ in range(6)]
    near_detections = [
        (box.key, [edge + rng.uniform(-0.04, 0.04) for edge in box.corners]) for box in boxes * 2
    ]
    stray_detections = [(int(rng.random() * 3), corners()) for _ in range(4)]
    return boxes, [
        Detection(key, rng.random(), box) for key, box in near_detections[2:] + stray_detections
    ]


def test_average_precision_matches_pycocotools():
    rng = random.Random(0)
    scenes = [random_scene(rng) for _ in range(30)]
    matches = [
        it
        for boxes, detections in scenes
        for it in precision.match_detections(detections, boxes, 0.5)
    ]
    precisions = precision.average_precision_by_class(
        matches, [box for boxes, _ in scenes for box in boxes]
    )

    # From COCOeval of pycocotools 2.0.11, for the same scenes.
    assert precisions == pytest.approx(
        {0: 0.5656369649, 1: 0.5650950666, 2: 0.5607421227}, abs=1e-9
    )
    assert precision.average_precision_by_class([], [Box(0, (0, 0, 1, 1))]) == {0: 0}
