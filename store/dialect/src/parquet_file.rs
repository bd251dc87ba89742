//! Columns of a Parquet file, read some rows at a time.
//!
//! The record reader of the `parquet` crate is not used: it copies the name of every column for
//! every row.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::tz::TimeZone;
use parquet::basic::{LogicalType, TimeUnit, Type as Physical};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_column_reader};
use parquet::data_type::DataType;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use parquet::record::Field;
use parquet::schema::types::{ColumnDescPtr, ColumnDescriptor, Type};

use crate::parquet_depth::{DEPTH_MAX, is_too_deep};
use crate::parquet_pages::Pages;

/// Digits after the point of a decimal. Writing one takes time with their square.
const SCALE_MAX: i32 = 1_000;

/// An open file.
pub struct ParquetFile {
    file: Arc<File>,
    /// Its description.
    pub metadata: ParquetMetaData,
    /// A last column that is not stored, with its first number and its step.
    pub(crate) index: Option<(ColumnDescPtr, (i64, i64))>,
}

impl ParquetFile {
    /// Reads the description at the end of a file.
    pub fn new(file: File) -> Result<Self> {
        if is_too_deep(&file) == Some(true) {
            let text = format!("its columns are nested more than {DEPTH_MAX} deep: flatten them");
            return Err(ParquetError::General(text));
        }
        let metadata = catch_unwind(|| ParquetMetaDataReader::new().parse_and_finish(&file))
            .map_err(|_| ParquetError::General("its description is damaged".into()))??;
        Ok(Self { file: Arc::new(file), metadata, index: None })
    }

    /// Of a named index such as 1, 2, 3, pandas stores only a description. It becomes the last column.
    pub(crate) fn with_index(self) -> Self {
        let find = || {
            let pandas: serde_json::Value = serde_json::from_str(self.described("pandas")?).ok()?;
            let (range, file) = (&pandas["index_columns"][0], self.metadata.file_metadata());
            let name = range["name"].as_str()?;
            let [start, stop, step] = ["start", "stop", "step"].map(|key| range[key].as_i64());
            let rows = stop?.abs_diff(start?).div_ceil(step?.unsigned_abs().max(1));
            // Programs copy the description to files with other rows.
            let fits = i64::try_from(rows) == Ok(file.num_rows())
                && file.schema().get_fields().iter().all(|it| it.name() != name);
            let kind = Type::primitive_type_builder(name, Physical::INT64).build().ok()?;
            let kind = Arc::new(ColumnDescriptor::new(Arc::new(kind), 0, 0, name.into()));
            fits.then_some((kind, (start?, step?)))
        };
        Self { index: find(), ..self }
    }

    fn described(&self, key: &str) -> Option<&str> {
        let pairs = self.metadata.file_metadata().key_value_metadata()?;
        pairs.iter().find(|pair| pair.key == key)?.value.as_deref()
    }

    /// The names of the table's columns, each with its reader. A struct has none.
    pub fn columns(&self) -> Vec<(&str, Option<Column<'_>>)> {
        let schema = self.metadata.file_metadata().schema_descr();
        let fields = schema.root_schema().get_fields();
        let mut places = vec![Vec::new(); fields.len()];
        (0..schema.num_columns()).for_each(|at| places[schema.get_column_root_idx(at)].push(at));
        let only = |places: Vec<usize>| (places.len() == 1).then(|| self.column(places[0]));
        let stored = fields.iter().zip(places).map(|(field, places)| (field.name(), only(places)));
        let index = self.index.iter().map(|(kind, range)| {
            (kind.name(), Some(Column { range: Some(*range), ..self.reader(0, kind.clone()) }))
        });
        stored.chain(index).collect()
    }

    /// The time zone of a column of times, if it has one.
    pub fn zone(&self, name: &str) -> Option<String> {
        let schema = self.described("ARROW:schema")?;
        zone_in(BASE64_STANDARD.decode(schema).ok()?.get(8..)?, name)
    }

