//! Reads Parquet files whose features are a single list column, optionally with a label column.

use data::is_index_column;
use parquet::record::Field;
use table_reader::parquet::{corruption_message, field_to_f32, field_to_string, open};
use table_reader::{ParquetFile, TableSource};

use crate::chunk::ChunkBuilder;
use crate::collector::RowCollector;
use crate::plan::ParsePlan;

/// The number of values to decode per batch.
const BATCH_VALUES: usize = 1 << 17;

/// Returns the indices of the vector and label columns, or `None` if the file does not hold
/// vectors.
fn find_vector_columns(file: &ParquetFile, plan: &ParsePlan<'_>) -> Option<(usize, Option<usize>)> {
    let (names, columns): (Vec<&str>, Vec<_>) = file.columns().into_iter().unzip();
    let is_list =
        |index: usize| columns[index].as_ref().is_some_and(|column| column.list_depth() > 0);
    let label = plan.find_label_field(&names).filter(|index| !is_list(*index));
    let mut feature_columns =
        (0..names.len()).filter(|index| Some(*index) != label && !is_index_column(names[*index]));
    Some((
        feature_columns
            .next()
            .filter(|index| is_list(*index) && feature_columns.next().is_none())?,
        label,
    ))
}

pub(super) fn has_vectors(source: &TableSource, plan: &ParsePlan<'_>) -> Result<bool, String> {
    Ok(find_vector_columns(&open(source)?, plan).is_some())
}

pub(super) fn read(
    source: &TableSource,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    let file = open(source)?;
    let (vector_column, label) =
        find_vector_columns(&file, plan).ok_or("has changed while it was being read")?;
    plan.init_for_vectors()?;

    let mut columns = file.columns();
    let mut labels = label.and_then(|index| columns[index].1.take());
    let mut vector_reader = columns[vector_column].1.take().expect("a column of lists");
    let parse_value = |field: Field| match field_to_f32(field.clone()) {
        number if number.is_finite() => Ok(number + 0.0),
        _ => Err(field_to_string(field)),
    };

    collector.position_unit = "row";
    let mut batch_rows = 64;
    loop {
        let batch = vector_reader.read(batch_rows, parse_value).map_err(corruption_message)?;
        if batch.values.is_empty() {
            return Ok(());
        }

        let labels = labels.as_mut().map(|column| column.read(batch_rows, field_to_string));
        let labels =
            labels.transpose().map_err(corruption_message)?.map(|it| it.values).unwrap_or_default();

        let mut chunk = ChunkBuilder::new(plan);
        let mut values = batch.values.iter();
        let mut row_count = 0;
        // In Parquet, a repetition level of 0 starts a new row.
        for list in batch.repetition_levels.chunk_by(|_, next| *next > 0) {
            chunk.set_label(labels.get(row_count).map_or(&[][..], String::as_bytes));
            chunk.start_vector_row();
            for (slot, value) in (0..).zip(values.by_ref().take(list.len())) {
                let value = value
                    .as_ref()
                    .map_or_else(|it| chunk.parse_number(slot, it.as_bytes()), |it| *it);
                chunk.values.push(value);
            }
            chunk.finish_dense_row(row_count as u64);
            row_count += 1;
        }

        collector.add_chunk(plan, chunk.finish(row_count as u64))?;
        batch_rows = (BATCH_VALUES * row_count / batch.values.len()).max(1);
    }
}
