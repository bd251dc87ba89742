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
use store::objects::ObjectClient;

use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::journal::damaged_record_error;
use crate::schema::GroupSchema;
use crate::tail::FlushBatch;
use crate::values::NANOS_PER_SECOND;

const MAX_CONCURRENT_FILES: usize = 4;
/// The number of cells per Parquet row group. A whole row group is held in memory.
const CELLS_PER_ROW_GROUP: usize = 1 << 20;

/// Writes a batch's rows to the offline store.
pub(crate) async fn write_batch(
    objects: &ObjectClient,
    schema: Arc<GroupSchema>,
    batch: Arc<FlushBatch>,
) -> Result<()> {
    let Some(folder) = schema.group.status.offline_uri.clone() else { return Ok(()) };

    let mut rows_by_hour = BTreeMap::<i128, Vec<usize>>::new();
    for (index, change) in batch.changes.iter().enumerate() {
        if change.offline_us.is_some() {
            rows_by_hour
                .entry(change.entry.event_ns.div_euclid(3_600 * NANOS_PER_SECOND))
                .or_default()
                .push(index);
        }
    }

    let objects = objects.clone();
    let write_hour = move |rows: Vec<usize>| {
        let objects = objects.clone();
        let folder = folder.clone();
        let schema = Arc::clone(&schema);
        let batch = Arc::clone(&batch);
        async move {
            let uri = format!("{folder}/{}", file_path(&batch, &rows));
            // `true`: always encode on a separate thread.
            let bytes =
                run_on_thread_if(true, move || encode_parquet_file(&schema, &batch, &rows)).await?;
            let content = stream::iter([Ok(bytes.into())]).boxed();
            objects.put(&uri, None, content).await.map_err(FeatureStoreError::from)
        }
    };

    let rows_by_hour: Vec<Vec<usize>> = rows_by_hour.into_values().collect();
    stream::iter(rows_by_hour)
        .map(write_hour)
        .buffer_unordered(MAX_CONCURRENT_FILES)
        .try_collect()
        .await
}

fn file_path(batch: &FlushBatch, rows: &[usize]) -> String {
    let latest_event = rows.iter().map(|row| batch.changes[*row].entry.event_ns).max().unwrap_or(0);
    // Event times were validated on write.
    let latest_event = Timestamp::from_second(latest_event.div_euclid(NANOS_PER_SECOND) as i64)
        .unwrap_or_default();
    let path_prefix = latest_event.strftime("year=%Y/month=%m/day=%d/hour=%H/%Y%m%dT%H%M%SZ");
    format!("{path_prefix}_{:016}.parquet", batch.checkpoint.position)
}

impl From<ParquetError> for FeatureStoreError {
    fn from(error: ParquetError) -> Self {
        Self::Broken(error.to_string())
    }
}

fn encode_parquet_file(
    schema: &GroupSchema,
    batch: &FlushBatch,
    rows: &[usize],
) -> Result<Vec<u8>> {
    let features = &schema.group.spec.features;
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut bytes = Vec::new();
    let mut writer =
        SerializedFileWriter::new(&mut bytes, parquet_schema(features)?, properties.into())?;

    let column_count = features.len() + OFFLINE_COLUMNS.len();
    for rows in rows.chunks(CELLS_PER_ROW_GROUP / column_count) {
        let mut columns: Vec<ColumnBuffer> =
            (0..column_count).map(|_| ColumnBuffer::default()).collect();
        for change in rows.iter().map(|row| &batch.changes[*row]) {
            let row = schema.layout.parse(&change.entry.values).map_err(damaged_record_error)?;
            // Only a later leader, with a newer schema, can have written a feature that this schema
            // lacks.
            let feature_values = row.map_err(|_| FeatureStoreError::leader_replaced())?.into_iter();
            let metadata_values: [Value; 3] =
                [batch.time_us.into(), change.offline_us.into(), change.entry.is_deleted.into()];
            for (column, value) in
                columns.iter_mut().zip(feature_values.chain(metadata_values.map(Some)))
            {
                column.add(value);
            }
        }

        let mut row_group = writer.next_row_group()?;
        for (index, column) in columns.into_iter().enumerate() {
            let Some(mut column_writer) = row_group.next_column()? else { break };
            let is_list = features.get(index).is_some_and(|it| it.collection.is_some());
            column.write(column_writer.untyped(), is_list)?;
            column_writer.close()?;
        }
        row_group.close()?;
    }

    writer.close()?;
    Ok(bytes)
}

