//! Converts a Parquet file's cells to CSV text, numbers, strings or JSON, and reads its declared
//! column types.

use std::fmt::Write;
use std::io::Read;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::record::Field;
use serde_json::Value;

use crate::date::ParsedDate;
use crate::layout::{Column, ColumnType};
use crate::options::ReadOptions;
use crate::parquet_bytes::SourceChunks;
use crate::parquet_file::{ColumnBatch, ColumnCursor as Reader, ParquetFile};
use crate::part::RowBlock;
use crate::source::{CsvBuffer, TableSource, push_quoted, read_error};

/// The approximate size of a block, including its numeric columns.
const BLOCK_BYTES: usize = 1 << 20;

/// Returns whether a file's first bytes are those of Parquet: `PAR1`, and the start of a page header
/// or footer. Text may start with `PAR1` too.
pub fn has_signature(prefix: &[u8]) -> bool {
    prefix.starts_with(b"PAR1\x15")
}

/// Formats the error message for a damaged file.
pub fn corruption_message(error: impl std::fmt::Display) -> String {
    format!("cannot be read as Parquet: {error}")
}

fn declared_column(file: &ParquetFile, name: &str, reader: Option<&Reader<'_>>) -> Column {
    let is_index = reader.is_some_and(|it| it.range.is_some());
    let column = Column { name: name.trim().into(), is_index, ..Column::default() };
    let Some(descriptor) =
        reader.filter(|reader| reader.list_depth() == 0).map(|reader| &reader.descriptor)
    else {
        let reason = "it contains lists or structs, expected scalar values".into();
        return Column { majority_type: Some(ColumnType::Text), text_reason: reason, ..column };
    };

    let kind = match (
        descriptor.logical_type_ref(),
        descriptor.converted_type(),
        descriptor.physical_type(),
    ) {
        (_, ConvertedType::DATE, _) => ColumnType::Date,
        (Some(LogicalType::Timestamp(_)), ..)
        | (_, ConvertedType::TIMESTAMP_MILLIS | ConvertedType::TIMESTAMP_MICROS, _)
        | (.., Physical::INT96) => ColumnType::Timestamp,
        (_, ConvertedType::DECIMAL, _) if descriptor.type_scale() == 0 => ColumnType::Integer,
        (Some(LogicalType::Float16), ..)
        | (_, ConvertedType::DECIMAL, _)
        | (.., Physical::FLOAT | Physical::DOUBLE) => ColumnType::Number,
        (_, ConvertedType::TIME_MILLIS | ConvertedType::TIME_MICROS, _) => ColumnType::Text,
        (.., Physical::INT32 | Physical::INT64) => ColumnType::Integer,
        (.., Physical::BOOLEAN) => ColumnType::Boolean,
        _ => ColumnType::Text,
    };
    Column {
        kind,
        zone: (kind == ColumnType::Timestamp).then(|| file.zone_name(name)).flatten(),
        ..column
    }
}

/// Returns the column names. A pandas range index is renamed to `__index_level_0__` under the
/// legacy rules, or if the model has no such column. Columns with that name are dropped later.
pub(crate) fn header_names(
    columns: &[Column],
    options: &ReadOptions,
    notes: &mut Vec<String>,
) -> Vec<String> {
    let is_dropped_index =
        |it: &Column| it.name.starts_with("__index_level_") && it.kind != ColumnType::Integer;
    if options.model.is_none() && columns.iter().any(is_dropped_index) {
        notes.push("the index of the data frame has no name, so it is not read".into());
    }

    let name = |it: &Column| {
        let is_unknown_to_model = options
            .model
            .as_ref()
            .is_some_and(|model| model.layout.column_index(&it.name).is_none());
        match it.is_index && (options.uses_legacy_rules || is_unknown_to_model) {
            true => "__index_level_0__".into(),
            false => it.name.clone(),
        }
    };
    columns.iter().map(name).collect()
}

/// Appends a value as a CSV cell. Strings are quoted, and timestamps get the offset of `zone`.
pub fn write_cell(field: &Field, zone: Option<&TimeZone>, output: &mut String) {
    let mut write_time =
        |microseconds: i64, has_time| match Timestamp::from_microsecond(microseconds) {
            Ok(timestamp) => {
                let offset = zone.map(|zone| zone.to_offset(timestamp));
                let mut date = ParsedDate::from_datetime(
                    offset.unwrap_or(Offset::UTC).to_datetime(timestamp),
                    has_time,
                );
                date.offset = offset.map(|offset| offset.seconds() / 60);
                date.write_canonical(has_time, output);
            }
            Err(_) => output.push_str("out of range"),
        };

    match field {
        Field::Null => {}
        Field::Date(days) => write_time(i64::from(*days).saturating_mul(86_400_000_000), false),
        Field::TimestampMillis(millis) => write_time(millis.saturating_mul(1000), true),
        Field::TimestampMicros(micros) => write_time(*micros, true),
        Field::Str(text) => push_quoted(text, output),
        Field::Bytes(bytes) => match str::from_utf8(bytes.data()) {
            Ok(text) => push_quoted(text, output),
            Err(_) => bytes.data().iter().for_each(|byte| _ = write!(output, "{byte:02x}")),
        },
        Field::Float(value) => _ = write!(output, "{value:?}"),
        Field::Double(value) => _ = write!(output, "{value:?}"),
        other => _ = write!(output, "{other}"),
    }
}

