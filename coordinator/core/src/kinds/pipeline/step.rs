//! Drives one step of a pipeline run: starts its attempts, tracks the record (job, model, ...) that
//! it creates, and collects its result.
//!
//! An *unowned* record, such as a model or endpoint, outlives the run.

mod warnings;

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::Precondition;
use api::records::{Phase, RecordRef};
use api::spec::WorkloadSpec;
use api::spec::buckets::{OutputFormat, OutputSpec, PublishTime, SAVED_OUTPUT};
use api::spec::model::CHECKED_GAIN_METRIC;
use serde_json::{Value, json};

use super::cache::{
    self, CACHE_STORE_TASK, CacheEntry, CacheStoreRequest, READ_PROPERTY_FILE_TASK, digest,
};
use super::callback_response::CallbackResponseKind;
use super::definition::StepAction;
use super::engine::{PipelineEngine, StepInstance};
use super::expression::{FileValueRef, ResolveError, StepScope, to_plain_string, truncated_json};
use super::failed_checks::lacks_checked_gain;
use super::inputs::models_in;
use super::properties::{self, CALLBACK_OUTPUTS_PROPERTY, OUTCOME_PROPERTY};
use super::record::{CHECK_JOB_TASK, DESCRIBE_TASK, DescribeRequest, STEP_TAGS, StepState};
use crate::kinds::child::{ChildSpec, PREPARE_REQUEST, RequestSender, SageMakerRequest};
use crate::kinds::task::TaskType;
use crate::kinds::{self, ChildAction, Kind, RecordOf};
use crate::names;
use crate::retired_keys::migrate_workloads;
use crate::transaction::RecordKey;

/// Limits on the number and total size of the records created in one reconcile pass.
const MAX_STARTS_PER_PLAN: usize = 64;
const MAX_START_BYTES: usize = 256 << 10;
/// Maximum size of a step's reason. A run's record may hold thousands of reasons.
const MAX_REASON_BYTES: usize = 600;
/// Maximum total size of all steps' properties and lists.
const MAX_RESULT_BYTES: usize = 1 << 20;
/// Results up to this size are always accepted.
const SMALL_RESULT_BYTES: usize = 400;
const MAX_RETRY_DELAY_MS: f64 = 24.0 * 3_600_000.0;

impl<'a> PipelineEngine<'a> {
    /// Starts the next attempt. A step that creates a record waits while the run is at its limit of
    /// parallel steps.
    pub(super) fn start_attempt(
        &mut self,
        instance: &StepInstance<'a>,
        remaining_parallelism: &mut usize,
    ) {
        let creates_record = StepAction::creates_record(&instance.step.action);
        if creates_record && *remaining_parallelism == 0 {
            return;
        }
        *remaining_parallelism -= usize::from(creates_record);

        let is_unowned = self.parse_action(instance).is_ok_and(|action| action.is_unowned());
        let now = self.view.now.0;
        let status = self.step_status_mut(&instance.name);
        // When a stopped run resumes, keep tracking an unowned record. An automatic retry (`due_ms`
        // is set) creates a new record.
        status.record = status.record.take().filter(|_| is_unowned && status.due_ms.is_none());
        status.attempts += u32::from(status.record.is_none());
        status.state = StepState::Running;
        status.due_ms = None;
        status.ended_ms = None;
        status.started_ms.get_or_insert(now);
        status.reason.clear();

        self.advance_step(instance);
    }

    /// Advances a step that has started.
    pub(super) fn advance_step(&mut self, instance: &StepInstance<'a>) {
        let Some(status) = self.status.steps.get(&instance.name) else { return };
        let result = match (status.state, status.record.clone()) {
            (StepState::Running, Some(record)) => self.track_record(instance, &record),
            (StepState::Running, None) if self.is_stopping => {
                return self.finish_step(&instance.name, StepState::Stopped, "");
            }
            (StepState::Running, None) => self.launch(instance),
            (StepState::Waiting, _) => self.poll_callback(instance),
            _ => Ok(()),
        };
        if let Err(ResolveError::Invalid(reason)) = result {
            // `false`: this is not an infrastructure error.
            self.fail(instance, &reason, false);
        }
    }

