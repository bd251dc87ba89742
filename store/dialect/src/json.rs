//! Tables in JSON: objects or lists, one in each line or all in a list, and the forms of pandas, SageMaker and MLflow.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{BufRead, Read};
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::source::{Converted, quote, unreadable};
use crate::{excerpt, listed};

const DOCUMENT_BYTES_MAX: u64 = 1 << 30;
/// Objects that differ in their keys can have any number together.
const KEYS_MAX: usize = 100_000;
/// The keys below which a request has its rows, and a row its cells.
const AROUND_ROWS: [&str; 5] =
    ["instances", "inputs", "dataframe_records", "dataframe_split", "records"];
const AROUND_CELLS: [&str; 3] = ["data", "features", "values"];

type Members<'a> = Vec<(Cow<'a, str>, &'a RawValue)>;

fn is_comment(line: &[u8]) -> bool {
    line.starts_with(b"#") || line.starts_with(b"//")
}

/// Whether a text begins as JSON does. `[m],x` is a header of CSV.
pub fn is_json(mut begin: &[u8]) -> bool {
    while is_comment(begin) {
        begin =
            &begin[begin.iter().position(|byte| *byte == b'\n').map_or(begin.len(), |at| at + 1)..];
    }
    let line = begin.trim_ascii_start().split(|byte| *byte == b'\n').next().unwrap_or_default();
    let rest = begin.trim_ascii_start().get(1..).unwrap_or_default().trim_ascii_start();
    match (line.first(), rest.first()) {
        (Some(b'{'), Some(b'"' | b'}')) | (Some(b'['), Some(b'[' | b'{' | b']')) => true,
        (Some(b'['), _) => serde_json::from_slice::<&RawValue>(line).is_ok(),
        _ => false,
    }
}

/// An object with its keys in the order of the text.
pub struct Object<'a, V> {
    /// One that is there twice is here twice.
    pub keys: Vec<Cow<'a, str>>,
    /// One for each key.
    pub values: Vec<V>,
}

impl<'a, V: Deserialize<'a>> Deserialize<'a> for Object<'a, V> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Key<'a>(#[serde(borrow)] Cow<'a, str>);
        struct InOrder<V>(PhantomData<V>);
        impl<'a, V: Deserialize<'a>> Visitor<'a> for InOrder<V> {
            type Value = Object<'a, V>;
            fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                to.write_str("an object")
            }
            fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let (mut keys, mut values) = (Vec::new(), Vec::new());
                while let Some((Key(key), value)) = map.next_entry()? {
                    keys.push(key);
                    values.push(value);
                }
                Ok(Object { keys, values })
            }
        }
        deserializer.deserialize_map(InOrder(PhantomData))
    }
}

impl<'a> Object<'a, &'a RawValue> {
    /// The text of the value under a key.
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.keys.iter().position(|it| it == key).map(|at| self.values[at].get())
    }
}

fn members(value: &RawValue) -> Option<Members<'_>> {
    let Object { keys, values } =
        value.get().starts_with('{').then(|| serde_json::from_str(value.get()).ok())??;
    Some(keys.into_iter().zip(values).collect())
}

fn items(value: &RawValue) -> Option<Vec<&RawValue>> {
    value.get().starts_with('[').then(|| serde_json::from_str(value.get()).ok())?
}

fn is_nested(value: &RawValue) -> bool {
    value.get().starts_with(['{', '['])
}

fn text_of(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().into())
}

/// Python writes `NaN` and `Infinity`, which JSON lacks.
fn without_nan(text: &str) -> String {
    let (mut mended, mut is_inside, mut start, mut at) = (String::new(), false, 0, 0);
    while let Some(byte) = text.as_bytes().get(at) {
        let words = [("NaN", "null"), ("Infinity", "1e999")];
        match byte {
            b'\\' if is_inside => at += 1,
            b'"' => is_inside = !is_inside,
            b'N' | b'I' if !is_inside && at >= start => {
                if let Some((word, other)) = words.iter().find(|it| text[at..].starts_with(it.0)) {
                    mended.extend([&text[start..at], other]);
                    start = at + word.len();
                }
            }
            _ => {}
        }
        at += 1;
    }
    mended + &text[start..]
}

