//! `cluster algorithms`: describes the algorithms, from the same schemas that validate job files.

use api::schema::{AlgorithmSchema, Engine, Hyperparameter, HyperparameterKind, MetricDirection};
use python::LibraryAlgorithm;

use super::library;
use crate::args::{AlgorithmsArgs, GlobalArgs};
use crate::error::Result;
use crate::native_algorithms::LinkedAlgorithms;
use crate::output;

/// Lists all algorithms, or describes one.
pub fn show_algorithms(global: &GlobalArgs, args: &AlgorithmsArgs) -> Result<()> {
    if args.markdown {
        output::print_line(&render_markdown(&library::all_schemas(&LinkedAlgorithms)));
        return Ok(());
    }

    let Some(name) = &args.name else {
        let format_row =
            |schema: &AlgorithmSchema| vec![schema.name.clone(), schema.description.clone()];
        let header = ["name", "description"];
        let mut schemas = library::all_schemas(&LinkedAlgorithms);
        schemas.dedup_by(|second, first| second.name == first.name);
        output::print_list(global, &schemas, &header, format_row, "no algorithms");
        return Ok(());
    };

    let schemas = library::schemas_named(&LinkedAlgorithms, name)?;
    if global.json {
        output::print_json(&schemas[0]);
        return Ok(());
    }

    for (index, schema) in schemas.iter().enumerate() {
        let separator = if index > 0 { "\n" } else { "" };
        output::print_line(&format!("{separator}{}: {}", display_name(schema), schema.description));
        for SchemaTable { header, rows, .. } in schema_tables(schema) {
            output::print_line("");
            output::print_table(header, rows, "none");
        }
        output::print_line(&format!(
            "\naccepts requests of type {}",
            schema.request_types.join(", ")
        ));
    }
    Ok(())
}

/// Returns the algorithm's name. If two algorithms share the name, adds the settings whose presence
/// selects this algorithm.
fn display_name(schema: &AlgorithmSchema) -> String {
    let library_algorithm =
        LibraryAlgorithm::find_by_name(&schema.name).filter(|it| it.schema == *schema);
    match library_algorithm.map(|it| it.chosen_by.join(" or ")).unwrap_or_default() {
        keys if keys.is_empty() => schema.name.clone(),
        keys => format!("{} with {keys}", schema.name),
    }
}

/// One of the tables that describe an algorithm.
struct SchemaTable {
    header: &'static [&'static str],
    /// The Markdown version of `header`, which leaves self-explanatory columns untitled.
    markdown_header: &'static str,
    rows: Vec<Vec<String>>,
}

fn schema_tables(schema: &AlgorithmSchema) -> [SchemaTable; 3] {
    let channels = schema.channels.iter().map(|channel| {
        let requirement = if channel.required { "required" } else { "optional" };
        let types = channel.content_types.join(", ");
        vec![channel.name.clone(), requirement.into(), types, channel.description.clone()]
    });
    let mixed_channel = (schema.engine == Engine::Network).then(|| {
        let description = "More training data, mixed with `train` by each channel's `weight`.";
        vec!["train-NAME".into(), "optional".into(), "as for `train`".into(), description.into()]
    });

    let hyperparameters = schema.hyperparameters.iter().map(|parameter| {
        let (values, default) = match parameter {
            Hyperparameter { ignored: true, .. } => ("any".into(), "no effect".into()),
            Hyperparameter { required: true, .. } => {
                (format_allowed_values(parameter), "required".into())
            }
            _ => (format_allowed_values(parameter), parameter.default.to_string()),
        };
        vec![parameter.name.clone(), values, default, parameter.description.clone()]
    });

    let metrics = schema.metrics.iter().map(|metric| {
        let direction = match metric.direction {
            MetricDirection::Minimize => "lower is better",
            MetricDirection::Maximize => "higher is better",
        };
        vec![metric.name.clone(), direction.into(), metric.description.clone()]
    });

    [
        SchemaTable {
            header: &["channel", "needed", "content types", "description"],
            markdown_header: "| channel | | content types | |\n|---|---|---|---|",
            rows: channels.chain(mixed_channel).collect(),
        },
        SchemaTable {
            header: &["hyperparameter", "values", "default", "description"],
            markdown_header: "| hyperparameter | values | default | |\n|---|---|---|---|",
            rows: hyperparameters.collect(),
        },
        SchemaTable {
            header: &["metric", "direction", "description"],
            markdown_header: "| metric | | |\n|---|---|---|",
            rows: metrics.collect(),
        },
    ]
}

fn format_allowed_values(parameter: &Hyperparameter) -> String {
    match &parameter.kind {
        HyperparameterKind::Bool => "true, false".into(),
        HyperparameterKind::Integer { min, max } => format!("{min} … {max}"),
        HyperparameterKind::Float { min, max, .. } => format!("{min} … {max}"),
        HyperparameterKind::Choice { options } => options.join(", "),
        HyperparameterKind::Text => "text".into(),
    }
}

/// Renders `docs/reference/algorithms.md`. A test checks that the file is up to date.
fn render_markdown(schemas: &[AlgorithmSchema]) -> String {
    let mut text = String::from(
        "# Algorithms\n\nGenerated by `cluster algorithms --markdown` from the schemas that \
         validate job files.\n",
    );

    for schema in schemas {
        text += &format!("\n## {}\n\n{}\n", display_name(schema), schema.description);
        for SchemaTable { markdown_header, rows, .. } in schema_tables(schema) {
            text += &format!("\n{markdown_header}\n");
            for row in rows {
                text += &format!("| `{}` | {} |\n", row[0], row[1..].join(" | "));
            }
        }
        text += &format!("\nServes: {}.\n", schema.request_types.join(", "));
    }

    text.truncate(text.trim_end().len());
    text
}
