"""Tests label consolidation, and the manifests that labeling jobs write and training jobs read."""

import json
import random

import pytest

from cohort.algorithms.image_classification import labels
from cohort.algorithms.images.sources import ChannelFiles, DataError
from cohort.algorithms.job import Channel
from cohort.algorithms.object_detection import objects
from cohort.files import InputError
from cohort.labeling import manifest
from cohort.labeling.consolidate import consolidate
from cohort.labeling.task import Answer, Box, ImageBoxes, Item, Label, Span, Task

ITEM = Item(0, {"source-ref": "s3://b/1.png", "id": 1})


def make_task(kind, classes=("cat", "dog", "cow")):
    return Task("pets", kind, classes, "pet")


def make_answers(item, *values):
    return [Answer(item, f"p{index}", value, index) for index, value in enumerate(values)]


def consolidate_one_item(kind, *values):
    return consolidate(make_task(kind), {0: make_answers(0, *values)})[0]


def test_reliable_annotators_outweigh_random_guessers():
    rng = random.Random(1)
    truth = [rng.randrange(3) for _ in range(600)]
    reliabilities = [0.1, 0.1, 0.1, 0.95, 0.95]
    answers_by_item = {
        index: make_answers(
            index,
            *(
                true_class if rng.random() < reliability else rng.randrange(3)
                for reliability in reliabilities
            ),
        )
        for index, true_class in enumerate(truth)
    }

    consolidated = consolidate(make_task("text-classes"), answers_by_item)
    votes = [[answer.value for answer in item_answers] for item_answers in answers_by_item.values()]
    majority_correct = sum(
        max(item_votes, key=item_votes.count) == true_class
        for item_votes, true_class in zip(votes, truth, strict=True)
    )
    assert majority_correct + 40 < sum(
        consolidated[index].value == true_class for index, true_class in enumerate(truth)
    )


def test_one_answer_has_no_confidence_and_the_first_wins_a_tie():
    # A label's fields are its value, its confidence, whether a person chose it, and its time.
    assert consolidate_one_item("image-classes", 2) == Label(2, 0, True, 0)
    tie = consolidate_one_item("image-classes", 2, 1)
    unanimous = consolidate_one_item("image-classes", 1, 1)
    assert (tie.value, unanimous.value) == (2, 1)
    assert tie.confidence < 0.5 and unanimous.confidence > 0.9


def test_spans_and_boxes_need_at_least_half_of_the_annotators():
    spans = consolidate_one_item(
        "text-spans", (Span(0, 9, 1), Span(20, 25, 0)), (Span(0, 8, 0),), (Span(0, 8, 0),)
    )
    assert (spans.value, spans.confidences) == ((Span(0, 8, 0),), (2 / 3,))

    overlapping_boxes = [
        [Box(left, 0, 10, 10, 1), Box(left + 3, 0, 10, 10, 2)] for left in (0, 2, 1)
    ]
    overlapping_boxes[0].append(Box(50, 50, 5, 5, 0))
    boxes = consolidate_one_item(
        "image-boxes",
        *(ImageBoxes(99, 99, tuple(drawn_boxes)) for drawn_boxes in overlapping_boxes),
    )
    assert boxes.value.boxes == (Box(1, 0, 10, 10, 1), Box(4, 0, 10, 10, 2))
    assert consolidate_one_item("text-spans", (), ()).value == ()


BOX_LABEL = Label(ImageBoxes(200, 100, (Box(50, 25, 50, 75, 1),)), 0, True, 1.5, (0.5,))