    /// The rules of that zone. An error if they are not known.
    pub fn time_zone(&self, name: &str) -> std::result::Result<Option<TimeZone>, String> {
        let Some(name) = self.zone(name) else { return Ok(None) };
        let fixed = || jiff::fmt::strtime::parse("%:z", &name).ok()?.offset().map(TimeZone::fixed);
        let found = TimeZone::get(&name).ok().or_else(fixed);
        found.map(Some).ok_or_else(|| format!("has the unknown time zone `{name}`"))
    }

    /// A column by its place in the schema, where a struct has one column for each of its fields.
    pub fn column(&self, place: usize) -> Column<'_> {
        self.reader(place, self.metadata.file_metadata().schema_descr().column(place))
    }

    fn reader(&self, place: usize, kind: ColumnDescPtr) -> Column<'_> {
        Column { file: self, place, kind, row_group: 0, rows_read: 0, reader: None, range: None }
    }
}

/// Parquet has no zones. Arrow keeps them in a FlatBuffer, at `Message.header.fields[].type.timezone`.
fn zone_in(message: &[u8], name: &str) -> Option<String> {
    const TIMESTAMP: u8 = 10;
    let word = |at: usize| Some(u32::from_le_bytes(*message.get(at..)?.first_chunk()?));
    let half =
        |at: usize| Some(usize::from(u16::from_le_bytes(*message.get(at..)?.first_chunk()?)));
    let follow = |at: usize| Some(at + word(at)? as usize);
    let member = |table: usize, number: usize| {
        let list = table.checked_add_signed(-(word(table)? as i32 as isize))?;
        let offset = half(list + 4 + 2 * number).filter(|_| half(list) > Some(4 + 2 * number))?;
        (offset > 0).then_some(table + offset)
    };
    let text = |table: usize, number: usize| {
        let at = follow(member(table, number)?)?;
        str::from_utf8(message.get(at + 4..at + 4 + word(at)? as usize)?).ok()
    };
    let fields = follow(member(follow(member(follow(0)?, 2)?)?, 1)?)?;
    let mut fields = (0..word(fields)? as usize).map_while(|at| follow(fields + 4 + 4 * at));
    let field = fields.find(|field| text(*field, 0) == Some(name))?;
    (message.get(member(field, 2)?) == Some(&TIMESTAMP)).then_some(())?;
    text(follow(member(field, 3)?)?, 1).map(String::from)
}

/// Reads one column from its first row to its last.
pub struct Column<'a> {
    file: &'a ParquetFile,
    place: usize,
    pub(crate) kind: ColumnDescPtr,
    row_group: usize,
    /// Of this row group.
    rows_read: usize,
    /// None before the first row of a row group.
    reader: Option<ColumnReader>,
    /// The next number and the step of an index that is not stored.
    pub(crate) range: Option<(i64, i64)>,
}

/// What a column holds in some rows.
pub struct Cells<V> {
    /// One value per row, or all values of its lists.
    pub values: Vec<V>,
    /// For each value, which of the nested lists it continues: 1 is the outermost one. 0 begins a
    /// row.
    pub continued: Vec<i16>,
}

impl Column<'_> {
    /// How deep the lists in this column are nested; 0 where it has none.
    pub fn depth(&self) -> usize {
        usize::try_from(self.kind.max_rep_level()).unwrap_or(0)
    }

    /// The next rows, `rows` at most, and none only after the last one. Columns that are asked for
    /// the same numbers of rows give the same rows.
    pub fn read<V>(&mut self, rows: usize, convert: impl Fn(Field) -> V) -> Result<Cells<V>> {
        while let Some(group) = self.file.metadata.row_groups().get(self.row_group) {
            let group_rows = usize::try_from(group.num_rows()).unwrap_or(0);
            let rows = rows.min(group_rows - self.rows_read);
            if rows == 0 {
                (self.row_group, self.rows_read, self.reader) = (self.row_group + 1, 0, None);
                continue;
            }
            self.rows_read += rows;
            if let Some((next, step)) = &mut self.range {
                let number = |_| Field::Long(std::mem::replace(next, next.wrapping_add(*step)));
                let values = (0..rows).map(number).map(convert).collect();
                return Ok(Cells { values, continued: vec![0; rows] });
            }
            // The decoders panic on some damaged pages.
            let cells = catch_unwind(AssertUnwindSafe(|| {
                let reader = match &mut self.reader {
                    Some(reader) => reader,
                    none => {
                        let (file, chunk) = (self.file.file.clone(), group.column(self.place));
                        let pages = Pages::new(file, chunk, group_rows)?;
                        none.insert(get_column_reader(self.kind.clone(), Box::new(pages)))
                    }
                };
                read(reader, &self.kind, rows, convert)
            }));
            let damaged = || format!("column `{}` is damaged", self.kind.path().string());
            return cells.unwrap_or_else(|_| Err(ParquetError::General(damaged())));
        }
        Ok(Cells { values: Vec::new(), continued: Vec::new() })
    }
}

