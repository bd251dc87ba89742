//! Renders and parses the editor's forms for a flow (a series of data preparation steps). The forms
//! are generated from field schemas, so nothing here is specific to a step type.

use std::sync::LazyLock;

use maud::{Html, html};
use python::flow::{FieldSchema, FlowSection, schema};
use serde_json::{Value, json};

use super::edit::{FlowDraft, FlowPart, find_step_type, step_type_name};
use super::preview::{Column, FlowPreview};
use crate::context::FormFields;
use crate::parts::{capitalize, render_message};

/// The fields that belong to the whole flow.
pub(super) static RESULT_FIELDS: LazyLock<[FieldSchema; 5]> = LazyLock::new(|| {
    let field = |name: &str, kind: &str, description: &str, options: &[&str]| FieldSchema {
        name: name.into(),
        kind: kind.into(),
        description: description.into(),
        default: options.first().map(|first| json!(first)),
        options: options.iter().map(|option| (*option).to_owned()).collect(),
        ..FieldSchema::default()
    };
    [
        field(
            "target",
            "column",
            "The column to predict. It is written first, and columns that leak it are reported.",
            &[],
        ),
        field(
            "output",
            "text",
            "The folder or `s3://` URI for a run's output tables. If empty, they are only saved as run artifacts.",
            &[],
        ),
        field("format", "choice", "The format of these tables.", &["csv", "parquet"]),
        field("header", "boolean", "Whether CSV files start with a header row.", &[]),
        field("seed", "integer", "Random seed for splitting and balancing rows.", &[]),
    ]
});

/// Returns a field's input name. The prefix avoids clashes with the form's own inputs.
fn input_name(field: &FieldSchema) -> String {
    format!("key.{}", field.name)
}

/// Parses a submitted form. An invalid number stays a string, which the preview then rejects.
pub(super) fn read_values(fields: &[FieldSchema], form: &FormFields) -> FlowSection {
    let read_field = |field: &FieldSchema| {
        let name = input_name(field);
        // Browsers submit every line break as CRLF.
        let mut inputs = form.get_all(&name).map(|text| text.replace("\r\n", "\n"));
        let parse_scalar = |text: &str| match serde_json::from_str::<Value>(text) {
            // TOML integers are limited to `i64`.
            Ok(value) if value.is_i64() || value.is_boolean() => value,
            Ok(value) if value.is_f64() && text.contains(['.', 'e', 'E']) => value,
            _ => json!(text),
        };
        let lines = |text: String| -> Vec<String> {
            text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
        };

        let value: Value = match field.kind.as_str() {
            "columns" | "choices" => inputs.collect(),
            "texts" => lines(inputs.next()?).into(),
            "numbers" => inputs.next()?.split_whitespace().map(parse_scalar).collect(),
            "integer" | "number" | "boolean" => parse_scalar(&inputs.next()?),
            "types" => {
                let prefix = format!("{name}.");
                let pairs = form.0.iter().filter_map(|(name, value)| {
                    Some((name.strip_prefix(&prefix)?.replace("\r\n", "\n"), json!(value)))
                });
                Value::Object(pairs.collect())
            }
            _ => inputs.next()?.into(),
        };
        (value != json!([]) && value != json!({})).then(|| (field.name.clone(), value))
    };

    fields.iter().filter_map(read_field).collect()
}

/// Formats a value for form inputs, with one string per list item.
fn input_strings(value: Option<&Value>) -> Vec<String> {
    match value {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(text)) => vec![text.clone()],
        Some(Value::Array(items)) => {
            items.iter().flat_map(|item| input_strings(Some(item))).collect()
        }
        Some(other) => vec![other.to_string()],
    }
}

