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

use crate::error::{Error, Result};
use crate::schema::{Schema, in_row};

const THREADS_MAX: usize = 4;
/// The number of parallel upload streams. The leader validates one lane's request while it writes
/// the other's.
const LANES: usize = 2;
/// A table with fewer rows uses one lane.
const LANE_ROWS: i64 = 20_000;

/// Splits a table into *lanes*, and returns each lane's files, which are written next to the table.
/// Each line is `[ROW,RECORD]`. All records with one id are in the same lane and in table order, so
/// lanes can be uploaded concurrently. `feature_names` lists the features in the table's columns.
///
/// # Errors
/// [`Error::InRow`] names the first wrong row.
pub fn split_table(
    group: FeatureGroupRecord,
    names: &[String],
    table: &Path,
) -> Result<Vec<Vec<PathBuf>>> {
    let (schema, reader) = (&Schema::new(0, group), open(table)?);
    let places = &names.iter().map(|name| schema.place(name)).collect::<Result<Vec<_>>>()?;

    let lanes = if reader.metadata().file_metadata().num_rows() < LANE_ROWS { 1 } else { LANES };
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let path = |lane: usize, part: usize| table.with_extension(format!("{lane}.{part}"));
    let groups = reader.num_row_groups();

    thread::scope(|scope| {
        let start = |part: usize| {
            let paths = Vec::from_iter((0..lanes).map(|lane| path(lane, part)));
            let own = groups * part / threads..groups * (part + 1) / threads;
            scope.spawn(move || convert(schema, places, table, own, &paths))
        };
        let parts = Vec::from_iter((0..threads).map(start));
        let rethrow = |panic| std::panic::resume_unwind(panic);
        parts.into_iter().try_for_each(|part| part.join().unwrap_or_else(rethrow))
    })?;

    Ok((0..lanes).map(|lane| (0..threads).map(|part| path(lane, part)).collect()).collect())
}

fn broken(error: impl std::fmt::Display) -> Error {
    Error::Broken(error.to_string())
}

fn open(table: &Path) -> Result<SerializedFileReader<File>> {
    Ok(SerializedFileReader::new(File::open(table).map_err(broken)?)?)
}

/// Converts some row groups into lane files. This reopens the table, because readers of one open
/// file would share its position.
fn convert(
    schema: &Schema,
    places: &[usize],
    table: &Path,
    groups: Range<usize>,
    paths: &[PathBuf],
) -> Result<()> {
    let create = |path| File::create(path).map(|file| BufWriter::with_capacity(256 << 10, file));
    let mut lanes = paths.iter().map(create).collect::<Result<Vec<_>, _>>().map_err(broken)?;

    let reader = open(table)?;
    for group in groups {
        let group = reader.get_row_group(group)?;
        if group.num_columns() != places.len() + 1 {
            return Err(broken("the table has other columns than its features"));
        }

        let mut rows = vec![schema.layout.empty_row(); group.metadata().num_rows() as usize];
        for (at, &place) in places.iter().enumerate() {
            let is_list = schema.group.spec.features[place].collection.is_some();
            let values = column(group.get_column_reader(at + 1)?, rows.len(), is_list)?;
            rows.iter_mut().zip(values).for_each(|(row, value)| row[place] = value);
        }

        let numbers = column(group.get_column_reader(0)?, rows.len(), false)?;
        for (number, row) in numbers.into_iter().zip(rows) {
            let number = number.and_then(|it| it.as_u64());
            let number = number.ok_or_else(|| broken("a row has no number"))?;
            let (id, entry) = schema.record(row, None).map_err(|it| in_row(it, Some(number), 0))?;
            let lane = BuildHasherDefault::<DefaultHasher>::default().hash_one(id) as usize;
            writeln!(lanes[lane % paths.len()], "[{number},{}]", entry.values).map_err(broken)?;
        }
    }

    lanes.iter_mut().try_for_each(Write::flush).map_err(broken)
}

/// Reads one column. List features are stored as JSON strings.
fn column(reader: ColumnReader, rows: usize, is_list: bool) -> Result<Vec<Option<Value>>> {
    match reader {
        ColumnReader::Int64ColumnReader(reader) => cells(reader, rows, |it| Ok(it.into())),
        // NaN becomes a string, which validation then rejects.
        ColumnReader::DoubleColumnReader(reader) => cells(reader, rows, |it| {
            Ok(Number::from_f64(it).map_or_else(|| it.to_string().into(), Value::Number))
        }),
        ColumnReader::ByteArrayColumnReader(reader) => {
            cells(reader, rows, |it: ByteArray| match is_list {
                true => serde_json::from_slice(it.data()).map_err(broken),
                false => Ok(it.as_utf8()?.into()),
            })
        }
        _ => Err(broken("no feature has the type of a column")),
    }
}

fn cells<T: DataType>(
    mut reader: ColumnReaderImpl<T>,
    rows: usize,
    value: impl Fn(T::T) -> Result<Value>,
) -> Result<Vec<Option<Value>>> {
    let (mut levels, mut values) = (Vec::with_capacity(rows), Vec::with_capacity(rows));
    if reader.read_records(rows, Some(&mut levels), None, &mut values)?.0 != rows {
        return Err(broken("a column lacks rows"));
    }

    // A column without nulls may have no definition levels.
    levels.resize(rows, 1);
    let (mut values, mut cells) = (values.into_iter(), Vec::with_capacity(rows));
    for level in levels {
        cells.push(if level > 0 { values.next().map(&value).transpose()? } else { None });
    }
    Ok(cells)
}
