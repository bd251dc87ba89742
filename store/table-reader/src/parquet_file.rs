//! Reads the columns of a Parquet file in batches of rows.
//!
//! The `parquet` crate's record reader is avoided because it copies every column name for every
//! row.

use std::fs::File;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::tz::TimeZone;
use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as Physical};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_column_reader};
use parquet::data_type::DataType;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::ChunkReader;
use parquet::record::Field;
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor, Type};

use crate::parquet::field_to_f32;
use crate::parquet_bytes::{BoxingChunkReader, DynChunkReader, SharedFile};
use crate::parquet_depth::{MAX_DEPTH, is_too_deep};
use crate::parquet_pages::CheckedPageReader;

/// Limits the digits after a decimal's point, because formatting takes quadratic time.
const MAX_DECIMAL_SCALE: i32 = 1_000;

/// An open Parquet file.
pub struct ParquetFile {
    file: Arc<DynChunkReader>,
    /// The footer metadata.
    pub metadata: ParquetMetaData,
    /// A pandas `RangeIndex`, exposed as an extra last column: (descriptor, (start, step)).
    pub(crate) range_index: Option<(ColumnDescPtr, (i64, i64))>,
    /// The file's rows that are converted to blocks, counted from 0.
    pub(crate) rows: Range<u64>,
    /// The row at which the first row group in `metadata` starts.
    pub(crate) first_group_start: u64,
}

impl ParquetFile {
    /// Reads the file's footer.
    pub fn new(file: impl ChunkReader<T: Send + 'static> + 'static) -> Result<Self> {
        let file = BoxingChunkReader(file);
        if is_too_deep(&file) == Some(true) {
            let message =
                format!("its columns are nested more than {MAX_DEPTH} deep: flatten them");
            return Err(ParquetError::General(message));
        }

        let read_footer = || ParquetMetaDataReader::new().parse_and_finish(&file);
        let metadata = catch_unwind(AssertUnwindSafe(read_footer))
            .map_err(|_| ParquetError::General("its metadata is corrupt".into()))??;
        let rows = 0..u64::try_from(metadata.file_metadata().num_rows()).unwrap_or(0);
        Ok(Self { file: Arc::new(file), metadata, range_index: None, rows, first_group_start: 0 })
    }

    /// Reads the footer of a local file, whose columns can then be read on several threads.
    pub fn from_file(file: File) -> Result<Self> {
        Self::new(SharedFile(Arc::new(file)))
    }

    /// Returns the first row of each row group, followed by the end of the last.
    pub(crate) fn row_group_starts(&self) -> Vec<u64> {
        let mut row = self.first_group_start;
        let mut starts = vec![row];
        for group in self.metadata.row_groups() {
            row = row.saturating_add(u64::try_from(group.num_rows()).unwrap_or(0));
            starts.push(row);
        }
        starts
    }

    /// Restricts the column readers to a range of the row groups.
    pub fn with_row_groups(self, groups: Range<usize>) -> Self {
        let end = groups.end.min(self.metadata.num_row_groups());
        let start = groups.start.min(end);
        let group_starts = self.row_group_starts();
        let rows = group_starts[start]..group_starts[end];

        let selected_groups = self.metadata.row_groups()[start..end].to_vec();
        let metadata = ParquetMetaData::new(self.metadata.file_metadata().clone(), selected_groups);
        Self { metadata, first_group_start: rows.start, rows, ..self }
    }

    /// Selects the rows that are converted to blocks, and drops the row groups before them.
    pub(crate) fn with_rows(self, rows: Range<u64>) -> Self {
        let first_group = self.row_group_starts()[1..].partition_point(|end| *end <= rows.start);
        Self { rows, ..self.with_row_groups(first_group..usize::MAX) }
    }