fn read<V>(
    reader: &mut ColumnReader,
    kind: &ColumnDescPtr,
    rows: usize,
    convert: impl Fn(Field) -> V,
) -> Result<Cells<V>> {
    if kind.type_scale() > SCALE_MAX {
        let text = format!("found {} decimals, expected at most {SCALE_MAX}", kind.type_scale());
        return Err(ParquetError::General(text));
    }
    match reader {
        ColumnReader::BoolColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| Ok(Field::Bool(value)))
        }
        ColumnReader::Int32ColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| Ok(shown(Field::convert_int32(kind, value))))
        }
        ColumnReader::Int64ColumnReader(reader) => {
            // The crate takes times in nanoseconds for plain numbers.
            let is_nanoseconds = matches!(kind.logical_type_ref(),
                Some(LogicalType::Timestamp(time)) if time.unit == TimeUnit::NANOS);
            cells(reader, kind, rows, convert, |value| {
                Ok(match is_nanoseconds {
                    true => Field::TimestampMicros(value / 1000),
                    false => shown(Field::convert_int64(kind, value)),
                })
            })
        }
        ColumnReader::Int96ColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| Ok(shown(Field::convert_int96(kind, value))))
        }
        ColumnReader::FloatColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| Ok(Field::Float(value)))
        }
        ColumnReader::DoubleColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| Ok(Field::Double(value)))
        }
        ColumnReader::ByteArrayColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| {
                // The error of the crate holds the whole text.
                let field = Field::convert_byte_array(kind, value);
                field.map_err(|_| ParquetError::General("a text is not UTF-8".into()))
            })
        }
        ColumnReader::FixedLenByteArrayColumnReader(reader) => {
            cells(reader, kind, rows, convert, |value| {
                Field::convert_byte_array(kind, value.into())
            })
        }
    }
}

/// The crate panics when it shows a time that is more than 260,000 years away, such as a database's `infinity`.
#[inline]
fn shown(field: Field) -> Field {
    let years = match field {
        Field::Date(days) => i64::from(days) / 365,
        Field::TimestampMillis(at) => at / (365 * 86_400_000),
        Field::TimestampMicros(at) => at / (365 * 86_400_000_000),
        _ => return field,
    };
    if years.abs() < 250_000 { field } else { Field::Str("out of range".into()) }
}

fn cells<T: DataType, V>(
    reader: &mut ColumnReaderImpl<T>,
    kind: &ColumnDescriptor,
    rows: usize,
    convert: impl Fn(Field) -> V,
    field: impl Fn(T::T) -> Result<Field>,
) -> Result<Cells<V>> {
    let (mut found, mut definitions, mut continued) = (Vec::new(), Vec::new(), Vec::new());
    let levels = (Some(&mut definitions), Some(&mut continued));
    let (found_rows, _, count) = reader.read_records(rows, levels.0, levels.1, &mut found)?;
    if found_rows != rows {
        return Err(ParquetError::General(format!("{found_rows} rows, expected {rows}")));
    }
    // Both are empty where each row has one value.
    let defined = kind.max_def_level();
    definitions.resize(count, defined);
    continued.resize(count, 0);
    let (mut found, mut values) = (found.into_iter(), Vec::with_capacity(count));
    for level in definitions {
        match if level == defined { found.next() } else { None } {
            Some(value) => values.push(convert(field(value)?)),
            None => values.push(convert(Field::Null)),
        }
    }
    Ok(Cells { values, continued })
}
