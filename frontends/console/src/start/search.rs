//! The extra form inputs for a hyperparameter search: ranges, objective and trial settings.

use std::collections::BTreeMap;

use api::protocol::command::{ApplyRequest, Precondition};
use api::schema::{AlgorithmSchema, Hyperparameter};
use api::space::SearchSpace;
use api::{JobSpec, Name, WorkloadSpec};
use coordinator_core::kinds::tuning::{self, TrialDefinition, TrialTemplate, TuningSpec};
use maud::{Html, html};
use requests::NativeAlgorithms;
use requests::search::{DEFAULT_OBJECTIVE, suggest_range};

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
            let value = values.get(&parameter.name).map(String::as_str);
            (parameter.clone(), suggest_range(parameter, value))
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
        native: &dyn NativeAlgorithms,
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
        let metric = requests::library::schema_for_job(native, job)?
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
        let note = requests::search::set_trial_template(native, &mut spec, 0, job, workload)?;
        tuning::validate_spec(&spec).map_err(PageError::invalid)?;
        let request = ApplyRequest {
            expected: Precondition::Absent,
            ..requests::search::apply_request(name, &spec)
        };
        Ok((request, note))
    }
}

#[cfg(test)]
mod tests {
    use api::resources::JobCapacity;
    use api::schema::{Engine, MetricDirection, channel, integer, metric};

    use super::*;

    /// One algorithm, whose plan changes with every searched key.
    struct MockAlgorithms;

    impl NativeAlgorithms for MockAlgorithms {
        fn schemas(&self) -> Vec<AlgorithmSchema> {
            vec![AlgorithmSchema {
                name: "mock".into(),
                description: String::new(),
                hyperparameters: vec![integer("layers", 2, (1, 8), "")],
                channels: vec![channel("validation", &["text/plain"], "")],
                metrics: vec![metric(DEFAULT_OBJECTIVE, MetricDirection::Minimize, "")],
                request_types: Vec::new(),
                engine: Engine::Network,
            }]
        }

        fn inherit_hyperparameters(&self, _: &mut JobSpec, _: &[u8]) -> requests::Result<()> {
            Ok(())
        }

        fn depends_on_capacity(&self, _: &JobSpec) -> bool {
            false
        }

        fn plan(&self, _: &mut JobSpec, _: &JobCapacity) -> requests::Result<Vec<String>> {
            Ok(Vec::new())
        }

        fn allow_varied_keys(&self, _: &mut JobSpec, varied: &[&str]) -> Option<String> {
            Some(format!("planned for any {}", varied.join(", ")))
        }
    }

    #[test]
    fn the_form_returns_the_planners_note() {
        let text = "name = 'a'\nalgorithm = 'mock'\nstop.max_steps = 1\n\
                    channels.validation.uri = 'file://y'";
        let mut job = JobSpec::parse(text, "job.toml", "/".as_ref(), &[]).expect("valid");
        requests::job::resolve(&MockAlgorithms, &mut job, None).expect("valid");

        let schema = requests::library::schema_for_job(&MockAlgorithms, &job).expect("known");
        let inputs = SearchInputs::new(&schema, &BTreeMap::new(), &BTreeMap::new());
        let form = FormFields(vec![
            (SEARCHED_FIELD.to_owned(), "layers".to_owned()),
            (format!("{RANGE_PREFIX}layers"), "int:1..4".to_owned()),
        ]);

        let result = inputs.build_request(
            &MockAlgorithms,
            &form,
            job.name.clone(),
            &job,
            job.clone().into(),
        );
        assert_eq!(result.expect("valid").1.as_deref(), Some("planned for any layers"));
    }
}
