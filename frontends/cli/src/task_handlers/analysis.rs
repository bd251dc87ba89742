//! Leader tasks for an analysis, such as a monitor's drift check: gathers the inputs before its
//! command starts, and reads the findings afterwards.

use std::collections::BTreeMap;

use api::Secret;
use api::protocol::offload::TaskError;
use client::{ClientError, ClusterClient};
use coordinator::task_handlers::{of_store, window};
use coordinator_core::kinds::alarm::Metric;
use coordinator_core::kinds::analysis::{
    Findings, Gather, Gathered, Outcome, Read, Untested, VIOLATIONS_MAX, Violation,
};
use sagemaker::ApiOptions;
use serde::Deserialize;
use serde_json::Value;
use store::buckets::{default_uri, path_of};
use store::{Buckets, EXIT_MESSAGE, Outputs, SAVED_OUTPUT, Store, Tree, seal_secret};

use crate::http;

const FILE_BYTES_MAX: u64 = 64 << 20;
/// The most metrics kept in the analysis record.
const METRICS_KEPT: usize = 200;
const METRICS_MAX: usize = 5_000;
const NOTES_MAX: usize = 10;
const TEXT_CHARS_MAX: usize = 400;
/// The folder among a processing job's saved files that holds its CloudWatch metrics.
const OWN_METRICS: &str = "output/metrics/";

fn of_client(error: ClientError) -> TaskError {
    TaskError {
        message: error.to_string(),
        is_temporary: !matches!(error, ClientError::Invalid(_)),
        code: None,
    }
}

fn client(options: &ApiOptions) -> Result<ClusterClient, TaskError> {
    ClusterClient::with_keys(&options.coordinators, &options.tls, &options.keys)
        .map_err(TaskError::lasting)
}

/// The handler of [`GATHER`](coordinator_core::kinds::analysis::GATHER).
pub async fn gather(options: ApiOptions, input: Gather) -> Result<Gathered, TaskError> {
    let section = &options.store;
    let of_window = input.window.iter().flat_map(|it| it.labels.iter().chain([&it.source.uri]));
    // This creates the cluster's own bucket, if nothing was written to it yet.
    for uri in input.output.iter().chain(of_window) {
        Outputs::open(uri, section).map_err(of_store)?;
    }

    let mut gathered = match &input.window {
        Some(window) => {
            window::cut(section, window, input.mark.as_deref()).await.map_err(of_store)?
        }
        None => Gathered::default(),
    };

    if let Buckets::Folder(all) = &options.buckets {
        // Check for missing inputs now, rather than after a model has been started.
        let own = default_uri("", "");
        let is_missing =
            |uri: &&String| path_of(all, uri).map_or(uri.starts_with(&own), |path| !path.exists());
        if let Some(uri) = input.channels.values().find(is_missing) {
            return Err(TaskError::lasting(format!("there is no `{uri}`")));
        }
    }

    if let Some(user) = input.user.filter(|_| gathered.lacks.is_none()) {
        let status = client(&options)?.status().await.map_err(of_client)?;
        let url = http::url_among(&options.coordinators, &status.coordinators);
        let Some(url) = url else {
            let text = format!("{}, so it cannot ask the model", http::NO_HTTP);
            return input.are_keys_optional.then_some(gathered).ok_or(TaskError::lasting(text));
        };

        let user = if user.is_empty() { "user" } else { &user };
        // When roles are on, the worker supplies the job's own keys.
        let has_own = client(&options)?.whoami().await.map_err(of_client)?.are_roles_on;
        let variables =
            sagemaker::variables(section, &options.keys.token(), user, &url).into_iter();
        let variables = variables.filter(|(name, _)| !has_own || name.ends_with("REGION"));
        gathered.secrets.extend(variables.filter_map(|(name, value)| {
            Some((
                name.to_owned(),
                seal_secret(&options.keys.current(), name, &Secret::new(value))?,
            ))
        }));
    }

    Ok(gathered)
}

/// The `summary.json` that Cohort's analysis programs write. Any program's
/// `constraint_violations.json` parses as a subset of it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Summary {
    status: String,
    message: String,
    rows: Option<u64>,
    unreadable: u64,
    violations: Vec<Violation>,
    warnings: Vec<Violation>,
    untested: Vec<Untested>,
    is_reference: bool,
    notes: Vec<String>,
    metrics: BTreeMap<String, Option<f64>>,
}

