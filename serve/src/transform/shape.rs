//! What the model gets of some records, and what is written of its answer: filters, joins, and one answer for each record.

use std::ops::Range;
use std::sync::Arc;

use api::count;
use api::json_path::{JsonPath, members};
use api::spec::transform::{Assemble, Batch, Header, Split};
use serde_json::Value;
use serde_json::value::RawValue;

use super::input::{Format, Syntax};
use super::table::{self, Columns};
use crate::content::media_type;

/// The name of a column with answers.
const PREDICTION: &str = "prediction";

/// Records that are sent together.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) format: Arc<Format>,
    /// The records, one after another.
    pub(super) bytes: Vec<u8>,
    /// The end of each one, and its line or number.
    pub(super) records: Vec<(usize, u64)>,
    /// What a model with a layout gets of each.
    pub(super) clean: Vec<String>,
    /// The number of records before them in their file.
    pub(super) before: u64,
    /// Whether they are the first of their file.
    pub(super) is_first: bool,
    /// Whether they are the last.
    pub(super) is_last: bool,
}

/// What a model has answered.
#[derive(Default)]
pub(super) struct Answer {
    pub(super) content_type: String,
    pub(super) body: Vec<u8>,
}

/// The answer for each record, and what they are.
type Answers<'a> = (Syntax, Vec<&'a str>);

impl Answer {
    /// Its own records, however many the request had: rows of CSV, lines, or one document of JSON.
    pub(super) fn records(&self) -> Result<Answers<'_>, String> {
        let text = str::from_utf8(&self.body).unwrap_or_default().trim_end_matches(['\r', '\n']);
        let records = match Syntax::of(&self.content_type) {
            _ if text.is_empty() => 0,
            _ if serde_json::from_str::<&RawValue>(text).is_ok() => 1,
            Syntax::Csv => table::rows(text).count(),
            _ => text.lines().count(),
        };
        self.split(records, true)
    }

    /// Takes it apart. An error unless there is one answer for each of so many records. `is_alone`: requests never have
    /// more than one, so a list is one answer.
    pub(super) fn split(&self, records: usize, is_alone: bool) -> Result<Answers<'_>, String> {
        let (media, mut syntax) = (media_type(&self.content_type), Syntax::of(&self.content_type));
        let text = str::from_utf8(&self.body).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| {
            format!("the answer is `{media}`, expected text: accept text/csv or application/json")
        })?;
        // Many handlers answer with JSON and name the type that was asked for.
        let is_json = media != "application/jsonlines" && text.trim_start().starts_with(['[', '{']);
        let document = is_json.then(|| serde_json::from_str::<&RawValue>(text));
        let mut all: Vec<&str> = match &document {
            Some(Ok(whole)) => {
                syntax = Syntax::Json;
                elements(whole.get()).filter(|_| !is_alone).unwrap_or_else(|| vec![whole.get()])
            }
            _ if text.is_empty() && !is_alone => Vec::new(),
            _ if syntax == Syntax::Csv => table::rows(text).collect(),
            _ => text.split('\n').collect(),
        };
        all.iter_mut().for_each(|line| *line = line.strip_suffix('\r').unwrap_or(line));
        // What follows the last line end is no answer.
        if all.len() > 1 {
            all.pop_if(|last| last.is_empty());
        }
        while all.len() > records && all.pop_if(|last| last.is_empty()).is_some() {}
        if let ([line], Syntax::Csv, false, 2..) = (&all[..], syntax, is_json, records) {
            // XGBoost's containers answer with one line.
            let cells: Vec<&str> = table::cells(line).collect();
            all = if cells.len() == records { cells } else { all };
        }
        match document {
            _ if all.len() == records => Ok((syntax, all)),
            Some(Err(error)) if all.len() == 1 => {
                Err(format!("the answer is not JSON ({error}): accept text/csv if it contains NaN"))
            }
            _ => {
                let (found, sent) = (count(all.len(), "answer"), count(records, "record"));
                Err(format!("the model returned {found} for {sent}, expected one for each"))
            }
        }
    }
}

