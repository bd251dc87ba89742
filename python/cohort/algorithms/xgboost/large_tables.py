"""Feeds XGBoost from rows on disk, through its data iterator."""

from __future__ import annotations

import json
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy
import xgboost

from ... import boosting
from ...files import InputError
from .. import results, tables
from ..partitioned.partitions import assign_partitions
from ..partitioned.reader import PartitionedReader, create_group
from ..partitioned.rows import (
    Batch,
    RowDistributor,
    SpooledRows,
    checksum,
    concatenate,
    load_batch,
    save_batch,
)
from . import libsvm
from .data import Data

# An instance with more training data than this, as float32, uses external memory.
MAX_IN_MEMORY_BYTES = 1 << 30
# XGBoost keeps a few pages in memory. A raw page is twice this size, and a binned one is smaller.
PAGE_BYTES = 16 << 20
VERSION = tuple(map(int, xgboost.__version__.split(".")[:2]))


class PageIterator(xgboost.DataIter):  # type: ignore[misc]
    """Joins the batches on disk into pages."""

    def __init__(
        self, rows: SpooledRows, feature_types: list[str] | None, cache_dir: Path | None
    ) -> None:
        super().__init__(cache_prefix=cache_dir and str(cache_dir / "pages"))
        self.width = rows.width
        self.feature_types = feature_types
        self.position = 0
        self.page: Batch = {}

        self.files_by_page: list[list[Path]] = []
        page_bytes = PAGE_BYTES
        for index in numpy.flatnonzero(rows.batch_lengths):
            if page_bytes >= PAGE_BYTES:
                self.files_by_page.append([])
                page_bytes = 0
            self.files_by_page[-1].append(rows.files[index])
            page_bytes += rows.files[index].stat().st_size

    def reset(self) -> None:
        self.position = 0

    def next(self, input_data: Callable[..., None]) -> int:
        if self.position == len(self.files_by_page):
            return 0

        files = self.files_by_page[self.position]
        self.page = concatenate([load_batch(path, self.width) for path in files])
        # A query can span two pages, so the query IDs are set on the finished matrix.
        self.page.pop("qid", None)
        input_data(**self.page, feature_types=self.feature_types)
        self.position += 1
        return 1


def splits_on_bin_edges(model: Any, matrix: Any) -> bool:
    """Returns whether a model predicts the same from a matrix's bins as from the raw values."""
    offsets, edges = matrix.get_quantile_cut()
    edges_by_feature = [set(it) for it in numpy.split(edges, offsets[1:-1].astype(int))]

    booster = json.loads(model.save_raw("json"))["learner"]["gradient_booster"]
    # A `dart` booster wraps a `gbtree`.
    for tree in booster.get("gbtree", booster)["model"]["trees"]:
        thresholds = numpy.array(tree["split_conditions"], numpy.float32)
        for node, feature in enumerate(tree["split_indices"]):
            is_numeric_split = tree["left_children"][node] >= 0 and not tree["split_type"][node]
            if is_numeric_split and thresholds[node] not in edges_by_feature[feature]:
                return False
    return True