/// Summarizes a step's values in one line.
pub(super) fn summary(step: &FlowSection) -> String {
    let mut fields = Vec::from_iter(
        find_step_type(step_type_name(step)).into_iter().flat_map(|definition| &definition.fields),
    );
    fields.sort_by_key(|field| !field.kind.starts_with("column"));
    let values = fields.iter().map(|field| match step.get(&field.name) {
        Some(Value::Bool(true)) => field.name.clone(),
        Some(Value::Bool(false)) => String::new(),
        value => input_strings(value).join(", "),
    });
    values.filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" · ")
}

/// The columns and tables that a form's fields can refer to.
struct FormChoices<'a> {
    columns: &'a [Column],
    tables: Vec<String>,
}

/// Renders the form for `part`. `rejected_form` restores the input of a failed submission.
pub(super) fn render(
    draft: &FlowDraft,
    part: &FlowPart,
    preview: &FlowPreview,
    rejected_form: Option<&FormFields>,
) -> Html {
    let flow = &draft.flow;
    let source_fields = schema().source.as_slice();
    let columns_after = |number: usize| preview.stages.get(number).map(|stage| &stage.columns);
    let step_form = |title: String, name: &str, values: FlowSection, previous_step: usize| {
        let (help_text, fields) = find_step_type(name).map_or(("", &[][..]), |definition| {
            (definition.description.as_str(), &definition.fields[..])
        });
        (
            format!("{title}: {}", capitalize(name)),
            help_text,
            fields,
            values,
            columns_after(previous_step),
        )
    };
    let table_help = "The steps `join` and `sql` can use it by its name.";

    let (title, help_text, fields, values, columns) = match part {
        FlowPart::Source => {
            ("Source".into(), "", source_fields, flow.source.clone(), columns_after(0))
        }
        FlowPart::Table(name) => {
            let values = flow.tables.get(name).cloned().unwrap_or_default();
            (format!("Table {name}"), table_help, source_fields, values, preview.tables.get(name))
        }
        FlowPart::NewTable => {
            ("New table".into(), table_help, source_fields, FlowSection::new(), None)
        }
        FlowPart::Step(number) => {
            let step = &flow.steps[number - 1];
            step_form(format!("Step {number}"), step_type_name(step), step.clone(), number - 1)
        }
        FlowPart::NewStep(previous_step, type_name) => {
            step_form("New step".into(), type_name, FlowSection::new(), *previous_step)
        }
        FlowPart::Result => {
            let last_columns = preview.stages.last().map(|stage| &stage.columns);
            (
                "Target and output".into(),
                "",
                &RESULT_FIELDS[..],
                draft.result_values(),
                last_columns,
            )
        }
    };

    let values = rejected_form.map_or(values, |form| read_values(fields, form));
    let tables = flow.tables.keys().cloned().collect();
    let choices = FormChoices { columns: columns.map_or(&[][..], Vec::as_slice), tables };
    let is_source = matches!(part, FlowPart::Source | FlowPart::Table(_) | FlowPart::NewTable);
    // Collapse a source's optional fields, because its format is nearly always detected
    // automatically.
    let (main_fields, advanced_fields): (Vec<_>, Vec<_>) =
        fields.iter().partition(|it| it.required || !is_source);
    let render_fields = |fields: &[&FieldSchema]| html! { @for field in fields { (render_field(field, values.get(&field.name), &choices)) } };

    html! {
        h2 { (title) }
        @if !help_text.is_empty() { p.muted { (render_message(help_text)) } }
        .fields {
            @if *part == FlowPart::NewTable {
                label { "Name" input name="name" required value=[rejected_form.and_then(|form| form.get("name"))]; }
            }
            (render_fields(&main_fields))
        }
        @if is_source {
            details open[advanced_fields.iter().any(|field| values.contains_key(&field.name))] {
                summary { "Database and file read options" }
                .fields {
                    (render_fields(&advanced_fields))
                    label { "Database password" input type="password" name="password" autocomplete="new-password" placeholder="unchanged"; }
                }
            }
        }
        .row {
            button.primary { "Apply" }
            @if let FlowPart::Step(number) = part {
                @if *number > 1 { button name="action" value="up" formnovalidate { "Move up" } }
                @if *number < flow.steps.len() { button name="action" value="down" formnovalidate { "Move down" } }
            }
            @if matches!(part, FlowPart::Step(_) | FlowPart::Table(_)) { button name="action" value="remove" formnovalidate { "Remove" } }
        }
    }
}

