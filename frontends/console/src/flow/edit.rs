//! Applies the flow editor's forms to a flow, which is a series of steps that prepare a table for
//! training.

use std::collections::BTreeMap;

use api::spec::buckets::is_object_uri;
use coordinator_core::kinds::flow::FlowSpec;
use python::flow::{
    CURRENT_READING, Flow, FlowSection, STORED_READING, StepType, URI_FORMS, is_database_uri,
    schema,
};
use serde_json::{Value, json};

use super::form;
use crate::context::FormFields;

/// A result whose error is a user-facing message.
type Result<T> = std::result::Result<T, String>;

/// The part of a flow that a page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FlowPart {
    Source,
    /// An additional input table, by name.
    Table(String),
    NewTable,
    /// An existing step, numbered from 1.
    Step(usize),
    /// A step being added: the number of the preceding step, and the new step's type.
    NewStep(usize, String),
    /// The settings for the target column and the output files.
    Result,
}

impl FlowPart {
    /// Reads the part from a query. A missing or nonexistent part means the source.
    pub(super) fn from_query(query: &FormFields, flow: &Flow) -> Self {
        let number = query.get("step").and_then(|text| text.parse::<usize>().ok());
        let number = number.filter(|number| *number <= flow.steps.len());
        let table = query.get("table").filter(|name| flow.tables.contains_key(*name));

        match (number, query.get("add").and_then(find_step_type), table, query.get("part")) {
            (Some(after), Some(definition), ..) => Self::NewStep(after, definition.name.clone()),
            (Some(number @ 1..), ..) => Self::Step(number),
            (.., Some(name), _) => Self::Table(name.to_owned()),
            (.., Some("table")) => Self::NewTable,
            (.., Some("result")) => Self::Result,
            _ => Self::Source,
        }
    }

    /// Returns the URL that shows this part.
    pub(super) fn url(&self, path: &str) -> String {
        let query_with = |name: &str, value: &str| FormFields::default().with(name, Some(value));
        let query = match self {
            Self::Source => query_with("step", "0"),
            Self::Table(name) => query_with("table", name),
            Self::NewTable => query_with("part", "table"),
            Self::Step(number) => query_with("step", &number.to_string()),
            Self::NewStep(after, type_name) => {
                query_with("step", &after.to_string()).with("add", Some(type_name))
            }
            Self::Result => query_with("part", "result"),
        };
        query.to_url(path)
    }

    /// Returns the number of the step whose output this part previews.
    pub(super) fn preview_stage(&self, flow: &Flow) -> usize {
        match self {
            Self::Source | Self::Table(_) | Self::NewTable => 0,
            Self::Step(number) | Self::NewStep(number, _) => *number,
            Self::Result => flow.steps.len(),
        }
    }
}

pub(super) fn find_step_type(name: &str) -> Option<&'static StepType> {
    schema().steps.iter().find(|step| step.name == name)
}

pub(super) fn step_type_name(step: &FlowSection) -> &str {
    step.get("type").and_then(Value::as_str).unwrap_or_default()
}

/// A parsed, editable [`FlowSpec`].
#[derive(Clone, Debug, Default)]
pub(super) struct FlowDraft {
    pub(super) flow: Flow,
    pub(super) output: Option<String>,
    pub(super) secrets: BTreeMap<String, String>,
}

impl FlowDraft {
    pub(super) fn from_spec(
        FlowSpec { file, output, secrets }: FlowSpec,
    ) -> serde_json::Result<Self> {
        let mut flow: Flow = serde_json::from_value(Value::Object(file))?;
        // The records of releases up to 749135a6 lack this key.
        flow.reading = flow.reading.or(Some(STORED_READING));
        Ok(Self { flow, output, secrets })
    }

    /// Creates a draft from the "New flow" form. The form's `uri` overrides the one in the flow
    /// file.
    pub(super) fn from_form(form: &FormFields) -> Result<Self> {
        let mut flow: Flow = match form.get("file") {
            Some(text) => {
                api::document::parse(text, "the flow file").map_err(|error| error.to_string())?
            }
            None => Flow::default(),
        };
        flow.name = None;
        flow.reading = flow.reading.or(Some(CURRENT_READING));
        flow.source.extend(form.get("uri").map(|uri| ("uri".to_owned(), json!(uri))));

        for values in flow.tables.values_mut().chain([&mut flow.source]) {
            make_absolute(values)?;
        }
        Ok(Self { flow, ..Self::default() })
    }

