//! Connects `requests` and the console to the numeric crates, on which they do not depend.

use algorithms::ModelDescriptor;
use api::JobSpec;
use api::resources::JobCapacity;
use api::schema::AlgorithmSchema;
use requests::{NativeAlgorithms, RequestError, library};

/// The algorithms and the planner that are compiled into this program.
pub struct LinkedAlgorithms;

impl NativeAlgorithms for LinkedAlgorithms {
    fn schemas(&self) -> Vec<AlgorithmSchema> {
        algorithms::algorithm_schemas()
    }

    fn inherit_hyperparameters(
        &self,
        spec: &mut JobSpec,
        descriptor_json: &[u8],
    ) -> requests::Result<()> {
        let descriptor: ModelDescriptor = store::parse_descriptor(descriptor_json)?;
        let algorithm = algorithms::find_algorithm(&spec.algorithm).map_err(usage_error)?;
        algorithm
            .inherit_hyperparameters(&descriptor, &mut spec.hyperparameters)
            .map_err(usage_error)
    }

    fn depends_on_capacity(&self, spec: &JobSpec) -> bool {
        match library::for_job(spec) {
            Some(library) => library.can_use_gpu() && spec.unset.device,
            None => planner::plan_depends_on_hosts(spec) || planner::has_unset_gpu_settings(spec),
        }
    }

    fn plan(&self, spec: &mut JobSpec, capacity: &JobCapacity) -> requests::Result<Vec<String>> {
        if let Some(library) = library::for_job(spec) {
            let choose_device = || planner::choose_library_device(spec, capacity);
            return Ok(Vec::from_iter(library.can_use_gpu().then(choose_device).flatten()));
        }

        let gpu_note = planner::choose_gpu_settings(spec, capacity);
        let plan_note = planner::resolve_auto_plan(spec, &capacity.hosts).map_err(usage_error)?;
        Ok(gpu_note.into_iter().chain(plan_note).collect())
    }

    fn allow_varied_keys(&self, spec: &mut JobSpec, varied: &[&str]) -> Option<String> {
        planner::allow_varied_keys(spec, varied)
    }
}

fn usage_error(error: impl std::error::Error) -> RequestError {
    RequestError::usage(error.to_string())
}

#[cfg(test)]
mod tests {
    use api::WorkloadSpec;
    use api::resources::{Gpu, HostResources};
    use api::schema::{HyperparameterKind, MetricDirection};
    use api::space::{ParameterRange, SearchSpace};
    use api::units::ByteSize;
    use coordinator_core::kinds::tuning::{TrialDefinition, TrialTemplate, TuningSpec};
    use requests::search::{DEFAULT_OBJECTIVE, set_trial_template, suggest_range};

    use super::*;

    #[test]
    fn a_search_reports_the_gpu_settings_that_it_changes() {
        let text = "name = 'a'\nalgorithm = 'transformer'\nresources.device = 'cuda'\n\
                    stop.max_steps = 1\nchannels.train.uri = 'file://x'\n\
                    channels.validation.uri = 'file://y'";
        let mut job = JobSpec::parse(text, "job.toml", "/".as_ref(), &[]).expect("valid");
        requests::job::resolve(&LinkedAlgorithms, &mut job, None).expect("valid");
        let capacity = JobCapacity::default();
        requests::job::plan_and_validate(&LinkedAlgorithms, &mut job, &capacity).expect("valid");

        let mut space = SearchSpace::default();
        space.add("layers", "int:1..4".parse()).expect("valid");
        let workload = WorkloadSpec::from(job.clone());
        let definition = TrialDefinition {
            name: String::new(),
            objective: DEFAULT_OBJECTIVE.into(),
            space,
            template: TrialTemplate::Workload(Box::new(workload.clone())),
        };
        let mut search = TuningSpec::new(vec![definition], MetricDirection::Minimize, 4);

        let result = set_trial_template(&LinkedAlgorithms, &mut search, 0, &job, workload);
        let note = result.expect("valid").expect("a note");
        assert!(note.starts_with("chose batch.lanes = 8"), "{note}");
    }

    #[test]
    fn a_library_that_can_use_a_gpu_gets_one_by_default() {
        let gpu = Gpu { id: 0, kind: "NVIDIA H200".into(), memory: ByteSize(140 << 30) };
        let host = HostResources { gpus: vec![gpu], ..HostResources::default() };
        let capacity = JobCapacity { hosts: vec![host], gpu_quota: None };

        for (algorithm, settings, expected_gpus) in [
            ("xgboost", "", 1),
            ("xgboost", "resources.device = 'cpu'", 0),
            ("xgboost", "resources.ranks = 2", 0),
            ("lightgbm", "", 0),
        ] {
            let text = format!(
                "name = 'a'\nalgorithm = '{algorithm}'\nchannels.train.uri = 'file://x'\n{settings}"
            );
            let mut job = JobSpec::parse(&text, "job.toml", "/".as_ref(), &[]).expect("valid");
            requests::job::resolve(&LinkedAlgorithms, &mut job, None).expect("valid");
            requests::job::plan_and_validate(&LinkedAlgorithms, &mut job, &capacity)
                .expect("valid");

            let command = library::for_job(&job).expect("a library").build_command(&job);
            assert_eq!(command.expect("valid").resources.gpus, expected_gpus, "{text}");
        }
    }

    #[test]
    fn suggested_ranges_are_within_schema_limits() {
        for schema in library::all_schemas(&LinkedAlgorithms) {
            for parameter in schema.hyperparameters.iter().filter(|it| it.tunable && !it.ignored) {
                let (min, max) = match parameter.kind {
                    HyperparameterKind::Integer { min, max } => (min as f64, max as f64),
                    HyperparameterKind::Float { min, max, .. } => (min, max),
                    _ => continue,
                };
                let range = suggest_range(parameter, None);
                let is_inside = matches!(range.parse(), Ok(ParameterRange::Numbers(it)) if min <= it.min && it.max <= max);
                assert!(is_inside, "{} of {}: {range}", parameter.name, schema.name);
            }
        }
    }
}
