//! Leader tasks for an analysis, such as a monitor's drift check: gathers the inputs before its
//! command starts, and reads the findings afterwards.

use std::collections::BTreeMap;

use api::Secret;
use api::protocol::offload::TaskError;
use client::{ClientError, ClusterClient};
use coordinator::task_handlers::{store_task_error, window};
use coordinator_core::kinds::alarm::Metric;
use coordinator_core::kinds::analysis::{
    AnalysisOutcome, Findings, GatherRequest, GatheredInputs, MAX_VIOLATIONS, ReadFindingsInput,
    UntestedColumn, Violation,
};
use sagemaker::ApiOptions;
use serde::Deserialize;
use serde_json::Value;
use store::buckets::{default_uri, object_local_path};
use store::{
    BucketBackend, EXIT_MESSAGE_FILE, FileTree, SAVED_OUTPUT, Store, TransformOutputs, seal_secret,
};

use crate::http;

const MAX_FILE_BYTES: u64 = 64 << 20;
/// The most metrics kept in the analysis record.
const MAX_METRICS_IN_RECORD: usize = 200;
const MAX_PUBLISHED_METRICS: usize = 5_000;
const MAX_NOTES: usize = 10;
const MAX_TEXT_CHARS: usize = 400;
/// The folder among a processing job's saved files that holds its CloudWatch metrics.
const CLOUDWATCH_METRICS_FOLDER: &str = "output/metrics/";

fn client_error_to_task_error(error: ClientError) -> TaskError {
    TaskError {
        message: error.to_string(),
        is_temporary: !matches!(error, ClientError::Invalid(_)),
        code: None,
    }
}

fn create_client(options: &ApiOptions) -> Result<ClusterClient, TaskError> {
    ClusterClient::with_keys(&options.coordinators, &options.tls, &options.keys)
        .map_err(TaskError::permanent)
}

/// The handler of [`GATHER_INPUTS`](coordinator_core::kinds::analysis::GATHER_INPUTS).
pub async fn gather_inputs(
    options: ApiOptions,
    input: GatherRequest,
) -> Result<GatheredInputs, TaskError> {
    let store_config = &options.store;
    let window_uris = input.window.iter().flat_map(|it| it.labels.iter().chain([&it.source.uri]));
    // This creates the cluster's own bucket, if nothing was written to it yet.
    for uri in input.output.iter().chain(window_uris) {
        TransformOutputs::open(uri, store_config).map_err(store_task_error)?;
    }

    let mut inputs = match &input.window {
        Some(window) => {
            window::write_manifests(store_config, window, input.cluster_marker.as_deref())
                .await
                .map_err(store_task_error)?
        }
        None => GatheredInputs::default(),
    };

    if let BucketBackend::Folder(buckets_dir) = &options.buckets {
        // Check for missing inputs now, rather than after a model has been started.
        let default_bucket_uri = default_uri("", "");
        let is_missing = |uri: &&String| {
            object_local_path(buckets_dir, uri)
                .map_or(uri.starts_with(&default_bucket_uri), |path| !path.exists())
        };
        if let Some(uri) = input.channels.values().find(is_missing) {
            return Err(TaskError::permanent(format!("there is no `{uri}`")));
        }
    }

    // Give the analysis program the URL and credentials with which it calls the model.
    if let Some(user) = input.user.filter(|_| inputs.missing_data_reason.is_none()) {
        let status = create_client(&options)?.status().await.map_err(client_error_to_task_error)?;
        let url = http::url_among(&options.coordinators, &status.coordinators);
        let Some(url) = url else {
            let text = format!("{}, so it cannot query the model", http::NO_HTTP_MESSAGE);
            return input.are_keys_optional.then_some(inputs).ok_or(TaskError::permanent(text));
        };

        let user = if user.is_empty() { "user" } else { &user };
        // With role-based access control, the worker supplies the job's own keys, so pass only the
        // region.
        let job_has_own_keys = create_client(&options)?
            .whoami()
            .await
            .map_err(client_error_to_task_error)?
            .are_roles_on;
        let variables =
            sagemaker::client_variables(store_config, &options.keys.current_token(), user, &url)
                .into_iter();
        let variables = variables.filter(|(name, _)| !job_has_own_keys || name.ends_with("REGION"));
        inputs.secrets.extend(variables.filter_map(|(name, value)| {
            Some((
                name.to_owned(),
                seal_secret(&options.keys.current_key(), name, &Secret::new(value))?,
            ))
        }));
    }

    Ok(inputs)
}

/// The `summary.json` that Cohort's analysis programs write. Any program's
/// `constraint_violations.json` parses as a subset of it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AnalysisSummary {
    status: String,
    message: String,
    rows: Option<u64>,
    #[serde(rename = "unreadable")]
    unreadable_rows: u64,
    violations: Vec<Violation>,
    warnings: Vec<Violation>,
    untested: Vec<UntestedColumn>,
    is_reference: bool,
    notes: Vec<String>,
    metrics: BTreeMap<String, Option<f64>>,
}