/// The handler of [`READ_FINDINGS`](coordinator_core::kinds::analysis::READ_FINDINGS).
pub async fn read(
    options: ApiOptions,
    Read { command, metric, project }: Read,
) -> Result<Findings, TaskError> {
    let store = Store::open(&options.store, &options.store.uri).map_err(TaskError::lasting)?;
    let saved = Tree::of_saved(&store, &command).await.map_err(of_store)?;
    let files: BTreeMap<&str, &str> = saved.files().map(|(path, it)| (&**path, &*it.key)).collect();

    // The first output of a processing job is the folder `0`.
    let find = |name: &str| {
        let places = ["", "0/"].map(|folder| format!("{SAVED_OUTPUT}/{folder}{name}"));
        places.into_iter().find(|path| files.contains_key(path.as_str()))
    };
    let get =
        async |path: &str| store.get_bounded(files[path], FILE_BYTES_MAX).await.map_err(of_store);
    let parse = async |path: &str| {
        serde_json::from_slice::<Summary>(&get(path).await?)
            .map_err(|e| TaskError::lasting(format!("`{path}`: {e}")))
    };

    let violations = find("constraint_violations.json");
    let mut summary = Summary::default();
    // Ignore parse errors, because a user's program may write an unrelated file with this name.
    if let Some(path) = find("summary.json") {
        summary = match parse(&path).await {
            Err(TaskError { is_temporary: false, .. }) => summary,
            parsed => parsed?,
        };
    }

    let is_ours = ["Completed", "CompletedWithViolations", "NoData"].contains(&&*summary.status);
    if !is_ours {
        summary = match &violations {
            Some(path) => parse(path).await?,
            None => Summary::default(),
        };
        if files.contains_key(EXIT_MESSAGE) {
            summary.message = String::from_utf8_lossy(&get(EXIT_MESSAGE).await?).trim().to_owned();
        }
        summary.status = summary.message.split(':').next().unwrap_or_default().to_owned();
    }

    for path in files.keys().filter(|path| path.starts_with(OWN_METRICS)) {
        let content = get(path).await?;
        let lines = serde_json::Deserializer::from_slice(&content).into_iter::<Value>();
        summary.metrics.extend(lines.map_while(Result::ok).filter_map(|line| {
            Some((line["MetricName"].as_str()?.to_owned(), line["Value"].as_f64()))
        }));
    }

    let is_checked = violations.is_some() || (metric.is_some() && !is_ours);
    let mut findings = Findings { report: find("report.html"), ..findings(summary, is_checked) };
    if let Some((metric, time_ms)) = metric.filter(|_| findings.outcome.is_verdict()) {
        let named = |(name, value): (&String, &f64)| {
            (Metric { name: name.clone(), ..metric.clone() }, *value)
        };
        let all = findings.metrics.iter().take(METRICS_MAX).map(named);
        let all = all.chain([(metric.clone(), findings.count as f64)]);
        let all = all.filter(|(metric, _)| metric.check().is_ok());
        let all = Vec::from_iter(all.map(|(metric, value)| (metric, time_ms, value, 1.0)));
        client(&options)?.in_project(&project).put_metrics(&all).await.map_err(of_client)?;
    }

    findings.metrics = kept(&findings);
    Ok(findings)
}

fn findings(summary: Summary, is_checked: bool) -> Findings {
    let short = |text: &str| api::shown::clip(text, TEXT_CHARS_MAX);
    let outcome = match summary.status.as_str() {
        "NoData" => Outcome::NoData,
        "CompletedWithViolations" => Outcome::Violations,
        _ if !summary.violations.is_empty() => Outcome::Violations,
        _ if is_checked => Outcome::Passed,
        _ => Outcome::Described,
    };

    let first = |all: &[Violation]| {
        Vec::from_iter(all.iter().take(VIOLATIONS_MAX).map(|it| Violation {
            name: short(&it.name),
            check: short(&it.check),
            description: short(&it.description),
        }))
    };
    let untested = summary.untested.iter().take(VIOLATIONS_MAX);
    let untested = untested.map(|it| Untested { name: short(&it.name), reason: short(&it.reason) });
    let metrics = summary.metrics.iter().filter(|(name, _)| name.len() <= TEXT_CHARS_MAX);

    Findings {
        outcome,
        message: short(&summary.message),
        rows: summary.rows,
        unreadable: summary.unreadable,
        count: summary.violations.len() as u64,
        violations: first(&summary.violations),
        warnings: first(&summary.warnings),
        untested: untested.collect(),
        more_untested: summary.untested.len().saturating_sub(VIOLATIONS_MAX),
        is_reference: summary.is_reference,
        metrics: metrics.filter_map(|(name, value)| Some((name.clone(), (*value)?))).collect(),
        notes: summary.notes.iter().take(NOTES_MAX).map(|note| short(note)).collect(),
        report: None,
    }
}

/// Selects the metrics to keep in the record: violated ones first, then drift from the baseline.
fn kept(findings: &Findings) -> BTreeMap<String, f64> {
    let mut all = Vec::from_iter(findings.metrics.clone());
    all.sort_by_cached_key(|(name, _)| {
        let is_violated = findings.violations.iter().any(|it| name.ends_with(&it.name));
        (!is_violated, !name.contains("drift"))
    });
    all.into_iter().take(METRICS_KEPT).collect()
}
