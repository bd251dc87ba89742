"""Reads the channels of a training job. The first column is the label."""

from __future__ import annotations

import pathlib
from collections.abc import Sequence

import numpy
import pandas
import xgboost

from .encoder import detect_delimiter, read_libsvm

CSV = "csv"
LIBSVM = "libsvm"
PARQUET = "parquet"


def get_content_type(content_type_cfg_val: str | None) -> str:
    """Normalizes a content type, for example `text/csv; label_size=1` to `csv`."""
    data_format = (content_type_cfg_val or LIBSVM).split(";")[0].strip().lower()
    data_format = data_format.rsplit("/")[-1].removeprefix("x-")
    if data_format not in (CSV, LIBSVM, PARQUET):
        raise ValueError(f"content type {content_type_cfg_val}: expected csv, libsvm or parquet")
    return data_format


def _data_files(path: str) -> list[pathlib.Path]:
    """Lists non-empty data files, skipping names such as `_SUCCESS` and `.DS_Store`."""
    root = pathlib.Path(path)
    if root.is_file():
        return [root] if root.stat().st_size else []
    files = (file for file in root.rglob("[!._]*") if file.is_file() and file.stat().st_size)
    return sorted(files)


def get_size(data_path: str, is_pipe: bool = False) -> int:
    if is_pipe and pathlib.Path(f"{data_path}_0").exists():
        return 1
    return sum(file.stat().st_size for file in _data_files(data_path))


def validate_data_file_path(data_path: str, content_type: str) -> None:
    """Checks the path and content type only. `get_dmatrix` validates the contents."""
    get_content_type(content_type)
    if not pathlib.Path(data_path).exists():
        raise FileNotFoundError(f"{data_path} does not exist")


def _read_csv(path: pathlib.Path) -> pandas.DataFrame:
    with path.open(errors="replace") as file:
        return pandas.read_csv(path, header=None, sep=detect_delimiter(file.readline()))


def get_dmatrix(
    data_path: str | Sequence[str] | None,
    content_type: str,
    csv_weights: int = 0,
    is_pipe: bool = False,
) -> xgboost.DMatrix | None:
    """Loads all files in one or more folders as a single matrix, or returns None if there are none."""
    if is_pipe:
        raise ValueError("get_dmatrix cannot read in Pipe mode here: use File or FastFile")

    data_format = get_content_type(content_type)
    paths = data_path if isinstance(data_path, (list, tuple)) else [data_path]
    files = [file for path in paths if path for file in _data_files(str(path))]
    if not files:
        return None

    if data_format == LIBSVM:
        matrix = read_libsvm(file.open("rb") for file in files)
        if not matrix.num_col():
            raise ValueError(f"{files[0]} has no features: expected `label index:value …`")
        return matrix

    read_table = _read_csv if data_format == CSV else pandas.read_parquet
    table = numpy.concatenate([read_table(file).to_numpy(dtype=numpy.float32) for file in files])
    if data_format == CSV and csv_weights == 1:
        return xgboost.DMatrix(table[:, 2:], label=table[:, 0], weight=table[:, 1])
    return xgboost.DMatrix(table[:, 1:], label=table[:, 0])
