"""Trees read the numbers of Parquet without text, and get what the reader gives. Needs pyarrow."""

import tempfile
from pathlib import Path

import numpy
import pandas

from cohort import table
from cohort.algorithms import frames

ROWS = 600


def decided(frame):
    """Without what only tells how numbers were spelt."""
    return [it | {"decimal": None} for it in frame.columns], frame.notes


def compare(files, is_direct=True, **options):
    options["ragged"] = "fill"
    assert bool(frames.of_parquet(files, options)) == is_direct
    found, expected = frames.read(files, **options), frames.of_reader(files, options)
    pandas.testing.assert_frame_equal(found.cells, expected.cells, rtol=1e-14, atol=0)
    assert decided(found) == decided(expected), (decided(found), decided(expected))
    for row in (0, ROWS - 1, len(found.cells) - 1):
        assert found.place(row) == expected.place(row)
    return found


def main(root):
    def save(name, rows):
        (root / name).parent.mkdir(exist_ok=True)
        rows.to_parquet(root / name)
        return root / name

    rng = numpy.random.default_rng(0)
    numbers = pandas.DataFrame(
        {
            "price": numpy.where(rng.random(ROWS) < 0.1, numpy.nan, rng.normal(size=ROWS)),
            "share": rng.random(ROWS).round(2).astype("float32"),
            "count": pandas.array([None, *range(ROWS - 1)], "Int16"),
            "empty": numpy.nan,
        }
    )
    compare([save("numbers.parquet", numbers)])
    # The rare spelling comes after the first rows.
    mixed = numbers.assign(town=["Bern", "NA"] * (ROWS // 2 - 1) + ["BERN", None], is_new=True)
    mixed.index = rng.permutation(ROWS)
    files = [save(f"year={it}/a.parquet", mixed) for it in (2023, 2024)]
    found = compare(files, root=root, merges=True, types={"count": "text"})
    assert set(found.cells[4].dropna()) == {"Bern", "NA"} and found.names[-1] == "year"
    like = table.inputs(found.layout, range(len(found.names)), None)
    like["layout"]["columns"][4]["categories"] = ["Bern", "NA"]
    assert compare(files, root=root, like=like).notes
    for name, last in (("price", numpy.inf), ("empty", 1.5)):
        late = numbers.copy()
        late.loc[ROWS - 1, name] = last
        compare([save("late.parquet", late)], is_direct=False)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder))
