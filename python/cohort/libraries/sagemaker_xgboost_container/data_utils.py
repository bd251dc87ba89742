"""Reads the channels of a training job. The first column is the label."""

from __future__ import annotations

import pathlib
from collections.abc import Sequence

import numpy
import pandas
import xgboost

from .encoder import delimiter_of, read_libsvm

CSV, LIBSVM, PARQUET = "csv", "libsvm", "parquet"


def get_content_type(content_type_cfg_val: str | None) -> str:
    """`text/csv; label_size=1` is `csv`."""
    kind = (content_type_cfg_val or LIBSVM).split(";")[0].strip().lower()
    kind = kind.rsplit("/")[-1].removeprefix("x-")
    if kind not in (CSV, LIBSVM, PARQUET):
        raise ValueError(f"content type {content_type_cfg_val}: expected csv, libsvm or parquet")
    return kind


def _files(path: str) -> list[pathlib.Path]:
    """Names such as `_SUCCESS` and `.DS_Store` are no data."""
    top = pathlib.Path(path)
    if top.is_file():
        return [top] if top.stat().st_size else []
    found = (file for file in top.rglob("[!._]*") if file.is_file() and file.stat().st_size)
    return sorted(found)


def get_size(data_path: str, is_pipe: bool = False) -> int:
    if is_pipe and pathlib.Path(f"{data_path}_0").exists():
        return 1
    return sum(file.stat().st_size for file in _files(data_path))


def validate_data_file_path(data_path: str, content_type: str) -> None:
    """`get_dmatrix` checks the contents."""
    get_content_type(content_type)
    if not pathlib.Path(data_path).exists():
        raise FileNotFoundError(f"{data_path} does not exist")


def _read_csv(path: pathlib.Path) -> pandas.DataFrame:
    with path.open(errors="replace") as file:
        return pandas.read_csv(path, header=None, sep=delimiter_of(file.readline()))


def get_dmatrix(
    data_path: str | Sequence[str] | None,
    content_type: str,
    csv_weights: int = 0,
    is_pipe: bool = False,
) -> xgboost.DMatrix | None:
    """All files of one or several folders as one matrix, or None if there are none."""
    if is_pipe:
        raise ValueError("get_dmatrix cannot read in Pipe mode here: use File or FastFile")
    kind = get_content_type(content_type)
    paths = data_path if isinstance(data_path, (list, tuple)) else [data_path]
    files = [file for path in paths if path for file in _files(str(path))]
    if not files:
        return None
    if kind == LIBSVM:
        matrix = read_libsvm(file.open("rb") for file in files)
        if not matrix.num_col():
            raise ValueError(f"{files[0]} has no features: expected `label index:value …`")
        return matrix
    read = _read_csv if kind == CSV else pandas.read_parquet
    table = numpy.concatenate([read(file).to_numpy(dtype=numpy.float32) for file in files])
    if kind == CSV and csv_weights == 1:
        return xgboost.DMatrix(table[:, 2:], label=table[:, 0], weight=table[:, 1])
    return xgboost.DMatrix(table[:, 1:], label=table[:, 0])
