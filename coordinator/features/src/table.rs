//! Validates a bulk-load table on the user's host with the leader's rules, and converts its rows to
//! records.
//!
//! The table is the Parquet file that `python/cohort/features/load.py` writes.

use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;

use coordinator_core::kinds::feature_group::FeatureGroupRecord;
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::{ByteArray, DataType};
use parquet::file::reader::{FileReader, SerializedFileReader};
use serde_json::{Number, Value};

use crate::error::{FeatureStoreError, Result};
use crate::schema::{GroupSchema, with_row_number};

const MAX_THREADS: usize = 4;
/// The number of lanes (parallel upload streams). With two, the leader can validate one lane's
/// request while it writes the other's.
const UPLOAD_LANES: usize = 2;
/// A table with fewer rows uses one lane.
const MIN_ROWS_FOR_LANES: i64 = 20_000;

/// Splits a table into *lanes*, and returns each lane's files, which are written next to the table.
/// Each line is `[ROW,RECORD]`. All records with one id are in the same lane and in table order, so
/// lanes can be uploaded concurrently. `feature_names` lists the features in the table's columns.
///
/// # Errors
/// [`FeatureStoreError::InRow`] names the first invalid row.
pub fn split_table(
    group: FeatureGroupRecord,
    feature_names: &[String],
    table: &Path,
) -> Result<Vec<Vec<PathBuf>>> {
    // The record version (0) is not used here.
    let schema = &GroupSchema::new(0, group);
    let reader = open_table(table)?;
    let feature_indices =
        &feature_names.iter().map(|name| schema.column_of(name)).collect::<Result<Vec<_>>>()?;

    let lane_count = if reader.metadata().file_metadata().num_rows() < MIN_ROWS_FOR_LANES {
        1
    } else {
        UPLOAD_LANES
    };
    let threads = thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    let path = |lane: usize, part: usize| table.with_extension(format!("{lane}.{part}"));
    let row_group_count = reader.num_row_groups();

    thread::scope(|scope| {
        let spawn_part = |part: usize| {
            let paths = Vec::from_iter((0..lane_count).map(|lane| path(lane, part)));
            let row_group_range =
                row_group_count * part / threads..row_group_count * (part + 1) / threads;
            scope.spawn(move || {
                convert_row_groups(schema, feature_indices, table, row_group_range, &paths)
            })
        };
        let handles = Vec::from_iter((0..threads).map(spawn_part));
        let rethrow = |panic| std::panic::resume_unwind(panic);
        handles.into_iter().try_for_each(|handle| handle.join().unwrap_or_else(rethrow))
    })?;

    Ok((0..lane_count).map(|lane| (0..threads).map(|part| path(lane, part)).collect()).collect())
}

fn table_error(error: impl std::fmt::Display) -> FeatureStoreError {
    FeatureStoreError::Broken(error.to_string())
}

fn open_table(table: &Path) -> Result<SerializedFileReader<File>> {
    Ok(SerializedFileReader::new(File::open(table).map_err(table_error)?)?)
}

/// Converts some row groups into lane files. This reopens the table, because readers of one open
/// file would share its position.
fn convert_row_groups(
    schema: &GroupSchema,
    feature_indices: &[usize],
    table: &Path,
    row_groups: Range<usize>,
    paths: &[PathBuf],
) -> Result<()> {
    let create = |path| File::create(path).map(|file| BufWriter::with_capacity(256 << 10, file));
    let mut lane_writers =
        paths.iter().map(create).collect::<Result<Vec<_>, _>>().map_err(table_error)?;

    let reader = open_table(table)?;
    for row_group_index in row_groups {
        let row_group = reader.get_row_group(row_group_index)?;
        // Column 0 holds the row numbers, and the features follow.
        if row_group.num_columns() != feature_indices.len() + 1 {
            return Err(table_error("the table columns do not match its features"));
        }

        let mut rows = vec![schema.layout.empty_row(); row_group.metadata().num_rows() as usize];
        for (column_index, &feature_index) in feature_indices.iter().enumerate() {
            let is_list = schema.group.spec.features[feature_index].collection.is_some();
            let values =
                read_column(row_group.get_column_reader(column_index + 1)?, rows.len(), is_list)?;
            rows.iter_mut().zip(values).for_each(|(row, value)| row[feature_index] = value);
        }

        let row_numbers = read_column(row_group.get_column_reader(0)?, rows.len(), false)?;
        for (row_number, row) in row_numbers.into_iter().zip(rows) {
            let row_number = row_number.and_then(|it| it.as_u64());
            let row_number = row_number.ok_or_else(|| table_error("a row has no number"))?;
            let (id, entry) = schema
                .record_from_row(row, None)
                .map_err(|it| with_row_number(it, Some(row_number), 0))?;
            let id_hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(id) as usize;
            writeln!(lane_writers[id_hash % paths.len()], "[{row_number},{}]", entry.values)
                .map_err(table_error)?;
        }
    }

    lane_writers.iter_mut().try_for_each(Write::flush).map_err(table_error)
}

/// Reads one column. List features are stored as JSON strings.
fn read_column(
    reader: ColumnReader,
    row_count: usize,
    is_list: bool,
) -> Result<Vec<Option<Value>>> {
    match reader {
        ColumnReader::Int64ColumnReader(reader) => {
            read_cells(reader, row_count, |it| Ok(it.into()))
        }
        // NaN becomes a string, which validation then rejects.
        ColumnReader::DoubleColumnReader(reader) => read_cells(reader, row_count, |it| {
            Ok(Number::from_f64(it).map_or_else(|| it.to_string().into(), Value::Number))
        }),
        ColumnReader::ByteArrayColumnReader(reader) => {
            read_cells(reader, row_count, |it: ByteArray| match is_list {
                true => serde_json::from_slice(it.data()).map_err(table_error),
                false => Ok(it.as_utf8()?.into()),
            })
        }
        _ => Err(table_error("no feature has the type of a column")),
    }
}

fn read_cells<T: DataType>(
    mut reader: ColumnReaderImpl<T>,
    row_count: usize,
    to_value: impl Fn(T::T) -> Result<Value>,
) -> Result<Vec<Option<Value>>> {
    let mut levels = Vec::with_capacity(row_count);
    let mut values = Vec::with_capacity(row_count);
    if reader.read_records(row_count, Some(&mut levels), None, &mut values)?.0 != row_count {
        return Err(table_error("a column is missing rows"));
    }

    // A column without nulls may have no definition levels.
    levels.resize(row_count, 1);
    let mut values = values.into_iter();
    let mut cells = Vec::with_capacity(row_count);
    for level in levels {
        cells.push(if level > 0 { values.next().map(&to_value).transpose()? } else { None });
    }
    Ok(cells)
}
