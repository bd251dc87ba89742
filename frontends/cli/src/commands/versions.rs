//! `cluster models`: all models, the versions of one name, or one version with its history.

use api::Name;
use api::records::Phase;
use clap::Args;
use client::models::{Logged, Named, kind_of};
use coordinator_core::kinds::model::{self, Model, Review, Served};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::{named, results, runs, tag};
use crate::args::Global;
use crate::error::Result;
use crate::output;
use crate::reader::Reader;

type Version = RecordOf<Model>;
type Group = RecordOf<ModelGroup>;

/// Arguments of `cluster models`.
#[derive(Debug, Args)]
pub struct Models {
    /// A model NAME, to list its versions. Or NAME:VERSION, NAME@ALIAS, a run or a logged model, to
    /// show it with its approvals and endpoints.
    pub model: Option<String>,
    /// With --json, also list models saved by MLflow's `log_model`, as version 0. The table always
    /// includes them.
    #[arg(long, conflicts_with = "model")]
    pub logged: bool,
}

/// `cluster models`.
pub async fn list(global: &Global, args: &Models) -> Result<()> {
    let client = Reader::find(global).await?;
    let Some(text) = &args.model else {
        let mut all = client.models(None).await?;
        // Logged models are opt-in with --json, because scripts expect every line to be usable as
        // NAME:VERSION.
        if args.logged || !global.json {
            let logged = client.logged_besides(&all).await?;
            all.extend(logged.iter().map(Logged::listed));
        }
        print_list(global, &all, &client.groups().await?, "no models");
        return Ok(());
    };

    if let Ok(name) = text.parse::<Name>() {
        let (group, versions) = (client.group_of(&name).await?, client.models(Some(&name)).await?);
        if group.is_some() || !versions.is_empty() {
            if let Some(group) = group.as_ref().filter(|_| !global.json) {
                output::line(&headline(group));
            }
            print_list(global, &versions, group.as_slice(), "no versions");
            return Ok(());
        }
    }

    match named::model(&client, text).await? {
        Named::Version(it) => {
            print_one(global, &it, client.group_of(&it.name).await?.as_ref()).await;
        }
        Named::Logged(logged) => print_one(global, &logged.listed(), None).await,
    }
    Ok(())
}

/// Describes a model group in one line.
pub(super) fn headline(group: &Group) -> String {
    let spec = &group.spec;
    let title = if spec.title == group.id { String::new() } else { format!(" ({})", spec.title) };
    let policy = if spec.requires_approval { "requires" } else { "does not require" };
    let colon = if spec.description.is_empty() { "" } else { ": " };
    output::cell(&format!(
        "group `{}`{title} {policy} approval{colon}{}",
        group.id, spec.description
    ))
}

fn aliases<'a>(version: &Version, group: Option<&'a Group>) -> Vec<&'a str> {
    let of = group.zip(model::id(version).version);
    of.map(|(group, number)| group.status.aliases_of(number)).unwrap_or_default()
}

/// Formats the approval status, or returns an empty string if the version has neither an approval
/// nor a group.
fn approval(version: &Version, group: Option<&Group>) -> String {
    let matters = model::has_approval(version) || group.is_some();
    if matters { model::approval(version).to_string() } else { String::new() }
}

/// Returns the `--json` form of a version.
pub(super) fn document(version: &Version, group: Option<&Group>) -> Value {
    let (mut document, row) = (json!(model::flat(version)), Model::row(version));
    for (field, value) in [
        ("id", json!(version.id)),
        ("kind", json!(kind_of(version))),
        ("owner", json!(version.owner)),
        ("tags", json!(version.tags)),
        ("state", json!(row.phase)),
        ("reason", json!(row.reason)),
        ("from", json!(version.spec.from)),
        ("description", json!(version.spec.about.description)),
        ("metrics", json!(model::metrics(version))),
        ("metadata", json!(version.spec.about.metadata)),
        ("aliases", json!(aliases(version, group))),
        ("approval", json!(model::approval(version))),
        ("reviews", json!(version.status.reviews)),
        ("serving", json!(model::serving(version))),
        ("served", json!(version.status.served)),
    ] {
        document[field] = value;
    }
    document
}

