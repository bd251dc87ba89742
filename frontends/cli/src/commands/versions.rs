//! `cluster models`: all models, the versions of one name, or one version with its history.

use api::Name;
use api::records::Phase;
use clap::Args;
use client::models::{LoggedModelInfo, ResolvedModel, describe_model_kind};
use coordinator_core::kinds::model::{self, Model, Review, ServingPeriod};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::{record_lookup, results, runs, tag};
use crate::args::GlobalArgs;
use crate::error::Result;
use crate::output;
use crate::reader::RecordReader;

type VersionRecord = RecordOf<Model>;
type GroupRecord = RecordOf<ModelGroup>;

/// Arguments of `cluster models`.
#[derive(Debug, Args)]
pub struct ModelsArgs {
    /// A model NAME, to list its versions. Or NAME:VERSION, NAME@ALIAS, a run or a logged model, to
    /// show it with its approvals and endpoints.
    pub model: Option<String>,
    /// With --json, also list models saved by MLflow's `log_model`, as version 0. The table always
    /// includes them.
    #[arg(long, conflicts_with = "model")]
    pub logged: bool,
}

/// `cluster models`.
pub async fn list(global: &GlobalArgs, args: &ModelsArgs) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let Some(reference) = &args.model else {
        let mut versions = client.models(None).await?;
        // Logged models (saved by MLflow's `log_model`) have no version. With --json they are
        // opt-in, because scripts expect every line to be usable as NAME:VERSION.
        if args.logged || !global.json {
            let logged_models = client.unregistered_logged_models(&versions).await?;
            versions.extend(logged_models.iter().map(LoggedModelInfo::as_version_record));
        }
        print_list(global, &versions, &client.model_groups().await?, "no models");
        return Ok(());
    };

    if let Ok(name) = reference.parse::<Name>() {
        let group = client.model_group_by_name(&name).await?;
        let versions = client.models(Some(&name)).await?;
        if group.is_some() || !versions.is_empty() {
            if let Some(group) = group.as_ref().filter(|_| !global.json) {
                output::print_line(&describe_group(group));
            }
            print_list(global, &versions, group.as_slice(), "no versions");
            return Ok(());
        }
    }

    match record_lookup::resolve_model(&client, reference).await? {
        ResolvedModel::Version(version) => {
            print_version(
                global,
                &version,
                client.model_group_by_name(&version.name).await?.as_ref(),
            )
            .await;
        }
        ResolvedModel::Logged(logged_model) => {
            print_version(global, &logged_model.as_version_record(), None).await
        }
    }
    Ok(())
}

/// Describes a model group in one line.
pub(super) fn describe_group(group: &GroupRecord) -> String {
    let spec = &group.spec;
    let title = if spec.title == group.id { String::new() } else { format!(" ({})", spec.title) };
    let policy = if spec.requires_approval { "requires" } else { "does not require" };
    let colon = if spec.description.is_empty() { "" } else { ": " };
    output::sanitize(&format!(
        "group `{}`{title} {policy} approval{colon}{}",
        group.id, spec.description
    ))
}

fn version_aliases<'a>(version: &VersionRecord, group: Option<&'a GroupRecord>) -> Vec<&'a str> {
    let group_and_number = group.zip(model::id(version).version);
    group_and_number.map(|(group, number)| group.status.aliases_of(number)).unwrap_or_default()
}

/// Formats the approval status, or returns an empty string if the version has neither an approval
/// nor a group.
fn format_approval(version: &VersionRecord, group: Option<&GroupRecord>) -> String {
    let is_relevant = model::has_approval_status(version) || group.is_some();
    if is_relevant { model::approval(version).to_string() } else { String::new() }
}

fn failed_check(version: &VersionRecord) -> Option<String> {
    model::to_flat_record(version).fact.failed_check_reason()
}

/// Returns the `--json` form of a version.
pub(super) fn version_to_json(version: &VersionRecord, group: Option<&GroupRecord>) -> Value {
    let mut document = json!(model::to_flat_record(version));
    let row = Model::row(version);
    for (field, value) in [
        ("id", json!(version.id)),
        ("kind", json!(describe_model_kind(version))),
        ("owner", json!(version.owner)),
        ("tags", json!(version.tags)),
        ("state", json!(row.phase)),
        ("reason", json!(row.reason)),
        ("from", json!(version.spec.from)),
        ("description", json!(version.spec.annotations.description)),
        ("metrics", json!(model::metrics(version))),
        ("metadata", json!(version.spec.annotations.metadata)),
        ("aliases", json!(version_aliases(version, group))),
        ("approval", json!(model::approval(version))),
        ("failed_check", json!(failed_check(version))),
        ("reviews", json!(version.status.reviews)),
        ("serving", json!(model::serving_endpoints(version))),
        ("served", json!(version.status.serving_periods)),
    ] {
        document[field] = value;
    }
    document
}

/// Formats the model's kind. A logged model's name is uninformative, so its run is added.
fn format_kind(version: &VersionRecord) -> String {
    match version.spec.annotations.run.as_str() {
        "" => describe_model_kind(version),
        run => format!("{} (run {run})", describe_model_kind(version)),
    }
}

