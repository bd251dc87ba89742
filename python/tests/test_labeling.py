"""Tests the parts of a labeling job that do not need Label Studio. `benches/compatibility/labeling.py` covers the rest."""

import io
import json
import random
import sys
import types
from xml.etree import ElementTree

import pytest

from cohort.files import InputError
from cohort.labeling import items
from cohort.labeling.editor import forms
from cohort.labeling.job import Job
from cohort.labeling.task import Box, ImageBoxes, Item, Label, Span, Task


def open_job(folder, data="in", **overrides):
    settings = {"name": "j", "kind": "image-classes", "classes": ["a", "b"], "attribute": "j"}
    settings |= {"data": f"s3://b/{data}", "human_max": None, "percent_max": None, **overrides}
    names = {"DATA_ITEMS": data, "OUTPUT_DIR": "out", "CHECKPOINT_DIR": "ck", "METRICS_FILE": "m"}
    paths = {f"CLUSTER_{name}": str(folder / path) for name, path in names.items()}
    return Job({"COHORT_LABELING": json.dumps(settings), **paths})


def write_images(folder, names):
    for name in names.split():
        (folder / "in" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "in" / name).write_bytes(b"image")


def output_labels(job):
    job.update()
    job.write()
    text = (job.output / "manifests/output/output.manifest").read_text()
    # `[10:]` strips the prefix `s3://b/in/`. "j" is the job's label attribute.
    return {
        entry["source-ref"][10:]: entry.get("j") for entry in map(json.loads, text.splitlines())
    }


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_text_items_are_read_in_any_unicode_encoding_and_line_ending(tmp_path, encoding, end):
    texts = ["Grüße", "007", '<b> "x" $y']
    manifest = [json.dumps({"source": text}, ensure_ascii=False) for text in texts]
    for name, lines in ("a.txt", texts), ("a.manifest", manifest):
        (tmp_path / name).write_bytes((end * 2).join([*lines, ""]).encode(encoding))
        assert [it.text for it in items.read("text-spans", tmp_path / name, name)] == texts


@pytest.mark.parametrize(
    ("kind", "content", "words"),
    [
        ("text-classes", b"", "is empty"),
        (
            "text-classes",
            b'{"source": "a"}\n\ntext,label',
            "line 3 of `a.jsonl`: found `text,label`",
        ),
        ("text-classes", b'{"source": 7}', 'expected a line such as {"source"'),
        ("text-classes", b'{"source": "\\ud800"}', "surrogate"),
        ("text-classes", "é\n".encode() + b"\xff", "line 2 of `a.jsonl` is not UTF-8"),
        ("image-boxes", b'{"source": "a"}', 'such as {"source-ref"'),
        ("image-boxes", b'{"source-ref": "s3://b/a.png"}', "no file `s3://b/a.png`"),
    ],
)
def test_an_invalid_line_gives_a_specific_error(tmp_path, kind, content, words):
    (tmp_path / "a.jsonl").write_bytes(content)
    with pytest.raises(InputError) as error:
        items.read(kind, tmp_path / "a.jsonl", "a.jsonl")
    assert words in str(error.value)


def test_answers_follow_their_items_when_the_folder_changes(tmp_path):
    write_images(tmp_path, "b.png c.JPG d/e.png .hidden.png __MACOSX/b.png notes.md")
    job = open_job(tmp_path, people=2)
    for index, person, value in (0, "ann", 1), (0, "bob", None), (1, "ann", 0), (2, "ann", 0):
        job.answers.put(index, person, value)
    job.answers.withdraw(2, "ann")
    # Simulate a crash in the middle of a write.
    with next(job.answers.folder.iterdir()).open("a") as stream:
        stream.write('{"item": "cut o')

    write_images(tmp_path, "a.png")
    job = open_job(tmp_path, people=2)
    assert job.asked() == [0, 2, 3]
    assert [list(job.responses[index]) for index in (2, 3)] == [["ann"], []]

    for index, value in (0, None), (2, 0), (3, 1):
        assert not job.is_complete()
        job.answers.put(index, "ann", value)
        job.answers.put(index, "bob", value)
        job.update()

    job = open_job(tmp_path, people=2)
    assert job.is_complete()
    assert output_labels(job) == {"a.png": None, "b.png": 1, "c.JPG": 0, "d/e.png": 1}


def test_a_restart_at_any_time_keeps_every_answer(tmp_path):
    write_images(tmp_path, "a.png b.png c.png")
    rng = random.Random(1)
    job = open_job(tmp_path, kind="image-boxes", people=9)
    for _ in range(200):
        value = ImageBoxes(4, 4, (Box(0.5, 1, 2, 3, 1),) * rng.randrange(3))
        index = rng.randrange(3)
        person = rng.choice(["ann", "b\nob"])
        job.answers.put(index, person, rng.choice([value, None]))
        if rng.random() < 0.1:
            previous_answers = job.answers.now()
            job = open_job(tmp_path, kind="image-boxes", people=9)
            assert job.answers.now() == previous_answers