/// The rows so far.
#[derive(Default)]
pub(crate) struct Rows<'a> {
    pub(crate) cells: Converted,
    /// Empty for lists.
    pub(crate) names: Vec<String>,
    places: HashMap<String, usize>,
    /// For each name, how many objects have it.
    pub(crate) given: Vec<u64>,
    pub(crate) count: u64,
    /// What was guessed.
    pub(crate) notes: Vec<String>,
    has_lists: bool,
    /// The names of a model's columns, which are never keys around others.
    known: Vec<&'a str>,
}

impl<'k> Rows<'k> {
    pub(crate) fn new(known: Vec<&'k str>) -> Self {
        Self { known, ..Self::default() }
    }

    /// Adds all rows of a text, or about `limit` of them. Returns whether these were all.
    pub(crate) fn read(&mut self, mut text: impl BufRead, limit: u64) -> Result<bool, String> {
        let (mut line, mut number, mut first) = (String::new(), 0, None::<String>);
        while self.count < limit {
            line.clear();
            number += 1;
            let read = text.by_ref().take(DOCUMENT_BYTES_MAX).read_line(&mut line);
            if read.map_err(|error| format!("line {number} {}", unreadable(error)))? == 0 {
                return first.map_or(Ok(()), |it| self.text(&it, 1, true)).map(|()| true);
            } else if line.trim().is_empty() || is_comment(line.as_bytes()) {
                continue;
            }
            // Only the second line tells whether the first is a whole table, or a row.
            if self.count == 0 && first.is_none() {
                if serde_json::from_str::<&RawValue>(&line).is_err_and(|error| error.is_eof()) {
                    text.by_ref()
                        .take(DOCUMENT_BYTES_MAX)
                        .read_to_string(&mut line)
                        .map_err(unreadable)?;
                }
                first = Some("\n".repeat(number - 1) + &line);
                continue;
            }
            first.take().map_or(Ok(()), |it| self.text(&it, 1, false))?;
            self.text(&line, number, false)?;
        }
        Ok(false)
    }

    fn text(&mut self, text: &str, line: usize, is_alone: bool) -> Result<(), String> {
        let mended = (text.contains("NaN") || text.contains("Infinity")).then(|| without_nan(text));
        let value = serde_json::from_str(mended.as_deref().unwrap_or(text).trim_end()).map_err(
            |error| {
                let (line, reason) = (line + error.line().max(1) - 1, error.to_string());
                format!(
                    "line {line} is not valid JSON: {}",
                    reason.split(" at line").next().unwrap_or_default()
                )
            },
        )?;
        if is_alone { self.table(value, 0) } else { self.row(value) }
    }