    /// Adds a named pandas `RangeIndex` as the last column. pandas stores it only as metadata.
    pub(crate) fn with_range_index(self) -> Self {
        let find_index = || {
            let pandas: serde_json::Value =
                serde_json::from_str(self.metadata_value("pandas")?).ok()?;
            let range = &pandas["index_columns"][0];
            let file = self.metadata.file_metadata();
            let name = range["name"].as_str()?;
            let [start, stop, step] = ["start", "stop", "step"].map(|key| range[key].as_i64());
            let rows = stop?.abs_diff(start?).div_ceil(step?.unsigned_abs().max(1));

            // Some tools copy this metadata to files with different rows.
            let matches_file = i64::try_from(rows) == Ok(file.num_rows())
                && file.schema().get_fields().iter().all(|it| it.name() != name);
            let descriptor = Type::primitive_type_builder(name, Physical::INT64).build().ok()?;
            let descriptor =
                Arc::new(ColumnDescriptor::new(Arc::new(descriptor), 0, 0, name.into()));
            matches_file.then_some((descriptor, (start?, step?)))
        };
        Self { range_index: find_index(), ..self }
    }

    /// Returns the value of a key in the footer's metadata.
    pub fn metadata_value(&self, key: &str) -> Option<&str> {
        let pairs = self.metadata.file_metadata().key_value_metadata()?;
        pairs.iter().find(|pair| pair.key == key)?.value.as_deref()
    }

    /// Returns the names of the stored top-level columns.
    pub fn column_names(&self) -> Vec<&str> {
        let fields = self.metadata.file_metadata().schema().get_fields();
        fields.iter().map(|field| field.name()).collect()
    }

    /// Returns the indices of the leaf columns of each stored top-level column. A struct has one
    /// leaf per member.
    pub fn leaves_by_column(&self) -> Vec<Vec<usize>> {
        let schema = self.metadata.file_metadata().schema_descr();
        let mut leaves = vec![Vec::new(); schema.root_schema().get_fields().len()];
        for leaf in 0..schema.num_columns() {
            leaves[schema.get_column_root_idx(leaf)].push(leaf);
        }
        leaves
    }

    /// Returns each top-level column's name and reader. Structs have no reader.
    pub fn columns(&self) -> Vec<(&str, Option<ColumnCursor<'_>>)> {
        let single_leaf_reader = |leaf_indices: Vec<usize>| {
            (leaf_indices.len() == 1).then(|| self.column(leaf_indices[0]))
        };
        let readers = self.leaves_by_column().into_iter().map(single_leaf_reader);
        let stored_columns = self.column_names().into_iter().zip(readers);
        let range_index = self.range_index.iter().map(|(descriptor, (start, step))| {
            let first_value = start.wrapping_add(step.wrapping_mul(self.first_group_start as i64));
            (
                descriptor.name(),
                Some(ColumnCursor {
                    range: Some((first_value, *step)),
                    ..self.cursor_for(0, descriptor.clone())
                }),
            )
        });
        stored_columns.chain(range_index).collect()
    }

    /// Returns the name of a timestamp column's time zone, if it has one.
    pub fn zone_name(&self, name: &str) -> Option<String> {
        let schema = self.metadata_value("ARROW:schema")?;
        find_arrow_time_zone(BASE64_STANDARD.decode(schema).ok()?.get(8..)?, name)
    }

    /// Looks up a column's time zone. Fails if the zone is unknown.
    pub fn time_zone(&self, name: &str) -> std::result::Result<Option<TimeZone>, String> {
        let Some(name) = self.zone_name(name) else { return Ok(None) };
        let fixed_offset =
            || jiff::fmt::strtime::parse("%:z", &name).ok()?.offset().map(TimeZone::fixed);
        let time_zone = TimeZone::get(&name).ok().or_else(fixed_offset);
        time_zone.map(Some).ok_or_else(|| format!("has the unknown time zone `{name}`"))
    }

    /// Returns the reader of a leaf column. Each field of a struct is a separate leaf.
    pub fn column(&self, leaf_index: usize) -> ColumnCursor<'_> {
        self.cursor_for(leaf_index, self.metadata.file_metadata().schema_descr().column(leaf_index))
    }

    fn cursor_for(&self, leaf_index: usize, descriptor: ColumnDescPtr) -> ColumnCursor<'_> {
        ColumnCursor {
            file: self,
            leaf_index,
            descriptor,
            row_group: 0,
            rows_read: 0,
            reader: None,
            range: None,
        }
    }
}

