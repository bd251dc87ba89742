"""Tests that instances which each parse a share of a table get the same rows as one that reads it whole."""

import gzip
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest

from cohort.algorithms import tables
from cohort.algorithms.job import Channel
from cohort.algorithms.partitioned import partitions, totals
from cohort.algorithms.partitioned.group import InstanceGroup
from cohort.algorithms.partitioned.reader import PartitionedReader, check_numbered_files
from cohort.algorithms.partitioned.rows import RowDistributor, concatenate
from cohort.algorithms.xgboost import libsvm

ROWS = 300
HEADER = "label,size,other\n"


def csv(cell=lambda row: row % 7, rows=range(ROWS), header=HEADER):
    """Returns a table that is sorted by its label. `cell` gives the last column."""
    return header + "".join(f"{row // 100},{row % 13}.25,{cell(row)}\n" for row in rows)


def late(first, last):
    return csv(lambda row: first if row < ROWS - 20 else last)


def wide_csv():
    """Returns a table whose last column is 1 only in the first and the last row."""
    header = "label,size," + ",".join(f"flag{it}" for it in range(20)) + "\n"
    return csv(lambda row: "0," * 19 + str(int(row in (0, 295))), range(0, ROWS, 5), header)


def named_csv(name="Rome"):
    header = "label,size,name," + ",".join(f"rate{it}" for it in range(12)) + "\n"
    return csv(lambda _: name + ",3" * 12, header=header)