    fn below<'a>(&self, members: &Members<'a>, keys: &[&str]) -> Option<&'a RawValue> {
        let is_key = |key: &str| keys.contains(&key) && !self.known.contains(&key);
        members.iter().find(|(key, value)| is_key(key) && is_nested(value)).map(|it| it.1)
    }

    /// Names the index of a data frame, unless it numbers the rows. Times in milliseconds are larger.
    fn leave_out<'a>(&mut self, index: impl Iterator<Item = &'a str> + Clone, reason: &str) {
        if index.clone().any(|it| it.parse::<u32>().is_err()) {
            self.notes.push(format!(
                "{reason}, so {} are not read: if they matter, write a list with an object for each row",
                listed(index)
            ));
        }
    }

    fn table(&mut self, value: &RawValue, depth: usize) -> Result<(), String> {
        if let Some(rows) = items(value).filter(|rows| rows.iter().all(|it| is_nested(it))) {
            return rows.into_iter().try_for_each(|row| self.row(row));
        }
        let Some(members) = members(value).filter(|it| !it.is_empty() && depth < 3) else {
            return self.row(value);
        };
        let data = self
            .below(&members, &["data"])
            .and_then(items)
            .filter(|rows| rows.iter().all(|it| is_nested(it)));
        if let Some(rows) = self.below(&members, &AROUND_ROWS) {
            return self.table(rows, depth + 1);
        } else if let Some(rows) = data {
            let names = self.below(&members, &["columns"]).and_then(items).unwrap_or_default();
            let names = Vec::from_iter(names.into_iter().map(text_of));
            let index = self.below(&members, &["index"]).and_then(items).unwrap_or_default();
            let index = Vec::from_iter(index.into_iter().map(text_of));
            self.leave_out(index.iter().map(String::as_str), "only `data` has cells");
            return rows.into_iter().try_for_each(|row| {
                match items(row).filter(|_| !names.is_empty()) {
                    Some(cells) if cells.len() == names.len() => {
                        self.object(names.iter().map(Cow::from).zip(cells).collect())
                    }
                    Some(cells) => Err(format!(
                        "row {} has {} cells, expected {}",
                        self.count + 1,
                        cells.len(),
                        names.len()
                    )),
                    None => self.row(row),
                }
            });
        }
        // A list for each column, an object for each column, or an object for each row.
        let lists: Option<Vec<_>> = members.iter().map(|it| items(it.1)).collect();
        let objects: Option<Vec<_>> = members.iter().map(|it| self::members(it.1)).collect();
        let is_index = |keys: &Members<'_>| keys.iter().all(|it| it.0.parse::<i64>().is_ok());
        let is_known = |keys: &Members<'_>| keys.iter().any(|it| self.known.contains(&&*it.0));
        let are_rows = |first: &Members<'_>| {
            (is_index(&members) && !is_index(first)) || (is_known(first) && !is_known(&members))
        };
        let columns = match (lists, objects) {
            _ if self.below(&members, &AROUND_CELLS).is_some() => return self.row(value),
            (Some(lists), _) if lists.iter().all(|it| it.len() == lists[0].len()) => lists,
            (_, Some(rows)) if are_rows(&rows[0]) => {
                return rows.into_iter().try_for_each(|row| self.object(row));
            }
            (_, Some(all))
                if all
                    .iter()
                    .all(|it| it.iter().map(|it| &it.0).eq(all[0].iter().map(|it| &it.0))) =>
            {
                self.leave_out(all[0].iter().map(|it| &*it.0), "each object is taken for a column");
                all.iter().map(|cells| cells.iter().map(|it| it.1).collect()).collect()
            }
            _ => return self.row(value),
        };
        (0..columns[0].len()).try_for_each(|at| {
            self.object(
                members.iter().zip(&columns).map(|(it, cells)| (it.0.clone(), cells[at])).collect(),
            )
        })
    }

    fn row(&mut self, mut value: &RawValue) -> Result<(), String> {
        for _ in 0..AROUND_CELLS.len() {
            let Some(members) = members(value) else { break };
            // Beside other keys, such as a label, they would be lost.
            match self
                .below(&members, &AROUND_CELLS)
                .filter(|_| members.len() == 1 || !self.known.is_empty())
            {
                Some(inner) => value = inner,
                None => return self.object(members),
            }
        }
        if !self.names.is_empty() {
            let (row, found) = (self.count + 1, excerpt(value.get()));
            return Err(format!(
                "row {row} is `{found}`, expected an object as in the rows before"
            ));
        }
        self.has_lists = true;
        self.write(items(value).unwrap_or(vec![value]).into_iter().map(Some))
    }

    fn object(&mut self, members: Members<'_>) -> Result<(), String> {
        let (mut cells, row) = (vec![None; self.names.len()], self.count + 1);
        for (at, (key, value)) in members.into_iter().enumerate() {
            let place = Some(at).filter(|at| self.names.get(*at).is_some_and(|it| *it == key));
            let place =
                place.unwrap_or_else(|| *self.places.entry(key.to_string()).or_insert(cells.len()));
            if place == cells.len() {
                cells.push(None);
                self.given.push(0);
                self.names.push(key.into_owned());
            }
            self.given[place] += 1;
            if cells[place].replace(value).is_some() {
                return Err(format!(
                    "row {row} has `{}` twice: rename one",
                    excerpt(&self.names[place])
                ));
            }
        }
        match (self.has_lists, cells.len() > KEYS_MAX) {
            (true, _) => {
                Err(format!("row {row} is an object, expected a list as in the rows before"))
            }
            (_, true) => Err(format!(
                "has more than {KEYS_MAX} different keys: expected the same ones in each row"
            )),
            _ => self.write(cells.into_iter()),
        }
    }

    fn write<'v>(
        &mut self,
        cells: impl Iterator<Item = Option<&'v RawValue>>,
    ) -> Result<(), String> {
        let start = self.cells.text.len();
        for (at, cell) in cells.enumerate() {
            let to = &mut self.cells.text;
            to.extend((at > 0).then_some(','));
            match cell.filter(|it| it.get() != "null") {
                Some(cell) if cell.get().starts_with(['"', '[', '{']) => quote(&text_of(cell), to),
                cell => to.extend(cell.map(RawValue::get)),
            }
        }
        if self.cells.text.len() == start {
            self.cells.text.push_str("\"\"");
        }
        self.count += 1;
        self.cells.end_row()
    }
}