/// Renders one field. `flow.js` hides it while its `when` condition is false.
fn render_field(field: &FieldSchema, value: Option<&Value>, choices: &FormChoices<'_>) -> Html {
    let name = input_name(field);
    let label = capitalize(&field.name);
    let kind = field.kind.as_str();
    let hint_id = format!("hint-{}", field.name);
    let defaults = input_strings(field.default.as_ref());
    let is_choice = ["choice", "choices"].contains(&kind);
    let current_values =
        if value.is_none() && is_choice { defaults.clone() } else { input_strings(value) };

    let compatible_columns = choices
        .columns
        .iter()
        .filter(|it| field.types.is_empty() || field.types.contains(&it.data_type));
    let options: Vec<String> = match kind {
        "column" | "columns" => compatible_columns.map(|column| column.name.clone()).collect(),
        "table" => choices.tables.clone(),
        "boolean" => vec!["true".into(), "false".into()],
        _ => field.options.clone(),
    };

    // Keep listing a value that no longer exists, so that it is not dropped silently.
    let unselected_options = options.iter().filter(|name| !current_values.contains(name));
    let stale_values = current_values.iter().filter(|name| !options.contains(name));
    let condition = (!field.when.is_empty()).then(|| json!(field.when).to_string());
    let is_wide = ["columns", "choices", "types", "sql"].contains(&kind) || field.name == "uri";

    html! {
        fieldset.wide[is_wide] id={ "field-" (field.name) } data-when=[condition] {
            @match kind {
                "columns" | "choices" => {
                    legend { (label) }
                    .ticks {
                        @for item in current_values.iter().chain(unselected_options) {
                            label { input type="checkbox" name=(name) value=(item) checked[current_values.contains(item)]; (item) }
                        }
                    }
                }
                "types" => { legend { (label) } (column_type_selectors(field, value, choices.columns)) }
                "column" | "table" | "choice" | "boolean" => label { (label)
                    select name=(name) required[field.required] aria-describedby=(hint_id) {
                        @if !is_choice || defaults.is_empty() {
                            option value="" { @if let Some(default_value) = defaults.first() { "default: " (default_value) } }
                        }
                        @for item in stale_values.chain(&options) { option value=(item) selected[current_values.contains(item)] { (item) } }
                    }
                },
                "sql" | "texts" | "numbers" => label { (label) @if kind != "sql" { ", one per line" }
                    textarea name=(name) rows="3" spellcheck="false" required[field.required] placeholder=(defaults.join("\n")) aria-describedby=(hint_id) { (current_values.join("\n")) }
                },
                _ => label { (label)
                    input name=(name) value=[current_values.first()] required[field.required] placeholder=[defaults.first()] aria-describedby=(hint_id);
                },
            }
            small.muted id=(hint_id) { (render_message(&field.description)) }
        }
    }
}

/// Renders a type selector for each column.
fn column_type_selectors(field: &FieldSchema, value: Option<&Value>, columns: &[Column]) -> Html {
    let current_values = value.and_then(Value::as_object).cloned().unwrap_or_default();
    let stale_values =
        current_values.keys().filter(|name| columns.iter().all(|column| column.name != **name));
    html! {
        .ticks {
            @for column in columns.iter().map(|column| &column.name).chain(stale_values) {
                label { (column)
                    select name={ (input_name(field)) "." (column) } {
                        option value="" { "detect" }
                        @for data_type in &field.options { option selected[current_values.get(column).is_some_and(|it| it == data_type)] { (data_type) } }
                    }
                }
            }
        }
    }
}