/// Finds a column's time zone, which Parquet's own schema does not record. Arrow stores it in a
/// FlatBuffer, at `Message.header.fields[].type.timezone`.
fn find_arrow_time_zone(message: &[u8], name: &str) -> Option<String> {
    const TIMESTAMP: u8 = 10;
    let read_u32 = |offset: usize| Some(u32::from_le_bytes(*message.get(offset..)?.first_chunk()?));
    let read_u16 = |offset: usize| {
        Some(usize::from(u16::from_le_bytes(*message.get(offset..)?.first_chunk()?)))
    };
    let follow_offset = |offset: usize| Some(offset + read_u32(offset)? as usize);
    let field_offset = |table: usize, field_number: usize| {
        let vtable = table.checked_add_signed(-(read_u32(table)? as i32 as isize))?;
        let offset = read_u16(vtable + 4 + 2 * field_number)
            .filter(|_| read_u16(vtable) > Some(4 + 2 * field_number))?;
        (offset > 0).then_some(table + offset)
    };
    let read_string = |table: usize, field_number: usize| {
        let offset = follow_offset(field_offset(table, field_number)?)?;
        str::from_utf8(message.get(offset + 4..offset + 4 + read_u32(offset)? as usize)?).ok()
    };

    // Field numbers: `Message.header` is 2 and `Schema.fields` is 1. In a `Field`, the name is 0,
    // the type tag 2 and the type 3.
    let fields =
        follow_offset(field_offset(follow_offset(field_offset(follow_offset(0)?, 2)?)?, 1)?)?;
    let mut fields = (0..read_u32(fields)? as usize)
        .map_while(|position| follow_offset(fields + 4 + 4 * position));
    let field = fields.find(|field| read_string(*field, 0) == Some(name))?;
    (message.get(field_offset(field, 2)?) == Some(&TIMESTAMP)).then_some(())?;
    read_string(follow_offset(field_offset(field, 3)?)?, 1).map(String::from)
}

/// Reads one column from its first row to its last.
pub struct ColumnCursor<'a> {
    file: &'a ParquetFile,
    leaf_index: usize,
    pub(crate) descriptor: ColumnDescPtr,
    row_group: usize,
    /// Counted within the current row group.
    rows_read: usize,
    /// None before the first row of a row group.
    reader: Option<ColumnReader>,
    /// The next value and the step, if this is a virtual range index.
    pub(crate) range: Option<(i64, i64)>,
}

/// A column's values for a batch of rows.
pub struct ColumnBatch<V> {
    /// One value per row, or all values of its lists.
    pub values: Vec<V>,
    /// For each value, the depth of the list that the value continues, where 1 is the outermost
    /// list. Level 0 starts a new row.
    pub repetition_levels: Vec<i16>,
}

impl ColumnCursor<'_> {
    /// Returns the nesting depth of this column's lists, or 0 if it has none.
    pub fn list_depth(&self) -> usize {
        usize::try_from(self.descriptor.max_rep_level()).unwrap_or(0)
    }

    /// Reads up to `rows` rows; the batch is empty only at the end. Columns read with the same
    /// counts stay aligned.
    pub fn read<V>(&mut self, rows: usize, convert: impl Fn(Field) -> V) -> Result<ColumnBatch<V>> {
        self.read_with(rows, &convert, |reader, descriptor, rows| {
            read_batch(reader, descriptor, rows, &convert)
        })
    }

    /// Like [`Self::read`], but converts the values to numbers, with NaN for those that are missing
    /// or not numeric. This is several times faster for the common numeric types.
    pub fn read_f32(&mut self, rows: usize) -> Result<ColumnBatch<f32>> {
        self.read_with(rows, field_to_f32, read_f32_batch)
    }

    /// Reads stored rows with `decode`. `convert` is for the values of a range index.
    fn read_with<V>(
        &mut self,
        rows: usize,
        convert: impl Fn(Field) -> V,
        decode: impl FnOnce(&mut ColumnReader, &ColumnDescPtr, usize) -> Result<ColumnBatch<V>>,
    ) -> Result<ColumnBatch<V>> {
        while let Some(group) = self.file.metadata.row_groups().get(self.row_group) {
            let group_rows = usize::try_from(group.num_rows()).unwrap_or(0);
            let rows = rows.min(group_rows - self.rows_read);
            if rows == 0 {
                self.row_group += 1;
                self.rows_read = 0;
                self.reader = None;
                continue;
            }

            self.rows_read += rows;
            if let Some((next, step)) = &mut self.range {
                let next_value = |_| Field::Long(std::mem::replace(next, next.wrapping_add(*step)));
                let values = (0..rows).map(next_value).map(convert).collect();
                return Ok(ColumnBatch { values, repetition_levels: vec![0; rows] });
            }

            // The decoders panic on some damaged pages.
            let cells = catch_unwind(AssertUnwindSafe(|| {
                let reader = match &mut self.reader {
                    Some(reader) => reader,
                    empty_slot => {
                        let file = self.file.file.clone();
                        let chunk = group.column(self.leaf_index);
                        let pages = CheckedPageReader::new(file, chunk, group_rows)?;
                        empty_slot
                            .insert(get_column_reader(self.descriptor.clone(), Box::new(pages)))
                    }
                };
                decode(reader, &self.descriptor, rows)
            }));
            let corruption_message =
                || format!("column `{}` is damaged", self.descriptor.path().string());
            return cells.unwrap_or_else(|_| Err(ParquetError::General(corruption_message())));
        }
        Ok(ColumnBatch { values: Vec::new(), repetition_levels: Vec::new() })
    }
}

