//! Column selection and value formatting for the runs table.

use std::collections::{BTreeMap, BTreeSet};

use api::display::{self, truncate};
use api::protocol::query::{COMMON_FIELDS, Query, has_field};
use api::tracking::RUN_KINDS;
use coordinator_core::kinds;
use history::curves::display_order;
use maud::{Html, html};
use serde_json::Value;

use crate::page::{PageError, Result};
use crate::parts;
use crate::quality::{metrics_of_fields, objective_metric};

pub(crate) const METRIC_PREFIX: &str = "metrics.";
pub(crate) const PARAMETER_PREFIX: &str = "hyperparameters.";
pub(super) const TAG_PREFIX: &str = "tags.";
/// The columns other than metrics, parameters and tags, with their headings. Name and state are
/// always shown.
pub(super) const GENERAL_COLUMNS: [(&str, &str); 9] = [
    ("experiment", "Experiment"),
    ("user", "User"),
    ("kind", "Kind"),
    ("id", "Id"),
    ("created", "Created"),
    ("ended", "Ended"),
    ("duration", "Duration"),
    ("cost", "Cost"),
    ("reason", "Why"),
];
const MAX_SELECTED_COLUMNS: usize = 200;
/// How many metrics, and how many parameters, are shown when the user has selected no columns.
const MAX_DEFAULT_COLUMNS: usize = 3;
/// How many metrics are considered for the default columns.
const MAX_CANDIDATE_METRICS: usize = 30;

/// Experiment titles by id.
pub(super) type ExperimentTitles<'a> = BTreeMap<&'a str, &'a str>;

/// Selected fields of a run, as stored in the index.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunRow(pub(crate) BTreeMap<String, Value>);

impl RunRow {
    /// Returns a string field, or an empty string if the run lacks it.
    pub(crate) fn text(&self, field: &str) -> &str {
        self.0.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn milliseconds(&self, field: &str) -> Option<u64> {
        self.0.get(field)?.as_u64()
    }

    fn number(&self, field: &str) -> Option<f64> {
        self.0.get(field)?.as_f64().or_else(|| self.text(field).parse().ok())
    }

    /// Formats a value without rounding.
    pub(crate) fn format_exact(&self, field: &str) -> Option<String> {
        let value = self.0.get(field)?;
        Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    }

    /// Formats a value for machine use: times in UTC and durations in seconds.
    pub(super) fn format_for_export(
        &self,
        field: &str,
        titles: &ExperimentTitles<'_>,
    ) -> Option<String> {
        match field {
            "created" | "ended" => {
                let time = jiff::Timestamp::from_millisecond(self.0.get(field)?.as_i64()?);
                time.map(|time| time.to_string()).ok().or_else(|| self.format_exact(field))
            }
            "duration" => Some((self.milliseconds(field)? as f64 / 1e3).to_string()),
            "experiment" => {
                let id = self.format_exact(field)?;
                Some(titles.get(id.as_str()).map_or(id.clone(), |title| (*title).to_owned()))
            }
            _ => self.format_exact(field),
        }
    }

    /// Renders a value as a human-readable table cell.
    pub(super) fn render_cell(&self, field: &str, titles: &ExperimentTitles<'_>) -> Html {
        let content = match field {
            "created" | "ended" => self.milliseconds(field).map(parts::time_ago),
            "duration" => self.milliseconds(field).map(|ms| html! { (parts::format_duration(ms)) }),
            "cost" => self.number(field).map(|cost| html! { (display::format_money(cost)) }),
            "reason" => Some(parts::render_message(&truncate(self.text(field), 200))),
            _ if field.starts_with(METRIC_PREFIX) => self.number(field).map(|value| {
                html! { span title=[self.format_exact(field)] { (display::format_metric(value)) } }
            }),
            _ if field.starts_with(PARAMETER_PREFIX) => {
                self.format_exact(field).map(|text| parts::render_rounded(&text, 36))
            }
            _ => {
                self.format_for_export(field, titles).map(|text| parts::render_truncated(&text, 36))
            }
        };

        html! {
            td.number[is_numeric(field)].prose[field == "reason"] {
                @match content { Some(content) => (content), None => span.muted { "–" } }
            }
        }
    }
}

pub(super) fn is_numeric(field: &str) -> bool {
    field.starts_with(METRIC_PREFIX) || ["duration", "cost"].contains(&field)
}

/// Returns a column's display name and its category, such as "metric".
pub(super) fn heading(field: &str) -> (&str, Option<&'static str>) {
    let categories =
        [(METRIC_PREFIX, "metric"), (PARAMETER_PREFIX, "parameter"), (TAG_PREFIX, "tag")];
    let prefixed_heading = categories
        .into_iter()
        .find_map(|(prefix, category)| Some((field.strip_prefix(prefix)?, Some(category))));
    let general_column = GENERAL_COLUMNS.iter().find(|(name, _)| *name == field);
    prefixed_heading.unwrap_or((general_column.map_or(field, |(_, heading)| heading), None))
}

/// Rejects a selection with too many columns, or with a column that no run can have.
pub(super) fn validate_selection(selected_columns: &[&str]) -> Result<()> {
    let kind_columns =
        RUN_KINDS.into_iter().filter_map(kinds::by_name).flat_map(|kind| kind.columns());
    let available_fields: Vec<&str> = COMMON_FIELDS.iter().chain(kind_columns).copied().collect();

    Err(PageError::invalid(
        match selected_columns.iter().find(|field| !has_field(&available_fields, field)) {
            Some(field) => format!(
                "there is no column `{field:.80}`: expected one such as `{METRIC_PREFIX}loss`, `{PARAMETER_PREFIX}lr` or `{TAG_PREFIX}team`"
            ),
            None if selected_columns.len() > MAX_SELECTED_COLUMNS => {
                format!(
                    "{} columns are selected: expected at most {MAX_SELECTED_COLUMNS}",
                    selected_columns.len()
                )
            }
            None => return Ok(()),
        },
    ))
}

/// Returns `columns` plus the ones that are always shown.
pub(super) fn with_required_fields<'a>(columns: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let fields = BTreeSet::from_iter(columns.into_iter().chain(["title", "state"]));
    fields.into_iter().map(str::to_owned).collect()
}

