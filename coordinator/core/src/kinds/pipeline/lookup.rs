//! Asks the cache for the steps that are ready, and takes its answers.

use std::collections::{BTreeMap, BTreeSet};

use api::spec::command::ACTIVE_ENVIRONMENT;

use super::cache::{CacheEntry, Candidate, Found, LOOK_UP, Lookup};
use super::engine::{Engine, RawStep, Unit};
use super::graph::element;
use super::record::{StepState, StepStatus};
use super::step::short;

/// The names of these tasks begin with it, and go on with their steps. No step has such a name.
const TASK: &str = "(cache) ";

impl<'a> Engine<'a> {
    /// Takes the results of the tasks that have ended. Returns the steps that the others are about.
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
                // Not so if the leader has not accepted a hit before it.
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
            Ok(CacheEntry { run, record, properties, .. }) => {
                status.cache = format!("same code, data and settings as in run `{run}`");
                (status.record, status.from_run) = (Some(record), Some(run));
                (status.properties, status.started_ms) = (properties, Some(now));
                self.end(&name, StepState::Cached, "");
            }
            Err(why) => (status.cache, status.inputs) = (short(&why), inputs),
        }
    }

    /// Checks what only the leader knows about a hit.
    fn accept(&self, entry: CacheEntry) -> Result<CacheEntry, String> {
        let has_moved =
            |(name, id): &(&String, &String)| self.version_of(name).as_ref() != Some(*id);
        if let Some((name, id)) = entry.inputs.models.iter().find(has_moved) {
            return Err(format!("the model `{name}` is no longer `{id}`"));
        }
        let made = entry.properties["model"].as_str();
        if let Some(model) = made.filter(|model| self.version_of(model).is_none()) {
            return Err(format!("its model `{model}` was deleted"));
        }
        self.check_size(&entry.properties).map(|()| entry)
    }

    /// Starts one task for these steps.
    pub(super) fn look_up(&mut self, mut units: Vec<Unit<'a>>) {
        if units.is_empty() {
            return;
        }
        let names: Vec<&str> = units.iter().map(|unit| unit.name.as_str()).collect();
        let name = format!("{TASK}{}", names.join(" "));
        // Right after a step that has run, a hit is unlikely, and the steps behind it would be sent in vain.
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
        let candidate = |Unit { step, name, item }| Candidate {
            name,
            after: step.after.clone(),
            action: serde_json::from_str(step.action.get()).unwrap_or_default(),
            item,
            cache: step.cache.clone().unwrap_or_default(),
        };
        let active = ACTIVE_ENVIRONMENT.iter().filter_map(|name| definition.shell.get(*name));
        let lookup = Lookup {
            pipeline: self.spec.pipeline.clone(),
            run: self.id.to_owned(),
            context: self.context.clone(),
            before,
            steps: units.into_iter().map(candidate).collect(),
            not_code: definition.not_code.clone(),
            environment: active.cloned().collect(),
            is_fresh: self.spec.is_fresh,
            now_ms: self.view.now.0,
            tenant: None,
        };
        self.tasks.borrow_mut().push(LOOK_UP.task(name, &lookup));
    }

    /// Whether a step will be ready if those in `reached` are hits.
    fn may_follow(&self, step: &RawStep, reached: &BTreeSet<&str>) -> bool {
        let is_reached = |name: &String| reached.contains(name.as_str());
        let is_plain = step.cache.is_some() && step.each.is_none() && step.branch.is_none();
        is_plain
            && step.after.iter().any(is_reached)
            && step.after.iter().all(|name| is_reached(name) || self.state(name).is_success())
            && self.state(&step.name) == StepState::Pending
    }
}