/// Those of `[…]` or `{"predictions": […]}`. PCA and Random Cut Forest have other names for their only member.
fn elements(json: &str) -> Option<Vec<&str>> {
    let list = match json.starts_with('{') {
        true => match &members(json).ok()?[..] {
            [(name, list)] if name == "projections" || name == "scores" => *list,
            all => all.iter().find(|(name, _)| name == "predictions")?.1,
        },
        false => json,
    };
    Some(
        serde_json::from_str::<Vec<&RawValue>>(list).ok()?.into_iter().map(RawValue::get).collect(),
    )
}

/// JSON as cells of CSV: a list gives several.
fn as_cells(json: &str) -> String {
    match json.as_bytes().first() {
        Some(b'[') if let Some(all) = elements(json) => {
            // A list in a list gives cells, too; deeper ones stay JSON.
            let flat = all.into_iter().flat_map(|one| match one.starts_with('[') {
                true => elements(one).unwrap_or_else(|| vec![one]),
                false => vec![one],
            });
            flat.map(as_cell).collect::<Vec<_>>().join(",")
        }
        _ => as_cell(json),
    }
}

fn as_cell(json: &str) -> String {
    match json.as_bytes().first() {
        Some(b'"') if let Ok(text) = serde_json::from_str::<String>(json) => {
            table::quoted(&text).into()
        }
        _ if json == "null" => String::new(),
        _ => table::quoted(json).into(),
    }
}

/// The header of the cells of an answer that is an object. Its names differ from those in the header `taken`.
fn field_names(answer: &str, taken: &str) -> Option<String> {
    let mut names = Vec::<String>::new();
    for (name, value) in members(answer).ok()? {
        match table::width(&as_cells(value)) {
            1 => names.push(name),
            width => names.extend((0..width).map(|at| format!("{name}_{at}"))),
        }
    }
    let taken: Vec<String> = table::cells(taken).map(table::unquoted).collect();
    while names.iter().any(|name| taken.iter().any(|it| it.eq_ignore_ascii_case(name))) {
        names = names.iter().map(|name| format!("{PREDICTION}_{name}")).collect();
    }
    Some(names.iter().map(|name| table::quoted(name)).collect::<Vec<_>>().join(","))
}

/// What the numbered columns of a learner with this layout are. Its CSV begins with the class.
pub(super) fn legend(layout: &Value) -> Option<String> {
    let (class, score) =
        (layout["answers"]["class"].as_str()?, layout["answers"]["score"].as_str()?);
    Some(format!(
        "the column `{PREDICTION}_0` is the answer's `{class}`, and its `{score}` follows"
    ))
}

/// An answer as JSON: a number, a text, or a list of them.
fn as_json(syntax: Syntax, answer: &str) -> String {
    let is_json = |text: &str| serde_json::from_str::<&RawValue>(text).is_ok();
    let value =
        |text: &str| if is_json(text) { text.into() } else { Value::from(text).to_string() };
    if syntax != Syntax::Csv {
        return value(answer);
    }
    let all: Vec<String> = table::cells(answer).map(|it| value(&table::unquoted(it))).collect();
    if all.len() == 1 { all.concat() } else { format!("[{}]", all.join(",")) }
}

/// A record of JSON with its answer, under SageMaker's names.
fn joined(record: &str, answer: &str) -> Result<String, String> {
    let record = serde_json::from_str::<&RawValue>(record);
    let record = record.map_err(|error| format!("it is not JSON: {error}"))?.get();
    Ok(match record.strip_suffix('}').map(str::trim_end) {
        Some("{") => format!("{{\"SageMakerOutput\":{answer}}}"),
        Some(open) => format!("{open},\"SageMakerOutput\":{answer}}}"),
        None => format!("{{\"SageMakerInput\":{record},\"SageMakerOutput\":{answer}}}"),
    })
}