/// Returns the columns that a query sorts or filters by.
fn referenced_columns(query: &Query) -> impl Iterator<Item = &str> {
    let fields = query
        .order
        .iter()
        .chain(query.filter.iter().filter(|it| it.kind.is_none()).map(|it| &it.field));
    let excluded_fields = ["title", "name", "state", "text", "discarded", "experiment", "parent"];
    fields.map(String::as_str).filter(move |field| !excluded_fields.contains(field))
}

/// Returns the fields that [`choose_defaults`] chooses from.
pub(super) fn default_candidates<'a>(
    query: &'a Query,
    available_fields: &'a [String],
) -> Vec<&'a str> {
    let mut metrics: Vec<&str> = available_fields
        .iter()
        .filter_map(|it| it.starts_with(METRIC_PREFIX).then_some(&**it))
        .collect();
    metrics.sort_by_cached_key(|field| display_order(&field[METRIC_PREFIX.len()..]));
    metrics.truncate(MAX_CANDIDATE_METRICS);
    metrics
        .into_iter()
        .chain([PARAMETER_PREFIX, "experiment", "duration"])
        .chain(referenced_columns(query))
        .collect()
}

/// Returns the candidate fields for the Quality column.
pub(super) fn quality_fields(available_fields: &[String]) -> Vec<String> {
    let ranked_names = crate::quality::rank_quality_metrics(
        available_fields.iter().filter_map(|it| it.strip_prefix(METRIC_PREFIX)),
    );
    // These tell which metric an `automl` job has optimized.
    let gain_prefix = format!("{METRIC_PREFIX}{}", crate::quality::GAIN_PREFIX);
    let gain_fields = available_fields.iter().filter(|field| field.starts_with(&gain_prefix));

    ranked_names
        .into_iter()
        .take(2 * MAX_CANDIDATE_METRICS)
        .map(|name| format!("{METRIC_PREFIX}{name}"))
        .chain(gain_fields.take(MAX_CANDIDATE_METRICS).cloned())
        .collect()
}

/// Returns whether any of the runs is an `automl` job. Their metrics depend on their tables, so the
/// Quality column suits them better than any fixed columns.
pub(super) fn has_automl_run(rows: &[RunRow]) -> bool {
    rows.iter().any(|row| objective_metric(&metrics_of_fields(&row.0)).is_some())
}

/// Chooses the columns that distinguish these runs, plus those that the query references.
pub(super) fn choose_defaults(query: &Query, rows: &[RunRow]) -> Vec<String> {
    let mut values = BTreeMap::<&str, Vec<&Value>>::new();
    for (field, value) in rows.iter().flat_map(|row| &row.0) {
        values.entry(field).or_default().push(value);
    }

    let differs = |field: &str| {
        values
            .get(field)
            .is_some_and(|field_values| field_values.iter().any(|it| *it != field_values[0]))
    };
    let top_fields = |prefix: &str| {
        let mut fields: Vec<&str> =
            values.keys().copied().filter(|it| it.starts_with(prefix)).collect();
        fields.retain(|field| prefix == METRIC_PREFIX || rows.len() == 1 || differs(field));
        // Skip fields that most runs lack, which is common when runs of different kinds are mixed.
        fields.retain(|field| 2 * values[field].len() >= rows.len());
        fields.sort_by_cached_key(|field| {
            let (is_system_metric, rank) = display_order(&field[prefix.len()..]);
            (is_system_metric, rows.len() - values[field].len(), rank)
        });
        fields.into_iter().take(MAX_DEFAULT_COLUMNS)
    };

    let general_columns = ["experiment", "created", "duration"];
    let general_columns =
        general_columns.into_iter().filter(|field| *field != "experiment" || differs(field));
    let shows_metrics = !has_automl_run(rows);
    let mut seen = BTreeSet::new();
    let columns = general_columns
        .chain(referenced_columns(query))
        .chain(top_fields(METRIC_PREFIX).filter(|_| shows_metrics))
        .chain(top_fields(PARAMETER_PREFIX));
    columns.filter(|field| seen.insert(*field)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaults_are_common_metrics_varying_parameters_and_the_sort_field() {
        let row = |lr: &str, extra_field: &str| {
            let fields = json!({
                "experiment": "0", "hyperparameters.lr": lr, "hyperparameters.same": "1", extra_field: 1,
                "metrics.a": 1, "metrics.accuracy": 1, "metrics.loss": 1, "metrics.system:cpu": 1,
            });
            RunRow(serde_json::from_value(fields).expect("a row"))
        };
        let rows = [row("0.1", "metrics.rare_loss"), row("0.2", "tags.team")];
        let query = Query { order: Some("tags.team".into()), ..Query::default() };

        assert_eq!(
            choose_defaults(&query, &rows).join(" "),
            "created duration tags.team metrics.loss metrics.accuracy metrics.a hyperparameters.lr"
        );
    }
}