/// Formats the model's kind. A logged model's name is uninformative, so its run is added.
fn what(version: &Version) -> String {
    match version.spec.about.run.as_str() {
        "" => kind_of(version),
        run => format!("{} (run {run})", kind_of(version)),
    }
}

/// Formats the model's size, or "-" for a logged model, whose size is unknown.
fn size(version: &Version) -> String {
    let bytes = model::id(version).version.map(|_| model::flat(version).fact.bytes);
    bytes.map_or_else(|| "-".into(), output::bytes)
}

/// Formats the metrics for a table cell. A `cluster train` model has each metric three times, which
/// would not fit, so only its test metrics are shown.
fn main_metrics(version: &Version) -> String {
    let mut metrics = model::metrics(version);
    let has = |prefix: &str| metrics.keys().any(|name| name.starts_with(prefix));
    if has("baseline:") && has("test:") {
        metrics.retain(|name, _| name.starts_with("test:"));
    }
    output::metrics(&metrics)
}

fn print_list(global: &Global, versions: &[Version], groups: &[Group], empty: &str) {
    let group = |version: &Version| groups.iter().find(|group| group.name == version.name);
    if global.json {
        return versions.iter().for_each(|one| output::json(&document(one, group(one))));
    }

    let cells = |version: &Version| {
        let row = Model::row(version);
        let last = match row.phase {
            Phase::Succeeded => main_metrics(version),
            _ => format!("({})", row.reason),
        };
        vec![
            version.id.clone(),
            what(version),
            size(version),
            output::ago(version.created_ms),
            approval(version, group(version)),
            aliases(version, group(version)).join(", "),
            model::serving(version).join(", "),
            last,
        ]
    };

    let mut header =
        vec!["name", "algorithm", "size", "created", "approval", "aliases", "serving", "metrics"];
    let mut rows: Vec<Vec<String>> = versions.iter().map(cells).collect();
    // Hide the approval, aliases and serving columns if they are empty.
    for column in (4..7).rev() {
        if rows.iter().all(|row| row[column].is_empty()) {
            header.remove(column);
            rows.iter_mut().for_each(|row| drop(row.remove(column)));
        }
    }

    output::table_of_projects(&header, rows, versions.iter().map(|it| it.project()), empty);
}

async fn print_one(global: &Global, version: &Version, group: Option<&Group>) {
    if global.json {
        let (mut document, fact) = (document(version, group), model::flat(version).fact);
        if python::Library::named(&kind_of(version)).is_some() && fact.program.is_some() {
            results::add_results(global, &mut document, (&fact.key, None)).await;
        }
        return output::json(&document);
    }

    let (spec, status) = (&version.spec, &version.status);
    let job = spec.job.as_ref().map_or(spec.about.run.clone(), ToString::to_string);
    let facts = [
        ("model", version.id.clone()),
        ("state", Model::row(version).reason),
        ("description", spec.about.description.clone()),
        ("approval", approval(version, group)),
        ("aliases", aliases(version, group).join(", ")),
        ("stage", spec.about.stage.clone()),
        ("files", format!("{}, {}", kind_of(version), size(version))),
        ("registered from", spec.from.clone().unwrap_or_else(|| model::uri(version).to_owned())),
        ("made by", job),
        ("created", output::ago(version.created_ms)),
        ("user", version.owner.clone()),
        ("metrics", output::metrics(&model::metrics(version))),
        ("metadata", tag::text(&spec.about.metadata)),
        ("tags", tag::text(&version.tags)),
    ];
    runs::print_pairs(facts.into_iter().filter(|(_, value)| !value.is_empty()));

    let review = |Review { approval, user, time_ms, reason }: &Review| {
        vec![approval.to_string(), user.clone(), output::ago(*time_ms), reason.clone()]
    };
    let served = |Served { endpoint, from_ms, until_ms }: &Served| {
        vec![
            endpoint.to_string(),
            output::ago(*from_ms),
            until_ms.map_or("now".into(), output::ago),
        ]
    };

    output::line("");
    let reviews = status.reviews.iter().map(review).collect();
    output::table(
        &["decision", "by", "when", "why"],
        reviews,
        "nobody has approved or rejected it",
    );

    output::line("");
    let times = status.served.iter().map(served).collect();
    output::table(&["endpoint", "from", "until"], times, "no endpoint has served it");
}