    fn parse_action(&self, instance: &StepInstance<'_>) -> Result<StepAction, String> {
        serde_json::from_slice(instance.step.action.get().as_bytes())
            .map_err(|error| error.to_string())
    }

    fn attempt_number(&self, instance: &StepInstance<'_>) -> u32 {
        self.status.steps.get(&instance.name).map_or(0, |status| status.attempts)
    }

    /// Requests a background task for this attempt, and returns its result if it has finished.
    fn request_task<In, Out>(
        &self,
        instance: &StepInstance<'_>,
        task_type: &TaskType<In, Out>,
        detail: &str,
        input: impl FnOnce() -> In,
    ) -> Option<Result<Out, String>> {
        let name =
            format!("{} {} {task_type} {detail}", instance.name, self.attempt_number(instance));
        let name = name.trim_end();

        let result = task_type.result(self.view, name);
        let task = if result.is_none() {
            task_type.task(name, &input())
        } else {
            task_type.keep_alive(name)
        };
        self.tasks.borrow_mut().push(task);
        result
    }

    /// Calls `evaluate` with the step's expression scope.
    pub(super) fn with_step_scope<T>(
        &self,
        instance: &StepInstance<'_>,
        record_name: &str,
        evaluate: impl FnOnce(&StepScope<'_>) -> T,
    ) -> T {
        let read_file_value = |file: &FileValueRef| {
            self.request_task(
                instance,
                &READ_PROPERTY_FILE_TASK,
                &format!("{} {}", file.uri, file.path),
                || file.clone(),
            )
        };
        let context = &self.context;
        let steps = &self.status.steps;
        let item = instance.item.as_ref();
        evaluate(&StepScope {
            context,
            steps,
            item,
            name: record_name,
            output: &self.output_uri(instance),
            read_file_value: &read_file_value,
        })
    }

    /// Returns the output URI for this attempt. It is unique, so that files from different attempts
    /// never mix.
    fn output_uri(&self, instance: &StepInstance<'_>) -> String {
        let root =
            self.snapshot.definition.outputs.as_deref().unwrap_or_default().trim_end_matches('/');
        let folder =
            format!("{root}/{}/{}", self.id, instance.name.replace('[', "/").replace(']', ""));
        match self.attempt_number(instance) {
            0 | 1 => folder,
            attempt => format!("{folder}.{attempt}"),
        }
    }

    /// Returns the record name for this attempt: `base`, plus a hash unless `base` is already valid
    /// and unique.
    fn record_name(
        &self,
        instance: &StepInstance<'_>,
        base: &str,
        max_length: usize,
        is_unique: bool,
    ) -> String {
        if is_unique && self.attempt_number(instance) == 1 && base.parse::<Name>().is_ok() {
            return base.to_owned();
        }

        let sanitize =
            |it: char| if it.is_ascii_alphanumeric() { it.to_ascii_lowercase() } else { '-' };
        // Leave room for `-` and 8 hash digits.
        let base: String = base.chars().map(sanitize).take(max_length - 9).collect();
        let hash = digest(&json!([self.id, instance.name, self.attempt_number(instance)]));
        format!("{}-{hash:.8}", base.trim_matches('-')).trim_start_matches('-').to_owned()
    }

    fn sender(&self) -> RequestSender {
        self.spec.sender.clone().or(self.snapshot.sender.clone()).unwrap_or_default()
    }

    /// Creates the step's record, or directly performs an action that needs none.
    fn launch(&mut self, instance: &StepInstance<'a>) -> Result<(), ResolveError> {
        let resolve =
            |name: &str, value| self.with_step_scope(instance, name, |scope| scope.resolve(value));
        let action = self.parse_action(instance)?;
        match &action {
            StepAction::Start { child, is_unowned, .. } => {
                // Names have at most 63 characters. The run id and step name make this one unique.
                let name =
                    self.record_name(instance, &format!("{}-{}", self.id, instance.name), 63, true);
                let mut resolved = resolve(&name, child)?;
                expand_channel_lists(&mut resolved);
                let has_no_expressions = resolved == *child;
                let mut child = parse_child(&resolved)?;

                // The values of the expressions are only known now, so check them against the
                // algorithm's schema.
                if let ChildSpec::Workload(WorkloadSpec::Job(job)) = &child
                    && !has_no_expressions
                {
                    let check_result = self
                        .request_task(instance, &CHECK_JOB_TASK, "", || api::JobSpec::clone(job));
                    if check_result.transpose()?.is_none() {
                        return Ok(());
                    }
                }

                if let ChildSpec::Workload(WorkloadSpec::Command(command)) = &mut child {
                    if command.python.is_none() && command.image.is_none() {
                        command.shell.clone_from(&self.snapshot.definition.shell);
                    }
                    let folder = SAVED_OUTPUT.to_owned();
                    let uri = self.output_uri(instance);
                    let output = OutputSpec {
                        folder,
                        uri,
                        form: OutputFormat::Objects,
                        when: PublishTime::UnlessFailed,
                    };
                    command
                        .outputs
                        .splice(..0, self.snapshot.definition.outputs.as_ref().map(|_| output));
                }

                if !is_unowned {
                    child = child.with_name(name.parse().map_err(|error| format!("{error}"))?);
                }
                self.create_child(instance, child, *is_unowned, &resolved)
            }
            StepAction::Request { operation, arguments, name_field, is_unowned } => {
                let prefix = name_field.as_ref().and_then(|field| arguments.get(field));
                let base = match prefix {
                    Some(prefix) => {
                        format!("{}-{}", to_plain_string(&resolve("", prefix)?), self.id)
                    }
                    None => format!("pipelines-{}-{}", self.id, instance.name),
                };
                let needs_short_name = operation.contains("Tuning") || operation.contains("AutoML");
                let max_length = if needs_short_name { 32 } else { 63 };
                let name = self.record_name(instance, &base, max_length, false);

                let mut arguments = resolve(&name, arguments)?;
                if let Some((fields, field)) = arguments.as_object_mut().zip(name_field.clone()) {
                    fields.insert(field, name.into());
                }

                let request = SageMakerRequest {
                    operation: operation.clone(),
                    arguments,
                    sender: self.sender(),
                };
                let Some(child) =
                    self.request_task(instance, &PREPARE_REQUEST, "", || request.clone())
                else {
                    return Ok(());
                };
                self.create_child(instance, child?, *is_unowned, &request.arguments)
            }
            StepAction::Condition(conditions) => {
                let (outcomes, descriptions) =
                    self.with_step_scope(instance, "", |scope| scope.evaluate_all(conditions))?;
                let outcome = !outcomes.contains(&false);
                let metric_sources =
                    properties::describe_metric_sources(self.view, &self.status.steps, conditions);
                let reason = format!("{outcome}: {}{metric_sources}", descriptions.join(" and "));
                self.succeed(instance, json!({ OUTCOME_PROPERTY: outcome }), &reason)
            }
            StepAction::Fail(message) => {
                let message = to_plain_string(&resolve("", message)?);
                self.note_refused_models(instance.step, &message);
                Err(message.into())
            }
            StepAction::Callback { arguments, timeout_ms, .. } => {
                let arguments = resolve("", arguments)?;
                self.check_size(&arguments)?;
                let started_at = &self.context.variables["StartDateTime"];
                let token = digest(&json!([
                    self.id,
                    started_at,
                    instance.name,
                    self.attempt_number(instance)
                ]));

                let now = self.view.now.0;
                let status = self.step_status_mut(&instance.name);
                status.state = StepState::Waiting;
                status.arguments = arguments;
                status.token = Some(token[..10].to_owned());
                status.due_ms = timeout_ms.map(|timeout| now.saturating_add(timeout));
                Ok(())
            }
        }
    }

    /// Adds the action that creates a child, unless this plan is full. `resolved` is the step's
    /// request with its expressions resolved.
    fn create_child(
        &mut self,
        instance: &StepInstance<'a>,
        child: ChildSpec,
        is_unowned: bool,
        resolved: &Value,
    ) -> Result<(), ResolveError> {
        let bytes = json!(child).to_string().len();
        // Allow one unowned record per plan. Ids are computed before any action is applied, so two
        // versions of a model would get the same number.
        let has_unowned =
            self.actions.iter().any(|(_, it)| matches!(it, ChildAction::ApplyUnowned(_)));
        let is_plan_full = self.actions.len() >= MAX_STARTS_PER_PLAN
            || self.action_bytes + bytes > MAX_START_BYTES
            || self.status.starts_one_at_a_time
            || (is_unowned && has_unowned);
        if is_plan_full && !self.actions.is_empty() {
            return Ok(());
        }

        let tags = [self.spec.pipeline.as_str(), self.id, &instance.name].map(str::to_owned);
        let name = names::stored_name_in_scope(self.view.records(), child.kind(), child.name());
        let child = child
            .with_name(name)
            .with_tags(STEP_TAGS.map(str::to_owned).into_iter().zip(tags).collect());
        let kind = child.kind().to_owned();
        let mut id = child.name().to_string();
        let action = match child {
            ChildSpec::Workload(spec) => ChildAction::Submit(spec),
            ChildSpec::Record(mut apply) => {
                let record_kind =
                    kinds::by_name(&kind).ok_or_else(|| format!("there is no kind `{kind}`"))?;
                id = record_kind
                    .id(&apply.name, &apply.spec, self.view)
                    .map_err(|it| it.to_string())?;
                apply.expected = if is_unowned { apply.expected } else { Precondition::Absent };
                if is_unowned {
                    ChildAction::ApplyUnowned(apply)
                } else {
                    ChildAction::Apply(apply)
                }
            }
        };

        let version = |name: &str| (name.to_owned(), self.model_version_identity(name));
        let models: BTreeMap<_, _> = models_in(resolved).into_iter().map(version).collect();
        let status = self.step_status_mut(&instance.name);
        status.record = Some(RecordRef { kind, id });
        if let Some(inputs) = &mut status.inputs {
            inputs.models = models;
        }

        self.action_bytes += bytes;
        self.actions.push((instance.clone(), action));
        Ok(())
    }

    /// Ends the step once its record has ended and its result has been read.
    fn track_record(
        &mut self,
        instance: &StepInstance<'a>,
        record: &RecordRef,
    ) -> Result<(), ResolveError> {
        let view = self.view;
        let mut key = RecordKey::from(record);
        let is_workload = WorkloadSpec::KINDS.contains(&key.kind.as_str());
        let is_unowned = || self.parse_action(instance).is_ok_and(|action| action.is_unowned());
        let is_live_child =
            view.is_child(&key) && view.records().get_live(&key.kind, &key.id).is_some();
        if is_live_child
            && !self.changed_children.contains(&key)
            && !self.steps_with_tasks.contains(instance.name.as_str())
        {
            return Ok(());
        }

        let child_row = |key: &RecordKey| {
            let is_this_run = |parent: &RecordRef| parent.id == self.id;
            view.envelope_and_row(key)
                .filter(|(it, _)| !is_workload || it.parent.as_ref().is_some_and(is_this_run))
        };
        // The id of a workload can differ from the name under which it was submitted.
        let entry = child_row(&key).or_else(|| {
            key =
                names::locate_record(view.records(), &key.kind, &key.id).filter(|_| is_workload)?;
            child_row(&key)
        });
        let description = format!("its {} `{}`", key.kind, key.id);
        let (_, row) = entry.ok_or_else(|| format!("{description} was deleted"))?;

        let record = RecordRef { kind: key.kind.clone(), id: key.id.clone() };
        let outcome = properties::terminal_state(&key.kind, &row);
        let is_left_running = outcome.is_none() && self.is_stopping && is_unowned();
        self.step_status_mut(&instance.name).record = Some(record.clone());
        if outcome.is_some() {
            self.copy_warnings(&instance.name, &key);
        }
        match outcome {
            Some((Phase::Succeeded, _)) => {}
            Some((Phase::Failed, reason)) => {
                self.fail(instance, &reason, properties::is_infrastructure_error(view, &key));
                return Ok(());
            }
            None if !is_left_running => return Ok(()),
            // Do not retry: a user or a limit stopped the record.
            outcome => {
                let state = if self.is_stopping { StepState::Stopped } else { StepState::Failed };
                let reason =
                    outcome.map(|(_, reason)| format!("{description} was stopped: {reason}"));
                self.finish_step(
                    &instance.name,
                    state,
                    &reason.filter(|_| !self.is_stopping).unwrap_or_default(),
                );
                return Ok(());
            }
        }

        let mut properties = match self.parse_action(instance)? {
            StepAction::Request { operation, .. } => {
                let describe =
                    || DescribeRequest { operation, record: record.clone(), sender: self.sender() };
                let Some(response) = self.request_task(instance, &DESCRIBE_TASK, "", describe)
                else {
                    return Ok(());
                };
                response?
            }
            _ => properties::properties_from_record(view, &key, &row),
        };
        // During an upgrade, the step may have run on a worker of an earlier release.
        if lacks_checked_gain(&properties) {
            properties["metrics"][CHECKED_GAIN_METRIC] = properties["metrics"]["gain"].clone();
        }

        let inputs = self.status.steps.get(&instance.name).and_then(|status| status.inputs.clone());
        if let Some(mut inputs) =
            inputs.filter(|it| !self.is_stopping && self.names_resolve_unchanged(instance, it))
        {
            let produced_model = properties["model"].as_str();
            inputs
                .models
                .extend(produced_model.map(|id| (id.to_owned(), self.model_version_identity(id))));
            let store_request = || {
                let run = self.id.to_owned();
                let outputs = cache::output_locations(&properties);
                let time_ms = view.now.0;
                let properties = properties.clone();
                let status = self.status.steps.get(&instance.name);
                let warnings = status.map(|it| it.warnings.clone()).unwrap_or_default();
                let entry =
                    CacheEntry { run, time_ms, record, inputs, outputs, properties, warnings };
                let pipeline = self.spec.pipeline.clone();
                let step = instance.name.clone();
                CacheStoreRequest { pipeline, project_prefix: String::new(), step, entry }
            };
            match self.request_task(instance, &CACHE_STORE_TASK, "", store_request) {
                None => return Ok(()),
                Some(Ok(Some(reason)) | Err(reason)) => {
                    let status = self.step_status_mut(&instance.name);
                    status.not_cached_reason =
                        truncate_reason(&format!("its result is not kept: {reason}"));
                    status.cache_note += &format!("; {}", status.not_cached_reason);
                }
                Some(Ok(None)) => {}
            }
        }

        self.succeed(instance, properties, "")
    }

    fn poll_callback(&mut self, instance: &StepInstance<'a>) -> Result<(), ResolveError> {
        let view = self.view;
        let status = self.step_status_mut(&instance.name);
        let token = status.token.as_deref().unwrap_or_default();
        let Some(response) =
            view.get::<RecordOf<CallbackResponseKind>>(CallbackResponseKind::NAME, token)
        else {
            let has_timed_out = status.due_ms.is_some_and(|due| due <= view.now.0);
            return if has_timed_out {
                Err("timed out waiting for a response".to_owned().into())
            } else {
                Ok(())
            };
        };

        let describe_response = |verb: &str, reason: &str| {
            let responder = if response.owner.is_empty() {
                String::new()
            } else {
                format!(" by {}", response.owner)
            };
            format!("{verb}{responder}{}{reason}", if reason.is_empty() { "" } else { ": " })
        };
        match &response.spec.failure {
            Some(reason) => Err(describe_response("rejected", reason).into()),
            None => {
                let properties = json!({ CALLBACK_OUTPUTS_PROPERTY: response.spec.outputs });
                self.succeed(
                    instance,
                    properties,
                    &describe_response("answered", &response.spec.note),
                )
            }
        }
    }

    /// Rejects a value that would make the run's record too large.
    pub(super) fn check_size(&self, value: &Value) -> Result<(), String> {
        let size = |value: &Value| value.to_string().len();
        let existing_sizes =
            self.status.steps.values().map(|it| size(&it.properties) + size(&it.arguments));
        match size(value) {
            value_bytes
                if value_bytes <= SMALL_RESULT_BYTES
                    || value_bytes + existing_sizes.sum::<usize>() <= MAX_RESULT_BYTES =>
            {
                Ok(())
            }
            _ => Err(format!(
                "with {}, the results of the run's steps have more than {MAX_RESULT_BYTES} bytes: pass large \
                 values in files",
                truncated_json(value)
            )),
        }
    }

    fn succeed(
        &mut self,
        instance: &StepInstance<'_>,
        properties: Value,
        reason: &str,
    ) -> Result<(), ResolveError> {
        self.check_size(&properties)?;
        self.step_status_mut(&instance.name).properties = properties;
        self.finish_step(&instance.name, StepState::Succeeded, reason);
        Ok(())
    }

    /// Ends a failed attempt, and schedules a retry if the policy allows. `is_infrastructure_error`
    /// means that the cluster, not the step, caused the failure.
    pub(super) fn fail(
        &mut self,
        instance: &StepInstance<'_>,
        reason: &str,
        is_infrastructure_error: bool,
    ) {
        let now = self.view.now.0;
        let is_stopping = self.is_stopping;
        let status = self.step_status_mut(&instance.name);
        let attempts_made = status.attempts.saturating_sub(status.previous_attempts).max(1);
        let retry = instance
            .step
            .retry
            .as_ref()
            .filter(|it| is_infrastructure_error || !it.only_infrastructure_errors);
        let retry_at_ms = retry
            .filter(|retry| attempts_made < retry.attempts && !is_stopping)
            .and_then(|retry| {
                let delay_ms =
                    retry.interval_ms as f64 * retry.backoff.powf(f64::from(attempts_made - 1));
                let retry_at_ms = now + delay_ms.min(MAX_RETRY_DELAY_MS) as u64;
                let elapsed_ms = retry_at_ms.saturating_sub(status.started_ms.unwrap_or(now));
                retry.expire_ms.is_none_or(|limit| elapsed_ms <= limit).then_some(retry_at_ms)
            });

        match retry_at_ms {
            Some(_) => {
                (status.state, status.reason, status.due_ms) =
                    (StepState::Retrying, truncate_reason(reason), retry_at_ms)
            }
            None => self.finish_step(&instance.name, StepState::Failed, reason),
        }
    }

    pub(super) fn finish_step(&mut self, name: &str, state: StepState, reason: &str) {
        let now = self.view.now.0;
        let status = self.step_status_mut(name);
        status.state = state;
        status.reason = truncate_reason(reason);
        status.ended_ms = Some(now);
        status.due_ms = None;
        status.inputs = None;
    }
}

pub(super) fn truncate_reason(text: &str) -> String {
    let prefix = &text[..text.floor_char_boundary(MAX_REASON_BYTES)];
    format!("{prefix}{}", if prefix.len() < text.len() { "…" } else { "" })
}

/// Parses a child, with a more specific error than deserializing [`ChildSpec`] directly would give.
fn parse_child(value: &Value) -> Result<ChildSpec, String> {
    // A stored pipeline can get a retired key from a parameter, a list item or a file. Only here is
    // it known that such a value is part of a job.
    let mut value = value.clone();
    migrate_workloads(&mut value);

    let child = match value.get("spec") {
        Some(_) => api::json::convert(&value).map(ChildSpec::Record),
        None => api::json::convert(&value).map(ChildSpec::Workload),
    };
    child.map_err(|error| format!("a value is invalid for its field: {error}"))
}

/// Expands a command's channel `NAME` that holds a list of URIs into the channels `NAME_0`,
/// `NAME_1` and so on.
fn expand_channel_lists(child: &mut Value) {
    let Some(Value::Object(channels)) = child.get_mut("channels") else { return };
    let expanded = std::mem::take(channels).into_iter().flat_map(|(name, uri)| match uri {
        Value::Array(uris) => uris
            .into_iter()
            .enumerate()
            .map(|(index, it)| (format!("{name}_{index}"), it))
            .collect(),
        uri => vec![(name, uri)],
    });
    *channels = expanded.collect();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::pipeline::expression::{RunContext, get_expr};

    #[test]
    fn retired_keys_from_parameters_and_items_are_removed() {
        let recoveries = json!([{ "join_behind_above": null, "max_failures": 7 }]);
        let parameters = [("recoveries".to_owned(), recoveries)].into();
        let context = RunContext { parameters, ..RunContext::default() };
        let item = json!({ "reduction": "deterministic", "copies": false });
        let scope = StepScope { item: Some(&item), ..context.scope() };
        let job = |parallel: Value, recovery: Value| {
            json!({
                "name": "a", "algorithm": "linear",
                "parallel": parallel, "recovery": recovery,
            })
        };

        let template = job(get_expr("Item"), get_expr("Parameters.recoveries[0]"));
        let child = parse_child(&scope.resolve(&template).expect("resolved"));
        let expected = job(json!({ "copies": false }), json!({ "max_failures": 7 }));
        assert_eq!(child.expect("a job"), parse_child(&expected).expect("a job"));
    }
}
