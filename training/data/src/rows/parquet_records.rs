//! The rows of a Parquet file as JSON objects, for readers that also take JSON lines.

use std::fs::File;

use parquet::record::Field;
use serde_json::{Map, Value};
use sniff::ParquetFile;

use crate::error::DataError;
use crate::files::source::Source;
use crate::images::labels::excerpt;
use crate::rows::parquet::{number, text, unreadable};

/// Calls `each` for every row. NaN is null, and times are texts with the offset of their zone. A list that is
/// missing or empty, or whose only value is missing, is null.
///
/// # Errors
/// When the file is damaged or has a struct, and those of `each`.
pub fn parquet_records(
    source: &Source<'_>,
    mut each: impl FnMut(Map<String, Value>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let file = File::open(source.path).map_err(|e| source.unreadable(e))?;
    let file = ParquetFile::new(file).map_err(|e| unreadable(source, &e))?;
    let mut columns = file.columns();
    let zones = columns.iter().map(|(name, _)| file.time_zone(name));
    let zones =
        zones.collect::<Result<Vec<_>, _>>().map_err(|message| source.malformed(message))?;
    loop {
        let mut record = Map::new();
        for ((name, column), zone) in columns.iter_mut().zip(&zones) {
            let Some(column) = column else {
                return Err(source.malformed(format!("column `{}` is a struct", excerpt(name))));
            };
            let convert = |field| match field {
                Field::TimestampMillis(_) | Field::TimestampMicros(_) => {
                    let mut text = String::new();
                    sniff::parquet::write(&field, zone.as_ref(), &mut text);
                    text.into()
                }
                field => value(field),
            };
            let mut cells = column.read(1, convert).map_err(|e| unreadable(source, &e))?;
            let value = match cells.values[..] {
                [] => return Ok(()),
                [Value::Null] => Value::Null,
                _ => nested(&mut cells.values, &cells.continued, 0, column.depth()),
            };
            record.insert((*name).to_owned(), value);
        }
        if record.is_empty() {
            return Ok(());
        }
        each(record)?;
    }
}

/// The list of this level, or its single value at the last one.
fn nested(mut values: &mut [Value], continued: &[i16], level: usize, depth: usize) -> Value {
    if level == depth {
        return values[0].take();
    }
    let items = continued.chunk_by(|_, next| usize::from(next.unsigned_abs()) > level + 1);
    items
        .map(|item| {
            let own = values.split_off_mut(..item.len()).expect("a level for each value");
            nested(own, item, level + 1, depth)
        })
        .collect()
}

fn value(field: Field) -> Value {
    match field {
        Field::Null => Value::Null,
        Field::Bool(value) => value.into(),
        Field::Long(value) => value.into(),
        Field::Int(value) => value.into(),
        Field::Byte(_) | Field::Short(_) | Field::UByte(_) | Field::UShort(_) => {
            (number(field) as i64).into()
        }
        Field::UInt(value) => value.into(),
        Field::ULong(value) => value.into(),
        Field::Double(value) if !value.is_infinite() => value.into(),
        Field::Float(value) if !value.is_infinite() => f64::from(value).into(),
        Field::Float16(_) | Field::Decimal(_) => f64::from(number(field)).into(),
        other => text(other).into(),
    }
}

#[cfg(test)]
mod tests {
    use parquet::data_type::Int64Type;

    use super::*;
    use crate::rows::parquet_writing::{file, values};
    use crate::testing::Folder;

    /// What pyarrow writes for a column `start` with times in Europe/Rome.
    const IN_ROME: &str = "/////5AAAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAEAAAAUAAAAEAAUAAgABgAHAAwAAAAQ\
        ABAAAAAAAAEKEAAAACAAAAAEAAAAAAAAAAUAAABzdGFydAAAAAgADAAGAAgACAAAAAAAAQAEAAAACwAAAEV1cm9wZS9Sb21lAAAA\
        AAA=";

    #[test]
    fn times_are_those_on_the_clock_of_their_zone() {
        for (metadata, expected) in
            [(IN_ROME, "2020-01-01 00:00:00+01:00"), ("", "2019-12-31 23:00:00")]
        {
            let columns = [values::<Int64Type>(vec![1_577_833_200_000])];
            let bytes = file("required int64 start (TIMESTAMP_MILLIS);", &columns, metadata);
            let (folder, mut found) = (Folder::of(&[("a", &bytes)]), Vec::new());
            let each = |record: Map<String, Value>| {
                found.push(record["start"].clone());
                Ok(())
            };
            parquet_records(&Source::plain(&folder.path("a")), each).expect("reads");
            assert_eq!(found, [expected]);
        }
    }
}
