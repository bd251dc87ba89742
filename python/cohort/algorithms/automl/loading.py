"""Loads a flow's output as arrays. A large table is written to shards, and only a sample stays in memory."""

import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy

from ...files import InputError, format_value
from ...flows.profile import ColumnSample
from ...flows.statistics import most_frequent
from ...flows.table import FlowTable
from ...reading.database import NUMERIC_TYPES
from ..preparation import MAX_FLOAT32
from . import sampling
from .features import MAX_CATEGORIES, FeatureEncoder
from .sampling import Shards, StratifiedSampler
from .target import Target


@dataclass
class LabeledRows:
    features: Any
    # Regression targets or class indices. -1 marks a class that is absent from training.
    labels: Any
    # Set if the rows were drawn from a large table.
    sampler: StratifiedSampler | None = None

    @property
    def total_rows(self) -> int:
        """The number of rows before sampling."""
        return self.sampler.total_rows if self.sampler else len(self.labels)

    def weights(self, labels: numpy.ndarray) -> Any:
        """Returns row weights that undo the oversampling of rare classes, or None if there is none."""
        stratum_weights = self.sampler.weights() if self.sampler else None
        return None if stratum_weights is None else stratum_weights[labels]


@dataclass
class LoadedTable:
    features: FeatureEncoder
    classes: list[Any] | None
    train: LabeledRows
    test: LabeledRows
    # Each training row's time rank or group index.
    ranks: Any
    shards: Shards | None = None


def encode_labels(values: Sequence[Any], classes: list[Any] | None) -> Any:
    if classes is None:
        return numpy.array(values, dtype=float)
    indices = {it: index for index, it in enumerate(classes)}
    return numpy.array([indices.get(it, -1) for it in values], dtype=int)


def count_strata(classes: list[Any] | None) -> int:
    return len(classes or ()) + 1


def strata_of(labels: numpy.ndarray, classes: list[Any] | None) -> Any:
    """Returns each row's stratum. The last one holds the classes that are absent from training."""
    return labels % count_strata(classes) if classes else numpy.zeros(len(labels), int)


def check_target_range(name: str, labels: numpy.ndarray) -> None:
    if (largest := abs(labels).max(initial=0)) > MAX_FLOAT32:
        raise InputError(
            f"the target {format_value(name)} reaches {largest:g}, expected numbers up to {MAX_FLOAT32:g}: "
            "fix the table, or use a larger unit"
        )