    /// Returns the spec to save. Only the preview validates step values, so an unfinished step can
    /// be saved.
    pub(super) fn to_spec(&self) -> Result<FlowSpec> {
        self.flow.validate()?;
        let mut secrets = self.secrets.clone();
        let used_secrets = self.flow.secrets();
        secrets.retain(|name, _| used_secrets.contains(name));
        let file = json!(self.flow).as_object().cloned().unwrap_or_default();
        Ok(FlowSpec { file, output: self.output.clone(), secrets })
    }

    /// Applies the form submitted for `part`, and returns the part to show next.
    pub(super) fn apply_form(&mut self, part: FlowPart, form: &FormFields) -> Result<FlowPart> {
        let steps = &mut self.flow.steps;
        match (form.get("action"), part) {
            (None, FlowPart::Step(number)) => {
                steps[number - 1] = read_step_form(step_type_name(&steps[number - 1]), form)?;
                Ok(FlowPart::Step(number))
            }
            (None, FlowPart::NewStep(after, type_name)) => {
                steps.insert(after, read_step_form(&type_name, form)?);
                Ok(FlowPart::Step(after + 1))
            }
            (Some("remove"), FlowPart::Step(number)) => {
                steps.remove(number - 1);
                Ok(if number > 1 { FlowPart::Step(number - 1) } else { FlowPart::Source })
            }
            (Some("up"), FlowPart::Step(number @ 2..)) => {
                steps.swap(number - 2, number - 1);
                Ok(FlowPart::Step(number - 1))
            }
            (Some("down"), FlowPart::Step(number)) if number < steps.len() => {
                steps.swap(number - 1, number);
                Ok(FlowPart::Step(number + 1))
            }
            (None, FlowPart::Source) => {
                self.flow.source = read_source_form(None, form)?;
                Ok(FlowPart::Source)
            }
            (None, FlowPart::Table(name)) => self.set_table(name, form),
            (None, FlowPart::NewTable) => match form.get("name").unwrap_or_default().trim() {
                name if self.flow.tables.contains_key(name) => {
                    Err(format!("the table `{name}` already exists: choose another name"))
                }
                name => self.set_table(name.to_owned(), form),
            },
            (Some("remove"), FlowPart::Table(name)) => {
                self.flow.tables.remove(&name);
                Ok(FlowPart::Source)
            }
            (None, FlowPart::Result) => self.set_result(form).map(|()| FlowPart::Result),
            (Some(action), _) => Err(format!("this part has no action `{action:.40}`")),
        }
    }

    fn set_table(&mut self, name: String, form: &FormFields) -> Result<FlowPart> {
        let values = read_source_form(Some(&name), form)?;
        self.flow.tables.insert(name.clone(), values);
        Ok(FlowPart::Table(name))
    }

    /// Returns the name of the secret that holds the password of the source or of a table.
    pub(super) fn secret_name(&self, part: &FlowPart) -> Option<String> {
        let values = match part {
            FlowPart::Source => &self.flow.source,
            FlowPart::Table(name) => self.flow.tables.get(name)?,
            _ => return None,
        };
        values.get("secret")?.as_str().map(str::to_owned)
    }

    fn set_result(&mut self, form: &FormFields) -> Result<()> {
        let values = form::read_values(&form::RESULT_FIELDS[..], form);
        let text = |name: &str| values.get(name).and_then(Value::as_str).map(str::to_owned);
        let seed = values.get("seed").map_or(Some(0), |it| u32::try_from(it.as_u64()?).ok());

        self.flow.seed = seed.ok_or("the seed must be a whole number from 0 to 4294967295")?;
        self.flow.target = text("target");
        self.flow.format = text("format");
        self.flow.header = values.get("header").and_then(Value::as_bool);
        self.output = text("output").map(|uri| to_absolute_uri(&uri)).transpose()?;
        Ok(())
    }

    /// Returns the values of [`form::RESULT_FIELDS`].
    pub(super) fn result_values(&self) -> FlowSection {
        let mut values = json!(self.flow).as_object().cloned().unwrap_or_default();
        values.extend(self.output.iter().map(|uri| ("output".to_owned(), json!(uri))));
        values
    }
}

