//! Rows of Parquet files: a column for each cell, or one column of lists beside the label.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use data::{Cells, ParquetColumn, ParquetFile, excerpt, is_index, parquet_number, parquet_text};
use parquet::record::Field;

use super::unreadable;
use crate::collected::Collected;
use crate::columns::Role;
use crate::piece::Piece;
use crate::plan::{Plan, Purpose};

/// Cells that are decoded at once.
const BATCH_CELLS: usize = 1 << 17;

enum Value {
    Number(f32),
    Text(Box<str>),
}

fn value(field: Field, role: Role) -> Value {
    let is_number =
        matches!(role, Role::Number(_)) && !matches!(field, Field::Str(_) | Field::Bytes(_));
    let number = is_number.then(|| parquet_number(field.clone())).filter(|it| it.is_finite());
    number.map_or_else(|| Value::Text(parquet_text(field).into()), |it| Value::Number(it + 0.0))
}

fn damaged(error: impl std::fmt::Display) -> String {
    format!("cannot be read as Parquet: {error}")
}

/// Reads the file at `path`. Without one, the bytes are copied to a file first: their description is at the end.
pub(super) fn read(
    path: Option<&Path>,
    mut bytes: impl Read,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    let copy =
        || tempfile::tempfile().and_then(|mut file| io::copy(&mut bytes, &mut file).map(|_| file));
    let file = ParquetFile::new(path.map_or_else(copy, File::open).map_err(unreadable)?)
        .map_err(damaged)?;
    let (names, columns): (Vec<&str>, Vec<_>) = file.columns().into_iter().unzip();
    let names: Vec<String> = names.into_iter().map(|name| name.trim().to_owned()).collect();
    let label = plan.label_among(&names);
    let is_list = |at: usize| columns[at].as_ref().is_some_and(|column| column.depth() > 0);
    let others: Vec<usize> =
        (0..names.len()).filter(|at| Some(*at) != label && !is_index(&names[*at])).collect();
    let list = others.first().copied().filter(|at| others.len() == 1 && is_list(*at));
    let roles = match list {
        Some(list) => {
            plan.begin_vectors()?;
            let role = |at| if Some(at) == label { Role::Label } else { Role::Skip };
            (0..names.len()).map(|at| if at == list { Role::Number(0) } else { role(at) }).collect()
        }
        None if names.is_empty() => return Ok(()),
        None => plan.begin(Some(&names), names.len())?,
    };
    let mut used: Vec<(Role, ParquetColumn<'_>)> = Vec::new();
    for (at, (column, role)) in columns.into_iter().zip(roles).enumerate() {
        match column.filter(|column| column.depth() == 0 || Some(at) == list) {
            _ if role == Role::Skip => {}
            Some(column) => used.push((role, column)),
            None => {
                return Err(format!(
                    "column `{}` holds lists or structs: name it in `ignored_columns`, or make a list of numbers \
                     the only column besides the label",
                    excerpt(&names[at])
                ));
            }
        }
    }
    found.unit = "row";
    let mut rows = 64;
    loop {
        // One after another, because the readers share the position in the file.
        let batch = used
            .iter_mut()
            .map(|(role, column)| Ok((*role, column.read(rows, |it| value(it, *role))?)));
        let batch: Vec<(Role, Cells<Value>)> =
            batch.collect::<parquet::errors::Result<_>>().map_err(damaged)?;
        let cells: usize = batch.iter().map(|(_, cells)| cells.values.len()).sum();
        if cells == 0 {
            return Ok(());
        }
        let mut piece = Piece::new(plan);
        let count = if list.is_some() {
            add_lists(&batch, &mut piece)
        } else {
            add_cells(&batch, &mut piece)
        };
        found.add(plan, piece.finish(count as u64))?;
        if plan.purpose == Purpose::Probe {
            return Ok(());
        }
        rows = (BATCH_CELLS * count / cells).max(1);
    }
}

fn add(piece: &mut Piece<'_>, role: Role, value: Option<&Value>) {
    match (role, value) {
        (Role::Number(slot), Some(Value::Number(value))) => piece.values[slot as usize] = *value,
        (_, Some(Value::Text(text))) => piece.cell(role, text.as_bytes()),
        _ => piece.cell(role, b""),
    }
}

/// Returns the number of rows.
fn add_cells(batch: &[(Role, Cells<Value>)], piece: &mut Piece<'_>) -> usize {
    let rows = batch[0].1.values.len();
    piece.begin_cells();
    for row in 0..rows {
        batch.iter().for_each(|(role, cells)| add(piece, *role, cells.values.get(row)));
        piece.end_row(row as u64);
    }
    rows
}

/// Returns the number of rows.
fn add_lists(batch: &[(Role, Cells<Value>)], piece: &mut Piece<'_>) -> usize {
    let column =
        |wanted: Role| batch.iter().find(|(role, _)| *role == wanted).map(|(_, cells)| cells);
    let Some(lists) = column(Role::Number(0)) else { return 0 };
    let (mut values, mut rows) = (lists.values.iter(), 0);
    for list in lists.continued.chunk_by(|_, next| *next > 0) {
        add(piece, Role::Label, column(Role::Label).and_then(|labels| labels.values.get(rows)));
        piece.values.resize(list.len(), 0.0);
        (0..list.len() as u32).for_each(|slot| add(piece, Role::Number(slot), values.next()));
        piece.end_dense(rows as u64);
        rows += 1;
    }
    rows
}
