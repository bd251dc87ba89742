"""Checks that reading Parquet numbers directly, as tree models do, gives the same result as the table reader. Needs
pyarrow.
"""

import tempfile
from pathlib import Path

import numpy
import pandas

from cohort import table
from cohort.algorithms import frames

ROW_COUNT = 600


def inferred_schema(frame):
    """Returns a frame's columns and notes, ignoring the decimal mark, which only applies to text."""
    return [column | {"decimal": None} for column in frame.columns], frame.notes


def assert_matches_reader(files, is_direct=True, **options):
    options["ragged"] = "fill"
    assert bool(frames.read_parquet_directly(files, options)) == is_direct
    frame = frames.read(files, **options)
    expected = frames.read_via_csv(files, options)
    pandas.testing.assert_frame_equal(frame.cells, expected.cells, rtol=1e-14, atol=0)
    assert inferred_schema(frame) == inferred_schema(expected), (
        inferred_schema(frame),
        inferred_schema(expected),
    )
    for row in (0, ROW_COUNT - 1, len(frame.cells) - 1):
        assert frame.place(row) == expected.place(row)
    return frame


def main(root):
    def save(name, rows):
        (root / name).parent.mkdir(exist_ok=True)
        rows.to_parquet(root / name)
        return root / name

    rng = numpy.random.default_rng(0)
    numbers = pandas.DataFrame(
        {
            "price": numpy.where(
                rng.random(ROW_COUNT) < 0.1, numpy.nan, rng.normal(size=ROW_COUNT)
            ),
            "share": rng.random(ROW_COUNT).round(2).astype("float32"),
            "count": pandas.array([None, *range(ROW_COUNT - 1)], "Int16"),
            "empty": numpy.nan,
        }
    )
    assert_matches_reader([save("numbers.parquet", numbers)])

    # The rare spelling comes after the first rows.
    mixed = numbers.assign(town=["Bern", "NA"] * (ROW_COUNT // 2 - 1) + ["BERN", None], is_new=True)
    mixed.index = rng.permutation(ROW_COUNT)
    files = [save(f"year={year}/a.parquet", mixed) for year in (2023, 2024)]
    frame = assert_matches_reader(files, root=root, merges=True, types={"count": "text"})
    assert set(frame.cells[4].dropna()) == {"Bern", "NA"} and frame.names[-1] == "year"

    schema = table.inputs(frame.layout, range(len(frame.names)), None)
    schema["layout"]["columns"][4]["categories"] = ["Bern", "NA"]
    assert assert_matches_reader(files, root=root, like=schema).notes

    for name, last_value in (("price", numpy.inf), ("empty", 1.5)):
        with_late_value = numbers.copy()
        with_late_value.loc[ROW_COUNT - 1, name] = last_value
        assert_matches_reader([save("late.parquet", with_late_value)], is_direct=False)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder))