/// Converts a field to f32, or to NaN if it is not a number. Goes through f64, as the text formats
/// do, so that all formats give the same value.
#[inline]
pub fn field_to_f32(field: Field) -> f32 {
    field_to_f64(field) as f32
}

/// Converts a value to a number, or NaN if it is not one.
#[inline]
pub fn field_to_f64(field: Field) -> f64 {
    match field {
        Field::Null => f64::NAN,
        Field::Bool(value) => value.into(),
        Field::Byte(value) => value.into(),
        Field::Short(value) => value.into(),
        Field::Int(value) => value.into(),
        Field::Long(value) => value as f64,
        Field::UByte(value) => value.into(),
        Field::UShort(value) => value.into(),
        Field::UInt(value) => value.into(),
        Field::ULong(value) => value as f64,
        Field::Float16(value) => value.into(),
        Field::Float(value) => value.into(),
        Field::Double(value) => value,
        Field::Str(text) => text.parse().unwrap_or(f64::NAN),
        Field::Bytes(bytes) => String::from_utf8_lossy(bytes.data()).parse().unwrap_or(f64::NAN),
        decimal => decimal.to_string().parse().unwrap_or(f64::NAN),
    }
}

/// Converts a field to a string, which is empty for a missing value.
pub fn field_to_string(field: Field) -> String {
    match field {
        Field::Null => String::new(),
        Field::Str(text) => text,
        Field::Bytes(bytes) => String::from_utf8(bytes.data().to_vec()).unwrap_or_default(),
        Field::TimeMillis(_)
        | Field::TimeMicros(_)
        | Field::TimestampMillis(_)
        | Field::TimestampMicros(_) => {
            // Format as ISO 8601, omitting the time zone and a zero fraction.
            let text = field.to_string().replace(" +00:00", "").replace(' ', "T");
            text.trim_end_matches("000").trim_end_matches('.').to_owned()
        }
        other => other.to_string(),
    }
}

/// Converts a field to JSON. NaN becomes null, and an infinity becomes a string.
pub fn field_to_json(field: Field) -> Value {
    match field {
        Field::Null => Value::Null,
        Field::Bool(value) => value.into(),
        Field::Long(value) => value.into(),
        Field::Int(value) => value.into(),
        Field::Byte(_) | Field::Short(_) | Field::UByte(_) | Field::UShort(_) => {
            (field_to_f32(field) as i64).into()
        }
        Field::UInt(value) => value.into(),
        Field::ULong(value) => value.into(),
        Field::Double(value) if !value.is_infinite() => value.into(),
        Field::Float(value) if !value.is_infinite() => f64::from(value).into(),
        Field::Float16(_) | Field::Decimal(_) => f64::from(field_to_f32(field)).into(),
        other => field_to_string(other).into(),
    }
}

/// Opens a file and reads its metadata.
pub fn open(source: &TableSource) -> Result<ParquetFile, String> {
    let file = open_all_row_groups(source)?;
    Ok(match &source.row_groups {
        Some(groups) => file.with_row_groups(groups.clone()),
        None => file,
    })
}

fn open_all_row_groups(source: &TableSource) -> Result<ParquetFile, String> {
    if source.path.is_none() && source.size().is_some() {
        let mut magic = [0; 4];
        let length = source.read_on_demand(0).read(&mut magic).map_err(read_error)?;
        if magic[..length] == *b"PAR1" {
            return ParquetFile::new(SourceChunks(source.clone())).map_err(corruption_message);
        }
    }
    ParquetFile::from_file(source.to_seekable_file().map_err(read_error)?)
        .map_err(corruption_message)
}

/// Appends the cell of the row at `cursor`, and advances the cursor to the next row.
fn write_next_cell(
    cells: &ColumnBatch<Field>,
    cursor: &mut usize,
    is_list: bool,
    zone: Option<&TimeZone>,
    output: &mut String,
) {
    let length =
        1 + cells.repetition_levels.iter().skip(*cursor + 1).take_while(|it| **it > 0).count();
    match cells.values.get(*cursor..*cursor + length).unwrap_or_default() {
        [Field::Null] => {}
        [field] if !is_list => write_cell(field, zone, output),
        list => push_quoted(
            &format!("[{}]", Vec::from_iter(list.iter().map(Field::to_string)).join(",")),
            output,
        ),
    }
    *cursor += length;
}

