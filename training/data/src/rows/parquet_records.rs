//! The rows of a Parquet file as JSON objects, for readers that also take JSON lines.

use parquet::record::Field;
use serde_json::{Map, Value};
use table_reader::parquet::{field_to_json, write_cell};

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::images::labels::excerpt;
use crate::rows::parquet::{open_parquet, parquet_error};

/// Calls `on_record` for every row. NaN becomes null, and timestamps become strings with their time
/// zone offset. A list becomes null if it is missing or empty, or its only value is missing.
///
/// # Errors
/// Fails if the file is corrupt or has a struct column, or if `on_record` fails.
pub fn for_each_parquet_record(
    source: &DataSource<'_>,
    mut on_record: impl FnMut(Map<String, Value>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let file = open_parquet(source)?;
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
                    write_cell(&field, zone.as_ref(), &mut text);
                    text.into()
                }
                field => field_to_json(field),
            };

            let mut cells = column.read(1, convert).map_err(|e| parquet_error(source, &e))?;
            let value = match cells.values[..] {
                [] => return Ok(()),
                [Value::Null] => Value::Null,
                _ => build_nested_list(
                    &mut cells.values,
                    &cells.repetition_levels,
                    0,
                    column.list_depth(),
                ),
            };
            record.insert((*name).to_owned(), value);
        }

        if record.is_empty() {
            return Ok(());
        }
        on_record(record)?;
    }
}

/// Rebuilds the list at nesting `level`. At the innermost level, returns the single value.
fn build_nested_list(
    mut values: &mut [Value],
    repetition_levels: &[i16],
    level: usize,
    depth: usize,
) -> Value {
    if level == depth {
        return values[0].take();
    }

    let items = repetition_levels.chunk_by(|_, next| usize::from(next.unsigned_abs()) > level + 1);
    items
        .map(|item| {
            let item_values = values.split_off_mut(..item.len()).expect("a level for each value");
            build_nested_list(item_values, item, level + 1, depth)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use parquet::data_type::Int64Type;

    use super::*;
    use crate::rows::parquet_writing::{parquet_file, required_column};
    use crate::testing::TestFolder;

    /// The schema metadata that pyarrow writes for a timestamp column `start` in Europe/Rome.
    const ROME_ARROW_SCHEMA: &str = "/////5AAAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAEAAAAUAAAAEAAUAAgABgAHAAwAAAAQ\
        ABAAAAAAAAEKEAAAACAAAAAEAAAAAAAAAAUAAABzdGFydAAAAAgADAAGAAgACAAAAAAAAQAEAAAACwAAAEV1cm9wZS9Sb21lAAAA\
        AAA=";

    #[test]
    fn timestamps_use_the_column_time_zone() {
        for (metadata, expected) in
            [(ROME_ARROW_SCHEMA, "2020-01-01 00:00:00+01:00"), ("", "2019-12-31 23:00:00")]
        {
            let columns = [required_column::<Int64Type>(vec![1_577_833_200_000])];
            let bytes =
                parquet_file("required int64 start (TIMESTAMP_MILLIS);", &columns, metadata);
            let folder = TestFolder::with_files(&[("a", &bytes)]);
            let mut timestamps = Vec::new();
            let on_record = |record: Map<String, Value>| {
                timestamps.push(record["start"].clone());
                Ok(())
            };

            for_each_parquet_record(&DataSource::without_channel(&folder.path("a")), on_record)
                .expect("reads");
            assert_eq!(timestamps, [expected]);
        }
    }
}
