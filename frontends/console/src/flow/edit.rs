//! What the forms of the editor do to a flow.

use std::collections::BTreeMap;

use api::spec::buckets::is_object;
use coordinator_core::kinds::flow::FlowSpec;
use python::flow::{Flow, Keys, StepType, description, is_server};
use serde_json::{Value, json};

use super::form;
use crate::visit::Fields;

/// The error is a message for the user.
type Result<T> = std::result::Result<T, String>;

/// The part of a flow that a page shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Source,
    Table(String),
    NewTable,
    /// By its number, from 1.
    Step(usize),
    /// The number of the step before it, and its type.
    NewStep(usize, String),
    /// The target and the output.
    Result,
}

impl Place {
    /// An address that names no part, or one that is gone, means the source.
    pub(super) fn of(query: &Fields, flow: &Flow) -> Self {
        let number = query.get("step").and_then(|text| text.parse::<usize>().ok());
        let number = number.filter(|number| *number <= flow.steps.len());
        let table = query.get("table").filter(|name| flow.tables.contains_key(*name));
        match (number, query.get("add").and_then(step_type), table, query.get("part")) {
            (Some(after), Some(of), ..) => Self::NewStep(after, of.name.clone()),
            (Some(number @ 1..), ..) => Self::Step(number),
            (.., Some(name), _) => Self::Table(name.to_owned()),
            (.., Some("table")) => Self::NewTable,
            (.., Some("result")) => Self::Result,
            _ => Self::Source,
        }
    }

    /// Its address.
    pub(super) fn at(&self, path: &str) -> String {
        let one = |name: &str, value: &str| Fields::default().with(name, Some(value));
        let query = match self {
            Self::Source => one("step", "0"),
            Self::Table(name) => one("table", name),
            Self::NewTable => one("part", "table"),
            Self::Step(number) => one("step", &number.to_string()),
            Self::NewStep(after, of) => one("step", &after.to_string()).with("add", Some(of)),
            Self::Result => one("part", "result"),
        };
        query.at(path)
    }

    /// The number of the step after which it shows the data.
    pub(super) fn stage(&self, flow: &Flow) -> usize {
        match self {
            Self::Source | Self::Table(_) | Self::NewTable => 0,
            Self::Step(number) | Self::NewStep(number, _) => *number,
            Self::Result => flow.steps.len(),
        }
    }
}

pub(super) fn step_type(name: &str) -> Option<&'static StepType> {
    description().steps.iter().find(|step| step.name == name)
}

pub(super) fn type_of(step: &Keys) -> &str {
    step.get("type").and_then(Value::as_str).unwrap_or_default()
}

/// A [`FlowSpec`] whose file is read.
#[derive(Clone, Debug, Default)]
pub(super) struct Draft {
    pub(super) flow: Flow,
    pub(super) output: Option<String>,
    pub(super) secrets: BTreeMap<String, String>,
}

impl Draft {
    pub(super) fn of(FlowSpec { file, output, secrets }: FlowSpec) -> serde_json::Result<Self> {
        Ok(Self { flow: serde_json::from_value(Value::Object(file))?, output, secrets })
    }

    /// From the form of a new flow. Its address replaces that of the file.
    pub(super) fn new(form: &Fields) -> Result<Self> {
        let mut flow: Flow = match form.get("file") {
            Some(text) => api::document::parse(text, "the flow file").map_err(|e| e.to_string())?,
            None => Flow::default(),
        };
        flow.name = None;
        flow.source.extend(form.get("uri").map(|uri| ("uri".to_owned(), json!(uri))));
        for keys in flow.tables.values_mut().chain([&mut flow.source]) {
            make_absolute(keys)?;
        }
        Ok(Self { flow, ..Self::default() })
    }

    /// What is saved. Only the preview checks the values of steps, so one that is not finished is kept.
    pub(super) fn spec(&self) -> Result<FlowSpec> {
        self.flow.check()?;
        let (mut secrets, needed) = (self.secrets.clone(), self.flow.secrets());
        secrets.retain(|name, _| needed.contains(name));
        let file = json!(self.flow).as_object().cloned().unwrap_or_default();
        Ok(FlowSpec { file, output: self.output.clone(), secrets })
    }

    /// Follows the form of a place, and returns the place to show next.
    pub(super) fn change(&mut self, place: Place, form: &Fields) -> Result<Place> {
        let steps = &mut self.flow.steps;
        match (form.get("action"), place) {
            (None, Place::Step(number)) => {
                steps[number - 1] = step(type_of(&steps[number - 1]), form)?;
                Ok(Place::Step(number))
            }
            (None, Place::NewStep(after, of)) => {
                steps.insert(after, step(&of, form)?);
                Ok(Place::Step(after + 1))
            }
            (Some("remove"), Place::Step(number)) => {
                steps.remove(number - 1);
                Ok(if number > 1 { Place::Step(number - 1) } else { Place::Source })
            }
            (Some("up"), Place::Step(number @ 2..)) => {
                steps.swap(number - 2, number - 1);
                Ok(Place::Step(number - 1))
            }
            (Some("down"), Place::Step(number)) if number < steps.len() => {
                steps.swap(number - 1, number);
                Ok(Place::Step(number + 1))
            }
            (None, Place::Source) => {
                self.flow.source = source(None, form)?;
                Ok(Place::Source)
            }
            (None, Place::Table(name)) => self.set_table(name, form),
            (None, Place::NewTable) => match form.get("name").unwrap_or_default().trim() {
                name if self.flow.tables.contains_key(name) => {
                    Err(format!("the table `{name}` already exists: choose another name"))
                }
                name => self.set_table(name.to_owned(), form),
            },
            (Some("remove"), Place::Table(name)) => {
                self.flow.tables.remove(&name);
                Ok(Place::Source)
            }
            (None, Place::Result) => self.set_result(form).map(|()| Place::Result),
            (Some(action), _) => Err(format!("this part has no action `{action:.40}`")),
        }
    }