/// Reads up to `limit` rows in blocks. `requested_types` says whether each column is read as text,
/// as numbers, or skipped.
pub(crate) fn read_blocks<'a>(
    file: &'a ParquetFile,
    requested_types: &[Option<ColumnType>],
    limit: u64,
) -> Result<impl Iterator<Item = Result<RowBlock, String>> + Send + use<'a>, String> {
    let mut text_readers = Vec::new();
    let mut number_readers = Vec::new();
    let width = requested_types.len();
    let columns = file.columns();
    let has_readable_columns = columns.iter().any(|(_, reader)| reader.is_some());
    for (index, ((name, reader), requested_type)) in
        columns.into_iter().zip(requested_types).enumerate()
    {
        let has_zone = declared_column(file, name, reader.as_ref()).zone.is_some();
        let zone = has_zone.then(|| file.time_zone(name)).transpose()?.flatten();
        match (reader, requested_type) {
            (Some(reader), Some(ColumnType::Text)) => text_readers.push((index, reader, zone)),
            (Some(reader), Some(_)) => number_readers.push(reader),
            _ => {}
        }
    }

    let groups = file.metadata.row_groups().iter().filter(move |_| has_readable_columns);
    let mut groups =
        groups.map(|it| usize::try_from(it.num_rows()).unwrap_or(0)).filter(|rows| *rows > 0);
    let first_row = file.rows.start;
    let end_row = first_row + row_count(file).min(limit);
    let mut rows_read = file.first_group_start;
    let mut rows_left_in_group = 0;
    let mut block_rows = 64;
    let mut next_block = move || {
        if rows_read.max(first_row) >= end_row {
            return Ok(None);
        } else if rows_left_in_group == 0 {
            rows_left_in_group = groups.next().ok_or_else(|| {
                corruption_message("it has only structs, or fewer rows than it declares")
            })?;
        }

        let stop_row = if rows_read < first_row { first_row } else { end_row };
        let rows = (stop_row - rows_read).min(block_rows.min(rows_left_in_group) as u64) as usize;
        let numbers =
            number_readers.iter_mut().map(|it| it.read(rows, field_to_f64).map(|it| it.values));
        let numbers = numbers.collect::<Result<Vec<_>, _>>().map_err(corruption_message)?;
        let cells = text_readers
            .iter_mut()
            .map(|it| it.1.read(rows, |field| field).map(|cells| (cells, 0)));
        let mut cells = cells.collect::<Result<Vec<_>, _>>().map_err(corruption_message)?;

        let mut text = String::new();
        let commas = ",".repeat(width);
        for _ in 0..rows {
            let start = text.len();
            let mut column = 0;
            for ((index, reader, zone), (cells, cursor)) in text_readers.iter().zip(&mut cells) {
                text.push_str(&commas[std::mem::replace(&mut column, *index)..*index]);
                write_next_cell(cells, cursor, reader.list_depth() > 0, zone.as_ref(), &mut text);
            }
            text.push_str(&commas[column + 1..]);
            // A blank line would not count as a row.
            text.push_str(if text.len() == start { "\"\"\n" } else { "\n" });
        }

        // Size the next block from this block's bytes per row. Each number takes 8 bytes.
        block_rows =
            (BLOCK_BYTES * rows / (text.len() + 8 * rows * numbers.len())).clamp(1, 1 << 14);
        let block = RowBlock { text: text.into(), line: rows_read + 1, numbers };
        rows_read += rows as u64;
        rows_left_in_group -= rows;
        Ok(Some(block))
    };

    // A row group is decoded from its start, even if the selected rows begin later.
    let blocks = std::iter::from_fn(move || next_block().transpose());
    Ok(blocks
        .skip_while(move |block| matches!(block, Ok(RowBlock { line, .. }) if *line <= first_row)))
}

fn row_count(file: &ParquetFile) -> u64 {
    file.rows.end.saturating_sub(file.rows.start)
}

/// Returns the columns, the first `limit` rows as CSV, and whether those are all the rows.
pub(crate) fn convert_to_csv(
    file: &ParquetFile,
    limit: u64,
) -> Result<(Vec<Column>, CsvBuffer, bool), String> {
    let mut converted = CsvBuffer::default();
    let columns = Vec::from_iter(
        file.columns().iter().map(|(name, it)| declared_column(file, name, it.as_ref())),
    );

    for block in read_blocks(file, &vec![Some(ColumnType::Text); columns.len()], limit)? {
        let rows = String::from_utf8(block?.text).map_err(corruption_message)?;
        converted.text.push_str(&rows[..rows.len() - 1]);
        converted.end_row()?;
    }
    Ok((columns, converted, row_count(file) <= limit))
}
