"""Tables whose sheet or last row is in doubt."""

from pathlib import Path

import pytest

from cohort import table
from cohort.algorithms.job import Channel
from cohort.files import InputError


def test_a_content_type_declares_the_encoding_and_the_sheet() -> None:
    channel = Channel("train", Path(), 'text/csv; Charset=cp1252; sheet="May Orders"', False)
    assert channel.read_options == {"encoding": "cp1252", "sheet": "May Orders"}


def test_a_job_of_an_earlier_release_keeps_wrong_totals(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.write_text("a,b\nw,1\nx,1\ny,2\nz,6\nTotal,99\n")

    table.keep_doubtful_data(True)
    assert table.read([path], None).rows == 5

    table.keep_doubtful_data(False)
    with pytest.raises(InputError, match="totals in line 6"):
        table.read([path], None)