def test_active_learning_rounds_survive_a_restart(tmp_path, monkeypatch):
    """Uses a mock learner with scripted rounds. `arrays/test_active.py` tests the real one."""
    # Each round is (items to send to people, labels assigned by the model).
    rounds = [([2, 0], {}), ([3], {1: Label(1, 0.9, False, 0)})]

    def step(_, state):
        requested, labels = rounds[state or 0]
        return types.SimpleNamespace(ask=requested, labels=labels, state=1, accuracy=None, note="")

    learner = types.SimpleNamespace(ActiveLearner=lambda *_: types.SimpleNamespace(step=step))
    monkeypatch.setitem(sys.modules, "cohort.labeling.active", learner)
    write_images(tmp_path, "a.png b.png c.png d.png")

    order = []
    while not (job := open_job(tmp_path, accuracy=0.9)).is_complete():
        if job.needs_learning():
            job.learn()
        order.append(job.asked()[0])
        job.answers.put(order[-1], "ann", 0)
    assert order == [2, 0, 3]
    assert output_labels(job) == {"a.png": 0, "b.png": 1, "c.png": 0, "d.png": 0}

    write_images(tmp_path, "0.png")
    with pytest.raises(InputError, match="the items have changed"):
        open_job(tmp_path, accuracy=0.9)


def test_a_job_ends_at_its_limits(tmp_path):
    write_images(tmp_path, "a.png b.png c.png")
    open_job(tmp_path).answers.put(0, "ann", 1)
    limits = [{}, {"human_max": 1}, {"human_max": 2}, {"percent_max": 33}, {"percent_max": 34}]
    is_complete = [open_job(tmp_path, **limit).is_complete() for limit in limits]
    assert is_complete == [False, True, False, True, False]


def test_names_and_instructions_are_escaped():
    hostile_text = '"/><Image value="$x"/> & \'é\''
    form = ElementTree.fromstring(
        forms.labeling_config(
            Task("j", "text-spans", (hostile_text,), "j", 1, hostile_text + "\x01")
        )
    )
    assert [it.tag for it in form.iter()] == ["View", "Header", "Labels", "Label", "Text"]
    for name in "Header", "Label":
        value = form.find(f".//{name}").get("value")
        assert value.replace("\u2060", "").strip() == hostile_text
        assert "$x" not in value


def test_editor_results_are_parsed_or_rejected():
    def parse_result(kind, *values):
        task = Task("j", kind, ("a", "b"), "j")
        item = Item(0, {}, "😀 Paris")
        return forms.parse_results(task, item, [{"value": it} for it in values], (200, 100))

    span = {"start": 2, "end": 7, "text": "Paris", "labels": ["class-1"]}
    box = {"x": 50, "y": -5, "width": 75, "height": 30, "rectanglelabels": ["class-0"]}
    assert parse_result("video-classes", {"choices": ["class-1"]}) == 1
    assert parse_result("text-spans", span) == (Span(2, 7, 1),)
    assert parse_result("image-boxes", box) == ImageBoxes(200, 100, (Box(100, 0, 100, 25, 0),))

    for kind, *values in [
        ("text-classes",),
        ("text-classes", {"choices": ["a"]}),
        ("text-spans", span | {"start": 3}),
        ("image-boxes", box | {"rotation": 9}),
        ("image-boxes", box | {"x": "1"}),
    ]:
        with pytest.raises(ValueError):
            parse_result(kind, *values)


def test_items_with_too_few_answers_have_their_own_manifest(tmp_path, capsys):
    def partial_labels():
        job.update()
        job.write_partial()
        text = (job.output / "manifests/output/partial.manifest").read_text()
        return {
            entry["source-ref"][10:]: entry["j"] for entry in map(json.loads, text.splitlines())
        }

    write_images(tmp_path, "a.png b.png c.png d.png")
    job = open_job(tmp_path, people=2)
    for index, person, value in (0, "ann", 0), (0, "bob", 0), (1, "ann", 1), (2, "ann", None):
        job.answers.put(index, person, value)

    assert partial_labels() == {"b.png": 1}
    assert "1 item with fewer than 2 answers" in capsys.readouterr().out
    assert output_labels(job)["b.png"] is None

    job.answers.put(1, "bob", 1)
    assert partial_labels() == {}


@pytest.mark.parametrize(("size", "at"), [(5, 2), (60_000, 59_999), (10**6, 0), (10**6, -1)])
def test_a_changed_file_with_the_same_name_and_size_is_relabeled(tmp_path, size, at):
    write_images(tmp_path, "a.png")
    content = bytearray(size)
    (tmp_path / "in/a.png").write_bytes(content)
    open_job(tmp_path).answers.put(0, "ann", 1)
    assert open_job(tmp_path).asked() == []

    content[at] = 1
    (tmp_path / "in/a.png").write_bytes(content)
    assert open_job(tmp_path).asked() == [0]


def test_joiners_and_direction_marks_are_preserved():
    preserved = "a\u200c\u200d\u200e\u200f\u00a0\n"
    element = ElementTree.fromstring(
        "<a b=" + forms.quote_attribute(preserved + "\0\x85\ud800\ufffe\uffff") + "/>"
    )
    assert element.get("b") == preserved + " " * 5


@pytest.mark.parametrize("name", ["a.webp", "a.gif", "a.tiff"])
def test_an_image_stays_transparent(tmp_path, name):
    pil_image = pytest.importorskip("PIL.Image")
    from cohort.labeling.editor import media

    drawing = pil_image.new("RGBA", (2, 1))
    drawing.putpixel((1, 0), (0, 0, 0, 255))
    drawing.save(tmp_path / name)

    served_image = pil_image.open(io.BytesIO(b"".join(media.image_response(tmp_path / name)[2])))
    assert served_image.getchannel("A").tobytes() == b"\0\xff"
