//! Gives every request member a class, so that no setting is dropped in silence.
//!
//! The tables in `members/` say whether a member is applied, harmless, reported or refused. This
//! module refuses a request, or finds its reported members before the handler runs. The handler's
//! cluster client then attaches them to the record that it writes (see `api/src/ignored.rs`). If
//! the operation writes no record, they go to the coordinator's log.

mod context;
mod http;
mod related;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Mutex;

use api::ignored::{self, IgnoredSetting, IgnoredSettingsChange};
use coordinator_core::kinds::child::ChildSpec;
use serde_json::Value;

pub(crate) use self::http::{refusal_response, review_http_request};
use self::table::{Entry, Findings};
use crate::context::{ApiContext, ApiOptions, OperationCall};
use crate::error::{ApiError, Result};

const SAGEMAKER: &str = "sagemaker";
/// The fields that tuning jobs and pipelines add to the requests of their children.
const INTERNAL_FIELDS: [&str; 2] = ["TuningJobArn", crate::monitors::checks::CHECK_FIELD];
/// Limits the memory for remembering what the coordinator's log already says.
const MAX_LOGGED_MESSAGES: usize = 1_000;

/// Checks a request that writes no record, and writes its ignored members to the coordinator's
/// log. `service` is the name of a table, such as `s3`.
pub(crate) fn check(
    options: &ApiOptions,
    service: &str,
    operation: &str,
    request: &Value,
) -> Result<Vec<IgnoredSetting>> {
    let settings = enforce(options, table::classify(service, operation, request))?;
    log_once(operation, &settings);
    Ok(settings)
}

/// Checks a request to a service other than SageMaker's. Returns the context for its handler.
pub(crate) fn review(
    api: &ApiContext,
    service: &str,
    operation: &str,
    request: &Value,
) -> Result<ApiContext> {
    let entry = table::operation(service, operation).filter(|entry| !entry.records.is_empty());
    let Some(entry) = entry else {
        return check(&api.options, service, operation, request).map(|_| api.clone());
    };

    let settings = enforce(&api.options, classify(api, service, operation, request))?;
    Ok(attach(api, entry, build_change(entry, operation, request, settings)))
}

/// Like [`review`], for SageMaker's API. The report includes the resources that the request builds
/// on, such as an endpoint's configuration.
pub(crate) async fn review_call(call: OperationCall<'_>) -> Result<ApiContext> {
    let OperationCall { api, operation, request, .. } = call;
    let entry = table::operation(SAGEMAKER, operation).filter(|entry| !entry.records.is_empty());
    let Some(entry) = entry else { return review(api, SAGEMAKER, operation, request) };

    let settings = find_ignored_settings(call).await?;
    let mut change = build_change(entry, operation, request, settings);
    change.remove.extend(related::replaced_prefixes(operation, request));
    Ok(attach(api, entry, change))
}

/// Checks the request of a pipeline's step or a trial, and returns its ignored settings.
pub(crate) async fn review_step(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let request = without_internal_fields(call.request);
    find_ignored_settings(OperationCall { request: &request, ..call }).await
}

/// Puts the result of [`review_step`] into the child that the step creates.
pub(crate) fn attach_to_child(child: &mut ChildSpec, settings: Vec<IgnoredSetting>) {
    match child {
        ChildSpec::Workload(spec) => spec.add_ignored_settings(settings),
        ChildSpec::Record(apply) => {
            // A step may replace an endpoint that an earlier run created.
            apply.ignored_settings.clear = apply.kind == api::records::KIND_ENDPOINT;
            apply.ignored_settings.add.extend(settings);
        }
    }
}

async fn find_ignored_settings(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let mut findings = classify(call.api, SAGEMAKER, call.operation, call.request);
    findings.reported.extend(related::ignored_settings(call).await?);
    enforce(&call.api.options, findings)
}

/// Classifies a request's own members, also those that have an effect only in other contexts.
fn classify(api: &ApiContext, service: &str, operation: &str, request: &Value) -> Findings {
    let mut findings = table::classify(service, operation, request);
    findings.reported.extend(context::ignored_settings(api, operation, request));
    findings
}

fn without_internal_fields(request: &Value) -> Value {
    let mut fields = request.as_object().cloned().unwrap_or_default();
    fields.retain(|name, _| !INTERNAL_FIELDS.contains(&name.as_str()));
    fields.into()
}

/// Fails if the request must be refused. Otherwise returns the settings to report.
fn enforce(options: &ApiOptions, findings: Findings) -> Result<Vec<IgnoredSetting>> {
    if let Some(IgnoredSetting { name, reason, .. }) = findings.refused.first() {
        return Err(ApiError::validation(format!("{name} is not available here yet: {reason}")));
    }

    let settings = ignored::merge(findings.reported);
    if options.refuse_ignored_protections {
        ignored::refuse_protections(&settings).map_err(ApiError::validation)?;
    }
    Ok(settings)
}

/// Says what a request does to the list of its record. An update replaces the entries of the
/// members that it sets, even if it sets them back to their defaults.
fn build_change(
    entry: &Entry,
    operation: &str,
    request: &Value,
    settings: Vec<IgnoredSetting>,
) -> IgnoredSettingsChange {
    let mut remove = entry.removes.clone();
    if operation.starts_with("Update") && !entry.replaces {
        let names = request.as_object().into_iter().flat_map(|members| members.keys());
        remove.extend(names.filter(|name| entry.can_report(name)).cloned());
    }
    IgnoredSettingsChange { clear: entry.replaces, remove, add: settings }
}

fn attach(api: &ApiContext, entry: &Entry, change: IgnoredSettingsChange) -> ApiContext {
    ApiContext { client: api.client.with_ignored_settings(&entry.records, change), ..api.clone() }
}

/// Writes each message only once, because a client may send the same request many times a second.
fn log_once(operation: &str, settings: &[IgnoredSetting]) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    for setting in settings {
        let message = format!("{operation}: {setting}");
        let mut logged = api::lock(&LOGGED);
        if logged.len() >= MAX_LOGGED_MESSAGES {
            logged.clear();
        }
        if logged.insert(message.clone()) {
            tracing::warn!("{message}");
        }
    }
}