    fn set_table(&mut self, name: String, form: &Fields) -> Result<Place> {
        let keys = source(Some(&name), form)?;
        self.flow.tables.insert(name.clone(), keys);
        Ok(Place::Table(name))
    }

    /// The name of the secret with the password of the source or of a table.
    pub(super) fn secret(&self, place: &Place) -> Option<String> {
        let keys = match place {
            Place::Source => &self.flow.source,
            Place::Table(name) => self.flow.tables.get(name)?,
            _ => return None,
        };
        keys.get("secret")?.as_str().map(str::to_owned)
    }

    fn set_result(&mut self, form: &Fields) -> Result<()> {
        let keys = form::read(&form::RESULT[..], form);
        let text = |name: &str| keys.get(name).and_then(Value::as_str).map(str::to_owned);
        let seed = keys.get("seed").map_or(Some(0), |it| u32::try_from(it.as_u64()?).ok());
        self.flow.seed = seed.ok_or("the seed must be a whole number from 0 to 4294967295")?;
        (self.flow.target, self.flow.format) = (text("target"), text("format"));
        self.flow.header = keys.get("header").and_then(Value::as_bool);
        self.output = text("output").map(|uri| absolute(&uri)).transpose()?;
        Ok(())
    }

    /// The values of [`form::RESULT`].
    pub(super) fn result(&self) -> Keys {
        let mut keys = json!(self.flow).as_object().cloned().unwrap_or_default();
        keys.extend(self.output.iter().map(|uri| ("output".to_owned(), json!(uri))));
        keys
    }
}

/// The keys of the source or of a table. They name a secret if the form has a password.
fn source(table: Option<&str>, form: &Fields) -> Result<Keys> {
    let mut keys = form::read(&description().source, form);
    make_absolute(&mut keys)?;
    if form.get("password").is_some() {
        let usual = format!("PASSWORD_{}", table.unwrap_or("source").to_uppercase());
        keys.entry("secret").or_insert(usual.into());
    }
    Ok(keys)
}

fn step(of: &str, form: &Fields) -> Result<Keys> {
    let known = step_type(of).ok_or_else(|| format!("there is no step `{of:.40}`"))?;
    let mut keys = form::read(&known.fields, form);
    keys.insert("type".into(), of.into());
    Ok(keys)
}

fn make_absolute(source: &mut Keys) -> Result<()> {
    let uri = absolute(source.get("uri").and_then(Value::as_str).unwrap_or_default())?;
    source.insert("uri".into(), uri.into());
    Ok(())
}

/// A browser has no folder in which a relative path could start.
fn absolute(uri: &str) -> Result<String> {
    match uri.trim() {
        path if path.starts_with('/') => Ok(format!("file://{path}")),
        uri if uri.starts_with("file:///") || is_object(uri) || is_server(uri) => {
            Ok(uri.to_owned())
        }
        // It is not repeated, because it may contain a password.
        _ => Err("expected the whole path of a file or folder, such as `/data/rows.csv`, or an \
                  address that begins with `s3://` or `postgresql://`"
            .into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends forms to addresses, and returns the last place.
    fn send(draft: &mut Draft, requests: &[(&str, &str)]) -> Result<Place> {
        requests.iter().try_fold(Place::Source, |_, (query, form)| {
            let place = Place::of(&Fields::parse(query.as_bytes()), &draft.flow);
            draft.change(place, &Fields::parse(form.as_bytes()))
        })
    }

    #[test]
    fn steps_are_added_moved_and_removed() {
        let mut draft = Draft::new(&Fields::parse(b"uri=+/a.csv")).expect("valid");
        let requests = [
            ("step=0&add=drop", "key.columns=b&key.columns=a%0D%0Ab"),
            ("step=0&add=scale", ""),
            ("step=2&add=sort", ""),
            ("step=3", "action=up"),
            ("step=1", "action=down"),
            ("step=2", "action=remove"),
        ];
        assert_eq!(send(&mut draft, &requests), Ok(Place::Step(1)));
        let file = draft.spec().expect("valid").file;
        assert_eq!(file["source"], json!({ "uri": "file:///a.csv" }));
        let dropped = json!({ "type": "drop", "columns": ["b", "a\nb"] });
        assert_eq!(file["steps"], json!([{ "type": "sort" }, dropped]));
        for wrong in [("step=1", "action=up"), ("step=2", "action=down"), ("", "key.uri=a.csv")] {
            assert!(send(&mut draft, &[wrong]).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_password_is_kept_while_a_source_needs_it() {
        let mut draft = Draft::default();
        send(&mut draft, &[("", "key.uri=postgresql://u@h/d&key.table=t&password=open+sesame")])
            .expect("valid");
        assert_eq!(draft.secret(&Place::Source).as_deref(), Some("PASSWORD_SOURCE"));
        draft.secrets.insert("PASSWORD_SOURCE".into(), "sealed".into());
        let spec = draft.spec().expect("valid");
        assert!(spec.secrets.len() == 1 && !json!(spec).to_string().contains("sesame"));
        send(&mut draft, &[("", "key.uri=/a.csv")]).expect("valid");
        assert!(draft.spec().expect("valid").secrets.is_empty());
    }
}
