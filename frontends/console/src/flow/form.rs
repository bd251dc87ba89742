//! Draws and reads forms from the description of their fields. It knows no step by its name.

use std::sync::LazyLock;

use maud::{Markup, html};
use python::flow::{Field, Keys, description};
use serde_json::{Value, json};

use super::edit::{Draft, Place, step_type, type_of};
use super::preview::{Column, Preview};
use crate::parts::{capital, sentence};
use crate::visit::Fields;

/// The fields that belong to the whole flow.
pub(super) static RESULT: LazyLock<[Field; 5]> = LazyLock::new(|| {
    let field = |name: &str, kind: &str, description: &str, options: &[&str]| Field {
        name: name.into(),
        kind: kind.into(),
        description: description.into(),
        default: options.first().map(|first| json!(first)),
        options: options.iter().map(|option| (*option).to_owned()).collect(),
        ..Field::default()
    };
    [
        field(
            "target",
            "column",
            "What a model is to predict. It is written first, and columns that give it away are reported.",
            &[],
        ),
        field(
            "output",
            "text",
            "The folder or `s3://` address for the tables of a run. Without it, they are only among its artifacts.",
            &[],
        ),
        field("format", "choice", "The format of these tables.", &["csv", "parquet"]),
        field("header", "boolean", "Whether CSV files begin with the names of the columns.", &[]),
        field("seed", "integer", "Another seed splits and balances the rows in another way.", &[]),
    ]
});

/// The name of a field in a request. The prefix keeps it apart from the form's own.
fn key(field: &Field) -> String {
    format!("key.{}", field.name)
}

/// The values in a form. An invalid number stays a text, and the preview refuses it.
pub(super) fn read(fields: &[Field], form: &Fields) -> Keys {
    let value = |field: &Field| {
        let name = key(field);
        // Browsers send every line break so.
        let mut all = form.all(&name).map(|text| text.replace("\r\n", "\n"));
        let typed = |text: &str| match serde_json::from_str::<Value>(text) {
            // TOML has no larger integers.
            Ok(value) if value.is_i64() || value.is_boolean() => value,
            Ok(value) if value.is_f64() && text.contains(['.', 'e', 'E']) => value,
            _ => json!(text),
        };
        let lines = |text: String| -> Vec<String> {
            text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
        };
        let value: Value = match field.kind.as_str() {
            "columns" | "choices" => all.collect(),
            "texts" => lines(all.next()?).into(),
            "numbers" => all.next()?.split_whitespace().map(typed).collect(),
            "integer" | "number" | "boolean" => typed(&all.next()?),
            "types" => {
                let prefix = format!("{name}.");
                let pairs = form.0.iter().filter_map(|(name, value)| {
                    Some((name.strip_prefix(&prefix)?.replace("\r\n", "\n"), json!(value)))
                });
                Value::Object(pairs.collect())
            }
            _ => all.next()?.into(),
        };
        (value != json!([]) && value != json!({})).then(|| (field.name.clone(), value))
    };
    fields.iter().filter_map(value).collect()
}

/// A value as it is typed. A list has several.
fn texts(value: Option<&Value>) -> Vec<String> {
    match value {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(text)) => vec![text.clone()],
        Some(Value::Array(all)) => all.iter().flat_map(|one| texts(Some(one))).collect(),
        Some(other) => vec![other.to_string()],
    }
}

/// The values of a step in one line.
pub(super) fn summary(step: &Keys) -> String {
    let mut fields = Vec::from_iter(step_type(type_of(step)).into_iter().flat_map(|of| &of.fields));
    fields.sort_by_key(|field| !field.kind.starts_with("column"));
    let values = fields.iter().map(|field| match step.get(&field.name) {
        Some(Value::Bool(true)) => field.name.clone(),
        Some(Value::Bool(false)) => String::new(),
        value => texts(value).join(", "),
    });
    values.filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" · ")
}

/// What the fields of a form can name.
struct Known<'a> {
    columns: &'a [Column],
    tables: Vec<String>,
}

