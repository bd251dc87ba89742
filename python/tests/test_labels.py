"""Consolidation, and the manifests that labeling jobs write and training jobs read."""

import json
import random

import pytest

from cohort.algorithms.image_classification import labels
from cohort.algorithms.images.sources import BadData, Files
from cohort.algorithms.job import Channel
from cohort.algorithms.object_detection import objects
from cohort.files import Refusal
from cohort.labeling import manifest
from cohort.labeling.consolidate import consolidate
from cohort.labeling.task import Answer, Box, Boxes, Item, Label, Span, Task

ITEM = Item(0, {"source-ref": "s3://b/1.png", "id": 1})


def task(kind, classes=("cat", "dog", "cow")):
    return Task("pets", kind, classes, "pet")


def answers(item, *values):
    return [Answer(item, f"p{at}", value, at) for at, value in enumerate(values)]


def one(kind, *values):
    return consolidate(task(kind), {0: answers(0, *values)})[0]


def test_careful_people_outweigh_those_who_guess():
    dice = random.Random(1)
    truth = [dice.randrange(3) for _ in range(600)]
    chances = [0.1, 0.1, 0.1, 0.95, 0.95]
    given = {
        at: answers(at, *(it if dice.random() < sure else dice.randrange(3) for sure in chances))
        for at, it in enumerate(truth)
    }
    found = consolidate(task("text-classes"), given)
    votes = [[it.value for it in own] for own in given.values()]
    majority = sum(max(own, key=own.count) == it for own, it in zip(votes, truth, strict=True))
    assert majority + 40 < sum(found[at].value == it for at, it in enumerate(truth))


def test_one_answer_has_no_confidence_and_the_first_wins_a_tie():
    assert one("image-classes", 2) == Label(2, 0, True, 0)
    tie, agreed = one("image-classes", 2, 1), one("image-classes", 1, 1)
    assert (tie.value, agreed.value) == (2, 1)
    assert tie.confidence < 0.5 and agreed.confidence > 0.9


def test_marks_of_at_least_half_of_the_people_are_kept():
    spans = one("text-spans", (Span(0, 9, 1), Span(20, 25, 0)), (Span(0, 8, 0),), (Span(0, 8, 0),))
    assert (spans.value, spans.confidences) == ((Span(0, 8, 0),), (2 / 3,))
    near = [[Box(left, 0, 10, 10, 1), Box(left + 3, 0, 10, 10, 2)] for left in (0, 2, 1)]
    near[0].append(Box(50, 50, 5, 5, 0))
    boxes = one("image-boxes", *(Boxes(99, 99, tuple(it)) for it in near))
    assert boxes.value.boxes == (Box(1, 0, 10, 10, 1), Box(4, 0, 10, 10, 2))
    assert one("text-spans", (), ()).value == ()


BOXES = Label(Boxes(200, 100, (Box(50, 25, 50, 75, 1),)), 0, True, 1.5, (0.5,))


@pytest.mark.parametrize(
    ("kind", "label", "value", "about"),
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
            BOXES,
            {
                "image_size": [{"width": 200, "height": 100, "depth": 3}],
                "annotations": [{"class_id": 1, "left": 50, "top": 25, "width": 50, "height": 75}],
            },
            {"objects": [{"confidence": 0.5}], "class-map": {"1": "dog"}},
        ),
    ],
)
def test_lines_have_the_format_of_ground_truth_and_are_read_back(kind, label, value, about):
    line = json.loads(json.dumps(manifest.line(task(kind), ITEM, label)))
    about |= {"type": manifest.TYPES[kind], "job-name": "labeling-job/pets"}
    about |= {"human-annotated": "yes" if label.is_human else "no"}
    about |= {"creation-date": "1970-01-01T00:00:01.500000"}
    assert line == ITEM.line | {"pet": value, "pet-metadata": about}
    assert manifest.label_of(task(kind), Item(0, line)) == label
    with pytest.raises(Refusal, match="item 1 .* is not a label of this job"):
        manifest.label_of(task(kind, ("x", "y")), Item(0, line))
    assert manifest.label_of(task(kind), Item(0, manifest.failure(task(kind), ITEM, "x"))) is None


def gathered(folder, lines, attributes=""):
    (folder / "m").write_text("\n".join(json.dumps(it, ensure_ascii=False) for it in lines))
    (folder / "_0.png").write_text("image")
    files = {"s3://b/1.png": {"uri": "s3://b/1.png", "path": "_0.png"}}
    files |= {"2.png": {"uri": "s3://b/2.png", "path": None}}
    (folder / ".gathered.json").write_text(json.dumps({"manifest": "m", "files": files}))
    kind = f"application/jsonlines;attributes={attributes}"
    return Files({"train": Channel("train", folder, kind, False)}, "train", "lst")


def test_training_reads_the_output_and_names_the_lines_without_a_label(tmp_path, capsys):
    own, names = task("image-classes"), {}
    good = manifest.line(own, ITEM, Label(1, 0, True, 0)) | {"note": "a\u2028b"}
    lines = [good, ITEM.line, manifest.failure(own, ITEM, "skipped")]
    [example] = labels.read(gathered(tmp_path, lines), False, names)
    assert (example.source.read(), example.keys, names) == (b"image", [1], {1: "dog"})
    assert "2 of 3 lines are left out, the first: m, line 2 has no label" in capsys.readouterr().out
    other = manifest.line(task("image-classes", ("dog", "cat")), ITEM, Label(1, 0, True, 0))
    for wrong, attributes, message in [
        (lines, "source-ref,pets", "no line has a label: m, line 1 has no label 'pets'"),
        (lines[2:], "", r"line 1: its labeling has failed \(skipped\)"),
        ([good | {"source-ref": "2.png"}], "", "line 1: there is no file s3://b/2.png"),
        ([good, other], "", "line 2: the class 1 is 'cat' here, but 'dog'"),
    ]:
        with pytest.raises(BadData, match=message):
            labels.read(gathered(tmp_path, wrong, attributes), False, {})
    boxes = manifest.line(task("image-boxes"), ITEM, BOXES)
    [example] = objects.read(gathered(tmp_path, [boxes]), {})
    assert example.boxes == [objects.Box(1, (0.25, 0.25, 0.5, 1))]
