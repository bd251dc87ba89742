//! Vectors in JSON: SageMaker's instances, and lists of numbers. Each line has one, or
//! a document has a list of them, alone or under `instances`.

use std::borrow::Cow;
use std::io::Read;

use data::excerpt;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{Pieces, RECORD_BYTES_MAX, whole_lines};
use crate::collected::Collected;
use crate::piece::{Parsed, Piece};
use crate::plan::Plan;

/// Its values are not parsed.
type Object<'a> = sniff::JsonObject<'a, &'a RawValue>;

/// The field that holds the vector of a row, if it has one.
fn vector_in<'a>(object: &Object<'a>, plan: &Plan<'_>) -> Option<&'a str> {
    let told = plan.attributes.first().map(String::as_str);
    let known = told.into_iter().chain(["features", "data"]).filter_map(|key| object.get(key));
    let label = plan.label_among(&object.keys);
    let mut others = (0..object.keys.len()).filter(|at| Some(*at) != label);
    let only = others.next().filter(|_| others.next().is_none()).map(|at| object.values[at].get());
    known.chain(only.filter(|only| only.starts_with('['))).find(|value| is_vector(value))
}

fn is_nested(value: &str) -> bool {
    value.starts_with(['[', '{'])
}

/// Whether a value is a list of single values, or a tensor. Lists of lists, and the objects of pandas, are whole tables.
fn is_vector(value: &str) -> bool {
    match value.strip_prefix('[') {
        Some(rest) => !is_nested(rest.trim_start()),
        None => {
            value.starts_with('{')
                && ["\"values\"", "\"features\""].iter().any(|key| value.contains(key))
        }
    }
}

fn parsed<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| format!("is not valid JSON for a row: {error}"))
}

fn items(list: &str) -> Result<Vec<&str>, String> {
    Ok(parsed::<Vec<&RawValue>>(list)?.into_iter().map(RawValue::get).collect())
}

/// A value as the text of a cell.
fn cell(value: &str) -> Result<Cow<'_, [u8]>, String> {
    match value.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        Some(text) if !text.contains('\\') => Ok(text.as_bytes().into()),
        Some(_) => Ok(parsed::<String>(value)?.into_bytes().into()),
        None if is_nested(value) => Err(format!("`{}` is not a number or a text", excerpt(value))),
        None if value == "null" => Ok(Cow::default()),
        None => Ok(value.as_bytes().into()),
    }
}

/// The lines of a text. Comments are empty.
fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_comment = |line: &[u8]| line.starts_with(b"#") || line.starts_with(b"//");
    super::lines(text).map(move |line| if is_comment(line) { &[] } else { line })
}

/// The rows in a line or a document, if it has a list of them.
fn listed(text: &str) -> Result<Option<Vec<&str>>, String> {
    if text.strip_prefix('[').is_some_and(|rest| is_nested(rest.trim_start()) || rest.trim() == "]")
    {
        return items(text).map(Some);
    }
    if !text.starts_with('{') || !text.contains("\"instances\"") {
        return Ok(None);
    }
    parsed::<Object<'_>>(text)?.get("instances").map(items).transpose()
}

/// The first piece of a text, and whether it is one document of several lines. Then the piece is all of it.
fn begin(pieces: &mut Pieces<impl Read + Send>) -> Result<(Vec<u8>, bool), String> {
    let mut first = pieces.next(whole_lines)?;
    let line = lines(&first).find(|line| !line.is_empty()).unwrap_or_default();
    let is_document = serde_json::from_slice::<&RawValue>(line).is_err_and(|error| error.is_eof());
    while is_document && let more @ [_, ..] = &pieces.next(whole_lines)?[..] {
        first.extend(more);
        if first.len() > RECORD_BYTES_MAX {
            return Err(format!(
                "is a JSON document of more than {} MB: write a row in each line",
                RECORD_BYTES_MAX >> 20
            ));
        }
    }
    Ok((first, is_document))
}

/// Whether the first row of a text is a vector.
pub(super) fn has_vectors(text: impl Read + Send, plan: &Plan<'_>) -> bool {
    let Ok((first, is_document)) = begin(&mut Pieces::of_text(text)) else { return false };
    let line = if is_document { Some(&first[..]) } else { lines(&first).find(|it| !it.is_empty()) };
    let Some(Ok(line)) = line.map(|line| str::from_utf8(line.trim_ascii())) else { return false };
    let Ok(rows) = listed(line) else { return false };
    let Some(row) = rows.map_or(Some(line), |rows| rows.first().copied()) else { return false };
    match row.starts_with('{') {
        true => parsed::<Object<'_>>(row).is_ok_and(|object| vector_in(&object, plan).is_some()),
        // The texts of a plain list may need the layout of training.
        false => !row.contains('"') || plan.is_training(),
    }
}

