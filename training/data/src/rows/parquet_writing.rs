//! Writes Parquet files for tests.

use std::sync::Arc;

use parquet::data_type::DataType;
use parquet::errors::Result;
use parquet::file::metadata::KeyValue;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::parser::parse_message_type;

/// Writes the values of one column.
pub(crate) type ColumnWriter = Box<dyn Fn(&mut SerializedColumnWriter<'_>) -> Result<usize>>;

/// Returns a writer for a flat column without nulls.
pub(crate) fn required_column<T: DataType>(cells: Vec<T::T>) -> ColumnWriter {
    Box::new(move |column| column.typed::<T>().write_batch(&cells, None, None))
}

/// Returns a writer for a nullable or nested column. Each value and each null needs a definition
/// level and, in lists, a repetition level.
pub(crate) fn column_with_levels<T: DataType>(
    cells: Vec<T::T>,
    definition_levels: Vec<i16>,
    repetition_levels: Vec<i16>,
) -> ColumnWriter {
    Box::new(move |column| {
        let repetition_levels = Some(&repetition_levels[..]).filter(|slice| !slice.is_empty());
        column.typed::<T>().write_batch(&cells, Some(&definition_levels), repetition_levels)
    })
}

/// Encodes a Parquet file. `metadata` is either Hugging Face's JSON or a base64 Arrow schema.
pub(crate) fn parquet_file(schema: &str, columns: &[ColumnWriter], metadata: &str) -> Vec<u8> {
    let schema = parse_message_type(&format!("message table {{ {schema} }}")).expect("a schema");
    let mut writer = SerializedFileWriter::new(Vec::new(), schema.into(), Arc::default())
        .expect("begins a file");

    let mut group = writer.next_row_group().expect("begins a row group");
    for write in columns {
        let mut column = group.next_column().expect("begins a column").expect("in the schema");
        write(&mut column).expect("writes");
        column.close().expect("ends a column");
    }
    group.close().expect("ends a row group");

    // A base64 Arrow schema starts with `/`.
    let key = if metadata.starts_with('/') { "ARROW:schema" } else { "huggingface" };
    let pair = KeyValue::new(key.to_owned(), metadata.to_owned());
    writer.append_key_value_metadata(pair);
    writer.into_inner().expect("ends a file")
}