fn read_batch<V>(
    reader: &mut ColumnReader,
    descriptor: &ColumnDescPtr,
    rows: usize,
    convert: impl Fn(Field) -> V,
) -> Result<ColumnBatch<V>> {
    if descriptor.type_scale() > MAX_DECIMAL_SCALE {
        let message = format!(
            "found {} decimals, expected at most {MAX_DECIMAL_SCALE}",
            descriptor.type_scale()
        );
        return Err(ParquetError::General(message));
    }

    match reader {
        ColumnReader::BoolColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| Ok(Field::Bool(value)))
        }
        ColumnReader::Int32ColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| {
                Ok(replace_out_of_range(Field::convert_int32(descriptor, value)))
            })
        }
        ColumnReader::Int64ColumnReader(reader) => {
            // The crate treats nanosecond timestamps as plain numbers.
            let is_nanoseconds = matches!(descriptor.logical_type_ref(),
                Some(LogicalType::Timestamp(time)) if time.unit == TimeUnit::NANOS);
            read_typed_batch(reader, descriptor, rows, convert, |value| {
                Ok(match is_nanoseconds {
                    true => Field::TimestampMicros(value / 1000),
                    false => replace_out_of_range(Field::convert_int64(descriptor, value)),
                })
            })
        }
        ColumnReader::Int96ColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| {
                Ok(replace_out_of_range(Field::convert_int96(descriptor, value)))
            })
        }
        ColumnReader::FloatColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| Ok(Field::Float(value)))
        }
        ColumnReader::DoubleColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| Ok(Field::Double(value)))
        }
        ColumnReader::ByteArrayColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| {
                // The crate's error would include the whole string.
                let field = Field::convert_byte_array(descriptor, value);
                field.map_err(|_| ParquetError::General("a string is not UTF-8".into()))
            })
        }
        ColumnReader::FixedLenByteArrayColumnReader(reader) => {
            read_typed_batch(reader, descriptor, rows, convert, |value| {
                Field::convert_byte_array(descriptor, value.into())
            })
        }
    }
}

/// Gives the same values as [`read_batch`] with [`field_to_f32`], without a [`Field`] for each.
fn read_f32_batch(
    reader: &mut ColumnReader,
    descriptor: &ColumnDescPtr,
    rows: usize,
) -> Result<ColumnBatch<f32>> {
    use ColumnReader::{
        DoubleColumnReader, FloatColumnReader, Int32ColumnReader, Int64ColumnReader,
    };

    match (reader, descriptor.converted_type()) {
        (Int32ColumnReader(reader), ConvertedType::NONE | ConvertedType::INT_32) => {
            Ok(RawBatch::read(reader, rows)?.into_f32(descriptor, |value| value as f32))
        }
        (Int32ColumnReader(reader), ConvertedType::UINT_8) => {
            Ok(RawBatch::read(reader, rows)?.into_f32(descriptor, |value| f32::from(value as u8)))
        }
        // A logical type may mark the integers as times.
        (Int64ColumnReader(reader), ConvertedType::NONE | ConvertedType::INT_64)
            if matches!(
                descriptor.logical_type_ref(),
                None | Some(LogicalType::Integer { .. })
            ) =>
        {
            Ok(RawBatch::read(reader, rows)?.into_f32(descriptor, |value| value as f64 as f32))
        }
        (FloatColumnReader(reader), _) => {
            Ok(RawBatch::read(reader, rows)?.into_f32(descriptor, |value| value))
        }
        (DoubleColumnReader(reader), _) => {
            Ok(RawBatch::read(reader, rows)?.into_f32(descriptor, |value| value as f32))
        }
        (reader, _) => read_batch(reader, descriptor, rows, field_to_f32),
    }
}