class TableLoader:
    def __init__(
        self,
        table: FlowTable,
        target: Target,
        order_sql: str,
        has_test: bool,
        may_sample: Callable[[], bool],
    ) -> None:
        """`order_sql` selects a row's time or group. With `has_test`, all rows are used for training."""
        self.table = table
        self.target = target
        self.may_sample = may_sample
        self.columns = {name: it for name, it in table.columns.items() if name != target.name}

        label = table.columns[target.name]
        label_sql = label.sql if label.type in NUMERIC_TYPES else f"{label.sql}::VARCHAR"
        cells = ", ".join(
            f"{it.sql}::{'DOUBLE' if it.type in NUMERIC_TYPES else 'VARCHAR'} AS f{index}"
            for index, it in enumerate(self.columns.values())
        )
        # Part 2 is the test split, and `place` is a row's position in the table.
        is_train_sql = "true" if has_test else "part != 2"
        self.rows_sql = (
            f"(SELECT {cells}, {label_sql} AS label, {is_train_sql} AS is_train, {order_sql} AS rank, place "
            f"FROM {table.sql} WHERE label NOT NULL)"
        )
        self.train_sql = f"(FROM {self.rows_sql} WHERE is_train)"

    def load(self, split_method: str, scratch: Path, max_shards: int) -> LoadedTable:
        """Loads the table. If it is large, up to `max_shards` shards are written below `scratch`."""
        classes = self.find_classes()
        shard_rows = sampling.max_shard_rows(len(self.columns), len(classes or ()))
        (labeled_rows,) = self.table.db.one(f"SELECT count(*) FROM {self.rows_sql}")
        if not (sampling.is_large(labeled_rows, shard_rows) and self.may_sample()):
            return self.load_all(classes)

        train = self.create_shards(scratch, classes, "is_train", shard_rows, max_shards)
        test_rows = sampling.max_test_sample_rows(shard_rows)
        test = self.create_shards(scratch, classes, "NOT is_train", test_rows, 1)
        return self.load_sample(classes, split_method, train, test)

    def find_classes(self) -> list[Any] | None:
        db = self.table.db
        (labels_vary,) = db.one(f"SELECT min(label) < max(label) FROM {self.train_sql}")
        if not labels_vary:
            raise InputError(
                f"the training rows have only one value of {format_value(self.target.name)}: add rows, or split them differently"
            )

        if not self.target.has_classes:
            return None
        return sorted(it for (it,) in db.all(f"SELECT DISTINCT label FROM {self.train_sql}"))

    def feature_columns(self, result: dict[str, Any]) -> list[Any]:
        return [result[f"f{index}"] for index in range(len(self.columns))]

    def load_all(self, classes: list[Any] | None) -> LoadedTable:
        query = f"FROM {self.rows_sql} ORDER BY place"
        result = self.table.db.connection.execute(query).fetchnumpy()
        is_train = numpy.asarray(result["is_train"])

        columns = self.feature_columns(result)
        features = FeatureEncoder.fit([it[is_train] for it in columns])
        matrix = features.encode_columns(columns)
        labels = encode_labels(result["label"].tolist(), classes)

        train, test = (LabeledRows(matrix[it], labels[it]) for it in (is_train, ~is_train))
        ranks = ColumnSample.of(result["rank"][is_train]).codes
        return LoadedTable(features, classes, train, test, ranks)

    def create_shards(
        self,
        scratch: Path,
        classes: list[Any] | None,
        condition: str,
        shard_rows: int,
        max_count: int,
    ) -> Shards:
        """Creates empty shards for the rows that meet the SQL `condition`."""
        label_sql = "label" if classes else "0"
        counts = self.table.db.all(
            f"SELECT {label_sql}, count(*) FROM {self.rows_sql} WHERE {condition} GROUP BY 1"
        )
        strata = strata_of(encode_labels([label for label, _ in counts], classes), classes)
        sizes = [0] * count_strata(classes)
        for stratum, (_, count) in zip(strata, counts, strict=True):
            sizes[stratum] += count

        row_type = numpy.dtype(
            [
                ("features", "float32", (len(self.columns),)),
                ("label", int if classes else float),
                ("rank", float),
            ]
        )
        sampler = StratifiedSampler(sizes, shard_rows, self.table.seed)
        return Shards(Path(tempfile.mkdtemp(dir=scratch)), row_type, sampler, max_count)

    def fit_encoder(self) -> FeatureEncoder:
        """Finds the categories in all training rows, since the final fit sees more than the sample."""

        def frequent_categories(index: int) -> list[str]:
            counts = dict(most_frequent(self.table.db, self.train_sql, f"f{index}", MAX_CATEGORIES))
            return sorted(counts, key=lambda it: (-counts[it], it))

        return FeatureEncoder(
            [
                None if column.type in NUMERIC_TYPES else frequent_categories(index)
                for index, column in enumerate(self.columns.values())
            ]
        )

    def chunks(self, split_method: str) -> Iterator[dict[str, Any]]:
        """Yields the columns of consecutive ranges of rows."""
        db = self.table.db
        # A group can have any type, so it is represented by a hash that fits into a float.
        rank_sql = "hash(rank::VARCHAR) >> 11" if split_method == "group" else "rank"
        # Copy the rows first. Otherwise each range could decode a whole Parquet row group again.
        stored_rows, row_count = db.keep(
            f"SELECT * EXCLUDE (place) REPLACE ({rank_sql} AS rank) FROM {self.rows_sql}"
        )

        chunk_rows = sampling.CHUNK_CELLS // len(self.table.columns)
        for start in range(0, row_count, chunk_rows):
            query = f"FROM {stored_rows} WHERE place >= {start} AND place < {start + chunk_rows}"
            yield db.connection.execute(query).fetchnumpy()
        db.drop(stored_rows)

    def load_sample(
        self, classes: list[Any] | None, split_method: str, train: Shards, test: Shards
    ) -> LoadedTable:
        features = self.fit_encoder()
        for chunk in self.chunks(split_method):
            rows = numpy.empty(len(chunk["label"]), train.row_type)
            rows["features"] = features.encode_columns(self.feature_columns(chunk))
            rows["label"] = encode_labels(chunk["label"].tolist(), classes)
            rows["rank"] = chunk["rank"].astype(float)
            check_target_range(self.target.name, rows["label"])

            strata = strata_of(rows["label"], classes)
            is_train = numpy.asarray(chunk["is_train"])
            try:
                train.append(rows[is_train], strata[is_train])
                test.append(rows[~is_train], strata[~is_train])
            except OSError as error:
                raise InputError(
                    f"cannot write the table's shards to {train.folder}: {error.strerror}"
                ) from None

        train_sample, test_sample = (
            LabeledRows(it.load([0], "features"), it.load([0], "label"), it.sampler)
            for it in (train, test)
        )
        ranks = ColumnSample.of(train.load([0], "rank")).codes
        return LoadedTable(features, classes, train_sample, test_sample, ranks, train)
