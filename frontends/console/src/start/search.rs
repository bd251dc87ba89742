//! What a form adds to a job to search for its hyperparameters: their ranges, the objective, and the trials.

use std::collections::BTreeMap;

use api::protocol::command::{Apply, Expected};
use api::schema::{AlgorithmSchema, Hyperparameter, Kind};
use api::space::Space;
use api::{JobSpec, Name, Spec};
use coordinator_core::kinds::Kind as _;
use coordinator_core::kinds::tuning::{self, Definition, Template, Tuning, TuningSpec};
use maud::{Markup, html};
use requests::search::JOB_OBJECTIVE;
use serde_json::json;

use super::inputs::{Input, grid};
use crate::page::{Problem, Result, field};
use crate::parts;
use crate::visit::Fields;

/// The field that names each parameter that is searched.
const SEARCHED: &str = "searched";
const RANGE: &str = "range.";
/// The parameters that people search first. The others are folded.
const USUAL: [&str; 14] = [
    "learning_rate",
    "eta",
    "max_depth",
    "depth",
    "num_leaves",
    "min_child_weight",
    "subsample",
    "feature_fraction",
    "weight_decay",
    "wd",
    "l1",
    "dropout",
    "k",
    "num_factors",
];

/// The fields of a search.
pub(super) struct Search {
    /// The parameters that can be searched, each with the range that is offered.
    ranges: Vec<(Hyperparameter, String)>,
    settings: Vec<Input>,
}

impl Search {
    /// `values`: the hyperparameters of the job. `reported`: its metrics, if it has run.
    pub(super) fn new(
        schema: &AlgorithmSchema,
        values: &BTreeMap<String, String>,
        reported: &BTreeMap<String, f64>,
    ) -> Self {
        let tunable = schema.hyperparameters.iter().filter(|it| it.tunable && !it.ignored);
        let ranges = tunable.map(|it| {
            let value = values.get(&it.name).cloned().unwrap_or_else(|| it.default.to_string());
            (it.clone(), around(&it.kind, value.parse().ok()))
        });
        let mut metrics = Vec::from_iter(schema.metrics.iter().map(|it| it.name.as_str()));
        metrics.sort_by_key(|name| {
            (
                !reported.contains_key(*name),
                *name != JOB_OBJECTIVE,
                !name.starts_with("validation:"),
            )
        });
        let first = metrics.first().copied().unwrap_or_default();
        let settings = vec![
            Input::new(
                "objective",
                "Objective",
                "The best trial has the best last value of this metric.",
            )
            .or(first)
            .among(metrics),
            Input { hint: "20, or the whole grid".into(), ..Input::new("trials", "Trials", "") },
            Input::new("parallel", "Trials at the same time", "").or(1),
            Input::new("strategy", "Strategy", "A grid needs lists or whole numbers.")
                .or("bayesian")
                .among(["random", "grid", "hyperband"]),
        ];
        Self { ranges: ranges.collect(), settings }
    }

    /// What a new form has.
    pub(super) fn offered(&self) -> Fields {
        let first = USUAL.iter().find(|name| self.ranges.iter().any(|(it, _)| it.name == **name));
        let ranges =
            self.ranges.iter().map(|(it, range)| (format!("{RANGE}{}", it.name), range.clone()));
        Fields(ranges.collect()).with(SEARCHED, first.copied())
    }

    pub(super) fn draw(&self, form: &Fields) -> Markup {
        let is_ticked = |it: &Hyperparameter| form.all(SEARCHED).any(|name| name == it.name);
        let all = self.ranges.iter().map(|(it, _)| it);
        let (usual, rare): (Vec<_>, Vec<_>) =
            all.partition(|it| USUAL.contains(&it.name.as_str()) || is_ticked(it));
        let rows = |all: &[&Hyperparameter]| {
            html! {
                @for it in all {
                    @let key = format!("{RANGE}{}", it.name);
                    .range {
                        label { input type="checkbox" name=(SEARCHED) value=(it.name) checked[is_ticked(it)]; (it.name) }
                        input name=(key) value=[form.get(&key)] aria-label={ "Range of " (it.name) } spellcheck="false";
                        small { (parts::sentence(&it.description)) }
                    }
                }
            }
        };
        html! {
            h2 { "What is searched" }
            p.muted { (parts::sentence("Tick the hyperparameters. A range is `0..0.5`, `log:1e-5..1`, `int:2..10` or a list such as `adam,sgd`.")) }
            (rows(&usual))
            @if !rare.is_empty() { details open[usual.is_empty()] { summary { "More ranges (" (rare.len()) ")" } (rows(&rare)) } }
            h2 { "Trials" }
            (grid(&self.settings, form, ""))
        }
    }

