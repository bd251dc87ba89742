//! Starts cache lookups for the steps that are ready, and applies their results.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{Desired, KIND_MODEL};
use api::spec::transform::KIND_TRANSFORM;
use serde_json::{Value, json};

use super::cache::{CacheEntry, Candidate, Found, LOOK_UP, Lookup, digest};
use super::engine::{Engine, RawStep, Unit};
use super::expression::{Root, Scope, references, text};
use super::graph::element;
use super::inputs::{KEPT, MODELS, members_in};
use super::record::{Inputs, StepState, StepStatus};
use super::step::short;
use crate::kinds::analysis::Analysis;
use crate::kinds::function::{self, Function};
use crate::kinds::model::{self, Approval, Model};
use crate::kinds::{Kind, RecordOf, image};

/// Request fields whose names stand for files that can change: a model, a group's baselines, and a
/// function.
const NAMES: [&str; 3] = ["ModelName", "ModelPackageGroupName", "FunctionName"];
/// Fields that hold an image name, or an object with a `name`.
const IMAGES: [&str; 4] = ["image", "Image", "ImageUri", "TrainingImage"];
/// A lookup task's name is this prefix followed by its step names. No step name can start this way.
const TASK: &str = "(cache) ";

impl<'a> Engine<'a> {
    /// Applies the results of finished lookups. Returns the steps whose lookups are still running.
    pub(super) fn take_lookups(&mut self) -> BTreeSet<&'a str> {
        let (view, mut covered) = (self.view, BTreeSet::new());
        for task in view.tasks().filter(|_| !self.is_stopping).collect::<Vec<_>>() {
            let Some(names) = task.strip_prefix(TASK) else { continue };
            let Some(found) = LOOK_UP.result(view, task) else {
                covered.extend(names.split(' '));
                self.tasks.borrow_mut().push(LOOK_UP.started(task));
                continue;
            };

            let failed = |why: String| {
                let miss =
                    |name: &str| Found { name: name.into(), inputs: None, entry: Err(why.clone()) };
                names.split(' ').map(miss).collect()
            };

            let steps: BTreeMap<_, _> =
                self.copy.definition.steps.iter().map(|it| (&*it.name, it)).collect();
            for found in found.unwrap_or_else(failed) {
                let step = steps.get(found.name.split('[').next().unwrap_or_default());
                // A dependency may not have succeeded, if the leader rejected its cache hit.
                if step.is_some_and(|step| step.after.iter().all(|it| self.state(it).is_success()))
                    && self.state(&found.name) == StepState::Pending
                {
                    self.take(found);
                }
            }
        }
        covered
    }

    fn take(&mut self, Found { name, inputs, entry }: Found) {
        let (now, entry) = (self.view.now.0, entry.and_then(|entry| self.accept(entry)));
        let status = self.step(&name);
        match entry {
            Ok(CacheEntry { run, record, properties, inputs, .. }) => {
                let unchecked = match inputs.unchecked.join(", ") {
                    all if all.is_empty() => all,
                    all => format!("; not checked: {all}"),
                };
                status.cache =
                    short(&format!("same code, data and settings as in run `{run}`{unchecked}"));
                (status.record, status.from_run) = (Some(record), Some(run));
                (status.properties, status.started_ms) = (properties, Some(now));
                self.end(&name, StepState::Cached, "");
            }
            Err(why) => (status.cache, status.inputs) = (short(&why), inputs),
        }
    }

    /// Validates a cache hit against the model records, which only the leader can read.
    fn accept(&self, entry: CacheEntry) -> Result<CacheEntry, String> {
        let made = entry.properties["model"].as_str();
        if let Some(model) = made.filter(|model| self.version_of(model).is_empty()) {
            return Err(format!("its model `{model}` was deleted"));
        }

        let needs_approval = [KIND_TRANSFORM, Analysis::NAME].contains(&entry.record.kind.as_str());
        for (name, version) in &entry.inputs.models {
            if self.version_of(name) != *version {
                return Err(format!("`{name}` means another model than in run `{}`", entry.run));
            }
            if let Some(found) = self.model(name).filter(|_| needs_approval) {
                model::check_approved(self.view.records(), &found).map_err(|it| it.to_string())?;
            }
        }

        self.check_size(&entry.properties).map(|()| entry)
    }

    fn model(&self, name: &str) -> Option<RecordOf<Model>> {
        // SageMaker's names can have capitals, and so can aliases.
        let (name, alias) = name.split_at(name.find('@').unwrap_or(name.len()));
        model::find(self.view.records(), &(name.to_lowercase() + alias)).ok()
    }

    /// Identifies the version that a model name resolves to, or returns an empty string. Includes
    /// the creation time, because ids can be reused after a deletion.
    pub(super) fn version_of(&self, name: &str) -> String {
        let is_usable = |it: &RecordOf<Model>| {
            it.desired != Desired::Deleted && !matches!(model::state(it), model::State::Failed(_))
        };
        let found = self.model(name).filter(is_usable);
        found.map(|it| format!("{} {}", it.id, it.created_ms)).unwrap_or_default()
    }

    /// Resolves the [`INDIRECT_FIELDS`] of a request. The cache reads the files at the URIs in the
    /// result.
    fn meant(&self, unit: &Unit<'_>, action: &Value) -> Result<Vec<Value>, String> {
        let (steps, item) = (&self.status.steps, unit.item.as_ref());
        let scope = Scope { steps, item, ..self.context.scope() };
        let meant = |(key, name): (&str, &Value)| {
            let unknown = |_| format!("its {key} is not known before it begins");
            let name = text(&scope.resolve(name).map_err(unknown)?);
            if key == "FunctionName" {
                let id = function::name_of(&name);
                let found = self.view.get::<RecordOf<Function>>(Function::NAME, id.as_str());
                return Ok(json!(found.map(|it| it.spec.request)));
            }

            let name = name.to_lowercase();
            let own =
                |name: api::Name| crate::names::claim_own(self.view.records(), KIND_MODEL, &name);
            let name = name.parse().map(own).map_or(name.clone(), String::from);
            let versions: Vec<RecordOf<Model>> = self.view.list(KIND_MODEL, &format!("{name}:"));
            if key == "ModelName" {
                // A model with a source gets a new version when its data have changed.
                let spec = model::of_sagemaker(&versions).map(|it| &it.spec);
                let source = spec.and_then(|spec| spec.source.as_ref());
                let request = source.map(|source| &source.request);
                return Ok(json!([request, spec.map(|it| &it.from)]));
            }

            let approved = versions.iter().filter(|it| model::approval(it) == Approval::Approved);
            let newest = approved.max_by_key(|it| model::id(it).version);
            let details = newest.iter().flat_map(|it| &it.spec.about.details);
            let baselines = details.filter(|(name, _)| name.ends_with("DriftCheckBaselines"));
            Ok(baselines.map(|(_, it)| it.clone()).collect::<Value>())
        };

        members_in(&action["request"], &NAMES).into_iter().map(meant).collect()
    }

    /// Like `resolve_names`, plus the digests of the cluster-hosted images in which the step and
    /// its models run.
    fn meant_with_images(&self, unit: &Unit<'_>, action: &Value) -> Result<Vec<Value>, String> {
        let mut meant = self.meant(unit, action)?;
        let records = self.view.records();
        if records.live(image::Image::NAME, "").next().is_none() {
            return Ok(meant);
        }

        let scope =
            Scope { steps: &self.status.steps, item: unit.item.as_ref(), ..self.context.scope() };
        let resolved = |name: &Value| {
            let unknown = |_| "its image is not known before it begins".to_owned();
            scope.resolve(name).map(|it| text(&it)).map_err(unknown)
        };

        // A model of an earlier step does not exist yet. That step has the image in its own key.
        let models =
            members_in(action, &MODELS).into_iter().filter_map(|(_, it)| resolved(it).ok());
        let models = Vec::from_iter(models.filter_map(|name| self.model(&name)).map(|it| it.spec));

        let all = json!([action, meant, models]);
        for (_, field) in members_in(&all, &IMAGES).into_iter().filter(|(_, field)| !field.is_null()) {
            let name = resolved(field.get("name").unwrap_or(field))?;
            meant.extend(image::resolve(records, &name).map(|it| json!({ KEPT: [name, it] })));
        }
        Ok(meant)
    }

    /// Returns whether the names in a request still resolve as they did at lookup time.
    pub(super) fn means_the_same(&self, unit: &Unit<'_>, inputs: &Inputs) -> bool {
        inputs.meant.is_empty()
            || self
                .meant_with_images(unit, &action_of(unit.step))
                .is_ok_and(|it| digest(&json!(it)) == inputs.meant)
    }

    fn candidate(&self, unit: Unit<'_>) -> Candidate {
        let (step, action) = (unit.step, action_of(unit.step));
        let read = [&action].into_iter().chain(&step.each).flat_map(references).flatten();
        let read = BTreeSet::from_iter(read.filter(|it| it.root == Root::Steps).map(|it| it.name));

        Candidate {
            after: step.after.clone(),
            only_after: step.after.iter().filter(|it| !read.contains(*it)).cloned().collect(),
            meant: self.meant_with_images(&unit, &action),
            action,
            name: unit.name,
            item: unit.item,
            cache: step.cache.clone().unwrap_or_default(),
        }
    }

    /// Starts one lookup task for these steps and for dependents that may also be hits.
    pub(super) fn look_up(&mut self, mut units: Vec<Unit<'a>>) {
        if units.is_empty() {
            return;
        }

        let names: Vec<&str> = units.iter().map(|unit| unit.name.as_str()).collect();
        let name = format!("{TASK}{}", names.join(" "));

        // A hit is unlikely right after a step that actually ran, so such a step's dependents are
        // not included.
        let has_run = |name: &String| self.state(name) == StepState::Succeeded;
        let hopeful = units.iter().filter(|unit| !unit.step.after.iter().any(has_run));
        let mut reached: BTreeSet<&str> = hopeful.map(|unit| unit.step.name.as_str()).collect();
        let definition = &self.copy.definition;
        for step in definition.steps.iter().filter(|_| !self.spec.is_fresh) {
            if self.may_follow(step, &reached) {
                reached.insert(&step.name);
                units.push(Unit { step, name: step.name.clone(), item: None });
            }
        }

        let needed: BTreeSet<&String> = units.iter().flat_map(|unit| &unit.step.after).collect();
        let mut before = BTreeMap::new();
        for (name, status) in
            needed.into_iter().filter_map(|it| self.status.steps.get_key_value(it))
        {
            let elements = (0..status.list().map_or(0, <[_]>::len)).map(|at| element(name, at));
            let with_status =
                |name: String| Some((name.clone(), self.status.steps.get(&name)?.clone()));
            before.extend(elements.chain([name.clone()]).filter_map(with_status));
        }
        before.retain(|_, status: &mut StepStatus| status.state.is_success());

        let lookup = Lookup {
            pipeline: self.spec.pipeline.clone(),
            part: String::new(),
            run: self.id.to_owned(),
            context: self.context.clone(),
            before,
            steps: units.into_iter().map(|unit| self.candidate(unit)).collect(),
            not_code: definition.not_code.clone(),
            shell: definition.shell.clone(),
            outputs: definition.outputs.clone(),
            is_fresh: self.spec.is_fresh,
            now_ms: self.view.now.0,
        };
        self.tasks.borrow_mut().push(LOOK_UP.task(name, &lookup));
    }

    /// Returns whether a step can be looked up once the steps in `assumed_hits` are hits.
    fn may_follow(&self, step: &RawStep, reached: &BTreeSet<&str>) -> bool {
        let is_reached = |name: &String| reached.contains(name.as_str());
        let is_plain = step.cache.is_some() && step.each.is_none() && step.branch.is_none();
        is_plain
            && step.after.iter().any(is_reached)
            && step.after.iter().all(|name| is_reached(name) || self.state(name).is_success())
            && self.state(&step.name) == StepState::Pending
            && members_in(&action_of(step)["request"], &NAMES).is_empty()
    }
}

fn action_of(step: &RawStep) -> Value {
    serde_json::from_str(step.action.get()).unwrap_or_default()
}