fn parquet_schema(features: &[Feature]) -> Result<Arc<Type>, ParquetError> {
    let scalar_column = |name: &str, physical, logical| {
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
            columns.push(scalar_column(name, physical, logical)?);
            continue;
        }

        let elements = Type::group_type_builder("list").with_repetition(Repetition::REPEATED);
        let elements =
            elements.with_fields(vec![scalar_column("element", physical, logical)?]).build()?;
        let list = Type::group_type_builder(name).with_repetition(Repetition::OPTIONAL);
        let list = list.with_logical_type(Some(LogicalType::List));
        columns.push(Arc::new(list.with_fields(vec![Arc::new(elements)]).build()?));
    }

    let [write_time, invocation_time, is_deleted] = OFFLINE_COLUMNS;
    for name in [write_time, invocation_time] {
        // `false` is Parquet's `isAdjustedToUTC`.
        let time = LogicalType::timestamp(false, TimeUnit::MICROS);
        columns.push(scalar_column(name, Physical::INT64, Some(time))?);
    }
    columns.push(scalar_column(is_deleted, Physical::BOOLEAN, None)?);

    Type::group_type_builder("schema").with_fields(columns).build().map(Arc::new)
}

/// A column's values, with their Parquet definition and repetition levels.
#[derive(Default)]
struct ColumnBuffer {
    values: Vec<Value>,
    definition_levels: Vec<i16>,
    repetition_levels: Vec<i16>,
}

impl ColumnBuffer {
    fn add(&mut self, value: Option<Value>) {
        // Definition levels: 0 is null, 1 is a scalar or an empty list, and 3 is a list element.
        // Repetition level 1 continues the current list.
        match value {
            None => self.push_levels(0, 0),
            Some(Value::Array(elements)) if elements.is_empty() => self.push_levels(1, 0),
            Some(Value::Array(elements)) => {
                (0..elements.len()).for_each(|index| self.push_levels(3, i16::from(index > 0)));
                self.values.extend(elements);
            }
            Some(value) => {
                self.push_levels(1, 0);
                self.values.push(value);
            }
        }
    }

    fn push_levels(&mut self, definition: i16, repetition: i16) {
        self.definition_levels.push(definition);
        self.repetition_levels.push(repetition);
    }

    /// Writes the column. A value of the wrong type would be skipped, and the writer would then
    /// fail because it has too few values.
    fn write(
        self,
        column_writer: &mut ColumnWriter<'_>,
        is_list: bool,
    ) -> Result<usize, ParquetError> {
        let def_levels = Some(&*self.definition_levels);
        let rep_levels = is_list.then_some(&*self.repetition_levels);
        let values = self.values.iter();
        match column_writer {
            ColumnWriter::BoolColumnWriter(column_writer) => column_writer.write_batch(
                &Vec::from_iter(values.filter_map(Value::as_bool)),
                def_levels,
                rep_levels,
            ),
            ColumnWriter::Int64ColumnWriter(column_writer) => column_writer.write_batch(
                &Vec::from_iter(values.filter_map(Value::as_i64)),
                def_levels,
                rep_levels,
            ),
            ColumnWriter::DoubleColumnWriter(column_writer) => column_writer.write_batch(
                &Vec::from_iter(values.filter_map(Value::as_f64)),
                def_levels,
                rep_levels,
            ),
            ColumnWriter::ByteArrayColumnWriter(column_writer) => {
                let strings = values.filter_map(Value::as_str).map(ByteArray::from);
                column_writer.write_batch(&Vec::from_iter(strings), def_levels, rep_levels)
            }
            _ => Err(ParquetError::General("no feature has this type".into())),
        }
    }
}