@pytest.mark.parametrize(
    ("kind", "label", "value", "metadata"),
    [
        ("image-classes", Label(1, 0.9, False, 1.5), 1, {"class-name": "dog", "confidence": 0.9}),
        (
            "text-spans",
            Label((Span(2, 5, 0),), 0, True, 1.5, (0.5,)),
            {
                "annotations": {
                    "labels": [{"label": "cat"}, {"label": "dog"}, {"label": "cow"}],
                    "entities": [{"label": "cat", "startOffset": 2, "endOffset": 5}],
                }
            },
            {"entities": [{"confidence": 0.5}]},
        ),
        (
            "image-boxes",
            BOX_LABEL,
            {
                "image_size": [{"width": 200, "height": 100, "depth": 3}],
                "annotations": [{"class_id": 1, "left": 50, "top": 25, "width": 50, "height": 75}],
            },
            {"objects": [{"confidence": 0.5}], "class-map": {"1": "dog"}},
        ),
    ],
)
def test_manifest_lines_round_trip_in_ground_truth_format(kind, label, value, metadata):
    line = json.loads(json.dumps(manifest.labeled_line(make_task(kind), ITEM, label)))
    metadata |= {"type": manifest.GROUND_TRUTH_TYPES[kind], "job-name": "labeling-job/pets"}
    metadata |= {"human-annotated": "yes" if label.is_human else "no"}
    metadata |= {"creation-date": "1970-01-01T00:00:01.500000"}
    assert line == ITEM.line | {"pet": value, "pet-metadata": metadata}

    assert manifest.existing_label(make_task(kind), Item(0, line)) == label
    with pytest.raises(InputError, match="item 1 .* is not a label of this job"):
        manifest.existing_label(make_task(kind, ("x", "y")), Item(0, line))
    assert (
        manifest.existing_label(
            make_task(kind), Item(0, manifest.failure_line(make_task(kind), ITEM, "x"))
        )
        is None
    )


def write_manifest_channel(folder, lines, attributes=""):
    (folder / "m").write_text("\n".join(json.dumps(line, ensure_ascii=False) for line in lines))
    (folder / "_0.png").write_text("image")
    files = {"s3://b/1.png": {"uri": "s3://b/1.png", "path": "_0.png"}}
    files |= {"2.png": {"uri": "s3://b/2.png", "path": None}}
    (folder / ".gathered.json").write_text(json.dumps({"manifest": "m", "files": files}))
    content_type = f"application/jsonlines;attributes={attributes}"
    return ChannelFiles({"train": Channel("train", folder, content_type, False)}, "train", "lst")


def test_training_reads_the_manifest_and_reports_unlabeled_lines(tmp_path, capsys):
    class_task = make_task("image-classes")
    class_names = {}
    labeled_line = manifest.labeled_line(class_task, ITEM, Label(1, 0, True, 0)) | {
        "note": "a\u2028b"
    }
    lines = [labeled_line, ITEM.line, manifest.failure_line(class_task, ITEM, "skipped")]
    [example] = labels.read(write_manifest_channel(tmp_path, lines), False, class_names)
    assert (example.source.read(), example.keys, class_names) == (b"image", [1], {1: "dog"})
    assert "2 of 3 lines are skipped, the first: m, line 2 has no label" in capsys.readouterr().out

    conflicting_line = manifest.labeled_line(
        make_task("image-classes", ("dog", "cat")), ITEM, Label(1, 0, True, 0)
    )
    for invalid_lines, attributes, message in [
        (lines, "source-ref,pets", "no line has a label: m, line 1 has no label 'pets'"),
        (lines[2:], "", r"line 1: its labeling has failed \(skipped\)"),
        ([labeled_line | {"source-ref": "2.png"}], "", "line 1: there is no file s3://b/2.png"),
        ([labeled_line, conflicting_line], "", "line 2: the class 1 is 'cat' here, but 'dog'"),
    ]:
        with pytest.raises(DataError, match=message):
            labels.read(write_manifest_channel(tmp_path, invalid_lines, attributes), False, {})

    boxes = manifest.labeled_line(make_task("image-boxes"), ITEM, BOX_LABEL)
    [example] = objects.read(write_manifest_channel(tmp_path, [boxes]), {})
    assert example.boxes == [objects.Box(1, (0.25, 0.25, 0.5, 1))]