    /// The search that a form describes. `workload`: what the cluster runs for the job.
    pub(super) fn apply(
        &self,
        form: &Fields,
        name: Name,
        job: &JobSpec,
        workload: Spec,
    ) -> Result<Apply> {
        let mut space = Space::default();
        for name in form.all(SEARCHED) {
            let range = form.get(&format!("{RANGE}{name}")).unwrap_or_default().parse();
            space.add(name, range).map_err(Problem::invalid)?;
        }
        if space.ranges().is_empty() {
            return Err(Problem::invalid("nothing is searched: tick at least one hyperparameter"));
        }
        let objective = form.get("objective").unwrap_or(&self.settings[0].default).to_owned();
        let metric =
            requests::library::schema(job)?.metrics.into_iter().find(|it| it.name == objective);
        // An unknown one is refused below.
        let direction = metric.map_or(api::schema::Direction::Minimize, |it| it.direction);
        let template = Template::Workload(Box::new(workload.clone()));
        let definition = Definition { name: String::new(), objective, space, template };
        let mut spec = TuningSpec {
            strategy: super::choice(form, "strategy")?.unwrap_or_default(),
            parallel: field(form, "parallel")?.unwrap_or(1),
            ..TuningSpec::new(vec![definition], direction, 0)
        };
        spec.trials = match field(form, "trials")? {
            Some(trials) => trials,
            None => requests::search::default_trials(&spec)?,
        };
        requests::search::define(&mut spec, 0, job, workload)?;
        tuning::check(&spec).map_err(Problem::invalid)?;
        Ok(Apply { expected: Expected::Absent, ..Apply::new(Tuning::NAME, name, json!(spec)) })
    }
}

/// A range around a value. That of the schema has all legal values, which are mostly useless ones.
fn around(kind: &Kind, value: Option<f64>) -> String {
    let ends = |factor: f64, otherwise: [f64; 2], min: f64, max: f64| {
        let ends = value.filter(|it| *it > 0.0).map_or(otherwise, |it| [it / factor, it * factor]);
        ends.map(|it| format!("{it:.1e}").parse().unwrap_or(it).max(min).min(max))
    };
    match kind {
        Kind::Bool => "true,false".into(),
        Kind::Choice { options } => options.join(","),
        Kind::Integer { min, max } => {
            let [low, high] = ends(2.0, [1.0, 10.0], *min as f64, *max as f64);
            format!("int:{}..{}", low.ceil(), high.floor())
        }
        Kind::Float { min, max, log: true } => {
            let [low, high] = ends(10.0, [1e-4, 0.1], *min, *max);
            format!("log:{low}..{high}")
        }
        Kind::Float { min, max, .. } => {
            let [low, high] = ends(2.0, [0.0, 1.0], *min, *max);
            format!("{low}..{high}")
        }
        Kind::Text => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use api::space::Range;

    use super::*;

    #[test]
    fn the_schemas_allow_the_ends_of_all_ranges_that_are_offered() {
        for schema in requests::library::schemas() {
            for (parameter, range) in
                Search::new(&schema, &BTreeMap::new(), &BTreeMap::new()).ranges
            {
                let (min, max) = match parameter.kind {
                    Kind::Integer { min, max } => (min as f64, max as f64),
                    Kind::Float { min, max, .. } => (min, max),
                    _ => continue,
                };
                let is_inside = matches!(range.parse(), Ok(Range::Numbers(it)) if min <= it.min && it.max <= max);
                assert!(is_inside, "{} of {}: {range}", parameter.name, schema.name);
            }
        }
    }
}