/// Formats the model's size, or "-" for a logged model, whose size is unknown.
fn format_size(version: &VersionRecord) -> String {
    let bytes = model::id(version).version.map(|_| model::to_flat_record(version).fact.bytes);
    bytes.map_or_else(|| "-".into(), output::format_bytes)
}

/// Formats the metrics for a table cell. A `cluster train` model has test, validation and baseline
/// values of each metric. They would not all fit, so only the test values are shown.
fn main_metrics(version: &VersionRecord) -> String {
    let mut metrics = model::metrics(version);
    let has_prefix = |prefix: &str| metrics.keys().any(|name| name.starts_with(prefix));
    if has_prefix("baseline:") && has_prefix("test:") {
        metrics.retain(|name, _| name.starts_with("test:"));
    }
    output::format_metrics(&metrics)
}

fn print_list(
    global: &GlobalArgs,
    versions: &[VersionRecord],
    groups: &[GroupRecord],
    empty_message: &str,
) {
    let find_group =
        |version: &VersionRecord| groups.iter().find(|candidate| candidate.name == version.name);
    if global.json {
        return versions.iter().for_each(|version| {
            output::print_json(&version_to_json(version, find_group(version)))
        });
    }

    let format_row = |version: &VersionRecord| {
        let row = Model::row(version);
        let metrics_or_reason = match row.phase {
            Phase::Succeeded => main_metrics(version),
            _ => format!("({})", row.reason),
        };
        vec![
            version.id.clone(),
            format_kind(version),
            format_size(version),
            output::format_ago(version.created_ms),
            failed_check(version).map(|_| "failed".to_owned()).unwrap_or_default(),
            format_approval(version, find_group(version)),
            version_aliases(version, find_group(version)).join(", "),
            model::serving_endpoints(version).join(", "),
            metrics_or_reason,
        ]
    };

    let mut header = vec![
        "name",
        "algorithm",
        "size",
        "created",
        "check",
        "approval",
        "aliases",
        "serving",
        "metrics",
    ];
    let mut rows: Vec<Vec<String>> = versions.iter().map(format_row).collect();
    // Hide the check, approval, aliases and serving columns if they are empty.
    for column in (4..8).rev() {
        if rows.iter().all(|row| row[column].is_empty()) {
            header.remove(column);
            rows.iter_mut().for_each(|row| drop(row.remove(column)));
        }
    }

    output::print_table_with_projects(
        &header,
        rows,
        versions.iter().map(|it| it.project()),
        empty_message,
    );

    // A registered version and its original have the same reason, so one line is enough for both.
    let is_copied = |version: &VersionRecord| {
        versions.iter().any(|other| other.spec.from.as_ref() == Some(&version.id))
    };
    for version in versions {
        let warning = model::to_flat_record(version).fact.failed_check_warning(&version.id);
        if let Some(warning) = warning.filter(|_| !is_copied(version)) {
            eprintln!("warning: {}", output::sanitize(&warning));
        }
    }
}

async fn print_version(global: &GlobalArgs, version: &VersionRecord, group: Option<&GroupRecord>) {
    if global.json {
        let mut document = version_to_json(version, group);
        let model_info = model::to_flat_record(version).fact;
        if python::LibraryAlgorithm::find_by_name(&describe_model_kind(version)).is_some()
            && model_info.program.is_some()
        {
            results::add_results(global, &mut document, &model_info.key, None).await;
        }
        return output::print_json(&document);
    }

    let spec = &version.spec;
    let status = &version.status;
    let job = spec.job.as_ref().map_or(spec.annotations.run.clone(), ToString::to_string);
    let details = [
        ("model", version.id.clone()),
        ("state", Model::row(version).reason),
        ("description", spec.annotations.description.clone()),
        ("failed check", failed_check(version).unwrap_or_default()),
        ("approval", format_approval(version, group)),
        ("aliases", version_aliases(version, group).join(", ")),
        ("stage", spec.annotations.stage.clone()),
        ("files", format!("{}, {}", describe_model_kind(version), format_size(version))),
        (
            "registered from",
            spec.from.clone().unwrap_or_else(|| model::source_uri(version).to_owned()),
        ),
        ("made by", job),
        ("created", output::format_ago(version.created_ms)),
        ("user", version.owner.clone()),
        ("metrics", output::format_metrics(&model::metrics(version))),
        ("metadata", tag::format_tags(&spec.annotations.metadata)),
        ("tags", tag::format_tags(&version.tags)),
    ];
    runs::print_pairs(details.into_iter().filter(|(_, value)| !value.is_empty()));

    let review_row = |Review { approval, user, time_ms, reason }: &Review| {
        vec![approval.to_string(), user.clone(), output::format_ago(*time_ms), reason.clone()]
    };
    let serving_row = |ServingPeriod { endpoint, from_ms, until_ms }: &ServingPeriod| {
        vec![
            endpoint.to_string(),
            output::format_ago(*from_ms),
            until_ms.map_or("now".into(), output::format_ago),
        ]
    };

    output::print_line("");
    let reviews = status.reviews.iter().map(review_row).collect();
    output::print_table(
        &["decision", "by", "when", "why"],
        reviews,
        "nobody has approved or rejected it",
    );

    output::print_line("");
    let serving_rows = status.serving_periods.iter().map(serving_row).collect();
    output::print_table(&["endpoint", "from", "until"], serving_rows, "no endpoint has served it");
}