fn select(filter: Option<&JsonPath>, json: &str) -> Result<String, String> {
    let Some(filter) = filter else { return Ok(json.to_owned()) };
    filter.select(json).map_err(|why| format!("the filter `{filter}`: {why}"))
}

/// Whether an answer is taken apart, and must have a part for each record.
pub(super) fn is_counted(batch: &Batch, format: &Format) -> bool {
    let is_lines = batch.assemble != Some(Assemble::None) && format.split != Split::None;
    let has_ids = batch.adds_ids && format.split != Split::None;
    batch.joins || batch.output_filter.is_some() || has_ids || is_lines && !batch.is_verbatim
}

impl Group {
    /// One without records.
    pub(super) fn new(format: &Arc<Format>, is_first: bool) -> Self {
        let (bytes, records, clean, before) = Default::default();
        Self { format: Arc::clone(format), bytes, records, clean, before, is_first, is_last: false }
    }

    /// Whether it is one empty text.
    pub(super) fn is_blank(&self) -> bool {
        self.records.len() == 1 && self.format.has_texts() && self.bytes.trim_ascii().is_empty()
    }

    fn record(&self, at: usize) -> &[u8] {
        &self.bytes[at.checked_sub(1).map_or(0, |last| self.records[last].0)..self.records[at].0]
    }

    /// Records that are filtered or joined are UTF-8.
    fn text(&self, at: usize) -> &str {
        str::from_utf8(self.record(at)).unwrap_or_default()
    }

    /// "`a.csv`, lines 3 to 7", for some of its records.
    pub(super) fn place(&self, range: &Range<usize>) -> String {
        let line = |at: usize| self.records.get(at).map_or(1, |record| record.1);
        self.format.place(line(range.start), line(range.end.saturating_sub(1)))
    }

    fn blame(&self, at: usize) -> impl Fn(String) -> String {
        move |problem| format!("{}: {problem}", self.place(&(at..at + 1)))
    }

    /// The body of the request for some of its records.
    pub(super) fn request(&self, batch: &Batch, range: Range<usize>) -> Result<Vec<u8>, String> {
        let Format { syntax, split, records, names, clean, .. } = &*self.format;
        if let Some(names) = clean {
            let lines = names.iter().chain(&self.clean[range]);
            return Ok(String::from_iter(lines.flat_map(|line| [line.as_str(), "\n"])).into_bytes());
        }
        let (filter, mut body) = (batch.input_filter.as_ref(), Vec::new());
        let (mut columns, mut row) = (Columns::new(filter, names.as_deref()), String::new());
        if let Some(names) = names.as_ref().filter(|_| batch.header == Some(Header::Repeat)) {
            columns.write(names, &mut row).map_err(self.blame(range.start))?;
            body.extend(row.bytes().chain([b'\n']));
        }
        let is_table = *split == Split::Line && !batch.is_verbatim;
        for at in range {
            match (filter, syntax) {
                (_, Syntax::Csv) if filter.is_some() || is_table => {
                    row.clear();
                    columns.write(self.text(at), &mut row).map_err(self.blame(at))?;
                    if is_table && row.contains('"') {
                        row = table::with_bare_numbers(&row);
                    }
                    // Models skip a blank line.
                    body.extend_from_slice(if row.is_empty() { b"\"\"" } else { row.as_bytes() });
                }
                (None, _) => body.extend_from_slice(self.record(at)),
                _ => body.extend(select(filter, self.text(at)).map_err(self.blame(at))?.bytes()),
            }
            body.extend((*split == Split::Line && *records > 1).then_some(b'\n'));
        }
        Ok(body)
    }

    /// What is written of an answer that is not taken apart.
    pub(super) fn whole(&self, batch: &Batch, mut answer: Answer) -> Vec<u8> {
        // Otherwise the last answer of this request and the first of the next one would be one number.
        let is_between = self.format.split == Split::Line && !self.is_last && has_lines(&answer);
        if (is_between || batch.assemble == Some(Assemble::Line)) && !answer.body.ends_with(b"\n") {
            answer.body.push(b'\n');
        }
        answer.body
    }