/// Reads the settings of the source or of a table. If the form has a password, the settings get the
/// name of a secret instead of the password itself.
fn read_source_form(table: Option<&str>, form: &FormFields) -> Result<FlowSection> {
    let mut values = form::read_values(&schema().source, form);
    make_absolute(&mut values)?;
    if form.get("password").is_some() {
        let default_name = format!("PASSWORD_{}", table.unwrap_or("source").to_uppercase());
        values.entry("secret").or_insert(default_name.into());
    }
    Ok(values)
}

fn read_step_form(type_name: &str, form: &FormFields) -> Result<FlowSection> {
    let definition =
        find_step_type(type_name).ok_or_else(|| format!("there is no step `{type_name:.40}`"))?;
    let mut values = form::read_values(&definition.fields, form);
    values.insert("type".into(), type_name.into());
    Ok(values)
}

fn make_absolute(source: &mut FlowSection) -> Result<()> {
    let uri = to_absolute_uri(source.get("uri").and_then(Value::as_str).unwrap_or_default())?;
    source.insert("uri".into(), uri.into());
    Ok(())
}

/// Converts an absolute path to a URI. Relative paths are rejected, because a browser has no
/// working directory.
fn to_absolute_uri(uri: &str) -> Result<String> {
    match uri.trim() {
        path if path.starts_with('/') => Ok(format!("file://{path}")),
        uri if uri.starts_with("file:///") || is_object_uri(uri) || is_database_uri(uri) => {
            Ok(uri.to_owned())
        }
        // Do not echo the URI, which may contain a password.
        _ => Err(format!(
            "expected the absolute path of a file or folder, such as `/data/rows.csv`, or {URI_FORMS}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Submits `(query, form)` pairs in order, and returns the final part.
    fn submit_forms(draft: &mut FlowDraft, requests: &[(&str, &str)]) -> Result<FlowPart> {
        requests.iter().try_fold(FlowPart::Source, |_, (query, form)| {
            let part = FlowPart::from_query(&FormFields::parse(query.as_bytes()), &draft.flow);
            draft.apply_form(part, &FormFields::parse(form.as_bytes()))
        })
    }

    #[test]
    fn steps_are_added_moved_and_removed() {
        let mut draft = FlowDraft::from_form(&FormFields::parse(b"uri=+/a.csv")).expect("valid");
        let requests = [
            ("step=0&add=drop", "key.columns=b&key.columns=a%0D%0Ab"),
            ("step=0&add=scale", ""),
            ("step=2&add=sort", ""),
            ("step=3", "action=up"),
            ("step=1", "action=down"),
            ("step=2", "action=remove"),
        ];
        assert_eq!(submit_forms(&mut draft, &requests), Ok(FlowPart::Step(1)));

        let file = draft.to_spec().expect("valid").file;
        assert_eq!(file["source"], json!({ "uri": "file:///a.csv" }));
        let drop_step = json!({ "type": "drop", "columns": ["b", "a\nb"] });
        assert_eq!(file["steps"], json!([{ "type": "sort" }, drop_step]));

        for invalid_request in
            [("step=1", "action=up"), ("step=2", "action=down"), ("", "key.uri=a.csv")]
        {
            assert!(submit_forms(&mut draft, &[invalid_request]).is_err(), "{invalid_request:?}");
        }
    }

    #[test]
    fn a_saved_flow_keeps_its_reading() {
        let reading_of = |spec| FlowDraft::from_spec(spec).expect("valid").flow.reading;
        assert_eq!(reading_of(FlowSpec::default()), Some(STORED_READING));

        let draft = FlowDraft::from_form(&FormFields::parse(b"uri=/a.csv")).expect("valid");
        assert_eq!(reading_of(draft.to_spec().expect("valid")), Some(CURRENT_READING));
    }

    #[test]
    fn a_password_is_kept_while_a_source_needs_it() {
        let mut draft = FlowDraft::default();
        submit_forms(
            &mut draft,
            &[("", "key.uri=postgresql://u@h/d&key.table=t&password=open+sesame")],
        )
        .expect("valid");
        assert_eq!(draft.secret_name(&FlowPart::Source).as_deref(), Some("PASSWORD_SOURCE"));

        draft.secrets.insert("PASSWORD_SOURCE".into(), "sealed".into());
        let spec = draft.to_spec().expect("valid");
        assert!(spec.secrets.len() == 1 && !json!(spec).to_string().contains("sesame"));

        submit_forms(&mut draft, &[("", "key.uri=/a.csv")]).expect("valid");
        assert!(draft.to_spec().expect("valid").secrets.is_empty());
    }
}
