//! Drives one step of a pipeline run: starts its attempts, tracks its record, and collects its
//! result.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::Expected;
use api::records::{Phase, Reference};
use api::spec::Spec;
use api::spec::buckets::{Form, Output, SAVED_OUTPUT, When};
use serde_json::{Value, json};

use super::answer::PipelineAnswer;
use super::cache::{self, CacheEntry, KEEP, Keep, READ, digest};
use super::definition::StepAction;
use super::engine::{Engine, Unit};
use super::expression::{InFile, Scope, Unresolved, shown, text};
use super::inputs::models_in;
use super::properties::{self, ANSWERED, OUTCOME};
use super::record::{CHECK_JOB, DESCRIBE, Describe, StepState, TAGS};
use crate::kinds::child::{Child, PREPARE, Request, Sender};
use crate::kinds::task::TaskType;
use crate::kinds::{self, Action, Kind, RecordOf};
use crate::names;
use crate::transaction::RecordKey;

/// Limits on the number and total size of the records that one plan creates.
const STARTS_MAX: usize = 64;
const START_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a step's reason. One record may hold thousands of them.
const REASON_BYTES_MAX: usize = 600;
/// Maximum total size of all steps' properties and lists.
const RESULT_BYTES_MAX: usize = 1 << 20;
/// Results up to this size are always accepted.
const SMALL_BYTES: usize = 400;
const PAUSE_MS_MAX: f64 = 24.0 * 3_600_000.0;

impl<'a> Engine<'a> {
    /// Starts the next attempt, unless it needs one of the run's parallel slots and none is free.
    pub(super) fn begin(&mut self, unit: &Unit<'a>, room: &mut usize) {
        let has_record = StepAction::has_record(&unit.step.action);
        if has_record && *room == 0 {
            return;
        }
        *room -= usize::from(has_record);

        let is_unowned = self.action(unit).is_ok_and(|action| action.is_unowned());
        let (now, status) = (self.view.now.0, self.step(&unit.name));
        status.record = status.record.take().filter(|_| is_unowned && status.due_ms.is_none());
        status.attempts += u32::from(status.record.is_none());
        (status.state, status.due_ms, status.ended_ms) = (StepState::Running, None, None);
        status.started_ms.get_or_insert(now);
        status.reason.clear();

        self.observe(unit);
    }

    /// Advances a step that has started.
    pub(super) fn observe(&mut self, unit: &Unit<'a>) {
        let Some(status) = self.status.steps.get(&unit.name) else { return };
        let moved = match (status.state, status.record.clone()) {
            (StepState::Running, Some(record)) => self.follow(unit, &record),
            (StepState::Running, None) if self.is_stopping => {
                return self.end(&unit.name, StepState::Stopped, "");
            }
            (StepState::Running, None) => self.launch(unit),
            (StepState::Waiting, _) => self.take_answer(unit),
            _ => Ok(()),
        };
        if let Err(Unresolved::Wrong(why)) = moved {
            self.fail(unit, &why, false);
        }
    }

    fn action(&self, unit: &Unit<'_>) -> Result<StepAction, String> {
        serde_json::from_slice(unit.step.action.get().as_bytes()).map_err(|error| error.to_string())
    }

    fn attempt(&self, unit: &Unit<'_>) -> u32 {
        self.status.steps.get(&unit.name).map_or(0, |status| status.attempts)
    }

    /// Requests a background task for this attempt, and returns its result if it has finished.
    fn ask<In, Out>(
        &self,
        unit: &Unit<'_>,
        task_type: &TaskType<In, Out>,
        detail: &str,
        input: impl FnOnce() -> In,
    ) -> Option<Result<Out, String>> {
        let name = format!("{} {} {task_type} {detail}", unit.name, self.attempt(unit));
        let name = name.trim_end();

        let result = task_type.result(self.view, name);
        let task = if result.is_none() { task_type.task(name, &input()) } else { task_type.started(name) };
        self.tasks.borrow_mut().push(task);
        result
    }