/// Replaces times that are 250,000 years or more from 1970, such as a database's `infinity`. The
/// `parquet` crate panics when it formats a time over 260,000 years away.
#[inline]
fn replace_out_of_range(field: Field) -> Field {
    let years = match field {
        Field::Date(days) => i64::from(days) / 365,
        Field::TimestampMillis(millis) => millis / (365 * 86_400_000),
        Field::TimestampMicros(micros) => micros / (365 * 86_400_000_000),
        _ => return field,
    };
    if years.abs() < 250_000 { field } else { Field::Str("out of range".into()) }
}

fn read_typed_batch<T: DataType, V>(
    reader: &mut ColumnReaderImpl<T>,
    descriptor: &ColumnDescriptor,
    rows: usize,
    convert: impl Fn(Field) -> V,
    to_field: impl Fn(T::T) -> Result<Field>,
) -> Result<ColumnBatch<V>> {
    let RawBatch { values: raw_values, mut definition_levels, repetition_levels } =
        RawBatch::read(reader, rows)?;
    let max_definition_level = descriptor.max_def_level();
    definition_levels.resize(repetition_levels.len(), max_definition_level);

    let mut raw_values = raw_values.into_iter();
    let mut values = Vec::with_capacity(definition_levels.len());
    for level in definition_levels {
        match if level == max_definition_level { raw_values.next() } else { None } {
            Some(value) => values.push(convert(to_field(value)?)),
            None => values.push(convert(Field::Null)),
        }
    }
    Ok(ColumnBatch { values, repetition_levels })
}

/// Rows of a column as Parquet stores them.
struct RawBatch<V> {
    /// The values that are not null.
    values: Vec<V>,
    /// One level for each value or null. Empty if the column can have no nulls.
    definition_levels: Vec<i16>,
    /// One level for each value or null.
    repetition_levels: Vec<i16>,
}

impl<V> RawBatch<V> {
    fn read<T: DataType<T = V>>(reader: &mut ColumnReaderImpl<T>, rows: usize) -> Result<Self> {
        let mut values = Vec::new();
        let mut definition_levels = Vec::new();
        let mut repetition_levels = Vec::new();
        let (actual_rows, _, level_count) = reader.read_records(
            rows,
            Some(&mut definition_levels),
            Some(&mut repetition_levels),
            &mut values,
        )?;
        if actual_rows != rows {
            return Err(ParquetError::General(format!("{actual_rows} rows, expected {rows}")));
        }

        // A column without lists stores no repetition levels.
        repetition_levels.resize(level_count, 0);
        Ok(Self { values, definition_levels, repetition_levels })
    }

    fn into_f32(
        self,
        descriptor: &ColumnDescriptor,
        convert: impl Fn(V) -> f32,
    ) -> ColumnBatch<f32> {
        let Self { values, definition_levels, repetition_levels } = self;
        let has_nulls = values.len() < repetition_levels.len();
        let mut numbers = values.into_iter().map(convert);
        if !has_nulls {
            return ColumnBatch { values: numbers.collect(), repetition_levels };
        }

        let max_definition_level = descriptor.max_def_level();
        let cells = definition_levels.into_iter().map(|level| {
            let number = if level == max_definition_level { numbers.next() } else { None };
            number.unwrap_or(f32::NAN)
        });
        ColumnBatch { values: cells.collect(), repetition_levels }
    }
}
