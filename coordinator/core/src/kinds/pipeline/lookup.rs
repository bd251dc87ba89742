//! Starts cache lookups for the steps that are ready, and applies their results.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{DesiredState, KIND_MODEL};
use api::spec::transform::KIND_TRANSFORM;
use serde_json::{Value, json};

use super::cache::{
    CACHE_LOOKUP_TASK, CacheCandidate, CacheEntry, CacheLookup, LookupResult, digest,
};
use super::engine::{PipelineEngine, RawStep, StepInstance};
use super::expression::{PathRoot, StepScope, references, to_plain_string};
use super::graph::element_name;
use super::inputs::{HOSTED_IMAGE_KEY, MODEL_FIELDS, find_fields};
use super::record::{StepInputs, StepState, StepStatus};
use super::step::truncate_reason;
use crate::kinds::analysis::Analysis;
use crate::kinds::function::{self, Function};
use crate::kinds::model::{self, Approval, Model};
use crate::kinds::{Kind, RecordOf, image};

/// SageMaker request fields that refer to changeable files indirectly, by name: a model, a model
/// group (for its baselines), and a function.
const INDIRECT_FIELDS: [&str; 3] = ["ModelName", "ModelPackageGroupName", "FunctionName"];
/// Fields that hold an image name, or an object with a `name`.
const IMAGE_FIELDS: [&str; 4] = ["image", "Image", "ImageUri", "TrainingImage"];
/// A lookup task's name is this prefix followed by its step names. No step name can start this way.
const LOOKUP_TASK_PREFIX: &str = "(cache) ";

