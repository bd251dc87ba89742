//! The columns of the table of runs, and the values in them.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::query::{FIELDS, Query, has_field};
use api::shown::{self, clip};
use api::tracking::RUN_KINDS;
use coordinator_core::kinds;
use history::curves::prominence;
use maud::{Markup, html};
use serde_json::Value;

use crate::page::{Problem, Result};
use crate::parts;

pub(crate) const METRICS: &str = "metrics.";
pub(crate) const PARAMETERS: &str = "hyperparameters.";
pub(super) const TAGS: &str = "tags.";
/// The columns that are no metric, parameter or tag, with their headings. Name and state are always shown.
pub(super) const GENERAL: [(&str, &str); 9] = [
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
const CHOSEN_MAX: usize = 200;
/// Metrics, and parameters, that are shown if the user has chosen no columns.
const DEFAULTS_MAX: usize = 3;
/// Metrics among which these are chosen.
const CANDIDATES_MAX: usize = 30;

/// The titles of the experiments by their ids.
pub(super) type Titles<'a> = BTreeMap<&'a str, &'a str>;

/// Some fields of a run, as the index has them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row(pub(crate) BTreeMap<String, Value>);

impl Row {
    /// Empty if the run lacks the field.
    pub(crate) fn text(&self, field: &str) -> &str {
        self.0.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn milliseconds(&self, field: &str) -> Option<u64> {
        self.0.get(field)?.as_u64()
    }

    fn number(&self, field: &str) -> Option<f64> {
        self.0.get(field)?.as_f64().or_else(|| self.text(field).parse().ok())
    }

    /// A value with all its digits.
    pub(crate) fn written(&self, field: &str) -> Option<String> {
        let value = self.0.get(field)?;
        Some(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    }

    /// A value for other programs: times in UTC, and durations in seconds.
    pub(super) fn exported(&self, field: &str, titles: &Titles<'_>) -> Option<String> {
        match field {
            "created" | "ended" => {
                let time = jiff::Timestamp::from_millisecond(self.0.get(field)?.as_i64()?);
                time.map(|time| time.to_string()).ok().or_else(|| self.written(field))
            }
            "duration" => Some((self.milliseconds(field)? as f64 / 1e3).to_string()),
            "experiment" => {
                let id = self.written(field)?;
                Some(titles.get(id.as_str()).map_or(id.clone(), |title| (*title).to_owned()))
            }
            _ => self.written(field),
        }
    }

    /// A value for people.
    pub(super) fn cell(&self, field: &str, titles: &Titles<'_>) -> Markup {
        let content = match field {
            "created" | "ended" => self.milliseconds(field).map(parts::ago),
            "duration" => self.milliseconds(field).map(|ms| html! { (parts::span(ms)) }),
            "cost" => self.number(field).map(|cost| html! { (shown::amount(cost)) }),
            "reason" => Some(parts::sentence(&clip(self.text(field), 200))),
            _ if field.starts_with(METRICS) => self.number(field).map(|value| {
                html! { span title=[self.written(field)] { (shown::metric(value)) } }
            }),
            _ if field.starts_with(PARAMETERS) => {
                self.written(field).map(|text| parts::rounded(&text, 36))
            }
            _ => self.exported(field, titles).map(|text| parts::clipped(&text, 36)),
        };
        html! {
            td.number[is_numeric(field)].prose[field == "reason"] {
                @match content { Some(content) => (content), None => span.muted { "–" } }
            }
        }
    }
}

pub(super) fn is_numeric(field: &str) -> bool {
    field.starts_with(METRICS) || ["duration", "cost"].contains(&field)
}

/// The name of a column, and what sort of column it is.
pub(super) fn heading(field: &str) -> (&str, Option<&'static str>) {
    let sorts = [(METRICS, "metric"), (PARAMETERS, "parameter"), (TAGS, "tag")];
    let named =
        sorts.into_iter().find_map(|(it, sort)| Some((field.strip_prefix(it)?, Some(sort))));
    let general = GENERAL.iter().find(|(name, _)| *name == field);
    named.unwrap_or((general.map_or(field, |(_, heading)| heading), None))
}

/// Refuses too many columns, and those that no run can have.
pub(super) fn check(chosen: &[&str]) -> Result<()> {
    let own = RUN_KINDS.into_iter().filter_map(kinds::named).flat_map(|kind| kind.columns());
    let known: Vec<&str> = FIELDS.iter().chain(own).copied().collect();
    Err(Problem::invalid(match chosen.iter().find(|field| !has_field(&known, field)) {
        Some(field) => format!(
            "there is no column `{field:.80}`: expected one such as `{METRICS}loss`, `{PARAMETERS}lr` or `{TAGS}team`"
        ),
        None if chosen.len() > CHOSEN_MAX => {
            format!("{} columns are chosen: expected at most {CHOSEN_MAX}", chosen.len())
        }
        None => return Ok(()),
    }))
}

/// These columns, and those that are always shown.
pub(super) fn fields_for<'a>(columns: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let fields = BTreeSet::from_iter(columns.into_iter().chain(["title", "state"]));
    fields.into_iter().map(str::to_owned).collect()
}

/// The columns that a query is about.
fn asked(query: &Query) -> impl Iterator<Item = &str> {
    let fields = query
        .order
        .iter()
        .chain(query.filter.iter().filter(|it| it.kind.is_none()).map(|it| &it.field));
    let unshown = ["title", "name", "state", "text", "discarded", "experiment", "parent"];
    fields.map(String::as_str).filter(move |field| !unshown.contains(field))
}

/// What [`defaults`] chooses from. `known`: the fields that the runs have.
pub(super) fn candidates<'a>(query: &'a Query, known: &'a [String]) -> Vec<&'a str> {
    let mut metrics: Vec<&str> =
        known.iter().filter_map(|it| it.starts_with(METRICS).then_some(&**it)).collect();
    metrics.sort_by_cached_key(|field| prominence(&field[METRICS.len()..]));
    metrics.truncate(CANDIDATES_MAX);
    metrics.into_iter().chain([PARAMETERS, "experiment", "duration"]).chain(asked(query)).collect()
}

/// The fields among which the column Quality chooses. `known`: the fields that the runs have.
pub(super) fn of_quality(known: &[String]) -> Vec<String> {
    let ranked = crate::quality::ranked(known.iter().filter_map(|it| it.strip_prefix(METRICS)));
    ranked.into_iter().take(2 * CANDIDATES_MAX).map(|name| format!("{METRICS}{name}")).collect()
}

/// The columns that tell these runs apart, and those that the query is about.
pub(super) fn defaults(query: &Query, rows: &[Row]) -> Vec<String> {
    let mut values = BTreeMap::<&str, Vec<&Value>>::new();
    for (field, value) in rows.iter().flat_map(|row| &row.0) {
        values.entry(field).or_default().push(value);
    }
    let differs =
        |field: &str| values.get(field).is_some_and(|all| all.iter().any(|it| *it != all[0]));
    let best = |prefix: &str| {
        let mut fields: Vec<&str> =
            values.keys().copied().filter(|it| it.starts_with(prefix)).collect();
        fields.retain(|field| prefix == METRICS || rows.len() == 1 || differs(field));
        // Runs of different kinds would leave most cells empty.
        fields.retain(|field| 2 * values[field].len() >= rows.len());
        fields.sort_by_cached_key(|field| {
            let (is_of_machine, rank) = prominence(&field[prefix.len()..]);
            (is_of_machine, rows.len() - values[field].len(), rank)
        });
        fields.into_iter().take(DEFAULTS_MAX)
    };
    let general = ["experiment", "created", "duration"];
    let general = general.into_iter().filter(|field| *field != "experiment" || differs(field));
    let mut seen = BTreeSet::new();
    let all = general.chain(asked(query)).chain(best(METRICS)).chain(best(PARAMETERS));
    all.filter(|field| seen.insert(*field)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_defaults_are_common_metrics_parameters_that_differ_and_the_order() {
        let row = |lr: &str, own: &str| {
            let fields = json!({
                "experiment": "0", "hyperparameters.lr": lr, "hyperparameters.same": "1", own: 1,
                "metrics.a": 1, "metrics.accuracy": 1, "metrics.loss": 1, "metrics.system:cpu": 1,
            });
            Row(serde_json::from_value(fields).expect("a row"))
        };
        let rows = [row("0.1", "metrics.rare_loss"), row("0.2", "tags.team")];
        let query = Query { order: Some("tags.team".into()), ..Query::default() };
        assert_eq!(
            defaults(&query, &rows).join(" "),
            "created duration tags.team metrics.loss metrics.accuracy metrics.a hyperparameters.lr"
        );
    }
}