class PartitionedData(Data):
    """Reads each channel into `SpooledRows`, and later builds its matrix from them."""

    reader: PartitionedReader

    def create_reader(self, label_kind: str) -> PartitionedReader:
        self.group = create_group(self.job, self.gather)
        return PartitionedReader(self.hyperparameters, label_kind, self.group, self.job)

    def read(self, channel: str, files: Sequence[Path], data_format: str) -> dict[str, Any]:
        """Returns this instance's rows of a channel."""
        with self.reader.exit_if_disk_fails(channel), tables.exit_on_channel_error(channel):
            if data_format == "libsvm":
                return {"data": self.read_libsvm(channel, files)}

            self.choose_column_matching(channel, data_format)
            share = self.reader.read_share(channel, files, self.job.channels[channel])
            distributor = RowDistributor(share.group, share.first_row)
            for batch in share.batches:
                distributor.add(batch | {"data": batch["data"].astype(numpy.float32)})
            return {"data": distributor.finish(share.width)}

    def read_libsvm(self, channel: str, files: Sequence[Path]) -> SpooledRows:
        group = self.reader.group_for(self.job.channels[channel])
        folder = group.new_folder()
        parsed = SpooledRows([], 0)
        checksums = []
        with self.group.failing_together():
            for index, partition in enumerate(assign_partitions(files, group.rank, group.count)):
                batch = libsvm.parse_partition(partition)
                batch["data"] = batch["data"].astype(numpy.float32)
                parsed.width = max(parsed.width, batch["data"].shape[1])
                parsed.files.append(save_batch(batch, folder / str(index)))
                checksums.append(checksum(batch))
        self.reader.record_checksums(channel, checksums)

        width = max(group.gather(parsed.width))
        row_counts = group.gather(parsed.shape[0])
        first_row = sum(row_counts[: group.rank])
        raw_labels = numpy.concatenate([numpy.empty(0), *parsed.arrays("label")])
        labels = self.labels(channel, raw_labels, width, first_row)
        has_weights = any(group.gather(parsed.column("weight") is not None))

        own_queries = numpy.concatenate([numpy.empty(0, int), *parsed.arrays("qid")])
        queries = numpy.unique(numpy.concatenate(group.gather(numpy.unique(own_queries))))
        if len(queries) and sum(group.gather(len(own_queries))) != sum(row_counts):
            raise InputError("only some rows have a qid: give one to every row, or to none")

        distributor = RowDistributor(group, first_row)
        for path in parsed.files:
            batch = load_batch(path, width)
            path.unlink()
            batch["label"], labels = numpy.split(labels, [len(batch["label"])])
            if has_weights:
                batch.setdefault("weight", numpy.ones(len(batch["label"])))

            # The rows of a query stay together.
            turns = None
            if len(queries):
                turns = queries.searchsorted(batch.setdefault("qid", numpy.empty(0, int)))
            distributor.add(batch, turns)
        return distributor.finish(width)

    def identity(self, hyperparameters: Mapping[str, str]) -> str:
        """Hashes the training rows, the model to start from, and all settings but `num_round`."""
        model_channel = self.job.channels.get("model")
        model_files = model_channel.files() if model_channel else []
        model_checksums = [zlib.crc32(path.read_bytes()) for path in model_files]
        return self.reader.identity(
            [{**hyperparameters, "num_round": 0}, model_checksums], ["train"]
        )

    def build_matrices(
        self, data: dict[str, dict[str, Any]], width: int, initial_model: Any
    ) -> None:
        """Replaces each channel's `SpooledRows` with a `DMatrix`, or with arrays for cross-validation."""
        for channel, entry in data.items():
            rows = entry["data"]
            # Files of libsvm can leave out the last columns.
            if rows.width != width and next(rows.arrays("indptr"), None) is None:
                sys.exit(f"channel {channel} has {rows.width} features, expected {width}")
            rows.width = width

            is_external = self.uses_external_memory(channel, rows)
            self.has_external_matrix |= is_external
            if is_external and channel == "train":
                self.set_external_tree_method()

            if "_kfold" in self.hyperparameters:
                data[channel] = concatenate(list(rows.batches()))
            else:
                entry["data"] = (
                    self.build_training_matrix(rows, is_external, initial_model)
                    if channel == "train"
                    else self.build_matrix(rows, is_external, is_binned=False)
                )
                entry["label"] = rows.column("label")
                entry["weight"] = rows.column("weight")

    def uses_external_memory(self, channel: str, rows: SpooledRows) -> bool:
        largest_share = max(self.group.gather(rows.stored_bytes))
        obstacle = self.setting_that_needs_memory()
        if channel != "train":
            # These rows are not binned, so that their metrics are exact. Each round reads them once.
            return largest_share > PAGE_BYTES and not obstacle

        obstacle = obstacle or self.limit_of_old_version()
        data_loading = self.hyperparameters.get("data_loading", tables.AUTO)
        if data_loading == "external" and obstacle:
            sys.exit(
                f"data_loading is external, but {obstacle} needs the rows in memory: set it to partitioned"
            )
        is_large = data_loading == tables.AUTO and largest_share > MAX_IN_MEMORY_BYTES
        if not (is_large or data_loading == "external"):
            return False
        if obstacle:
            self.job.log(f"warning: the table is large, but {obstacle} needs the rows in memory")
            return False
        return True

    def set_external_tree_method(self) -> None:
        if self.hyperparameters.get("tree_method", tables.AUTO) == tables.AUTO:
            self.hyperparameters["tree_method"] = "hist"
        self.job.log(
            f"training with external memory, and tree_method {self.hyperparameters['tree_method']}"
        )

    def setting_that_needs_memory(self) -> str | None:
        settings = self.hyperparameters
        is_used_by_name = {
            "_kfold": "_kfold" in settings,
            "updater": "updater" in settings,
            "booster gblinear": settings.get("booster") == "gblinear",
            "tree_method exact": settings.get("tree_method") == "exact",
            "a GPU": boosting.asks_for_gpu(settings),
        }
        return next((name for name, is_used in is_used_by_name.items() if is_used), None)

    def limit_of_old_version(self) -> str | None:
        settings = self.hyperparameters
        # With categories on several pages, `hist` in version 1.7 silently builds useless trees.
        if VERSION < (2, 1) and self.types() and settings["tree_method"] == "hist":
            return "tree_method hist with categories before XGBoost 2.1"
        if VERSION < (3, 0) and self.job.count > 1:
            return "training on several instances before XGBoost 3.0"
        if VERSION < (3, 0) and settings.get("objective") == "reg:absoluteerror":
            return "reg:absoluteerror before XGBoost 3.0"
        return None

    def can_train_on_bins(self) -> bool:
        """Returns whether training needs only the bin of each value."""
        tree_method = self.hyperparameters.get("tree_method", tables.AUTO)
        uses_hist = tree_method == "hist" or (tree_method == tables.AUTO and VERSION >= (2, 0))
        # The splits of a model that was trained on other data lie inside the bins.
        return (
            uses_hist and "model" not in self.job.channels and not self.setting_that_needs_memory()
        )

    def build_training_matrix(
        self, rows: SpooledRows, is_external: bool, initial_model: Any
    ) -> Any:
        """Builds a matrix of bins, unless they would change the predictions of `initial_model`."""
        is_binned = self.can_train_on_bins()
        if initial_model is None or not is_binned:
            return self.build_matrix(rows, is_external, is_binned)

        # The bins depend on the instance count and on `data_loading`. Version 1 does not expose them.
        if VERSION >= (2, 0):
            matrix = self.build_matrix(rows, is_external, is_binned=True)
            has_raw_values = type(matrix) is xgboost.DMatrix
            if all(self.group.gather(has_raw_values or splits_on_bin_edges(initial_model, matrix))):
                return matrix
            del matrix

        self.job.log(
            "the checkpoint may have been trained on other bins, so this run also keeps the raw "
            f"values, which takes more {'disk space' if is_external else 'memory'}"
        )
        return self.build_matrix(rows, is_external, is_binned=False)

    def build_matrix(self, rows: SpooledRows, is_external: bool, is_binned: bool) -> Any:
        """Builds a matrix. This communicates, so all instances must choose the same class."""
        has_empty_share = not all(self.group.gather(rows.shape[0]))
        if has_empty_share or not (is_binned or is_external):
            return xgboost.DMatrix(**concatenate(list(rows.batches())), **self.types())

        options = self.types()
        cache_dir = self.group.new_folder() if is_external else None
        pages = PageIterator(rows, options.pop("feature_types", None), cache_dir)
        max_bin = int(self.hyperparameters.get("max_bin", 256))
        if not is_external:
            matrix = xgboost.QuantileDMatrix(pages, max_bin=max_bin, **options)
        elif is_binned and VERSION >= (3, 0):
            matrix = xgboost.ExtMemQuantileDMatrix(pages, max_bin=max_bin, **options)
        else:
            matrix = xgboost.DMatrix(pages, **options)

        # An external matrix calls its iterator later, but does not keep it alive.
        matrix.page_iterator = pages
        matrix.set_info(qid=rows.column("qid"))
        return matrix

    def evaluate(self, channel: str, rows: Mapping[str, Any], model: Any) -> results.Evaluation:
        sample = results.evaluation_sample(self.job, channel, len(rows["label"]), self.gather)
        sampled_rows = {
            name: rows[name][sample] for name in ("label", "weight") if rows[name] is not None
        }
        return self.measure(channel, sampled_rows, self.predict([model], rows["data"], sample))
