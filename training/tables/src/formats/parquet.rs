//! Vectors in Parquet files: one column of lists beside the label.

use data::{is_index, parquet_number};
use parquet::record::Field;
use sniff::parquet::{damaged, open};
use sniff::{ParquetFile, Source};

use crate::collected::Collected;
use crate::piece::Piece;
use crate::plan::Plan;

/// Values that are decoded at once.
const BATCH_VALUES: usize = 1 << 17;

/// The columns with the vectors and with their labels, if the file has vectors.
fn places(file: &ParquetFile, plan: &Plan<'_>) -> Option<(usize, Option<usize>)> {
    let (names, columns): (Vec<&str>, Vec<_>) = file.columns().into_iter().unzip();
    let is_list = |at: usize| columns[at].as_ref().is_some_and(|column| column.depth() > 0);
    let label = plan.label_among(&names).filter(|at| !is_list(*at));
    let mut others = (0..names.len()).filter(|at| Some(*at) != label && !is_index(names[*at]));
    Some((others.next().filter(|at| is_list(*at) && others.next().is_none())?, label))
}

pub(super) fn has_vectors(source: &Source, plan: &Plan<'_>) -> Result<bool, String> {
    Ok(places(&open(source)?, plan).is_some())
}

pub(super) fn read(
    source: &Source,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let file = open(source)?;
    let (list, label) = places(&file, plan).ok_or("has changed while it was read")?;
    plan.begin_vectors()?;
    let mut columns = file.columns();
    let mut labels = label.and_then(|at| columns[at].1.take());
    let mut lists = columns[list].1.take().expect("a column of lists");
    let value = |field: Field| match parquet_number(field.clone()) {
        number if number.is_finite() => Ok(number + 0.0),
        _ => Err(data::parquet_text(field)),
    };
    found.unit = "row";
    let mut rows = 64;
    loop {
        let batch = lists.read(rows, value).map_err(damaged)?;
        if batch.values.is_empty() {
            return Ok(());
        }
        let labels = labels.as_mut().map(|column| column.read(rows, data::parquet_text));
        let labels = labels.transpose().map_err(damaged)?.map(|it| it.values).unwrap_or_default();
        let (mut piece, mut values, mut count) = (Piece::new(plan), batch.values.iter(), 0);
        for list in batch.continued.chunk_by(|_, next| *next > 0) {
            piece.label(labels.get(count).map_or(&[][..], String::as_bytes));
            piece.begin_vector();
            for (slot, value) in (0..).zip(values.by_ref().take(list.len())) {
                let value =
                    value.as_ref().map_or_else(|it| piece.number(slot, it.as_bytes()), |it| *it);
                piece.values.push(value);
            }
            piece.end_dense(count as u64);
            count += 1;
        }
        found.add(plan, piece.finish(count as u64))?;
        rows = (BATCH_VALUES * count / batch.values.len()).max(1);
    }
}
