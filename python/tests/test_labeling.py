"""The parts of a labeling job that need no Label Studio. `benches/labeling.py` has the rest."""

import io
import json
import random
import sys
import types
from xml.etree import ElementTree

import pytest

from cohort.files import Refusal
from cohort.labeling import items
from cohort.labeling.editor import forms
from cohort.labeling.job import Job
from cohort.labeling.task import Box, Boxes, Item, Label, Span, Task


def job_in(folder, data="in", **more):
    given = {"name": "j", "kind": "image-classes", "classes": ["a", "b"], "attribute": "j"}
    given |= {"data": f"s3://b/{data}", "human_max": None, "percent_max": None, **more}
    names = {"DATA_ITEMS": data, "OUTPUT_DIR": "out", "CHECKPOINT_DIR": "ck", "METRICS_FILE": "m"}
    paths = {f"CLUSTER_{name}": str(folder / path) for name, path in names.items()}
    return Job({"COHORT_LABELING": json.dumps(given), **paths})


def images(folder, names):
    for name in names.split():
        (folder / "in" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "in" / name).write_bytes(b"image")


def output(job):
    job.update()
    job.write()
    text = (job.output / "manifests/output/output.manifest").read_text()
    return {it["source-ref"][10:]: it.get("j") for it in map(json.loads, text.splitlines())}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_texts_as_people_save_them(tmp_path, encoding, end):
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
def test_a_wrong_line_is_named(tmp_path, kind, content, words):
    (tmp_path / "a.jsonl").write_bytes(content)
    with pytest.raises(Refusal) as refusal:
        items.read(kind, tmp_path / "a.jsonl", "a.jsonl")
    assert words in str(refusal.value)


def test_answers_follow_their_items_when_the_folder_changes(tmp_path):
    images(tmp_path, "b.png c.JPG d/e.png .hidden.png __MACOSX/b.png notes.md")
    job = job_in(tmp_path, people=2)
    for index, person, value in (0, "ann", 1), (0, "bob", None), (1, "ann", 0), (2, "ann", 0):
        job.answers.put(index, person, value)
    job.answers.withdraw(2, "ann")
    with next(job.answers.folder.iterdir()).open("a") as stream:
        stream.write('{"item": "cut o')
    images(tmp_path, "a.png")
    job = job_in(tmp_path, people=2)
    assert job.asked() == [0, 2, 3]
    assert [list(job.responses[at]) for at in (2, 3)] == [["ann"], []]
    for index, value in (0, None), (2, 0), (3, 1):
        assert not job.is_complete()
        job.answers.put(index, "ann", value)
        job.answers.put(index, "bob", value)
        job.update()
    job = job_in(tmp_path, people=2)
    assert job.is_complete()
    assert output(job) == {"a.png": None, "b.png": 1, "c.JPG": 0, "d/e.png": 1}


def test_a_restart_at_any_time_keeps_every_answer(tmp_path):
    images(tmp_path, "a.png b.png c.png")
    dice, job = random.Random(1), job_in(tmp_path, kind="image-boxes", people=9)
    for _ in range(200):
        value = Boxes(4, 4, (Box(0.5, 1, 2, 3, 1),) * dice.randrange(3))
        index, person = dice.randrange(3), dice.choice(["ann", "b\nob"])
        job.answers.put(index, person, dice.choice([value, None]))
        if dice.random() < 0.1:
            before, job = job.answers.now(), job_in(tmp_path, kind="image-boxes", people=9)
            assert job.answers.now() == before


def test_rounds_of_learning_survive_a_restart(tmp_path, monkeypatch):
    """The rounds are scripted. `test_labels.py` tests the learner."""
    rounds = [([2, 0], {}), ([3], {1: Label(1, 0.9, False, 0)})]

    def step(_, state):
        ask, labels = rounds[state or 0]
        return types.SimpleNamespace(ask=ask, labels=labels, state=1, accuracy=None, note="")

    learner = types.SimpleNamespace(Learner=lambda *_: types.SimpleNamespace(step=step))
    monkeypatch.setitem(sys.modules, "cohort.labeling.active", learner)
    images(tmp_path, "a.png b.png c.png d.png")
    order = []
    while not (job := job_in(tmp_path, accuracy=0.9)).is_complete():
        if job.needs_learning():
            job.learn()
        order.append(job.asked()[0])
        job.answers.put(order[-1], "ann", 0)
    assert order == [2, 0, 3]
    assert output(job) == {"a.png": 0, "b.png": 1, "c.png": 0, "d.png": 0}
    images(tmp_path, "0.png")
    with pytest.raises(Refusal, match="the items have changed"):
        job_in(tmp_path, accuracy=0.9)


