//! The cells of a Parquet file as texts, and the types that it declares.

use std::fmt::Write;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::record::Field;

use crate::date::Moment;
use crate::layout::{Column, Type};
use crate::options::Options;
use crate::parquet_file::{Cells, Column as Reader, ParquetFile};
use crate::part::Block;
use crate::source::{Converted, Source, quote, unreadable};

/// About the size of a block, with its numbers.
const BLOCK_BYTES: usize = 1 << 20;

/// The message for a damaged file.
pub fn damaged(error: impl std::fmt::Display) -> String {
    format!("cannot be read as Parquet: {error}")
}

fn declared(file: &ParquetFile, name: &str, reader: Option<&Reader<'_>>) -> Column {
    let is_index = reader.is_some_and(|it| it.range.is_some());
    let column = Column { name: name.trim().into(), is_index, ..Column::default() };
    let Some(it) = reader.filter(|reader| reader.depth() == 0).map(|reader| &reader.kind) else {
        let doubt = "it holds lists or structs, expected single values".into();
        return Column { usual: Some(Type::Text), doubt, ..column };
    };
    let kind = match (it.logical_type_ref(), it.converted_type(), it.physical_type()) {
        (_, ConvertedType::DATE, _) => Type::Date,
        (Some(LogicalType::Timestamp(_)), ..)
        | (_, ConvertedType::TIMESTAMP_MILLIS | ConvertedType::TIMESTAMP_MICROS, _)
        | (.., Physical::INT96) => Type::Timestamp,
        (_, ConvertedType::DECIMAL, _) if it.type_scale() == 0 => Type::Integer,
        (Some(LogicalType::Float16), ..)
        | (_, ConvertedType::DECIMAL, _)
        | (.., Physical::FLOAT | Physical::DOUBLE) => Type::Number,
        (_, ConvertedType::TIME_MILLIS | ConvertedType::TIME_MICROS, _) => Type::Text,
        (.., Physical::INT32 | Physical::INT64) => Type::Integer,
        (.., Physical::BOOLEAN) => Type::Boolean,
        _ => Type::Text,
    };
    Column { kind, zone: (kind == Type::Timestamp).then(|| file.zone(name)).flatten(), ..column }
}

/// The header. An index that is not stored gets the name of an unnamed one if the model or the flow has never seen it.
pub(crate) fn names(columns: &[Column], options: &Options, notes: &mut Vec<String>) -> Vec<String> {
    let is_lost = |it: &Column| it.name.starts_with("__index_level_") && it.kind != Type::Integer;
    if options.like.is_none() && columns.iter().any(is_lost) {
        notes.push("the index of the data frame has no name, so it is not read".into());
    }
    let name = |it: &Column| {
        let is_new = options.like.as_ref().is_some_and(|like| like.layout.find(&it.name).is_none());
        match it.is_index && (options.is_earlier || is_new) {
            true => "__index_level_0__".into(),
            false => it.name.clone(),
        }
    };
    columns.iter().map(name).collect()
}

/// Appends a value as a cell: a text in quotes, and a time with the offset of its `zone`.
pub fn write(field: &Field, zone: Option<&TimeZone>, to: &mut String) {
    let mut moment = |microseconds: i64, is_timed| match Timestamp::from_microsecond(microseconds) {
        Ok(at) => {
            let offset = zone.map(|zone| zone.to_offset(at));
            let mut it = Moment::of(offset.unwrap_or(Offset::UTC).to_datetime(at), is_timed);
            it.offset = offset.map(|offset| offset.seconds() / 60);
            it.write(is_timed, to);
        }
        Err(_) => to.push_str("out of range"),
    };
    match field {
        Field::Null => {}
        Field::Date(days) => moment(i64::from(*days).saturating_mul(86_400_000_000), false),
        Field::TimestampMillis(at) => moment(at.saturating_mul(1000), true),
        Field::TimestampMicros(at) => moment(*at, true),
        Field::Str(text) => quote(text, to),
        Field::Bytes(bytes) => match str::from_utf8(bytes.data()) {
            Ok(text) => quote(text, to),
            Err(_) => bytes.data().iter().for_each(|byte| _ = write!(to, "{byte:02x}")),
        },
        Field::Float(value) => _ = write!(to, "{value:?}"),
        Field::Double(value) => _ = write!(to, "{value:?}"),
        other => _ = write!(to, "{other}"),
    }
}