    /// A line for each record. `has_fields`: each member of an answer gets its own cells in a join.
    pub(super) fn lines(
        &self,
        batch: &Batch,
        answers: &Answers<'_>,
        has_fields: bool,
    ) -> Result<Vec<u8>, String> {
        let ((syntax, answers), filter) = (answers, batch.output_filter.as_ref());
        let is_table = self.format.syntax == Syntax::Csv;
        let cells = |answer: &str| match syntax {
            Syntax::Csv => answer.to_owned(),
            Syntax::Json if has_fields && let Ok(fields) = members(answer) => {
                fields.iter().map(|(_, value)| as_cells(value)).collect::<Vec<_>>().join(",")
            }
            Syntax::Json => as_cells(answer),
            Syntax::Text | Syntax::Binary => table::quoted(answer).into(),
        };
        let fields = answers.first().copied().filter(|_| has_fields && *syntax == Syntax::Json);
        let names = self.format.names.as_ref().filter(|_| batch.joins).map(|names| {
            match answers.first().map_or(1, |first| table::width(&cells(first))) {
                1 => format!("{names},{PREDICTION}"),
                _ if let Some(fields) = fields.and_then(|it| field_names(it, names)) => {
                    format!("{names},{fields}")
                }
                width => {
                    (0..width).fold(names.clone(), |all, at| format!("{all},{PREDICTION}_{at}"))
                }
            }
        });
        let (mut columns, mut text) = (Columns::new(filter, names.as_deref()), String::new());
        if let Some(names) = names.as_ref().filter(|_| self.is_first) {
            columns.write(names, &mut text).map_err(self.blame(0))?;
            text.push('\n');
        }
        let wants_csv = is_table && !batch.is_verbatim && batch.accept.is_none();
        for (at, answer) in answers.iter().enumerate() {
            let begin = text.len();
            let written = if batch.joins && is_table {
                columns.write(&format!("{},{}", self.text(at), cells(answer)), &mut text)
            } else if batch.joins || *syntax == Syntax::Json {
                let whole = match batch.joins {
                    true => joined(self.text(at), &as_json(*syntax, answer)),
                    false => Ok((*answer).to_owned()),
                };
                // Strings of JSON contain no line ends.
                whole.and_then(|whole| select(filter, &whole)).map(|json| {
                    let json = json.replace(['\n', '\r'], " ");
                    text +=
                        &if wants_csv && !json.starts_with('{') { as_cells(&json) } else { json };
                })
            } else {
                columns.write(answer, &mut text)
            };
            written.map_err(self.blame(at))?;
            if let Some(ids) = &self.format.ids {
                let record = text.split_off(begin);
                let syntax = match syntax {
                    _ if batch.joins => self.format.syntax,
                    Syntax::Csv | Syntax::Json => *syntax,
                    // Many servers do not name the type of their answers.
                    _ => Syntax::of(batch.accept.as_deref().unwrap_or_default()),
                };
                let number = self.before + at as u64;
                text += &ids.add(number, syntax, &record).map_err(self.blame(at))?;
            }
            // Readers of CSV skip a blank line.
            text += if is_table && text.len() == begin { "\"\"\n" } else { "\n" };
        }
        Ok(text.into_bytes())
    }
}