impl<'a> PipelineEngine<'a> {
    /// Applies the results of finished lookups. Returns the steps whose lookups are still running.
    pub(super) fn apply_lookup_results(&mut self) -> BTreeSet<&'a str> {
        let view = self.view;
        let mut pending_lookups = BTreeSet::new();
        for task in view.task_names().filter(|_| !self.is_stopping).collect::<Vec<_>>() {
            let Some(names) = task.strip_prefix(LOOKUP_TASK_PREFIX) else { continue };
            let Some(results) = CACHE_LOOKUP_TASK.result(view, task) else {
                pending_lookups.extend(names.split(' '));
                self.tasks.borrow_mut().push(CACHE_LOOKUP_TASK.keep_alive(task));
                continue;
            };

            let all_misses = |reason: String| {
                let miss = |name: &str| LookupResult {
                    name: name.into(),
                    inputs: None,
                    entry: Err(reason.clone()),
                };
                names.split(' ').map(miss).collect()
            };

            let steps: BTreeMap<_, _> =
                self.snapshot.definition.steps.iter().map(|it| (&*it.name, it)).collect();
            for result in results.unwrap_or_else(all_misses) {
                let step = steps.get(result.name.split('[').next().unwrap_or_default());
                // A dependency may not have succeeded, if the leader rejected its cache hit.
                if step.is_some_and(|step| {
                    step.after.iter().all(|it| self.step_state(it).is_success())
                }) && self.step_state(&result.name) == StepState::Pending
                {
                    self.apply_result(result);
                }
            }
        }
        pending_lookups
    }

    fn apply_result(&mut self, LookupResult { name, inputs, entry }: LookupResult) {
        let now = self.view.now.0;
        let entry = entry.and_then(|entry| self.validate_hit(entry));
        let status = self.step_status_mut(&name);
        match entry {
            Ok(CacheEntry { run, record, properties, inputs, warnings, .. }) => {
                let unchecked = match inputs.unchecked.join(", ") {
                    list if list.is_empty() => list,
                    list => format!("; not checked: {list}"),
                };
                status.cache_note = truncate_reason(&format!(
                    "same code, data and settings as in run `{run}`{unchecked}"
                ));
                status.record = Some(record);
                status.from_run = Some(run);
                status.properties = properties;
                status.started_ms = Some(now);
                self.set_warnings(&name, warnings);
                self.finish_step(&name, StepState::Cached, "");
            }
            Err(reason) => (status.cache_note, status.inputs) = (truncate_reason(&reason), inputs),
        }
    }

    /// Validates a cache hit against the model records, which only the leader can read.
    fn validate_hit(&self, entry: CacheEntry) -> Result<CacheEntry, String> {
        let produced_model = entry.properties["model"].as_str();
        if let Some(model) =
            produced_model.filter(|model| self.model_version_identity(model).is_empty())
        {
            return Err(format!("its model `{model}` was deleted"));
        }

        if super::failed_checks::lacks_checked_gain(&entry.properties) {
            return Err("an earlier release trained its model, with a weaker check".into());
        }

        let needs_approval = [KIND_TRANSFORM, Analysis::NAME].contains(&entry.record.kind.as_str());
        for (name, version) in &entry.inputs.models {
            if self.model_version_identity(name) != *version {
                return Err(format!(
                    "`{name}` refers to a different model than in run `{}`",
                    entry.run
                ));
            }
            if let Some(record) = self.find_model(name).filter(|_| needs_approval) {
                model::check_approved(self.view.records(), &record).map_err(|it| it.to_string())?;
            }
        }

        self.check_size(&entry.properties).map(|()| entry)
    }

    fn find_model(&self, name: &str) -> Option<RecordOf<Model>> {
        // Record names are lowercase, whereas SageMaker names can have capitals. An alias keeps its
        // case.
        let (name, alias) = name.split_at(name.find('@').unwrap_or(name.len()));
        model::find(self.view.records(), &(name.to_lowercase() + alias)).ok()
    }

    /// Identifies the version that a model name resolves to, or returns an empty string. Includes
    /// the creation time, because ids can be reused after a deletion.
    pub(super) fn model_version_identity(&self, name: &str) -> String {
        let is_usable = |it: &RecordOf<Model>| {
            it.desired_state != DesiredState::Deleted
                && !matches!(model::state(it), model::ModelState::Failed(_))
        };
        let record = self.find_model(name).filter(is_usable);
        record.map(|it| format!("{} {}", it.id, it.created_ms)).unwrap_or_default()
    }

    /// Resolves the [`INDIRECT_FIELDS`] of a request. The cache reads the files at the URIs in the
    /// result.
    fn resolve_names(
        &self,
        instance: &StepInstance<'_>,
        action: &Value,
    ) -> Result<Vec<Value>, String> {
        let steps = &self.status.steps;
        let item = instance.item.as_ref();
        let scope = StepScope { steps, item, ..self.context.scope() };
        let resolve_name = |(key, name): (&str, &Value)| {
            let unresolved_error = |_| format!("its {key} is not known before it starts");
            let name = to_plain_string(&scope.resolve(name).map_err(unresolved_error)?);
            if key == "FunctionName" {
                let id = function::record_name(&name);
                let record = self.view.get::<RecordOf<Function>>(Function::NAME, id.as_str());
                return Ok(json!(record.map(|it| it.spec.request)));
            }

            let name = name.to_lowercase();
            let qualify = |name: api::Name| {
                crate::names::stored_name_in_scope(self.view.records(), KIND_MODEL, &name)
            };
            let name = name.parse().map(qualify).map_or(name.clone(), String::from);
            let versions: Vec<RecordOf<Model>> = self.view.list(KIND_MODEL, &format!("{name}:"));
            if key == "ModelName" {
                // An imported model gets a new version whenever its S3 data changes, so identify it
                // by its request rather than by its version.
                let spec = model::sagemaker_version(&versions).map(|it| &it.spec);
                let source = spec.and_then(|spec| spec.source.as_ref());
                let request = source.map(|source| &source.request);
                return Ok(json!([request, spec.map(|it| &it.from)]));
            }

            let approved = versions.iter().filter(|it| model::approval(it) == Approval::Approved);
            let newest = approved.max_by_key(|it| model::id(it).version);
            let details = newest.iter().flat_map(|it| &it.spec.annotations.details);
            let baselines = details.filter(|(name, _)| name.ends_with("DriftCheckBaselines"));
            Ok(baselines.map(|(_, it)| it.clone()).collect::<Value>())
        };

        find_fields(&action["request"], &INDIRECT_FIELDS).into_iter().map(resolve_name).collect()
    }

    /// Like `resolve_names`, plus the digests of the cluster-hosted images in which the step and
    /// its models run.
    fn resolve_names_and_images(
        &self,
        instance: &StepInstance<'_>,
        action: &Value,
    ) -> Result<Vec<Value>, String> {
        let mut resolved_names = self.resolve_names(instance, action)?;
        let records = self.view.records();
        if records.list_live(image::Image::NAME, "").next().is_none() {
            return Ok(resolved_names);
        }

        let scope = StepScope {
            steps: &self.status.steps,
            item: instance.item.as_ref(),
            ..self.context.scope()
        };
        let resolve_string = |name: &Value| {
            let unresolved_error = |_| "its image is not known before it starts".to_owned();
            scope.resolve(name).map(|it| to_plain_string(&it)).map_err(unresolved_error)
        };

        // Skip models that an earlier step has yet to create. That step's own cache key covers the
        // image.
        let models = find_fields(action, &MODEL_FIELDS)
            .into_iter()
            .filter_map(|(_, it)| resolve_string(it).ok());
        let models =
            Vec::from_iter(models.filter_map(|name| self.find_model(&name)).map(|it| it.spec));

        let values_to_search = json!([action, resolved_names, models]);
        for (_, field) in find_fields(&values_to_search, &IMAGE_FIELDS)
            .into_iter()
            .filter(|(_, field)| !field.is_null())
        {
            let name = resolve_string(field.get("name").unwrap_or(field))?;
            resolved_names.extend(
                image::resolve(records, &name).map(|it| json!({ HOSTED_IMAGE_KEY: [name, it] })),
            );
        }
        Ok(resolved_names)
    }

    /// Returns whether the names in a request still resolve as they did at lookup time.
    pub(super) fn names_resolve_unchanged(
        &self,
        instance: &StepInstance<'_>,
        inputs: &StepInputs,
    ) -> bool {
        inputs.resolved_names.is_empty()
            || self
                .resolve_names_and_images(instance, &parse_action(instance.step))
                .is_ok_and(|it| digest(&json!(it)) == inputs.resolved_names)
    }

    fn build_candidate(&self, instance: StepInstance<'_>) -> CacheCandidate {
        let step = instance.step;
        let action = parse_action(instance.step);
        let all_references = [&action].into_iter().chain(&step.each).flat_map(references).flatten();
        let referenced_steps = BTreeSet::from_iter(
            all_references.filter(|it| it.root == PathRoot::Steps).map(|it| it.name),
        );

        CacheCandidate {
            after: step.after.clone(),
            ordering_only: step
                .after
                .iter()
                .filter(|it| !referenced_steps.contains(*it))
                .cloned()
                .collect(),
            resolved_names: self.resolve_names_and_images(&instance, &action),
            action,
            name: instance.name,
            item: instance.item,
            cache: step.cache.clone().unwrap_or_default(),
        }
    }

    /// Starts one lookup task for these steps and for dependents that may also be hits.
    pub(super) fn start_lookup(&mut self, mut instances: Vec<StepInstance<'a>>) {
        if instances.is_empty() {
            return;
        }

        let names: Vec<&str> = instances.iter().map(|instance| instance.name.as_str()).collect();
        let name = format!("{LOOKUP_TASK_PREFIX}{}", names.join(" "));

        // A step is unlikely to be a hit if one of its dependencies was executed in this run. Look
        // ahead only from the other steps.
        let has_run = |name: &String| self.step_state(name) == StepState::Succeeded;
        let likely_hits =
            instances.iter().filter(|instance| !instance.step.after.iter().any(has_run));
        let mut assumed_hits: BTreeSet<&str> =
            likely_hits.map(|instance| instance.step.name.as_str()).collect();
        let definition = &self.snapshot.definition;
        for step in definition.steps.iter().filter(|_| !self.spec.bypass_cache) {
            if self.can_look_up_after(step, &assumed_hits) {
                assumed_hits.insert(&step.name);
                instances.push(StepInstance { step, name: step.name.clone(), item: None });
            }
        }

        let dependency_names: BTreeSet<&String> =
            instances.iter().flat_map(|instance| &instance.step.after).collect();
        let mut dependencies = BTreeMap::new();
        for (name, status) in
            dependency_names.into_iter().filter_map(|it| self.status.steps.get_key_value(it))
        {
            let elements = (0..status.each_items().map_or(0, <[_]>::len))
                .map(|index| element_name(name, index));
            let with_status =
                |name: String| Some((name.clone(), self.status.steps.get(&name)?.clone()));
            dependencies.extend(elements.chain([name.clone()]).filter_map(with_status));
        }
        dependencies.retain(|_, status: &mut StepStatus| status.state.is_success());

        let lookup = CacheLookup {
            pipeline: self.spec.pipeline.clone(),
            // The leader fills this in.
            project_prefix: String::new(),
            run: self.id.to_owned(),
            context: self.context.clone(),
            dependencies,
            steps: instances.into_iter().map(|instance| self.build_candidate(instance)).collect(),
            non_code_paths: definition.non_code_paths.clone(),
            shell: definition.shell.clone(),
            outputs: definition.outputs.clone(),
            bypass_cache: self.spec.bypass_cache,
            now_ms: self.view.now.0,
        };
        self.tasks.borrow_mut().push(CACHE_LOOKUP_TASK.task(name, &lookup));
    }

    /// Returns whether a step can be looked up once the steps in `assumed_hits` are hits.
    fn can_look_up_after(&self, step: &RawStep, assumed_hits: &BTreeSet<&str>) -> bool {
        let is_assumed_hit = |name: &String| assumed_hits.contains(name.as_str());
        let is_plain = step.cache.is_some() && step.each.is_none() && step.branch.is_none();
        is_plain
            && step.after.iter().any(is_assumed_hit)
            && step
                .after
                .iter()
                .all(|name| is_assumed_hit(name) || self.step_state(name).is_success())
            && self.step_state(&step.name) == StepState::Pending
            && find_fields(&parse_action(step)["request"], &INDIRECT_FIELDS).is_empty()
    }
}

fn parse_action(step: &RawStep) -> Value {
    serde_json::from_str(step.action.get()).unwrap_or_default()
}
