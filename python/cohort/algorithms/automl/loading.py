"""Loads a flow's output as arrays. A large table is written to shards, and only a sample stays in memory."""

import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy

from ...files import InputError, format_count, format_value
from ...flows.profile import ColumnSample
from ...flows.rows import row_hash_sql
from ...flows.settings import Settings
from ...flows.statistics import most_frequent
from ...flows.table import FlowTable
from ...reading.database import NUMERIC_TYPES
from ..preparation import MAX_FLOAT32
from . import sampling
from .clusters import merge_clusters
from .copies import find_copies
from .features import MAX_CATEGORIES, FeatureEncoder
from .sampling import Shards, StratifiedSampler
from .split_columns import SplitColumns
from .target import Target

# Fewer copies get only a note.
MIN_WARNED_COPY_FRACTION = 0.02


@dataclass
class LabeledRows:
    features: Any
    # Regression targets or class indices. -1 marks a class that is absent from training.
    labels: Any
    # Set if the rows were drawn from a large table.
    sampler: StratifiedSampler | None = None
    # Numbers per row that are not features: `weight`, `time`, `group`, `copy` (equal for copies), and the fields of
    # split candidates. An entry is absent if the table has no such thing.
    context: dict[str, Any] = field(default_factory=dict)

    @property
    def total_rows(self) -> int:
        """The number of rows before sampling."""
        return self.sampler.total_rows if self.sampler else len(self.labels)

    def weights(self, labels: numpy.ndarray) -> Any:
        """Returns row weights that undo the oversampling of rare classes, or None if there is none."""
        stratum_weights = self.sampler.weights() if self.sampler else None
        return None if stratum_weights is None else stratum_weights[labels]

    def score_weights(self, rows: numpy.ndarray | slice = slice(None)) -> Any:
        """Returns the product of `weights` and the user's weights for some rows, or None if there are neither."""
        sampling_weights = self.weights(self.labels[rows])
        if "weight" not in self.context:
            return sampling_weights
        return self.context["weight"][rows] * (1 if sampling_weights is None else sampling_weights)

    def all_weights(self) -> Any:
        weights = self.score_weights()
        return numpy.ones(len(self.labels)) if weights is None else weights

    def clusters(self) -> Any:
        """Numbers the rows so that copies, and rows of one group of the split, have the same number."""
        copies = self.context.get("copy", numpy.arange(len(self.labels)))
        return merge_clusters(self.context["group"], copies) if "group" in self.context else copies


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
        split_columns: SplitColumns,
        has_test: bool,
        may_sample: Callable[[], bool],
    ) -> None:
        """With `has_test`, all rows are used for training."""
        self.table = table
        self.target = target
        self.may_sample = may_sample
        self.columns = {name: it for name, it in table.columns.items() if name != target.name}

        self.warnings: list[Settings] = []
        self.notes: list[str] = []
        # The test rows that are copies of training rows, and are in neither part.
        self.left_out_rows = 0

        context_sql = split_columns.context_sql()
        rows_sql = table.sql
        if copies := find_copies(
            table, self.columns, target.has_classes, split_columns.serial_names
        ):
            rows_sql = self.keep_copies_together(copies.key_sql, split_columns, has_test)
            context_sql["copy"] = "copy_key >> 11"
        self.context_names = list(context_sql)
        context = "".join(f'({sql})::DOUBLE AS "{name}", ' for name, sql in context_sql.items())

        order_column = split_columns.time or split_columns.group
        order_sql = order_column.sql if order_column else "0"
        label = table.columns[target.name]
        label_sql = label.sql if label.type in NUMERIC_TYPES else f"{label.sql}::VARCHAR"
        cells = ", ".join(
            f"{it.sql}::{'DOUBLE' if it.type in NUMERIC_TYPES else 'VARCHAR'} AS f{index}"
            for index, it in enumerate(self.columns.values())
        )
        # Part 2 is the test split, and `place` is a row's position in the table.
        is_train_sql = "true" if has_test else "part != 2"
        self.rows_sql = (
            f"(SELECT {cells}, {context}{label_sql} AS label, {is_train_sql} AS is_train, {order_sql} AS rank, place "
            f"FROM {rows_sql} WHERE label NOT NULL)"
        )
        self.train_sql = f"(FROM {self.rows_sql} WHERE is_train)"

    def keep_copies_together(
        self, key_sql: str, split_columns: SplitColumns, has_test: bool
    ) -> str:
        """Returns SQL for the table's rows with a `copy_key`, and with no copy of a training row in the test."""
        db = self.table.db
        label_sql = self.table.columns[self.target.name].sql
        rows = f"(SELECT *, {key_sql} AS copy_key FROM {self.table.sql} WHERE {label_sql} NOT NULL)"
        originals, original_count = db.keep(
            f"SELECT copy_key, min(place) AS first_place, min({label_sql}) AS label, count(*) AS size, "
            f"count_if(part = 2) AS test_size FROM {rows} GROUP BY 1"
        )
        is_divided = "test_size > 0 AND test_size < size"
        row_count, test_count, leaked_count = db.one(
            f"SELECT sum(size), sum(test_size), sum(if({is_divided}, test_size, 0)) FROM {originals}"
        )

        copy_count = row_count - original_count
        message = (
            f"apart from ids, the table repeats itself in {format_count(copy_count, 'row')} of {row_count:,}: "
            "copies stay on one side of each split"
        )
        has_leak = leaked_count and not has_test
        if has_leak and split_columns.method == "random" and not split_columns.is_balanced:
            # Split the originals instead of the rows, with the same share for the test.
            stratum = f"PARTITION BY {'label' if self.target.has_classes else 0}"
            order = row_hash_sql(self.table, "split", "first_place")
            test_keys, _ = db.keep(
                f"SELECT copy_key FROM {originals} QUALIFY row_number() OVER ({stratum} ORDER BY {order}) "
                f"<= round({test_count / row_count} * count(*) OVER ({stratum}))"
            )
            part = f"if(copy_key IN (SELECT copy_key FROM {test_keys}), 2, 0)"
            rows = f"(SELECT * REPLACE ({part} AS part) FROM {rows})"
        elif has_leak:
            # Moving these rows into training would break the split's own rule.
            divided_keys = f"SELECT copy_key FROM {originals} WHERE {is_divided}"
            rows = f"(FROM {rows} WHERE part != 2 OR copy_key NOT IN ({divided_keys}))"
            self.left_out_rows = int(leaked_count)
            message += f", so the test loses {format_count(leaked_count, 'row')}"

        if copy_count >= MIN_WARNED_COPY_FRACTION * row_count:
            self.warnings.append({"column": "", "kind": "duplicates", "message": message})
        else:
            self.notes.append(message)
        return rows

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

        context = {it: numpy.ma.filled(result[it], numpy.nan) for it in self.context_names}

        train, test = (
            LabeledRows(matrix[it], labels[it], None, {name: context[name][it] for name in context})
            for it in (is_train, ~is_train)
        )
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
                *((name, float) for name in self.context_names),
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
        # The joins that keep copies together lose the order of the rows.
        order_sql = " ORDER BY place" if "copy" in self.context_names else ""
        # Copy the rows first. Otherwise each range could decode a whole Parquet row group again.
        stored_rows, row_count = db.keep(
            f"SELECT * EXCLUDE (place) REPLACE ({rank_sql} AS rank) FROM {self.rows_sql}{order_sql}"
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
            for name in self.context_names:
                rows[name] = numpy.ma.filled(chunk[name], numpy.nan)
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

        def first_shard(shards: Shards) -> LabeledRows:
            context = {name: shards.load([0], name) for name in self.context_names}
            return LabeledRows(
                shards.load([0], "features"), shards.load([0], "label"), shards.sampler, context
            )

        ranks = ColumnSample.of(train.load([0], "rank")).codes
        return LoadedTable(features, classes, first_shard(train), first_shard(test), ranks, train)
