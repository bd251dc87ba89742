"""Feeds LightGBM from rows on disk, so that only its binned dataset is in memory."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import lightgbm
import numpy

from .. import results, trees
from ..job import Channel
from ..partitioned.reader import PartitionedReader, TableShare, create_group
from ..partitioned.rows import RowDistributor, SpooledRows, load_batch, select_rows
from ..tables import LabeledRows

# LightGBM finds its bins in a sample of rows, which takes up to 12 bytes per cell.
DEFAULT_SAMPLE_ROWS = 200_000
MAX_SAMPLE_CELLS = 64 << 20
# A smaller sample changes the model, so instances with fewer cells always use the default.
LARGE_TABLE_CELLS = 1 << 27


class RowSequence(lightgbm.Sequence):  # type: ignore[misc]
    """Gives LightGBM access to rows on disk. It reads them in order, so one cached batch suffices."""

    def __init__(self, rows: SpooledRows) -> None:
        self.rows = rows
        self.batch_starts = list(itertools.accumulate(rows.batch_lengths, initial=0))
        self.cached_range = range(0)
        self.cached_features = numpy.empty((0, rows.width))

    def __len__(self) -> int:
        return self.batch_starts[-1]

    def __getitem__(self, selection: int | slice) -> Any:
        if not isinstance(selection, slice):
            return self.rest_of_batch(int(selection))[0]

        parts = []
        row = selection.start
        while row < selection.stop:
            parts.append(self.rest_of_batch(row)[: selection.stop - row])
            row += len(parts[-1])
        return numpy.concatenate(parts)

    def rest_of_batch(self, row: int) -> numpy.ndarray:
        if row not in self.cached_range:
            index = bisect.bisect_right(self.batch_starts, row) - 1
            self.cached_range = range(self.batch_starts[index], self.batch_starts[index + 1])
            self.cached_features = load_batch(self.rows.files[index], self.rows.width)["data"]
        return self.cached_features[row - self.cached_range.start :]

    def predict(self, predict_batch: Callable[[numpy.ndarray], Any]) -> Any:
        batches = (features for features in self.rows.arrays("data") if len(features))
        return numpy.concatenate(list(map(predict_batch, batches)))


class SequenceDataset(lightgbm.Dataset):  # type: ignore[misc]
    """A dataset of a `RowSequence`. It overrides two private methods of the pinned LightGBM version."""

    def _Dataset__sample(
        self, *, seqs: list[RowSequence], total_nrow: int
    ) -> tuple[list[Any], list[Any]]:
        """Returns each column's nonzero samples and their positions, without LightGBM's two copies."""
        (sequence,) = seqs
        sampled_rows = self._create_sample_indices(total_nrow=total_nrow)
        columns = numpy.empty((sequence.rows.width, len(sampled_rows)))
        for position, row in enumerate(sampled_rows):
            columns[:, position] = sequence[row]

        all_positions = numpy.arange(len(sampled_rows), dtype=numpy.int32)
        values = []
        positions = []
        for column in columns:
            is_nonzero = (abs(column) > lightgbm.basic.ZERO_THRESHOLD) | numpy.isnan(column)
            count = int(is_nonzero.sum())
            column[:count] = column[is_nonzero]
            values.append(column[:count])
            positions.append(all_positions if count == len(column) else all_positions[is_nonzero])
        return values, positions

    def _set_init_score_by_predictor(
        self, predictor: Any, data: RowSequence, used_indices: None
    ) -> Any:
        """Computes the scores of a checkpoint. LightGBM cannot predict for a `Sequence` itself."""
        if predictor is not None:
            self.set_init_score(data.predict(lambda rows: predictor.predict(rows, raw_score=True)))
        return self

    def create_valid(self, data: RowSequence, label: numpy.ndarray) -> SequenceDataset:
        return SequenceDataset(
            data, label, reference=self, categorical_feature=self.categorical_feature
        )


class PartitionedProblem(trees.TabularProblem):
    """A problem whose features are `RowSequence`s. `train` has only this instance's rows."""

    reader: PartitionedReader

    def create_reader(self, label_kind: str) -> PartitionedReader:
        self.group = create_group(self.job, self.gather)
        return PartitionedReader(self.job.settings, label_kind, self.group, self.job)

    def read_training_rows(
        self, files: Sequence[Path], channel: Channel
    ) -> tuple[LabeledRows, LabeledRows | None]:
        validation_fraction = self.validation_fraction()
        with self.reader.exit_if_disk_fails("train"):
            share = self.reader.read_share("train", files, channel)
            is_validation = self.choose_validation_rows(share.table_rows, validation_fraction)

            first_train_row = share.first_row - int(is_validation[: share.first_row].sum())
            needs_all_rows = self.job.settings["tree_learner"] == "feature"
            train = RowDistributor(share.group, None if needs_all_rows else first_train_row)
            validation = RowDistributor(self.group, None)

            row = share.first_row
            for batch in share.batches:
                is_held_out = is_validation[row : row + len(batch["label"])]
                row += len(is_held_out)
                train.add(select_rows(batch, ~is_held_out))
                if validation_fraction:
                    validation.add(select_rows(batch, is_held_out))

            train_rows = collect(train, share)
            validation_rows = collect(validation, share) if validation_fraction else None
            return train_rows, validation_rows

    def read_evaluation_rows(
        self, name: str, files: Sequence[Path], channel: Channel
    ) -> LabeledRows:
        with self.reader.exit_if_disk_fails(name):
            share = self.reader.read_share(name, files, channel)
            distributor = RowDistributor(self.group, None)
            for batch in share.batches:
                distributor.add(batch)
            return collect(distributor, share)

    def evaluate(
        self, channel: str, rows: LabeledRows, predict: Callable[[Any], Any]
    ) -> results.Evaluation:
        sample = results.evaluation_sample(self.job, channel, len(rows.labels))
        return results.Evaluation(
            channel, rows.labels[sample], rows.features.predict(predict)[sample]
        )

    def identity(self) -> str:
        settings = self.job.settings | {"num_boost_round": None, "seed": self.job.seed}
        return self.reader.identity(settings, sorted(self.reader.checksums))

    def dataset_parameters(self) -> Mapping[str, int]:
        """Limits the memory that finding the bins of a wide table takes."""
        width = len(self.preparation.features)
        is_large = max(self.group.gather(len(self.train.labels))) * width > LARGE_TABLE_CELLS
        sample_rows = MAX_SAMPLE_CELLS // width
        if not is_large or sample_rows >= DEFAULT_SAMPLE_ROWS:
            return {}

        self.job.log(f"the table is large and wide, so its bins come from {sample_rows:,} rows")
        return {"bin_construct_sample_cnt": sample_rows}


def collect(distributor: RowDistributor, share: TableShare) -> LabeledRows:
    rows = distributor.finish(share.width)
    return LabeledRows(RowSequence(rows), rows.column("label"))