/// The handler of [`READ_FINDINGS`](coordinator_core::kinds::analysis::READ_FINDINGS).
pub async fn read_findings(
    options: ApiOptions,
    ReadFindingsInput { command, metric, project }: ReadFindingsInput,
) -> Result<Findings, TaskError> {
    let store = Store::open(&options.store, &options.store.uri).map_err(TaskError::permanent)?;
    let saved_files = FileTree::load_saved(&store, &command).await.map_err(store_task_error)?;
    let files: BTreeMap<&str, &str> =
        saved_files.files().map(|(path, it)| (&**path, &*it.key)).collect();

    // The first output of a processing job is the folder `0`.
    let find_output = |name: &str| {
        let candidates = ["", "0/"].map(|folder| format!("{SAVED_OUTPUT}/{folder}{name}"));
        candidates.into_iter().find(|path| files.contains_key(path.as_str()))
    };
    let read_file = async |path: &str| {
        store.get_bounded(files[path], MAX_FILE_BYTES).await.map_err(store_task_error)
    };
    let parse_summary = async |path: &str| {
        serde_json::from_slice::<AnalysisSummary>(&read_file(path).await?)
            .map_err(|e| TaskError::permanent(format!("`{path}`: {e}")))
    };

    let violations_path = find_output("constraint_violations.json");
    let mut summary = AnalysisSummary::default();
    // Ignore parse errors, because a user's program may write an unrelated file with this name.
    if let Some(path) = find_output("summary.json") {
        summary = match parse_summary(&path).await {
            Err(TaskError { is_temporary: false, .. }) => summary,
            result => result?,
        };
    }

    let is_cohort_summary =
        ["Completed", "CompletedWithViolations", "NoData"].contains(&&*summary.status);
    if !is_cohort_summary {
        summary = match &violations_path {
            Some(path) => parse_summary(path).await?,
            None => AnalysisSummary::default(),
        };
        if files.contains_key(EXIT_MESSAGE_FILE) {
            summary.message =
                String::from_utf8_lossy(&read_file(EXIT_MESSAGE_FILE).await?).trim().to_owned();
        }
        summary.status = summary.message.split(':').next().unwrap_or_default().to_owned();
    }

    for path in files.keys().filter(|path| path.starts_with(CLOUDWATCH_METRICS_FOLDER)) {
        let content = read_file(path).await?;
        let lines = serde_json::Deserializer::from_slice(&content).into_iter::<Value>();
        summary.metrics.extend(lines.map_while(Result::ok).filter_map(|line| {
            Some((line["MetricName"].as_str()?.to_owned(), line["Value"].as_f64()))
        }));
    }

    let has_checked_constraints =
        violations_path.is_some() || (metric.is_some() && !is_cohort_summary);
    let mut findings = Findings {
        report: find_output("report.html"),
        ..build_findings(summary, has_checked_constraints)
    };
    if let Some((metric, time_ms)) = metric.filter(|_| findings.outcome.is_verdict()) {
        let to_metric = |(name, value): (&String, &f64)| {
            (Metric { name: name.clone(), ..metric.clone() }, *value)
        };
        let values = findings.metrics.iter().take(MAX_PUBLISHED_METRICS).map(to_metric);
        let values = values.chain([(metric.clone(), findings.violation_count as f64)]);
        let values = values.filter(|(metric, _)| metric.validate().is_ok());
        let datapoints =
            Vec::from_iter(values.map(|(metric, value)| (metric, time_ms, value, 1.0)));
        create_client(&options)?
            .in_project(&project)
            .put_metrics(&datapoints)
            .await
            .map_err(client_error_to_task_error)?;
    }

    findings.metrics = select_record_metrics(&findings);
    Ok(findings)
}

fn build_findings(summary: AnalysisSummary, has_checked_constraints: bool) -> Findings {
    let clip = |text: &str| api::display::truncate(text, MAX_TEXT_CHARS);
    let outcome = match summary.status.as_str() {
        "NoData" => AnalysisOutcome::NoData,
        "CompletedWithViolations" => AnalysisOutcome::Violations,
        _ if !summary.violations.is_empty() => AnalysisOutcome::Violations,
        _ if has_checked_constraints => AnalysisOutcome::Passed,
        _ => AnalysisOutcome::Described,
    };

    let clip_violations = |violations: &[Violation]| {
        Vec::from_iter(violations.iter().take(MAX_VIOLATIONS).map(|violation| Violation {
            name: clip(&violation.name),
            check: clip(&violation.check),
            description: clip(&violation.description),
        }))
    };
    let untested = summary.untested.iter().take(MAX_VIOLATIONS);
    let untested =
        untested.map(|it| UntestedColumn { name: clip(&it.name), reason: clip(&it.reason) });
    let metrics = summary.metrics.iter().filter(|(name, _)| name.len() <= MAX_TEXT_CHARS);

    Findings {
        outcome,
        message: clip(&summary.message),
        rows: summary.rows,
        unreadable_rows: summary.unreadable_rows,
        violation_count: summary.violations.len() as u64,
        violations: clip_violations(&summary.violations),
        warnings: clip_violations(&summary.warnings),
        untested: untested.collect(),
        more_untested: summary.untested.len().saturating_sub(MAX_VIOLATIONS),
        is_reference: summary.is_reference,
        metrics: metrics.filter_map(|(name, value)| Some((name.clone(), (*value)?))).collect(),
        notes: summary.notes.iter().take(MAX_NOTES).map(|note| clip(note)).collect(),
        report: None,
    }
}

/// Selects the metrics to keep in the record: violated ones first, then drift from the baseline.
fn select_record_metrics(findings: &Findings) -> BTreeMap<String, f64> {
    let mut metrics = Vec::from_iter(findings.metrics.clone());
    metrics.sort_by_cached_key(|(name, _)| {
        let is_violated = findings.violations.iter().any(|it| name.ends_with(&it.name));
        (!is_violated, !name.contains("drift"))
    });
    metrics.into_iter().take(MAX_METRICS_IN_RECORD).collect()
}
