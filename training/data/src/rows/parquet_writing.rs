//! Writes Parquet files for tests.

use std::sync::Arc;

use parquet::data_type::DataType;
use parquet::errors::Result;
use parquet::file::metadata::KeyValue;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::parser::parse_message_type;

/// Writes the values of one column.
pub(crate) type Values = Box<dyn Fn(&mut SerializedColumnWriter<'_>) -> Result<usize>>;

/// Values of a column without gaps and lists.
pub(crate) fn values<T: DataType>(values: Vec<T::T>) -> Values {
    Box::new(move |column| column.typed::<T>().write_batch(&values, None, None))
}

/// Values with a definition level and, in lists, a repetition level for each of them and for each gap.
pub(crate) fn levels<T: DataType>(
    values: Vec<T::T>,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
) -> Values {
    Box::new(move |column| {
        let repetitions = Some(&repetitions[..]).filter(|levels| !levels.is_empty());
        column.typed::<T>().write_batch(&values, Some(&definitions), repetitions)
    })
}

/// A file with these columns, the types of which `schema` tells; `metadata` is what Hugging Face
/// writes beside them, or Arrow's schema.
pub(crate) fn file(schema: &str, columns: &[Values], metadata: &str) -> Vec<u8> {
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
    let key = if metadata.starts_with('/') { "ARROW:schema" } else { "huggingface" };
    let pair = KeyValue::new(key.to_owned(), metadata.to_owned());
    writer.append_key_value_metadata(pair);
    writer.into_inner().expect("ends a file")
}