pub(super) fn read(
    text: impl Read + Send,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    plan.begin_vectors()?;
    let (mut pieces, plan) = (Pieces::of_text(text), &*plan);
    let (first, is_document) = begin(&mut pieces)?;
    if !is_document {
        return pieces.parse(first, plan, found, whole_lines, |text| parse(text, plan));
    }
    let text = str::from_utf8(&first).map_err(|_| "is not UTF-8")?.trim();
    parsed::<&RawValue>(text)?;
    let (rows, mut piece) = (listed(text)?.unwrap_or_else(|| vec![text]), Piece::new(plan));
    (0..).zip(&rows).for_each(|(place, row)| add(row, place, &mut piece));
    found.unit = "row";
    found.add(plan, piece.finish(rows.len() as u64))
}

fn parse(text: &[u8], plan: &Plan<'_>) -> Parsed {
    let (mut piece, mut place) = (Piece::new(plan), 0);
    for line in lines(text) {
        let line = str::from_utf8(line).map_err(|_| "is not UTF-8".to_owned());
        match line.and_then(|line| Ok((line, listed(line)?))) {
            Ok(("", _)) => {}
            Ok((line, None)) => add(line, place, &mut piece),
            Ok((_, Some(rows))) => {
                for (number, row) in (1..).zip(rows) {
                    let known = piece.parsed.faults.len();
                    add(row, place, &mut piece);
                    if let Some((_, reason)) = piece.parsed.faults.get_mut(known) {
                        *reason = format!("row {number}: {reason}");
                    }
                }
            }
            Err(reason) => {
                piece.refuse_row(reason);
                piece.end_row(place);
            }
        }
        place += 1;
    }
    piece.finish(place)
}

fn add(row: &str, place: u64, piece: &mut Piece<'_>) {
    let added = match row.starts_with('{') {
        true => parsed::<Object<'_>>(row).and_then(|object| {
            let features = vector_in(&object, piece.plan).ok_or("has no list `features`")?;
            label(&object, piece)?;
            vector(features, place, piece)
        }),
        false if row.starts_with('[') => vector(row, place, piece),
        false => parsed::<&RawValue>(row).and_then(|_| vector(&format!("[{row}]"), place, piece)),
    };
    if let Err(reason) = added {
        piece.refuse_row(reason);
        piece.end_row(place);
    }
}

/// Reads the label of an instance: a value, a list that begins with it, or a tensor.
fn label(object: &Object<'_>, piece: &mut Piece<'_>) -> Result<(), String> {
    let Some(at) = piece.plan.label_among(&object.keys) else { return Ok(()) };
    let mut value = object.values[at].get();
    if value.starts_with('{') {
        value = parsed::<Object<'_>>(value)?.get("values").unwrap_or_default();
    }
    if value.starts_with('[') {
        value = items(value)?.first().copied().unwrap_or_default();
    }
    cell(value).map(|text| piece.label(&text))
}

/// Adds a row that is a list, or a tensor, which SageMaker puts under `features`.
fn vector(mut value: &str, place: u64, piece: &mut Piece<'_>) -> Result<(), String> {
    let mut tensor = Object { keys: Vec::new(), values: Vec::new() };
    for key in ["features", "values"] {
        if value.starts_with('{') {
            tensor = parsed(value)?;
            label(&tensor, piece)?;
            value = tensor.get(key).or(tensor.get("values")).ok_or("has no list `values`")?;
        }
    }
    let cells = items(value)?.into_iter().map(cell).collect::<Result<Vec<_>, _>>()?;
    let numbers = |key| tensor.get(key).map(parsed::<Vec<u64>>).transpose();
    let (keys, shape) = (numbers("keys")?.unwrap_or_default(), numbers("shape")?);
    let is_dense = keys.is_empty() && (shape.is_none() || !cells.is_empty());
    if is_dense && piece.wants_cells(cells.len()) {
        piece.end_cells(place, &cells);
        return Ok(());
    }
    piece.begin_vector();
    piece.keys = keys.into_iter().map(|key| piece.key(key)).collect();
    for (at, text) in cells.iter().enumerate() {
        let value = piece.number(piece.keys.get(at).copied().unwrap_or(at as u32), text);
        piece.values.push(value);
    }
    match is_dense {
        true => piece.end_dense(place),
        false => {
            piece.end_sparse(place, shape.map(|it| it.into_iter().fold(1, u64::saturating_mul)))
        }
    }
    Ok(())
}