/// The content of the form of a place. `typed`: what was sent and refused.
pub(super) fn of(
    draft: &Draft,
    place: &Place,
    preview: &Preview,
    typed: Option<&Fields>,
) -> Markup {
    let (flow, source) = (&draft.flow, description().source.as_slice());
    let after = |number: usize| preview.stages.get(number).map(|stage| &stage.columns);
    let of_step = |title: String, name: &str, keys: Keys, before: usize| {
        let (about, fields) =
            step_type(name).map_or(("", &[][..]), |of| (of.description.as_str(), &of.fields[..]));
        (format!("{title}: {}", capital(name)), about, fields, keys, after(before))
    };
    let more = "The steps `join` and `sql` can use it by its name.";
    let (title, about, fields, keys, columns) = match place {
        Place::Source => ("Source".into(), "", source, flow.source.clone(), after(0)),
        Place::Table(name) => {
            let keys = flow.tables.get(name).cloned().unwrap_or_default();
            (format!("Table {name}"), more, source, keys, preview.tables.get(name))
        }
        Place::NewTable => ("New table".into(), more, source, Keys::new(), None),
        Place::Step(number) => {
            let step = &flow.steps[number - 1];
            of_step(format!("Step {number}"), type_of(step), step.clone(), number - 1)
        }
        Place::NewStep(before, of) => of_step("New step".into(), of, Keys::new(), *before),
        Place::Result => {
            let last = preview.stages.last().map(|stage| &stage.columns);
            ("Target and output".into(), "", &RESULT[..], draft.result(), last)
        }
    };
    let keys = typed.map_or(keys, |form| read(fields, form));
    let tables = flow.tables.keys().cloned().collect();
    let known = Known { columns: columns.map_or(&[][..], Vec::as_slice), tables };
    let is_source = matches!(place, Place::Source | Place::Table(_) | Place::NewTable);
    // How a source is saved is nearly always detected.
    let (first, folded): (Vec<_>, Vec<_>) = fields.iter().partition(|it| it.required || !is_source);
    let draw = |fields: &[&Field]| html! { @for one in fields { (field(one, keys.get(&one.name), &known)) } };
    html! {
        h2 { (title) }
        @if !about.is_empty() { p.muted { (sentence(about)) } }
        .fields {
            @if *place == Place::NewTable {
                label { "Name" input name="name" required value=[typed.and_then(|form| form.get("name"))]; }
            }
            (draw(&first))
        }
        @if is_source {
            details open[folded.iter().any(|field| keys.contains_key(&field.name))] {
                summary { "Databases, and how the file is read" }
                .fields {
                    (draw(&folded))
                    label { "Password of the database" input type="password" name="password" autocomplete="new-password" placeholder="unchanged"; }
                }
            }
        }
        .row {
            button.primary { "Apply" }
            @if let Place::Step(number) = place {
                @if *number > 1 { button name="action" value="up" formnovalidate { "Move up" } }
                @if *number < flow.steps.len() { button name="action" value="down" formnovalidate { "Move down" } }
            }
            @if matches!(place, Place::Step(_) | Place::Table(_)) { button name="action" value="remove" formnovalidate { "Remove" } }
        }
    }
}

/// One field. `flow.js` hides it while its `when` does not hold.
fn field(field: &Field, value: Option<&Value>, known: &Known<'_>) -> Markup {
    let (name, label, kind) = (key(field), capital(&field.name), field.kind.as_str());
    let (hint, usual) = (format!("hint-{}", field.name), texts(field.default.as_ref()));
    let is_chosen = ["choice", "choices"].contains(&kind);
    let given = if value.is_none() && is_chosen { usual.clone() } else { texts(value) };
    let fitting =
        known.columns.iter().filter(|it| field.types.is_empty() || field.types.contains(&it.of));
    let offered: Vec<String> = match kind {
        "column" | "columns" => fitting.map(|column| column.name.clone()).collect(),
        "table" => known.tables.clone(),
        "boolean" => vec!["true".into(), "false".into()],
        _ => field.options.clone(),
    };
    // A name that no longer exists stays, so that it is not dropped unnoticed.
    let others = offered.iter().filter(|name| !given.contains(name));
    let lost = given.iter().filter(|name| !offered.contains(name));
    let when = (!field.when.is_empty()).then(|| json!(field.when).to_string());
    let is_wide = ["columns", "choices", "types", "sql"].contains(&kind) || field.name == "uri";
    html! {
        fieldset.wide[is_wide] id={ "field-" (field.name) } data-when=[when] {
            @match kind {
                "columns" | "choices" => {
                    legend { (label) }
                    .ticks {
                        @for one in given.iter().chain(others) {
                            label { input type="checkbox" name=(name) value=(one) checked[given.contains(one)]; (one) }
                        }
                    }
                }
                "types" => { legend { (label) } (types(field, value, known.columns)) }
                "column" | "table" | "choice" | "boolean" => label { (label)
                    select name=(name) required[field.required] aria-describedby=(hint) {
                        @if !is_chosen || usual.is_empty() {
                            option value="" { @if let Some(usual) = usual.first() { "default: " (usual) } }
                        }
                        @for one in lost.chain(&offered) { option value=(one) selected[given.contains(one)] { (one) } }
                    }
                },
                "sql" | "texts" | "numbers" => label { (label) @if kind != "sql" { ", one in each line" }
                    textarea name=(name) rows="3" spellcheck="false" required[field.required] placeholder=(usual.join("\n")) aria-describedby=(hint) { (given.join("\n")) }
                },
                _ => label { (label)
                    input name=(name) value=[given.first()] required[field.required] placeholder=[usual.first()] aria-describedby=(hint);
                },
            }
            small.muted id=(hint) { (sentence(&field.description)) }
        }
    }
}

/// A choice of the type for each column.
fn types(field: &Field, value: Option<&Value>, columns: &[Column]) -> Markup {
    let given = value.and_then(Value::as_object).cloned().unwrap_or_default();
    let lost = given.keys().filter(|name| columns.iter().all(|column| column.name != **name));
    html! {
        .ticks {
            @for column in columns.iter().map(|column| &column.name).chain(lost) {
                label { (column)
                    select name={ (key(field)) "." (column) } {
                        option value="" { "detect" }
                        @for of in &field.options { option selected[given.get(column).is_some_and(|it| it == of)] { (of) } }
                    }
                }
            }
        }
    }
}