    /// Calls `evaluate` with the step's expression scope.
    pub(super) fn in_scope<T>(
        &self,
        unit: &Unit<'_>,
        name: &str,
        work: impl FnOnce(&Scope<'_>) -> T,
    ) -> T {
        let read = |file: &InFile| {
            self.ask(unit, &READ, &format!("{} {}", file.uri, file.path), || file.clone())
        };
        let (context, steps, item) = (&self.context, &self.status.steps, unit.item.as_ref());
        work(&Scope { context, steps, item, name, output: &self.output(unit), read: &read })
    }

    /// Returns the output URI for this attempt. It is unique, so that files from different attempts
    /// never mix.
    fn output(&self, unit: &Unit<'_>) -> String {
        let root =
            self.copy.definition.outputs.as_deref().unwrap_or_default().trim_end_matches('/');
        let folder = format!("{root}/{}/{}", self.id, unit.name.replace('[', "/").replace(']', ""));
        match self.attempt(unit) {
            0 | 1 => folder,
            attempt => format!("{folder}.{attempt}"),
        }
    }

    /// Returns the record name for this attempt: `base`, plus a hash unless `base` is already valid
    /// and unique.
    fn name(&self, unit: &Unit<'_>, start: &str, longest: usize, is_unique: bool) -> String {
        if is_unique && self.attempt(unit) == 1 && start.parse::<Name>().is_ok() {
            return start.to_owned();
        }

        let legal =
            |it: char| if it.is_ascii_alphanumeric() { it.to_ascii_lowercase() } else { '-' };
        let start: String = start.chars().map(legal).take(longest - 9).collect();
        let hash = digest(&json!([self.id, unit.name, self.attempt(unit)]));
        format!("{}-{hash:.8}", start.trim_matches('-')).trim_start_matches('-').to_owned()
    }

    fn sender(&self) -> Sender {
        self.spec.sender.clone().or(self.copy.sender.clone()).unwrap_or_default()
    }

    /// Creates the step's record, or directly performs an action that needs none.
    fn launch(&mut self, unit: &Unit<'a>) -> Result<(), Unresolved> {
        let resolve = |name: &str, value| self.in_scope(unit, name, |scope| scope.resolve(value));
        let action = self.action(unit)?;
        match &action {
            StepAction::Start { child, is_unowned, .. } => {
                let name = self.name(unit, &format!("{}-{}", self.id, unit.name), 63, true);
                let mut resolved = resolve(&name, child)?;
                spread_channels(&mut resolved);
                let is_as_saved = resolved == *child;
                let mut child = read_child(&resolved)?;

                // Only the algorithm knows which values it allows.
                if let Child::Workload(Spec::Job(job)) = &child
                    && !is_as_saved
                {
                    let checked = self.ask(unit, &CHECK_JOB, "", || api::JobSpec::clone(job));
                    if checked.transpose()?.is_none() {
                        return Ok(());
                    }
                }

                if let Child::Workload(Spec::Command(command)) = &mut child {
                    if command.python.is_none() && command.image.is_none() {
                        command.shell.clone_from(&self.copy.definition.shell);
                    }
                    let (folder, uri) = (SAVED_OUTPUT.to_owned(), self.output(unit));
                    let output =
                        Output { folder, uri, form: Form::Objects, when: When::UnlessFailed };
                    command
                        .outputs
                        .splice(..0, self.copy.definition.outputs.as_ref().map(|_| output));
                }

                if !is_unowned {
                    child = child.named(name.parse().map_err(|error| format!("{error}"))?);
                }
                self.start(unit, child, *is_unowned, &resolved)
            }
            StepAction::Request { operation, arguments, name_member, is_unowned } => {
                let prefix = name_member.as_ref().and_then(|member| arguments.get(member));
                let start = match prefix {
                    Some(prefix) => format!("{}-{}", text(&resolve("", prefix)?), self.id),
                    None => format!("pipelines-{}-{}", self.id, unit.name),
                };
                let is_short = operation.contains("Tuning") || operation.contains("AutoML");
                let longest = if is_short { 32 } else { 63 };
                let name = self.name(unit, &start, longest, false);

                let mut arguments = resolve(&name, arguments)?;
                if let Some((members, member)) = arguments.as_object_mut().zip(name_member.clone())
                {
                    members.insert(member, name.into());
                }

                let request =
                    Request { operation: operation.clone(), arguments, sender: self.sender() };
                let Some(child) = self.ask(unit, &PREPARE, "", || request.clone()) else {
                    return Ok(());
                };
                self.start(unit, child?, *is_unowned, &request.arguments)
            }
            StepAction::Condition(all) => {
                let (outcomes, told) = self.in_scope(unit, "", |scope| scope.test_all(all))?;
                let outcome = !outcomes.contains(&false);
                let read = properties::runs_read(self.view, &self.status.steps, all);
                let reason = format!("{outcome}: {}{read}", told.join(" and "));
                self.succeed(unit, json!({ OUTCOME: outcome }), &reason)
            }
            StepAction::Fail(message) => Err(text(&resolve("", message)?).into()),
            StepAction::Callback { arguments, timeout_ms, .. } => {
                let arguments = resolve("", arguments)?;
                self.check_size(&arguments)?;
                let started = &self.context.variables["StartDateTime"];
                let token = digest(&json!([self.id, started, unit.name, self.attempt(unit)]));

                let (now, status) = (self.view.now.0, self.step(&unit.name));
                (status.state, status.arguments) = (StepState::Waiting, arguments);
                status.token = Some(token[..10].to_owned());
                status.due_ms = timeout_ms.map(|timeout| now.saturating_add(timeout));
                Ok(())
            }
        }
    }

    /// Adds the action that creates a child, unless this plan is full. `resolved` is the step's
    /// request with its expressions resolved.
    fn start(
        &mut self,
        unit: &Unit<'a>,
        child: Child,
        is_unowned: bool,
        resolved: &Value,
    ) -> Result<(), Unresolved> {
        let bytes = json!(child).to_string().len();
        // Actions do not see each other, so two versions of a model would get the same number.
        let has_unowned = self.actions.iter().any(|(_, it)| matches!(it, Action::ApplyUnowned(_)));
        let is_full = self.actions.len() >= STARTS_MAX
            || self.action_bytes + bytes > START_BYTES_MAX
            || self.status.starts_singly
            || (is_unowned && has_unowned);
        if is_full && !self.actions.is_empty() {
            return Ok(());
        }

        let tags = [self.spec.pipeline.as_str(), self.id, &unit.name].map(str::to_owned);
        let name = names::claim_own(self.view.records(), child.kind(), child.name());
        let child =
            child.named(name).tagged(TAGS.map(str::to_owned).into_iter().zip(tags).collect());
        let (kind, mut id) = (child.kind().to_owned(), child.name().to_string());
        let action = match child {
            Child::Workload(spec) => Action::Submit(spec),
            Child::Record(mut apply) => {
                let known =
                    kinds::named(&kind).ok_or_else(|| format!("there is no kind `{kind}`"))?;
                id = known.id(&apply.name, &apply.spec, self.view).map_err(|it| it.to_string())?;
                apply.expected = if is_unowned { apply.expected } else { Expected::Absent };
                if is_unowned { Action::ApplyUnowned(apply) } else { Action::Apply(apply) }
            }
        };

        let version = |name: &str| (name.to_owned(), self.version_of(name));
        let models: BTreeMap<_, _> = models_in(resolved).into_iter().map(version).collect();
        let status = self.step(&unit.name);
        status.record = Some(Reference { kind, id });
        if let Some(inputs) = &mut status.inputs {
            inputs.models = models;
        }

        self.action_bytes += bytes;
        self.actions.push((unit.clone(), action));
        Ok(())
    }

    /// Ends the step once its record has ended and its result has been read.
    fn follow(&mut self, unit: &Unit<'a>, record: &Reference) -> Result<(), Unresolved> {
        let (view, mut key) = (self.view, RecordKey::from(record));
        let is_workload = Spec::KINDS.contains(&key.kind.as_str());
        let is_unowned = || self.action(unit).is_ok_and(|action| action.is_unowned());
        let is_known = view.is_child(&key) && view.records().get_live(&key.kind, &key.id).is_some();
        if is_known && !self.changed.contains(&key) && !self.busy.contains(unit.name.as_str()) {
            return Ok(());
        }

        let own = |key: &RecordKey| {
            let is_own = |parent: &Reference| parent.id == self.id;
            view.row(key).filter(|(it, _)| !is_workload || it.parent.as_ref().is_some_and(is_own))
        };
        // The id of a workload can differ from the name under which it was submitted.
        let found = own(&key).or_else(|| {
            key = names::locate(view.records(), &key.kind, &key.id).filter(|_| is_workload)?;
            own(&key)
        });
        let what = format!("its {} `{}`", key.kind, key.id);
        let (_, row) = found.ok_or_else(|| format!("{what} was deleted"))?;

        let record = Reference { kind: key.kind.clone(), id: key.id.clone() };
        let end = properties::end(&key.kind, &row);
        let is_left = end.is_none() && self.is_stopping && is_unowned();
        self.step(&unit.name).record = Some(record.clone());
        match end {
            Some((Phase::Succeeded, _)) => {}
            Some((Phase::Failed, why)) => {
                self.fail(unit, &why, properties::is_fault(view, &key));
                return Ok(());
            }
            None if !is_left => return Ok(()),
            // Do not retry: a user or a limit stopped the record.
            end => {
                let state = if self.is_stopping { StepState::Stopped } else { StepState::Failed };
                let why = end.map(|(_, why)| format!("{what} was stopped: {why}"));
                self.end(&unit.name, state, &why.filter(|_| !self.is_stopping).unwrap_or_default());
                return Ok(());
            }
        }

        let properties = match self.action(unit)? {
            StepAction::Request { operation, .. } => {
                let describe =
                    || Describe { operation, record: record.clone(), sender: self.sender() };
                let Some(response) = self.ask(unit, &DESCRIBE, "", describe) else { return Ok(()) };
                response?
            }
            _ => properties::of_record(view, &key, &row),
        };

        let inputs = self.status.steps.get(&unit.name).and_then(|status| status.inputs.clone());
        if let Some(mut inputs) =
            inputs.filter(|it| !self.is_stopping && self.means_the_same(unit, it))
        {
            let made = properties["model"].as_str();
            inputs.models.extend(made.map(|id| (id.to_owned(), self.version_of(id))));
            let keep = || {
                let (run, outputs) = (self.id.to_owned(), cache::outputs(&properties));
                let (time_ms, properties) = (view.now.0, properties.clone());
                let entry = CacheEntry { run, time_ms, record, inputs, outputs, properties };
                let (pipeline, step) = (self.spec.pipeline.clone(), unit.name.clone());
                Keep { pipeline, part: String::new(), step, entry }
            };
            match self.ask(unit, &KEEP, "", keep) {
                None => return Ok(()),
                Some(Ok(Some(why)) | Err(why)) => {
                    let status = self.step(&unit.name);
                    status.unkept = short(&format!("its result is not kept: {why}"));
                    status.cache += &format!("; {}", status.unkept);
                }
                Some(Ok(None)) => {}
            }
        }

        self.succeed(unit, properties, "")
    }

    fn take_answer(&mut self, unit: &Unit<'a>) -> Result<(), Unresolved> {
        let (view, status) = (self.view, self.step(&unit.name));
        let token = status.token.as_deref().unwrap_or_default();
        let Some(found) = view.get::<RecordOf<PipelineAnswer>>(PipelineAnswer::NAME, token) else {
            let is_late = status.due_ms.is_some_and(|due| due <= view.now.0);
            return if is_late {
                Err("no answer has come in time".to_owned().into())
            } else {
                Ok(())
            };
        };

        let told = |verb: &str, why: &str| {
            let who =
                if found.owner.is_empty() { String::new() } else { format!(" by {}", found.owner) };
            format!("{verb}{who}{}{why}", if why.is_empty() { "" } else { ": " })
        };
        match &found.spec.failure {
            Some(why) => Err(told("rejected", why).into()),
            None => {
                let properties = json!({ ANSWERED: found.spec.outputs });
                self.succeed(unit, properties, &told("answered", &found.spec.note))
            }
        }
    }

    /// Rejects a value that would make the run's record too large.
    pub(super) fn check_size(&self, value: &Value) -> Result<(), String> {
        let size = |value: &Value| value.to_string().len();
        let others =
            self.status.steps.values().map(|it| size(&it.properties) + size(&it.arguments));
        match size(value) {
            own if own <= SMALL_BYTES || own + others.sum::<usize>() <= RESULT_BYTES_MAX => Ok(()),
            _ => Err(format!(
                "with {}, the results of the run's steps have more than {RESULT_BYTES_MAX} bytes: pass large \
                 values in files",
                shown(value)
            )),
        }
    }

    fn succeed(
        &mut self,
        unit: &Unit<'_>,
        properties: Value,
        reason: &str,
    ) -> Result<(), Unresolved> {
        self.check_size(&properties)?;
        self.step(&unit.name).properties = properties;
        self.end(&unit.name, StepState::Succeeded, reason);
        Ok(())
    }

    /// Ends a failed attempt, and schedules a retry if the policy allows. `is_fault` means that the
    /// cluster, not the step, caused the failure.
    pub(super) fn fail(&mut self, unit: &Unit<'_>, why: &str, is_fault: bool) {
        let (now, is_stopping, status) = (self.view.now.0, self.is_stopping, self.step(&unit.name));
        let made = status.attempts.saturating_sub(status.former_attempts).max(1);
        let retry = unit.step.retry.as_ref().filter(|it| is_fault || !it.only_faults);
        let due = retry.filter(|retry| made < retry.attempts && !is_stopping).and_then(|retry| {
            let pause = retry.interval_ms as f64 * retry.backoff.powf(f64::from(made - 1));
            let due = now + pause.min(PAUSE_MS_MAX) as u64;
            let since = due.saturating_sub(status.started_ms.unwrap_or(now));
            retry.expire_ms.is_none_or(|limit| since <= limit).then_some(due)
        });

        match due {
            Some(_) => {
                (status.state, status.reason, status.due_ms) =
                    (StepState::Retrying, short(why), due)
            }
            None => self.end(&unit.name, StepState::Failed, why),
        }
    }

    pub(super) fn end(&mut self, name: &str, state: StepState, reason: &str) {
        let (now, status) = (self.view.now.0, self.step(name));
        (status.state, status.reason, status.ended_ms) = (state, short(reason), Some(now));
        (status.due_ms, status.inputs) = (None, None);
    }
}

pub(super) fn short(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(REASON_BYTES_MAX)];
    format!("{start}{}", if start.len() < text.len() { "…" } else { "" })
}

/// Parses a child, with a more specific error than deserializing [`Child`] directly would give.
fn read_child(value: &Value) -> Result<Child, String> {
    let child = match value.get("spec") {
        Some(_) => api::json::convert(value).map(Child::Record),
        None => api::json::convert(value).map(Child::Workload),
    };
    child.map_err(|error| format!("a value does not fit its place: {error}"))
}

/// Expands a command's channel `NAME` that holds a list of URIs into the channels `NAME_0`,
/// `NAME_1` and so on.
fn spread_channels(child: &mut Value) {
    let Some(Value::Object(channels)) = child.get_mut("channels") else { return };
    let spread = std::mem::take(channels).into_iter().flat_map(|(name, address)| match address {
        Value::Array(all) => {
            all.into_iter().enumerate().map(|(at, it)| (format!("{name}_{at}"), it)).collect()
        }
        address => vec![(name, address)],
    });
    *channels = spread.collect();
}