/// A value as a number, or NaN if it is not a number.
#[inline]
pub fn number(field: Field) -> f64 {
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

/// Reads the description of a file.
pub fn open(source: &Source) -> Result<ParquetFile, String> {
    ParquetFile::new(source.as_file().map_err(unreadable)?).map_err(damaged)
}

/// Appends the values of a row that begins at `at`, and moves that to the next row.
fn write_next(
    cells: &Cells<Field>,
    at: &mut usize,
    is_list: bool,
    zone: Option<&TimeZone>,
    to: &mut String,
) {
    let length = 1 + cells.continued.iter().skip(*at + 1).take_while(|it| **it > 0).count();
    match cells.values.get(*at..*at + length).unwrap_or_default() {
        [Field::Null] => {}
        [field] if !is_list => write(field, zone, to),
        list => {
            quote(&format!("[{}]", Vec::from_iter(list.iter().map(Field::to_string)).join(",")), to)
        }
    }
    *at += length;
}

/// The rows until `limit`. A column is `wanted` in the text, among the numbers, or not at all.
pub(crate) fn blocks<'a>(
    file: &'a ParquetFile,
    wanted: &[Option<Type>],
    limit: u64,
) -> Result<impl Iterator<Item = Result<Block, String>> + Send + use<'a>, String> {
    let (mut texts, mut numbers, width) = (Vec::new(), Vec::new(), wanted.len());
    let columns = file.columns();
    let has_values = columns.iter().any(|(_, reader)| reader.is_some());
    for (at, ((name, reader), wanted)) in columns.into_iter().zip(wanted).enumerate() {
        let has_zone = declared(file, name, reader.as_ref()).zone.is_some();
        let zone = has_zone.then(|| file.time_zone(name)).transpose()?.flatten();
        match (reader, wanted) {
            (Some(reader), Some(Type::Text)) => texts.push((at, reader, zone)),
            (Some(reader), Some(_)) => numbers.push(reader),
            _ => {}
        }
    }
    let groups = file.metadata.row_groups().iter().filter(move |_| has_values);
    let mut groups =
        groups.map(|it| usize::try_from(it.num_rows()).unwrap_or(0)).filter(|rows| *rows > 0);
    let (all, mut done, mut left, mut count) = (rows_in(file).min(limit), 0, 0, 64);
    let mut next = move || {
        if done >= all {
            return Ok(None);
        } else if left == 0 {
            left = groups
                .next()
                .ok_or_else(|| damaged("it has only structs, or fewer rows than it says"))?;
        }
        let rows = (all - done).min(count.min(left) as u64) as usize;
        let numbers = numbers.iter_mut().map(|it| it.read(rows, number).map(|it| it.values));
        let numbers = numbers.collect::<Result<Vec<_>, _>>().map_err(damaged)?;
        let cells =
            texts.iter_mut().map(|it| it.1.read(rows, |field| field).map(|cells| (cells, 0)));
        let mut cells = cells.collect::<Result<Vec<_>, _>>().map_err(damaged)?;
        let (mut text, commas) = (String::new(), ",".repeat(width));
        for _ in 0..rows {
            let (start, mut column) = (text.len(), 0);
            for ((at, reader, zone), (cells, next)) in texts.iter().zip(&mut cells) {
                text.push_str(&commas[std::mem::replace(&mut column, *at)..*at]);
                write_next(cells, next, reader.depth() > 0, zone.as_ref(), &mut text);
            }
            text.push_str(&commas[column + 1..]);
            // A blank line would be no row.
            text.push_str(if text.len() == start { "\"\"\n" } else { "\n" });
        }
        count = (BLOCK_BYTES * rows / (text.len() + 8 * rows * numbers.len())).clamp(1, 1 << 14);
        let block = Block { text: text.into(), line: done + 1, numbers };
        (done, left) = (done + rows as u64, left - rows);
        Ok(Some(block))
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}

fn rows_in(file: &ParquetFile) -> u64 {
    u64::try_from(file.metadata.file_metadata().num_rows()).unwrap_or(0)
}

/// The columns, the first rows, and whether these are all.
pub(crate) fn convert(
    source: &Source,
    limit: u64,
) -> Result<(Vec<Column>, Converted, bool), String> {
    let (file, mut text) = (open(source)?.with_index(), Converted::default());
    let columns =
        Vec::from_iter(file.columns().iter().map(|(name, it)| declared(&file, name, it.as_ref())));
    for block in blocks(&file, &vec![Some(Type::Text); columns.len()], limit)? {
        let rows = String::from_utf8(block?.text).map_err(damaged)?;
        text.text.push_str(&rows[..rows.len() - 1]);
        text.end_row()?;
    }
    Ok((columns, text, rows_in(&file) <= limit))
}