/// Whether an answer is expected to have a line for each record.
pub(super) fn has_lines(answer: &Answer) -> bool {
    ["text/csv", "application/jsonlines"].contains(&media_type(&answer.content_type).as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The request and the output for a file with these records, between `|`.
    fn shape(name: &str, records: &str, batch: Value, answer: (&str, &str)) -> String {
        let batch: Batch = serde_json::from_value(batch).expect("valid");
        let mut format = Format::of(name, &batch, (9, false)).expect("known");
        let mut records: Vec<&str> = records.split('|').collect();
        format.names = batch.header.map(|_| records.remove(0).to_owned());
        let ends = (1..=records.len()).map(|end| (records[..end].concat().len(), end as u64));
        let (bytes, format) = (records.concat().into_bytes(), Arc::new(format));
        let group = Group { bytes, records: ends.collect(), ..Group::new(&format, true) };
        let answer = Answer { content_type: answer.0.into(), body: answer.1.into() };
        let all = || {
            let request = group.request(&batch, 0..records.len())?;
            let output = group.lines(&batch, &answer.split(records.len(), false)?, true)?;
            Ok(String::from_utf8_lossy(&[request, output].join(&b'>')).replace('\n', "|"))
        };
        all().unwrap_or_else(|error: String| error)
    }

    #[test]
    fn every_record_gets_one_answer_in_any_form() {
        let (csv, json) = ("text/csv", "application/json");
        for (answer, expected) in [
            ((csv, "0.10\r\n7\r\n\r\n"), "1|2|>0.10|7|"),
            ((csv, "0.10,7"), "1|2|>0.10|7|"),
            ((csv, "[0.10, 7]"), "1|2|>0.10|7|"),
            ((json, "[[1, 2],\n [\"a,b\", null]]"), "1|2|>1,2|\"a,b\",|"),
            ((json, r#"{"predictions": [{"a": 1}, null]}"#), "1|2|>{\"a\": 1}|\"\"|"),
            ((json, r#"{"scores": [{"a": 1}, 2]}"#), "1|2|>{\"a\": 1}|2|"),
            ((csv, "1\n"), "the model returned 1 answer for 2 records, expected one for each"),
            (
                (json, "[1,2,3]"),
                "the model returned 3 answers for 2 records, expected one for each",
            ),
            ((csv, ""), "the model returned 0 answers for 2 records, expected one for each"),
        ] {
            assert_eq!(shape("a.csv", "1|2", serde_json::json!({}), answer), expected);
        }
    }

    #[test]
    fn records_are_filtered_and_joined() {
        let batch = |input, output| serde_json::json!({ "input_filter": input, "joins": true, "output_filter": output });
        let mut named = batch("$[1:]", "$['id','prediction_1']");
        named["header"] = "yes".into();
        let found = shape("a.csv", "id,x|007,\"1.0\"|\"a,b\",2", named, ("", "[[1,2],[3,4]]"));
        assert_eq!(found, "1.0|2|>id,prediction_1|007,2|\"a,b\",4|");
        let answer = ("", r#"{"predictions": [{"label": "a,b", "shares": [0.25, 0.75]}]}"#);
        let found = shape("a.csv", "7,8", batch("$[1]", "$"), answer);
        assert_eq!(found, "8|>7,8,\"a,b\",0.25,0.75|");
        for (header, expected) in [
            ("id,x", ">id,x,label,shares_0,shares_1|"),
            ("Label,x", ">Label,x,prediction_label,prediction_shares_0,prediction_shares_1|"),
        ] {
            let mut named = batch("$[1]", "$");
            named["header"] = "yes".into();
            let found = shape("a.csv", &format!("{header}|7,8"), named, answer);
            assert!(found.contains(expected), "{found}");
        }
        let (records, answer) = (r#"{"id":1e400,"x":[1]}|{"x":[2]}"#, ("text/csv", "a\n1,2\n"));
        let found = shape("a.jsonl", records, batch("$.x", "$"), answer);
        let expected = r#"[1]|[2]|>{"id":1e400,"x":[1],"SageMakerOutput":"a"}|{"x":[2],"SageMakerOutput":[1,2]}|"#;
        assert_eq!(found, expected);
        let found = shape("a.jsonl", records, batch("$.x", "$.id"), answer);
        assert!(
            found.starts_with("`a.jsonl`, line 2: the filter `$.id`: there is no `id`"),
            "{found}"
        );
    }
}
