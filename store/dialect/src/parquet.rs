//! The cells of a Parquet file as texts, and the types that it declares.

use std::fmt::Write;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::record::Field;

use crate::date::Moment;
use crate::layout::{Column, Type};
use crate::parquet_file::{Column as Reader, ParquetFile};
use crate::source::{Converted, Source, quote, unreadable};

fn damaged(error: impl std::fmt::Display) -> String {
    format!("cannot be read as Parquet: {error}")
}

fn declared(file: &ParquetFile, name: &str, reader: Option<&Reader<'_>>) -> Column {
    let column = Column { name: name.trim().into(), ..Column::default() };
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
    Column { kind, zone: file.zone(name), ..column }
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

/// The columns, the first rows, and whether these are all.
pub(crate) fn convert(
    source: &Source,
    limit: u64,
) -> Result<(Vec<Column>, Converted, bool), String> {
    let file = ParquetFile::new(source.as_file().map_err(unreadable)?).map_err(damaged)?;
    let mut readers = file.columns();
    let columns =
        Vec::from_iter(readers.iter().map(|(name, it)| declared(&file, name, it.as_ref())));
    let zones = readers.iter().map(|(name, _)| file.time_zone(name));
    let zones = zones.collect::<Result<Vec<_>, _>>()?;
    let all = u64::try_from(file.metadata.file_metadata().num_rows()).unwrap_or(0);
    let (mut text, mut done) = (Converted::default(), 0);
    while done < all.min(limit) {
        let count = ((1 << 17) / readers.len().max(1) as u64).clamp(1, limit - done) as usize;
        let batch = readers
            .iter_mut()
            .map(|it| it.1.as_mut().map(|it| it.read(count, |field| field)).transpose());
        let batch = batch.collect::<Result<Vec<_>, _>>().map_err(damaged)?;
        let rows = batch
            .iter()
            .flatten()
            .next()
            .map_or(0, |it| it.continued.iter().filter(|it| **it == 0).count());
        if rows == 0 {
            return Err(damaged("it has only structs, or fewer rows than it says"));
        }
        let mut next = vec![0; batch.len()];
        for _ in 0..rows {
            for (at, cells) in batch.iter().enumerate() {
                let to = &mut text.text;
                to.extend((at > 0).then_some(','));
                let Some(cells) = cells else { continue };
                let length =
                    1 + cells.continued.iter().skip(next[at] + 1).take_while(|it| **it > 0).count();
                match cells.values.get(next[at]..next[at] + length).unwrap_or_default() {
                    [Field::Null] if batch.len() == 1 => to.push_str("\"\""),
                    [field] if columns[at].usual.is_none() => write(field, zones[at].as_ref(), to),
                    [Field::Null] => {}
                    list => quote(
                        &format!(
                            "[{}]",
                            Vec::from_iter(list.iter().map(Field::to_string)).join(",")
                        ),
                        to,
                    ),
                }
                next[at] += length;
            }
            text.end_row()?;
        }
        done += rows as u64;
    }
    Ok((columns, text, done >= all))
}