DIVISIBLE = {
    "a category with the word total": named_csv("total loss"),
    "tabs": csv().replace(",", "\t"),
    "rare flag in the last row": wide_csv(),
    "plain": csv(),
    "no header": csv(header=""),
    "BOM, title and CRLF": ("\ufeffReport\n\n" + csv()).replace("\n", "\r\n"),
    "no final line feed": csv().rstrip(),
    "decimal commas": csv().replace(",", ";").replace(".", ","),
    "quoted newlines": csv(lambda row: f'"a ""{row % 3}""\nb"'),
    "late category": late("Rome", "Oslo"),
    "late fraction": late(1, 1.5),
    "late number after blanks": late("", 2),
    "late number after NA": late("NA", 2),
    "late text after NA": late("NA", "EU"),
    "repeated header": csv() + csv(),
    "UTF-16": csv().encode("utf-16"),
    "gzip and plain parts": [gzip.compress(csv().encode()), csv(), csv(rows=range(5))],
    "fewer partitions than instances": csv(rows=[0, 100]),
    "JSON Lines": "".join(json.dumps({"label": it // 100, "x": it}) + "\n" for it in range(ROWS)),
}
INDIVISIBLE = {
    "late code": late(12, "007"),
    "late spelling": late("Rome", "ROME"),
    "ambiguous dates": late("01/02/2024", "01/30/2024"),
    "totals": csv(lambda _: 2) + "300,1869,600\n",
    "totals of a few columns": wide_csv() + "60,,,,,,,,,,,,,,,,,,,,,2\n",
    "labeled totals with one sum": named_csv() + "1,1869,Total sales" + ",3" * 12 + "\n",
    "totals before the last partition": csv(lambda _: "a,b", header="label,size,name,note\n")
    + f"300,1869,Total,{'x' * 900}\n1,6.23,Mean,b\n",
    "means": csv(lambda _: "a") + "1,6.23,Mean\n",
    "stray quote": csv(lambda row: '"5 inch' if row == 250 else "a").replace(",", "\t"),
    "footer": csv() + "Source: a survey\n",
    "header only in the first part": [csv(), csv(header="")],
    "reordered columns": [csv(), csv(header="label,other,size\n")],
}


@pytest.fixture(autouse=True)
def small_partitions(monkeypatch):
    monkeypatch.setattr(partitions, "MIN_PARTITION_BYTES", 600)
    monkeypatch.setattr(partitions, "MAX_BATCH_ROWS", 70)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")


def write_channel(folder, content):
    channel = Channel("train", folder / "train", "", False)
    channel.folder.mkdir(exist_ok=True)
    for number, part in enumerate(content if isinstance(content, list) else [content]):
        data = part if isinstance(part, bytes) else part.encode()
        (channel.folder / f"part-{number}").write_bytes(data)
    return channel


def read_whole(channel, is_requested=False, **options):
    job = SimpleNamespace(log=print, is_requested=is_requested)
    reader = tables.TableReader(options, tables.AUTO, lambda it: [it], job)
    return reader, reader.read("train", channel.files(), channel.folder)


def read_partitioned(channel, count, is_requested=False, **options):
    """Runs a thread for each instance. Returns their readers and rows, and the log."""
    barrier = threading.Barrier(count, timeout=60)
    values = [None] * count
    log = []

    def run_instance(rank):
        def gather(value):
            values[rank] = value
            barrier.wait()
            gathered = json.loads(json.dumps(values))
            barrier.wait()
            return gathered

        group = InstanceGroup(rank, count, gather, channel.folder.parent)
        job = SimpleNamespace(log=log.append, is_requested=is_requested)
        reader = PartitionedReader(options, tables.AUTO, group, job)
        share = reader.read_share("train", channel.files(), channel)
        distributor = RowDistributor(group, share.first_row)
        for batch in share.batches:
            distributor.add(batch)
        return reader, concatenate(list(distributor.finish(share.width).batches()))

    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(run_instance, range(count))), "\n".join(log)


def assert_same_as_whole(channel, count, **options):
    """Returns whether the instances could divide the parsing."""
    whole_reader, whole = read_whole(channel, **options)
    instances, log = read_partitioned(channel, count, **options)
    for rank, (reader, rows) in enumerate(instances):
        assert reader.preparation == whole_reader.preparation
        assert reader.changes == whole_reader.changes
        numpy.testing.assert_array_equal(rows["data"], whole.features[rank::count])
        numpy.testing.assert_array_equal(rows["label"], whole.labels[rank::count])
    return "one instance parses the whole table" not in log


@pytest.mark.parametrize("name", DIVISIBLE | INDIVISIBLE)
def test_instances_get_the_same_rows_and_categories(tmp_path, name):
    channel = write_channel(tmp_path, (DIVISIBLE | INDIVISIBLE)[name])
    assert assert_same_as_whole(channel, 3) == (name in DIVISIBLE)


@pytest.mark.parametrize(
    ("cell", "options"),
    [
        ("Rome", {"is_requested": True}),
        ("01", {"is_requested": True}),
        (4, {"categorical_columns": "3"}),
    ],
)
def test_columns_without_names_can_be_retyped(tmp_path, cell, options):
    channel = write_channel(tmp_path, csv(lambda _: cell, header=""))
    assert assert_same_as_whole(channel, 2, **options)


@pytest.mark.parametrize("last_row", ["1,,600,900,Total", "1,,600,900,a", "1,2,2,3,a"])
def test_totals_are_found_in_columns_that_are_not_loaded_as_numbers(tmp_path, last_row):
    content = csv(lambda _: "2,3,a", header="label,size,rooms,doors,name\n") + last_row
    channel = write_channel(tmp_path, content)
    is_divided = assert_same_as_whole(channel, 2, categorical_columns="rooms,doors")
    assert is_divided == ("600" not in last_row)


def test_the_labels_of_totals_are_those_of_the_table_reader():
    source = (Path(__file__).parents[3] / "store/table-reader/src/form.rs").read_text()
    words = source.partition("TOTAL_WORDS")[2].split('"')[1]
    assert totals.TOTAL_WORDS.split() == words.replace("\\", "").split()


@pytest.mark.parametrize(
    ("numbers", "other_share", "expected"),
    [
        ([0, 1, 2], [], None),
        ([1, 2, 3], [], None),
        ([1], [], None),
        ([0, 2], ["p-01-of-03"], None),
        ([0, 2], [], "`p-01-of-03`: this shard is missing"),
        ([0, 1], [], "`p-02-of-03`: this shard is missing"),
        ([1, 2], [], "`p-00-of-03`: this shard is missing"),
    ],
)
def test_missing_numbered_files_are_refused(tmp_path, numbers, other_share, expected):
    for number in numbers:
        (tmp_path / f"p-{number:02}-of-03").write_text("1")
    is_sharded = bool(other_share)
    channel = Channel("train", tmp_path, "", is_sharded, selects_files=not is_sharded)
    job = SimpleNamespace(count=2, channels={"train": channel}, selects_files=True)

    def check() -> None:
        check_numbered_files(job, lambda own_share: [own_share, other_share], is_partitioned=False)
        channel.files()

    if expected is None:
        check()
    else:
        with pytest.raises(SystemExit, match=expected):
            check()


def test_a_channel_reads_its_split_unless_an_earlier_release_started_the_job(tmp_path):
    names = ["README.md", "test.csv", "train.csv"]
    for name in names:
        (tmp_path / name).write_text("1")

    def read(channel: str, selects_files: bool) -> list[str]:
        return [it.name for it in Channel(channel, tmp_path, "", False, selects_files).files()]

    assert (read("train", True), read("test", True)) == (["train.csv"], ["test.csv"])
    assert read("train", False) == names


@pytest.mark.parametrize("seed", range(10))
def test_random_quoted_cells_are_never_cut(tmp_path, seed):
    generator = random.Random(seed)
    fragments = ["\n", '""', ",", "x", "\n1,2.5,y\n"]
    content = csv(lambda _: '"z' + "".join(generator.choices(fragments, k=3)) + '"', range(60, 160))
    assert_same_as_whole(write_channel(tmp_path, content), generator.randint(1, 4))


@pytest.mark.parametrize("line", ["2,oops,1", ",1.5,1", "2,1e39,1", "2,1,1,1", '2,"1,1'])
@pytest.mark.parametrize("encode", [bytes, gzip.compress])
def test_an_error_names_the_line_of_the_whole_file(tmp_path, line, encode):
    content = f"{csv()}{line}\n{csv(rows=range(20), header='')}"
    channel = write_channel(tmp_path, encode(content.encode()))
    with pytest.raises(SystemExit, match="part-0, line 302") as expected:
        read_whole(channel)
    with pytest.raises(SystemExit) as actual:
        read_partitioned(channel, 3)
    assert str(actual.value) == str(expected.value)


def test_the_identity_depends_on_every_share_but_not_on_the_instance_count(tmp_path):
    def identity(content, count):
        instances, _ = read_partitioned(write_channel(tmp_path, content), count)
        return instances[0][0].identity({}, ["train"])

    assert identity(late(1, 2), 1) == identity(late(1, 2), 3) != identity(late(1, 3), 3)


def test_every_cut_of_libsvm_keeps_each_line_once(tmp_path):
    path = tmp_path / "rows"
    size = path.write_bytes(b"1 0:1\r\n\n# note\n2:0.5 1:2 7:3\n3 2:1")
    for cut in range(size + 1):
        halves = [partitions.Partition(path, 0, cut), partitions.Partition(path, cut, size)]
        assert [it for half in halves for it in libsvm.parse_partition(half)["label"]] == [1, 2, 3]
