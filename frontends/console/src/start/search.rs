//! The extra form inputs for a hyperparameter search: ranges, objective and trial settings.

use std::collections::BTreeMap;

use api::protocol::command::{ApplyRequest, Precondition};
use api::schema::{AlgorithmSchema, Hyperparameter, HyperparameterKind};
use api::space::SearchSpace;
use api::{JobSpec, Name, WorkloadSpec};
use coordinator_core::kinds::tuning::{self, TrialDefinition, TrialTemplate, TuningSpec};
use maud::{Html, html};
use requests::search::DEFAULT_OBJECTIVE;

use super::inputs::{FormInput, render_grid};
use crate::context::FormFields;
use crate::page::{PageError, Result, parse_field};
use crate::parts;

/// The repeated field that names the hyperparameters to search.
const SEARCHED_FIELD: &str = "searched";
const RANGE_PREFIX: &str = "range.";
/// The most commonly tuned hyperparameters. The others are collapsed.
const COMMON_HYPERPARAMETERS: [&str; 14] = [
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

/// The form inputs for a search.
pub(super) struct SearchInputs {
    /// The tunable hyperparameters, each with a suggested range.
    ranges: Vec<(Hyperparameter, String)>,
    settings: Vec<FormInput>,
}

impl SearchInputs {
    /// Creates the inputs from the job's hyperparameter `values` and, if the job has run, its
    /// metrics.
    pub(super) fn new(
        schema: &AlgorithmSchema,
        values: &BTreeMap<String, String>,
        run_metrics: &BTreeMap<String, f64>,
    ) -> Self {
        let tunable_parameters =
            schema.hyperparameters.iter().filter(|it| it.tunable && !it.ignored);
        let ranges = tunable_parameters.map(|parameter| {
            let value = values
                .get(&parameter.name)
                .cloned()
                .unwrap_or_else(|| parameter.default.to_string());
            (parameter.clone(), suggest_range(&parameter.kind, value.parse().ok()))
        });

        let mut metrics = Vec::from_iter(schema.metrics.iter().map(|it| it.name.as_str()));
        metrics.sort_by_key(|name| {
            (
                !run_metrics.contains_key(*name),
                *name != DEFAULT_OBJECTIVE,
                !name.starts_with("validation:"),
            )
        });
        let default_objective = metrics.first().copied().unwrap_or_default();

        let settings = vec![
            FormInput::new(
                "objective",
                "Objective",
                "Trials are ranked by the final value of this metric.",
            )
            .with_default(default_objective)
            .with_options(metrics),
            FormInput {
                placeholder: "20, or the whole grid".into(),
                ..FormInput::new("trials", "Trials", "")
            },
            FormInput::new("parallel", "Parallel trials", "").with_default(1),
            FormInput::new("strategy", "Strategy", "Grid search needs lists or integer ranges.")
                .with_default("bayesian")
                .with_options(["random", "grid", "hyperband"]),
        ];
        Self { ranges: ranges.collect(), settings }
    }

    /// Returns the values of a new form.
    pub(super) fn initial_values(&self) -> FormFields {
        let preselected_name = COMMON_HYPERPARAMETERS
            .iter()
            .find(|name| self.ranges.iter().any(|(it, _)| it.name == **name));
        let ranges = self
            .ranges
            .iter()
            .map(|(it, range)| (format!("{RANGE_PREFIX}{}", it.name), range.clone()));
        FormFields(ranges.collect()).with(SEARCHED_FIELD, preselected_name.copied())
    }

    pub(super) fn render(&self, form: &FormFields) -> Html {
        let is_checked =
            |it: &Hyperparameter| form.get_all(SEARCHED_FIELD).any(|name| name == it.name);
        let parameters = self.ranges.iter().map(|(it, _)| it);
        let (common_parameters, other_parameters): (Vec<_>, Vec<_>) = parameters
            .partition(|it| COMMON_HYPERPARAMETERS.contains(&it.name.as_str()) || is_checked(it));

        let rows = |parameters: &[&Hyperparameter]| {
            html! {
                @for parameter in parameters {
                    @let key = format!("{RANGE_PREFIX}{}", parameter.name);
                    .range {
                        label { input type="checkbox" name=(SEARCHED_FIELD) value=(parameter.name) checked[is_checked(parameter)]; (parameter.name) }
                        input name=(key) value=[form.get(&key)] aria-label={ "Range of " (parameter.name) } spellcheck="false";
                        small { (parts::render_message(&parameter.description)) }
                    }
                }
            }
        };

        html! {
            h2 { "Search space" }
            p.muted { (parts::render_message("Select the hyperparameters to tune. A range is `0..0.5`, `log:1e-5..1`, `int:2..10` or a list such as `adam,sgd`.")) }
            (rows(&common_parameters))
            @if !other_parameters.is_empty() { details open[common_parameters.is_empty()] { summary { "More ranges (" (other_parameters.len()) ")" } (rows(&other_parameters)) } }
            h2 { "Trials" }
            (render_grid(&self.settings, form, ""))
        }
    }

    /// Builds the request that creates the search. `workload` is the spec that the cluster runs for
    /// `job`. Also returns a note if the ranges change what was chosen for the job.
    pub(super) fn build_request(
        &self,
        form: &FormFields,
        name: Name,
        job: &JobSpec,
        workload: WorkloadSpec,
    ) -> Result<(ApplyRequest, Option<String>)> {
        let mut space = SearchSpace::default();
        for name in form.get_all(SEARCHED_FIELD) {
            let range = form.get(&format!("{RANGE_PREFIX}{name}")).unwrap_or_default().parse();
            space.add(name, range).map_err(PageError::invalid)?;
        }
        if space.ranges().is_empty() {
            return Err(PageError::invalid(
                "nothing to search: select at least one hyperparameter",
            ));
        }

        // The first setting is the objective.
        let objective = form.get("objective").unwrap_or(&self.settings[0].default).to_owned();
        let metric = requests::library::schema_for_job(job)?
            .metrics
            .into_iter()
            .find(|it| it.name == objective);
        // An unknown objective is rejected below.
        let direction = metric.map_or(api::schema::MetricDirection::Minimize, |it| it.direction);

        let template = TrialTemplate::Workload(Box::new(workload.clone()));
        let definition = TrialDefinition { name: String::new(), objective, space, template };
        // The trial count starts as 0, and is set below.
        let mut spec = TuningSpec {
            strategy: super::parse_choice(form, "strategy")?.unwrap_or_default(),
            parallel: parse_field(form, "parallel")?.unwrap_or(1),
            ..TuningSpec::new(vec![definition], direction, 0)
        };
        spec.trials = match parse_field(form, "trials")? {
            Some(trials) => trials,
            None => requests::search::default_trials(&spec)?,
        };

        // 0 is the index of the only trial definition.
        let note = requests::search::set_trial_template(&mut spec, 0, job, workload)?;
        tuning::validate_spec(&spec).map_err(PageError::invalid)?;
        let request = ApplyRequest {
            expected: Precondition::Absent,
            ..requests::search::apply_request(name, &spec)
        };
        Ok((request, note))
    }
}

/// Suggests a range around `value`. The schema's range covers all legal values, most of which are
/// useless.
fn suggest_range(kind: &HyperparameterKind, value: Option<f64>) -> String {
    let bounds = |factor: f64, fallback: [f64; 2], min: f64, max: f64| {
        let bounds = value.filter(|it| *it > 0.0).map_or(fallback, |it| [it / factor, it * factor]);
        // Round to two significant digits, and clamp to the legal range.
        bounds.map(|it| format!("{it:.1e}").parse().unwrap_or(it).max(min).min(max))
    };

    match kind {
        HyperparameterKind::Bool => "true,false".into(),
        HyperparameterKind::Choice { options } => options.join(","),
        HyperparameterKind::Integer { min, max } => {
            let [low, high] = bounds(2.0, [1.0, 10.0], *min as f64, *max as f64);
            format!("int:{}..{}", low.ceil(), high.floor())
        }
        HyperparameterKind::Float { min, max, log: true } => {
            let [low, high] = bounds(10.0, [1e-4, 0.1], *min, *max);
            format!("log:{low}..{high}")
        }
        HyperparameterKind::Float { min, max, .. } => {
            let [low, high] = bounds(2.0, [0.0, 1.0], *min, *max);
            format!("{low}..{high}")
        }
        HyperparameterKind::Text => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use api::space::ParameterRange;

    use super::*;

    #[test]
    fn a_search_reports_the_gpu_settings_that_it_changes() {
        let text = "name = 'a'\nalgorithm = 'transformer'\nresources.device = 'cuda'\n\
                    stop.max_steps = 1\nchannels.train.uri = 'file://x'\n\
                    channels.validation.uri = 'file://y'";
        let mut job = JobSpec::parse(text, "job.toml", "/".as_ref(), &[]).expect("valid");
        requests::job::resolve(&mut job, None).expect("valid");
        let capacity = api::resources::JobCapacity::default();
        requests::job::plan_and_validate(&mut job, &capacity).expect("valid");

        let schema = requests::library::schema_for_job(&job).expect("known");
        let inputs = SearchInputs::new(&schema, &BTreeMap::new(), &BTreeMap::new());
        let form = FormFields(vec![
            (SEARCHED_FIELD.to_owned(), "layers".to_owned()),
            (format!("{RANGE_PREFIX}layers"), "int:1..4".to_owned()),
        ]);

        let result = inputs.build_request(&form, job.name.clone(), &job, job.clone().into());
        let note = result.expect("valid").1.expect("a note");
        assert!(note.starts_with("chose batch.lanes = 8"), "{note}");
    }

    #[test]
    fn suggested_ranges_are_within_schema_limits() {
        for schema in requests::library::all_schemas() {
            for (parameter, range) in
                SearchInputs::new(&schema, &BTreeMap::new(), &BTreeMap::new()).ranges
            {
                let (min, max) = match parameter.kind {
                    HyperparameterKind::Integer { min, max } => (min as f64, max as f64),
                    HyperparameterKind::Float { min, max, .. } => (min, max),
                    _ => continue,
                };
                let is_inside = matches!(range.parse(), Ok(ParameterRange::Numbers(it)) if min <= it.min && it.max <= max);
                assert!(is_inside, "{} of {}: {range}", parameter.name, schema.name);
            }
        }
    }
}