def test_a_job_ends_at_its_limits(tmp_path):
    images(tmp_path, "a.png b.png c.png")
    job_in(tmp_path).answers.put(0, "ann", 1)
    limits = [{}, {"human_max": 1}, {"human_max": 2}, {"percent_max": 33}, {"percent_max": 34}]
    ends = [job_in(tmp_path, **limit).is_complete() for limit in limits]
    assert ends == [False, True, False, True, False]


def test_names_and_instructions_stay_text():
    odd = '"/><Image value="$x"/> & \'é\''
    form = ElementTree.fromstring(forms.form(Task("j", "text-spans", (odd,), "j", 1, odd + "\x01")))
    assert [it.tag for it in form.iter()] == ["View", "Header", "Labels", "Label", "Text"]
    for name in "Header", "Label":
        value = form.find(f".//{name}").get("value")
        assert value.replace("\u2060", "").strip() == odd
        assert "$x" not in value


def test_results_of_the_editor_become_values_or_are_refused():
    def value(kind, *values):
        task, item = Task("j", kind, ("a", "b"), "j"), Item(0, {}, "😀 Paris")
        return forms.value_of(task, item, [{"value": it} for it in values], (200, 100))

    span = {"start": 2, "end": 7, "text": "Paris", "labels": ["class-1"]}
    box = {"x": 50, "y": -5, "width": 75, "height": 30, "rectanglelabels": ["class-0"]}
    assert value("video-classes", {"choices": ["class-1"]}) == 1
    assert value("text-spans", span) == (Span(2, 7, 1),)
    assert value("image-boxes", box) == Boxes(200, 100, (Box(100, 0, 100, 25, 0),))
    for kind, *values in [
        ("text-classes",),
        ("text-classes", {"choices": ["a"]}),
        ("text-spans", span | {"start": 3}),
        ("image-boxes", box | {"rotation": 9}),
        ("image-boxes", box | {"x": "1"}),
    ]:
        with pytest.raises(ValueError):
            value(kind, *values)


def test_items_with_too_few_answers_have_their_own_manifest(tmp_path, capsys):
    def partial():
        job.update()
        job.write_partial()
        text = (job.output / "manifests/output/partial.manifest").read_text()
        return {it["source-ref"][10:]: it["j"] for it in map(json.loads, text.splitlines())}

    images(tmp_path, "a.png b.png c.png d.png")
    job = job_in(tmp_path, people=2)
    for index, person, value in (0, "ann", 0), (0, "bob", 0), (1, "ann", 1), (2, "ann", None):
        job.answers.put(index, person, value)
    assert partial() == {"b.png": 1}
    assert "1 item with fewer than 2 answers" in capsys.readouterr().out
    assert output(job)["b.png"] is None
    job.answers.put(1, "bob", 1)
    assert partial() == {}


@pytest.mark.parametrize(("size", "at"), [(5, 2), (60_000, 59_999), (10**6, 0), (10**6, -1)])
def test_another_file_of_the_same_name_and_size_is_asked_again(tmp_path, size, at):
    images(tmp_path, "a.png")
    content = bytearray(size)
    (tmp_path / "in/a.png").write_bytes(content)
    job_in(tmp_path).answers.put(0, "ann", 1)
    assert job_in(tmp_path).asked() == []
    content[at] = 1
    (tmp_path / "in/a.png").write_bytes(content)
    assert job_in(tmp_path).asked() == [0]


def test_joiners_and_direction_marks_stay():
    kept = "a\u200c\u200d\u200e\u200f\u00a0\n"
    element = ElementTree.fromstring(
        "<a b=" + forms.plain(kept + "\0\x85\ud800\ufffe\uffff") + "/>"
    )
    assert element.get("b") == kept + " " * 5


@pytest.mark.parametrize("name", ["a.webp", "a.gif", "a.tiff"])
def test_an_image_stays_transparent(tmp_path, name):
    image = pytest.importorskip("PIL.Image")
    from cohort.labeling.editor import media

    drawing = image.new("RGBA", (2, 1))
    drawing.putpixel((1, 0), (0, 0, 0, 255))
    drawing.save(tmp_path / name)
    shown = image.open(io.BytesIO(b"".join(media.image(tmp_path / name)[2])))
    assert shown.getchannel("A").tobytes() == b"\0\xff"
