//! The offline store: Parquet files in SageMaker's layout, one for each hour of events in a batch.
//!
//! File names and rows depend only on the journal, so repeating a write adds no rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use coordinator_core::kinds::feature_group::{Feature, FeatureType, OFFLINE_COLUMNS};
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical};
use parquet::column::writer::ColumnWriter;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;
use serde_json::Value;
use store::objects::Objects;

use crate::error::{Error, Result, compute};
use crate::journal::damaged;
use crate::schema::Schema;
use crate::tail::Batch;
use crate::values::NANOS;

const FILES_AT_ONCE: usize = 4;
/// The number of cells per Parquet row group. A whole row group is held in memory.
const GROUP_CELLS: usize = 1 << 20;

/// Writes a batch's rows to the offline store.
pub(crate) async fn write(objects: &Objects, schema: Arc<Schema>, batch: Arc<Batch>) -> Result<()> {
    let Some(folder) = schema.group.status.offline_uri.clone() else { return Ok(()) };

    let mut hours = BTreeMap::<i128, Vec<usize>>::new();
    for (place, change) in batch.changes.iter().enumerate() {
        if change.offline_us.is_some() {
            hours.entry(change.entry.event_ns.div_euclid(3_600 * NANOS)).or_default().push(place);
        }
    }

    let objects = objects.clone();
    let write_hour = move |rows: Vec<usize>| {
        let (objects, folder) = (objects.clone(), folder.clone());
        let (schema, batch) = (Arc::clone(&schema), Arc::clone(&batch));
        async move {
            let uri = format!("{folder}/{}", name(&batch, &rows));
            let bytes = compute(true, move || file(&schema, &batch, &rows)).await?;
            let content = stream::iter([Ok(bytes.into())]).boxed();
            objects.put(&uri, None, content).await.map_err(Error::from)
        }
    };

    let hours: Vec<Vec<usize>> = hours.into_values().collect();
    stream::iter(hours).map(write_hour).buffer_unordered(FILES_AT_ONCE).try_collect().await
}

fn name(batch: &Batch, rows: &[usize]) -> String {
    let latest = rows.iter().map(|row| batch.changes[*row].entry.event_ns).max().unwrap_or(0);
    // Event times were validated on write.
    let latest = Timestamp::from_second(latest.div_euclid(NANOS) as i64).unwrap_or_default();
    let start = latest.strftime("year=%Y/month=%m/day=%d/hour=%H/%Y%m%dT%H%M%SZ");
    format!("{start}_{:016}.parquet", batch.checkpoint.position)
}

impl From<ParquetError> for Error {
    fn from(error: ParquetError) -> Self {
        Self::Broken(error.to_string())
    }
}

fn file(schema: &Schema, batch: &Batch, rows: &[usize]) -> Result<Vec<u8>> {
    let features = &schema.group.spec.features;
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut bytes = Vec::new();
    let mut writer = SerializedFileWriter::new(&mut bytes, layout(features)?, properties.into())?;

    let width = features.len() + OFFLINE_COLUMNS.len();
    for rows in rows.chunks(GROUP_CELLS / width) {
        let mut columns: Vec<Column> = (0..width).map(|_| Column::default()).collect();
        for change in rows.iter().map(|row| &batch.changes[*row]) {
            let row = schema.layout.parse(&change.entry.values).map_err(damaged)?;
            // A record with an unknown feature was written by a later leader.
            let own = row.map_err(|_| Error::replaced())?.into_iter();
            let added: [Value; 3] =
                [batch.time_us.into(), change.offline_us.into(), change.entry.is_deleted.into()];
            for (column, value) in columns.iter_mut().zip(own.chain(added.map(Some))) {
                column.add(value);
            }
        }

        let mut group = writer.next_row_group()?;
        for (place, column) in columns.into_iter().enumerate() {
            let Some(mut target) = group.next_column()? else { break };
            let is_list = features.get(place).is_some_and(|it| it.collection.is_some());
            column.write(target.untyped(), is_list)?;
            target.close()?;
        }
        group.close()?;
    }

    writer.close()?;
    Ok(bytes)
}

fn layout(features: &[Feature]) -> Result<Arc<Type>, ParquetError> {
    let single = |name: &str, physical, logical| {
        let column = Type::primitive_type_builder(name, physical).with_logical_type(logical);
        column.with_repetition(Repetition::OPTIONAL).build().map(Arc::new)
    };

    let mut columns = Vec::new();
    for Feature { name, kind, collection, .. } in features {
        let (physical, logical) = match kind {
            FeatureType::String => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
            FeatureType::Integer => (Physical::INT64, None),
            FeatureType::Float => (Physical::DOUBLE, None),
        };
        if collection.is_none() {
            columns.push(single(name, physical, logical)?);
            continue;
        }

        let elements = Type::group_type_builder("list").with_repetition(Repetition::REPEATED);
        let elements = elements.with_fields(vec![single("element", physical, logical)?]).build()?;
        let list = Type::group_type_builder(name).with_repetition(Repetition::OPTIONAL);
        let list = list.with_logical_type(Some(LogicalType::List));
        columns.push(Arc::new(list.with_fields(vec![Arc::new(elements)]).build()?));
    }

    let [written, invoked, is_deleted] = OFFLINE_COLUMNS;
    for name in [written, invoked] {
        let time = LogicalType::timestamp(false, TimeUnit::MICROS);
        columns.push(single(name, Physical::INT64, Some(time))?);
    }
    columns.push(single(is_deleted, Physical::BOOLEAN, None)?);

    Type::group_type_builder("schema").with_fields(columns).build().map(Arc::new)
}

/// A column's values, with their Parquet definition and repetition levels.
#[derive(Default)]
struct Column {
    values: Vec<Value>,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
}

impl Column {
    fn add(&mut self, value: Option<Value>) {
        match value {
            None => self.mark(0, 0),
            Some(Value::Array(elements)) if elements.is_empty() => self.mark(1, 0),
            Some(Value::Array(elements)) => {
                (0..elements.len()).for_each(|place| self.mark(3, i16::from(place > 0)));
                self.values.extend(elements);
            }
            Some(value) => {
                self.mark(1, 0);
                self.values.push(value);
            }
        }
    }

    fn mark(&mut self, definition: i16, repetition: i16) {
        self.definitions.push(definition);
        self.repetitions.push(repetition);
    }

    /// Writes the column. A value of the wrong type would be skipped, and the writer would then
    /// fail because it has too few values.
    fn write(self, target: &mut ColumnWriter<'_>, is_list: bool) -> Result<usize, ParquetError> {
        let (defined, repeated) = (Some(&*self.definitions), is_list.then_some(&*self.repetitions));
        let values = self.values.iter();
        match target {
            ColumnWriter::BoolColumnWriter(target) => target.write_batch(
                &Vec::from_iter(values.filter_map(Value::as_bool)),
                defined,
                repeated,
            ),
            ColumnWriter::Int64ColumnWriter(target) => target.write_batch(
                &Vec::from_iter(values.filter_map(Value::as_i64)),
                defined,
                repeated,
            ),
            ColumnWriter::DoubleColumnWriter(target) => target.write_batch(
                &Vec::from_iter(values.filter_map(Value::as_f64)),
                defined,
                repeated,
            ),
            ColumnWriter::ByteArrayColumnWriter(target) => {
                let texts = values.filter_map(Value::as_str).map(ByteArray::from);
                target.write_batch(&Vec::from_iter(texts), defined, repeated)
            }
            _ => Err(ParquetError::General("no feature has this type".into())),
        }
    }
}
