//! Prints the response to `cluster predict --explain`: how much each column changed each prediction.

use serde::Deserialize;

use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;

/// A table shows this many columns, and sums up the others.
const MAX_SHOWN_COLUMNS: usize = 10;
const MAX_CELL_CHARS: usize = 40;

#[derive(Deserialize)]
struct ExplainedResponse {
    #[serde(default)]
    label_headers: Vec<String>,
    explanations: Explanations,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Explanations {
    kernel_shap: Vec<Vec<Column>>,
    expected_values: Vec<Vec<f64>>,
}

#[derive(Deserialize)]
struct Column {
    feature_header: Option<String>,
    value: Option<String>,
    baseline: Option<String>,
    /// A text column can have several, one for each of its units.
    attributions: Vec<Attribution>,
}

#[derive(Deserialize)]
struct Attribution {
    /// One value for each class.
    attribution: Vec<f64>,
}

impl Column {
    fn effect(&self, class: usize) -> f64 {
        self.attributions.iter().filter_map(|it| it.attribution.get(class)).sum()
    }
}

/// Returns the error for a model without a baseline.
pub(super) fn unsupported_error(model: &str) -> CliError {
    CliError::usage(format!("`{model}` cannot explain its predictions")).with_hint(
        "--explain needs a classification or regression model that `cluster train` of this release has trained, \
         or an endpoint with SageMaker's ExplainerConfig",
    )
}

pub(super) fn print(global: &GlobalArgs, model: &str, body: &str) -> Result<()> {
    let response: ExplainedResponse =
        serde_json::from_str(body).map_err(|_| unsupported_error(model))?;
    if global.json {
        output::print_line(body.trim_end());
        return Ok(());
    }

    let Explanations { kernel_shap, expected_values } = &response.explanations;
    for (index, (columns, expected)) in kernel_shap.iter().zip(expected_values).enumerate() {
        if index > 0 {
            output::print_line("");
        }
        print_row(index + 1, columns, expected, &response.label_headers);
    }
    Ok(())
}

/// Prints the effects on the class with the highest score, largest first.
fn print_row(row_number: usize, columns: &[Column], expected: &[f64], classes: &[String]) {
    let score =
        |class: usize| expected[class] + columns.iter().map(|it| it.effect(class)).sum::<f64>();
    let Some(class) = (0..expected.len()).max_by(|a, b| score(*a).total_cmp(&score(*b))) else {
        return;
    };

    let decimals = decimal_places(score(class).abs().max(expected[class].abs()));
    let subject = match classes.get(class).filter(|_| classes.len() == expected.len()) {
        Some(name) if classes.len() > 1 => format!("the score of `{}`", output::sanitize(name)),
        _ => "the prediction".to_owned(),
    };
    output::print_line(&format!(
        "row {row_number}: {subject} is {:.decimals$}; for the baseline it is {:.decimals$}",
        score(class),
        expected[class]
    ));

    let mut ranked: Vec<(usize, &Column)> = columns.iter().enumerate().collect();
    ranked.sort_by(|a, b| b.1.effect(class).abs().total_cmp(&a.1.effect(class).abs()));
    let others = ranked.split_off(ranked.len().min(MAX_SHOWN_COLUMNS));

    let format_effect = |effect: f64| format!("{effect:+.decimals$}");
    let format_cell = |cell: &Option<String>| match cell.as_deref() {
        Some("") => "(missing)".to_owned(),
        text => output::truncate(text.unwrap_or("-"), MAX_CELL_CHARS),
    };
    let mut rows = Vec::from_iter(ranked.iter().map(|(position, column)| {
        let name = column.feature_header.clone().unwrap_or_else(|| (position + 1).to_string());
        let effect = format_effect(column.effect(class));
        vec![name, format_cell(&column.value), format_cell(&column.baseline), effect]
    }));
    if !others.is_empty() {
        let effect = format_effect(others.iter().map(|(_, column)| column.effect(class)).sum());
        rows.push(vec![format!("({} more)", others.len()), String::new(), String::new(), effect]);
    }
    output::print_table(&["column", "value", "baseline", "effect"], rows, "");
}

/// Returns the number of decimal places that shows about four digits of a value.
fn decimal_places(magnitude: f64) -> usize {
    (3.0 - magnitude.log10().trunc()).clamp(0.0, 12.0) as usize
}
