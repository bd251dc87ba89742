//! `cluster models`: all models, the versions of one name, or one version with its history.

use api::records::{ModelRecord, Phase};
use clap::Args;
use coordinator_core::kinds::model::{self, Model, Review, Served};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::{models, runs, tag};
use crate::args::Global;
use crate::error::Result;
use crate::output;
use crate::reader::Reader;

type Version = RecordOf<Model>;
type Group = RecordOf<ModelGroup>;

/// Arguments of `cluster models`.
#[derive(Debug, Args)]
pub struct Models {
    /// NAME lists its versions. NAME:VERSION or NAME@ALIAS shows one, with its approvals and its endpoints.
    pub model: Option<String>,
}

/// `cluster models`.
pub async fn list(global: &Global, args: &Models) -> Result<()> {
    let client = Reader::find(global).await?;
    let Some(text) = &args.model else {
        print_list(global, &client.models(None).await?, &client.groups().await?, "no models");
        return Ok(());
    };
    let name = model::name_in(text)?;
    let group = client.group_of(&name).await?;
    if *text != name.as_str() {
        print_one(global, &models::registered(&client, text).await?, group.as_ref());
        return Ok(());
    }
    match &group {
        Some(group) if !global.json => output::line(&headline(group)),
        Some(_) => {}
        // Says what is wrong with the name.
        None => drop(models::registered(&client, text).await?),
    }
    print_list(global, &client.models(Some(&name)).await?, group.as_slice(), "no versions");
    Ok(())
}

/// A group in one line.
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

/// Empty if nobody cares about it.
fn approval(version: &Version, group: Option<&Group>) -> String {
    let matters = model::has_approval(version) || group.is_some();
    if matters { model::approval(version).to_string() } else { String::new() }
}

/// What `--json` prints about a version.
pub(super) fn document(version: &Version, group: Option<&Group>) -> Value {
    let (mut document, row) = (json!(model::flat(version)), Model::row(version));
    for (field, value) in [
        ("id", json!(version.id)),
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

/// What its files are.
fn what(version: &Version) -> String {
    let ModelRecord { algorithm, fact, .. } = model::flat(version);
    if let Some(chain) = fact.chain {
        return chain.to_string();
    }
    match (algorithm.is_empty(), &version.spec.source, &version.spec.job) {
        (false, ..) => algorithm,
        (true, None, _) if fact.key.is_empty() => "no files".into(),
        (true, None, None) if version.spec.is_registered => "files".into(),
        (true, None, _) => "files of a command".into(),
        (true, Some(_), _) => "files from S3".into(),
    }
}

fn print_list(global: &Global, versions: &[Version], groups: &[Group], empty: &str) {
    let group = |version: &Version| groups.iter().find(|group| group.name == version.name);
    if global.json {
        return versions.iter().for_each(|one| output::json(&document(one, group(one))));
    }
    let cells = |version: &Version| {
        let row = Model::row(version);
        let last = match row.phase {
            Phase::Succeeded => output::metrics(&model::metrics(version)),
            _ => format!("({})", row.reason),
        };
        vec![
            version.id.clone(),
            what(version),
            output::bytes(model::flat(version).fact.bytes),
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
    for column in (4..7).rev() {
        if rows.iter().all(|row| row[column].is_empty()) {
            header.remove(column);
            rows.iter_mut().for_each(|row| drop(row.remove(column)));
        }
    }
    output::table(&header, rows, empty);
}

fn print_one(global: &Global, version: &Version, group: Option<&Group>) {
    if global.json {
        return output::json(&document(version, group));
    }
    let (spec, status) = (&version.spec, &version.status);
    let size = output::bytes(model::flat(version).fact.bytes);
    let job = spec.job.as_ref().map_or(spec.about.run.clone(), ToString::to_string);
    let facts = [
        ("model", version.id.clone()),
        ("state", Model::row(version).reason),
        ("description", spec.about.description.clone()),
        ("approval", approval(version, group)),
        ("aliases", aliases(version, group).join(", ")),
        ("stage", spec.about.stage.clone()),
        ("files", format!("{}, {size}", what(version))),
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
