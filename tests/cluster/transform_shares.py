"""The scenarios of transform_shares.rs. Usage: transform_shares.py CLUSTER FOLDER SCENARIO"""

import gzip
import struct
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[2] / "benches"))
from harness.shared_transforms import (
    HEADER,
    HOSTS,
    TransformCluster,
    divisible_inputs,
    generate_parquet,
    generate_rows,
)

MIB = 1 << 20
JSON_ROW = b'[%d,"%s"]\n'

folder = Path(sys.argv[2])
cluster = TransformCluster(sys.argv[1], folder)


def compare_with_one_instance(files, *options):
    """Returns the larger of the two fetch ratios."""
    alone = cluster.transform(files, 1, *options)
    shared = cluster.transform(files, HOSTS, *options)
    print(min(files), f"{alone.fetch_ratio:.2f}", f"{shared.fetch_ratio:.2f}", flush=True)
    assert not alone.error and not shared.error, (alone.error, shared.error)
    assert len(alone.outputs) == len(files)
    assert shared.outputs == alone.outputs

    statuses = [cluster.run_json("get", "transform", it.name)["status"] for it in (alone, shared)]
    assert statuses[1]["records"] == statuses[0]["records"], statuses
    assert statuses[1]["bytes"] == sum(map(len, files.values())), statuses
    return max(alone.fetch_ratio, shared.fetch_ratio)


def fetched_bytes():
    for description, files, options in divisible_inputs(12 * MIB):
        assert compare_with_one_instance(files, *options) <= 1.5, description

    # These shares do not fit in memory, so the second pass needs the disk cache.
    assert compare_with_one_instance({"a.jsonl": generate_rows(40 * MIB, JSON_ROW)}) <= 1.25
    assert compare_with_one_instance({"whole.parquet": generate_parquet(2 * MIB, 1)}) <= 1.1


def awkward_files():
    rows = generate_rows(2 * MIB)
    lines = generate_rows(2 * MIB, JSON_ROW)

    # Only the last row shows that the points separate thousands.
    prices = generate_rows(MIB, b'%d;"x\r\n%s";1.234\r\n')
    table = b"\xef\xbb\xbf" + (b"id;text;price\r\n" + prices) * 2 + b"7;x;1,5\r\nSource: shop\r\n"
    compare_with_one_instance({"prices.csv": table}, "--join")

    # The middle of the file is inside a cell whose lines look like rows.
    cell = b'1,"' + b"2,not a row\n" * 10_000 + b'"\n'
    compare_with_one_instance({"cell.csv": HEADER + rows + cell + rows})

    latin = lines + b'"K\xf6ln"\n' + lines + b'"Z\xfcrich"'
    compare_with_one_instance(
        {"latin.jsonl": latin}, "--content-type=application/jsonlines;charset=latin1"
    )
    compare_with_one_instance({"gzip.jsonl": gzip.compress(lines * 2, 1)})
    compare_with_one_instance({"group.parquet": generate_parquet(2 * MIB, 1)}, "--join")

    # Requests are larger than shares.
    compare_with_one_instance({"requests.csv": HEADER + rows}, "--payload=1200KiB")
    frames = b"".join(struct.pack("<III996x", 0xCED7230A, 1000, it) for it in range(2000))
    compare_with_one_instance({"frames.rec": frames}, "--payload=1200KiB", "--assemble=none")


def errors_and_resume():
    table = HEADER + generate_rows(2 * MIB, b'%d,"x\n%s"\n')
    lines = generate_rows(2 * MIB, JSON_ROW)
    (folder / "reject").write_text("poison")

    for name, start, rest, message in [
        ("a.csv", table, b"1,x,y\n" + generate_rows(MIB), " has 3 cells"),
        ("a.csv", table, b'1,"x\n', ": a quote is not closed"),
        ("a.jsonl", lines, b'"poison"\n', ": the model returned 500"),
        ("a.csv", table, b"1,poison\n", ": the model returned 500"),
    ]:
        files = {name: start + rest}
        failed = cluster.transform(files, HOSTS, "--retries=0")
        line = start.count(b"\n") + 1
        assert f"`{name}`, line {line}{message}" in failed.error, failed.error
        assert not failed.outputs

    (folder / "reject").unlink()
    cluster.run("resume", failed.name, "--follow")
    assert "processed earlier" in cluster.run("logs", failed.name, stderr=subprocess.STDOUT)
    assert cluster.read_outputs(failed.name) == cluster.transform(files, 1).outputs


if __name__ == "__main__":
    with cluster:
        cluster.start_hosts()
        cluster.create_model()
        globals()[sys.argv[3]]()
