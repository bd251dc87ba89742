//! `cluster features` manages the feature store. A feature group keeps the newest values of its
//! records in an *online store*, and their full history in an *offline store*.

mod tables;
mod work;

use api::ExitClass;
use api::protocol::command::Expected;
use api::records::Desired;
use api::units::Span;
use clap::{Args, Subcommand};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    Collection, Deletion, Feature, FeatureGroup, FeatureGroupRecord, FeatureGroupSpec, FeatureType,
    Found, Writes, name_of, title,
};
use serde_json::{Value, json};
use store::Buckets;
use store::buckets::folder_of;

use self::tables::{Join, Load, Reading, Sql};
use super::delete::{self, Delete};
use super::run::tag;
use crate::args::Global;
use crate::context::{Access, connect};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// Subcommands of `cluster features`.
#[derive(Debug, Subcommand)]
pub enum FeaturesCommand {
    /// Create a feature group, from a table or from a list of features.
    #[command(after_help = EXAMPLES)]
    Create(Box<Create>),
    /// List the feature groups.
    List,
    /// Show a group with its features.
    Show(Named),
    /// Search the names, descriptions and parameters of features and their groups.
    Search(Search),
    /// Add features to a group, or change its descriptions or its expiry. A stopped group then
    /// accepts writes again.
    Change(Change),
    /// Write the rows of a table to a group. If any row is invalid, nothing is written.
    Load(Load),
    /// Print the newest values of records, from the online store.
    Get(Get),
    /// Remove records from the online store. The offline store keeps their history, and notes the deletion.
    Remove(Remove),
    /// Run a query in DuckDB's SQL on the offline store. Each group is a table.
    Sql(Sql),
    /// Build a training set with a point-in-time join: each row of a table gets the feature values
    /// as of its time.
    Join(Join),
    /// Delete a group with its online store. The files of its offline store stay.
    Delete(Named),
}

const EXAMPLES: &str = "Examples:
  cluster features create customers --id customer --time updated --from customers.csv
  cluster features create clicks --id user --time at --feature user:string --feature at:float --feature count:integer --ttl 7d";

/// Arguments of the subcommands that take only a group's name.
#[derive(Debug, Args)]
pub struct Named {
    /// The feature group.
    group: String,
}

/// Arguments of `cluster features create`.
#[derive(Debug, Args)]
pub struct Create {
    /// The name of the group.
    group: String,
    /// The feature that identifies a record.
    #[arg(long, value_name = "FEATURE")]
    id: String,
    /// The feature with a record's event time: ISO 8601, or seconds since 1970.
    #[arg(long, value_name = "FEATURE")]
    time: String,
    /// A table whose columns become the features, and whose rows are loaded: a path or s3://bucket/key.
    #[arg(long, value_name = "URI")]
    from: Option<String>,
    /// A feature of the type string, integer or float, or a list such as float[]. With --from, the type of a column. May be
    /// repeated.
    #[arg(long, value_name = "NAME:TYPE", value_parser = feature, required_unless_present = "from")]
    feature: Vec<Feature>,
    #[command(flatten)]
    reading: Reading,
    /// A description of the group.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Records expire this long after their event time, such as 30d.
    #[arg(long, value_name = "TIME")]
    ttl: Option<Span>,
    /// Where the offline store is [default: s3://cohort/features, or files/features in the store if that is S3].
    #[arg(long, value_name = "URI")]
    offline: Option<String>,
    /// Give the group only one of the two stores.
    #[arg(long, value_parser = ["online", "offline"])]
    only: Option<String>,
    /// Give the group a tag.
    #[arg(long, value_name = "KEY=VALUE")]
    tag: Vec<String>,
}

/// Arguments of `cluster features search`.
#[derive(Debug, Args)]
pub struct Search {
    /// Words that must all occur. Case is ignored.
    #[arg(required = true)]
    words: Vec<String>,
}

/// Arguments of `cluster features change`.
#[derive(Debug, Args)]
pub struct Change {
    /// The feature group.
    group: String,
    /// A new feature. Earlier records have no value for it. May be repeated.
    #[arg(long, value_name = "NAME:TYPE", value_parser = feature)]
    add: Vec<Feature>,
    /// The description of a feature. May be repeated.
    #[arg(long, value_name = "FEATURE=TEXT")]
    describe: Vec<String>,
    /// The description of the group.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Records written from now on expire this long after their event time; 0s means never.
    #[arg(long, value_name = "TIME")]
    ttl: Option<Span>,
}

/// Arguments of `cluster features get`.
#[derive(Debug, Args)]
pub struct Get {
    /// The feature group.
    group: String,
    /// The ids of the records.
    #[arg(required = true, value_name = "ID", allow_negative_numbers = true)]
    ids: Vec<String>,
    /// Print only this feature. May be repeated.
    #[arg(long, value_name = "NAME")]
    feature: Vec<String>,
}

/// Arguments of `cluster features remove`.
#[derive(Debug, Args)]
pub struct Remove {
    /// The feature group.
    group: String,
    /// The ids of the records.
    #[arg(required = true, value_name = "ID", allow_negative_numbers = true)]
    ids: Vec<String>,
    /// The event time of the deletion, in the group's time format. It must be later than each
    /// record's event time [default: now].
    #[arg(long)]
    time: Option<String>,
}

fn feature(text: &str) -> Result<Feature, String> {
    let expected = || "expected NAME:TYPE with the type string, integer or float".to_owned();
    let (name, kind) = text.rsplit_once(':').ok_or_else(expected)?;
    let (kind, collection) =
        kind.strip_suffix("[]").map_or((kind, None), |kind| (kind, Some(Collection::List)));
    let kind: FeatureType = serde_json::from_value(kind.into()).map_err(|_| expected())?;
    Ok(Feature { collection, ..Feature::new(name, kind) })
}

fn type_of(feature: &Feature) -> String {
    format!("{}{}", feature.kind, if feature.collection.is_some() { "[]" } else { "" })
}

fn seconds(ttl: Span) -> Option<u64> {
    Some(ttl.as_millis().div_ceil(1000)).filter(|seconds| *seconds > 0)
}

/// Formats a feature value as a table cell.
fn shown(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    }
}

/// Runs a `cluster features` subcommand.
pub async fn execute(global: &Global, command: FeaturesCommand) -> Result<()> {
    match command {
        FeaturesCommand::Create(args) => create(global, &args).await,
        FeaturesCommand::List => list(global).await,
        FeaturesCommand::Show(args) => {
            show(global, &Reader::find(global).await?.feature_group(&args.group).await?);
            Ok(())
        }
        FeaturesCommand::Search(args) => search(global, &args.words).await,
        FeaturesCommand::Change(args) => change(global, &args).await,
        FeaturesCommand::Load(args) => tables::load(global, &args).await,
        FeaturesCommand::Get(args) => get(global, args).await,
        FeaturesCommand::Remove(args) => remove(global, args).await,
        FeaturesCommand::Sql(args) => tables::sql(global, &args).await,
        FeaturesCommand::Join(args) => tables::join(global, &args).await,
        FeaturesCommand::Delete(args) => {
            let (names, kind) = (vec![name_of(&args.group).to_string()], FeatureGroup::NAME);
            delete::delete(global, &Delete { names, kind: Some(kind.to_owned()) }).await
        }
    }
}

async fn create(global: &Global, args: &Create) -> Result<()> {
    let (has_online, has_offline) =
        (args.only.as_deref() != Some("offline"), args.only.as_deref() != Some("online"));
    for (is_useless, text) in [
        (args.from.is_none() && args.reading.is_given(), "--without and --read need --from"),
        (args.offline.is_some() && !has_offline, "--offline cannot be used with --only online"),
        (args.ttl.is_some() && !has_online, "--ttl cannot be used with --only offline"),
    ] {
        if is_useless {
            return Err(CliError::usage(text));
        }
    }

    let (access, store) = Access::find(global)?;
    let (client, name) = (access.connect().await?, name_of(&args.group));
    let tags = args.tag.iter().map(|text| tag(text)).collect::<Result<_>>()?;
    let uri = args.offline.clone().unwrap_or(crate::context::files(global).await + "features");
    // Called for its side effect of creating the cluster's own bucket.
    folder_of(&uri, &store);
    if !Buckets::at(&store, &uri).accepts(&uri) {
        let text =
            format!("--offline {uri}: expected s3://BUCKET/PREFIX with a bucket that exists");
        return Err(CliError::usage(text));
    }

    let mut spec = FeatureGroupSpec {
        title: Some(args.group.clone()),
        description: args.description.clone().unwrap_or_default(),
        identifier: args.id.clone(),
        event_time: args.time.clone(),
        features: args.feature.clone(),
        online: has_online,
        offline: has_offline.then_some(uri),
        ttl_seconds: args.ttl.and_then(seconds),
        request: None,
    };

    let mut rows = None;
    if let Some(table) = &args.from {
        // Check for a name conflict before reading the table, which can take a long time.
        if client.probing().feature_group(&args.group).await.is_ok() {
            let text = format!("feature group `{}` already exists", args.group);
            return Err(CliError::new(ExitClass::Conflict, text)
                .with_hint("`cluster features load` writes a table to it"));
        }
        let done = tables::read(global, &spec, table, &args.reading, true).await?;
        spec.features = serde_json::from_value(done.summary.details["features"].clone())
            .map_err(|error| CliError::internal(error.to_string()))?;
        rows = Some(done);
    }

    let group = client.apply::<FeatureGroup>(name, &spec, tags, Expected::Absent).await?;
    show(global, &group);

    let Some(rows) = rows else { return Ok(()) };
    let hint = format!("the group exists: `cluster features load {} TABLE` fills it", args.group);
    let written = tables::write(global, &client, &args.group, group, &rows, None).await;
    written.map_err(|error| error.with_hint(hint))
}

fn stores(spec: &FeatureGroupSpec) -> &'static str {
    match (spec.online, spec.offline.is_some()) {
        (true, true) => "online, offline",
        (true, false) => "online",
        (false, _) => "offline",
    }
}

async fn list(global: &Global) -> Result<()> {
    let all = Reader::find(global).await?.feature_groups().await?;
    let row = |group: &FeatureGroupRecord| {
        let spec = &group.spec;
        vec![
            title(group).to_owned(),
            spec.identifier.clone(),
            spec.features.len().to_string(),
            stores(spec).to_owned(),
            output::ago(group.created_ms),
            output::clip(&spec.description, 60),
        ]
    };
    let header = ["name", "id", "features", "stores", "created", "description"];
    let projects = all.iter().map(|it| it.project());
    output::list_of_projects(global, &all, &header, row, projects, "no feature groups");
    Ok(())
}

fn show(global: &Global, group: &FeatureGroupRecord) {
    if global.json {
        return output::json(group);
    }

    let spec = &group.spec;
    let facts = [
        ("feature group", Some(title(group).to_owned())),
        ("state", (group.desired == Desired::Stopped).then(|| "stopped: no writes".to_owned())),
        ("description", Some(spec.description.clone()).filter(|text| !text.is_empty())),
        ("id", Some(spec.identifier.clone())),
        ("event time", Some(spec.event_time.clone())),
        ("stores", Some(stores(spec).to_owned())),
        ("expiry", spec.ttl_seconds.map(|seconds| Span::seconds(seconds).to_string())),
        ("offline files", group.status.offline_uri.clone()),
    ];
    let facts = facts.into_iter().filter_map(|(name, value)| Some(vec![name.to_owned(), value?]));
    output::rows(facts.collect());

    output::line("");
    let row = |it: &Feature| vec![it.name.clone(), type_of(it), it.description.clone()];
    output::table(&["feature", "type", "description"], spec.features.iter().map(row).collect(), "");
}

async fn search(global: &Global, words: &[String]) -> Result<()> {
    let (all, words) = (Reader::find(global).await?.feature_groups().await?, words.join(" "));
    let found = client::offline::search(&all, &words).into_iter().map(|(group, feature)| {
        json!({
            "group": title(group), "feature": feature.name, "type": type_of(feature),
            "description": feature.description,
        })
    });

    let header = ["group", "feature", "type", "description"];
    let row = |found: &Value| header.iter().map(|name| shown(found.get(*name))).collect();
    output::list(global, &Vec::from_iter(found), &header, row, "no feature matches");
    Ok(())
}

async fn change(global: &Global, args: &Change) -> Result<()> {
    let edit = |group: &mut FeatureGroupRecord| {
        let spec = &mut group.spec;
        spec.features.extend(args.add.iter().cloned());
        for text in &args.describe {
            let (name, description) = text.split_once('=').ok_or_else(|| {
                CliError::usage(format!("--describe {text}: expected FEATURE=TEXT"))
            })?;
            let names = Vec::from_iter(spec.features.iter().map(|it| it.name.as_str()));
            let at = names.iter().position(|it| *it == name);
            let at =
                at.ok_or_else(|| CliError::usage(api::document::unknown("feature", name, &names)))?;
            description.clone_into(&mut spec.features[at].description);
        }

        if let Some(description) = &args.description {
            spec.description.clone_from(description);
        }
        spec.ttl_seconds = args.ttl.map_or(spec.ttl_seconds, seconds);
        Ok(())
    };

    let (client, name) = (connect(global).await?, name_of(&args.group));
    show(global, &client.update::<FeatureGroup, CliError>(name.as_str(), edit).await?);
    Ok(())
}

async fn get(global: &Global, Get { group, ids, feature }: Get) -> Result<()> {
    let client = connect(global).await?;
    let mut names = feature.clone();
    if names.is_empty() {
        let features = client.feature_group(&group).await?.spec.features;
        names.extend(features.into_iter().map(|it| it.name));
    }

    let all = client.read_features(&group, ids.clone(), feature).await?;
    let found = Vec::from_iter(all.iter().flatten());
    if global.json {
        for (id, found) in ids.iter().zip(&all).filter_map(|(id, it)| Some((id, it.as_ref()?))) {
            let (values, expires_ms) = (&found.values, found.expires_ms);
            output::json(&json!({ "id": id, "values": values, "expires_ms": expires_ms }));
        }
    } else if !found.is_empty() {
        // Print features as rows rather than columns, because there can be many.
        let row = |name: &String| -> Vec<String> {
            let values = found.iter().map(|it| shown(it.values.get(name)));
            [name.clone()].into_iter().chain(values).collect()
        };
        output::rows(names.iter().map(row).collect());
    }

    check_found(&group, &ids, &all)
}

fn check_found(group: &str, ids: &[String], all: &[Option<Found>]) -> Result<()> {
    let missing = ids.iter().zip(all).filter(|(_, found)| found.is_none());
    let missing = Vec::from_iter(missing.map(|(id, _)| format!("`{id}`")));
    if missing.is_empty() {
        return Ok(());
    }

    let text = format!("feature group `{group}` has no record {}", missing.join(", "));
    Err(CliError::new(ExitClass::NotFound, text)
        .with_hint("`cluster features sql` shows those that have expired or were removed"))
}

/// Returns the current time in the group's event time format.
fn now(spec: &FeatureGroupSpec) -> String {
    let now = jiff::Timestamp::now();
    match spec.features.iter().find(|it| it.name == spec.event_time).map(|it| it.kind) {
        Some(FeatureType::Integer) => now.as_second().to_string(),
        Some(FeatureType::Float) => (now.as_millisecond() as f64 / 1e3).to_string(),
        _ => format!("{now:.6}"),
    }
}

/// Returns whether a deletion is too early to remove the record. Malformed times give `false`,
/// because the feature store rejects them anyway.
fn is_too_early(deletion: &str, record: &str) -> bool {
    fn at_most<T: std::str::FromStr + PartialOrd>(first: &str, second: &str) -> bool {
        matches!((first.parse::<T>(), second.parse::<T>()), (Ok(first), Ok(second)) if first <= second)
    }
    at_most::<f64>(deletion, record) || at_most::<jiff::Timestamp>(deletion, record)
}

async fn remove(global: &Global, Remove { group, mut ids, time }: Remove) -> Result<()> {
    // A duplicate id would be reported as a deletion that came too early.
    ids.sort();
    ids.dedup();

    let client = connect(global).await?;
    let spec = client.feature_group(&group).await?.spec;
    let event_time = time.unwrap_or_else(|| now(&spec));
    if spec.online {
        let all = client.read_features(&group, ids.clone(), vec![spec.event_time.clone()]).await?;
        check_found(&group, &ids, &all)?;
        // Check before writing, because the offline store would record even an ineffective
        // deletion.
        for (id, found) in ids.iter().zip(all.iter().flatten()) {
            let own = shown(found.values.get(&spec.event_time));
            if is_too_early(&event_time, &own) {
                let text = format!(
                    "record `{id}` has the event time {own}, and the deletion at {event_time} is not later"
                );
                return Err(CliError::new(ExitClass::Conflict, text)
                    .with_hint("nothing was removed; give a later --time"));
            }
        }
    }

    let deletion = |id| Deletion { id, event_time: event_time.clone(), hard: false };
    let writes = Writes { delete: ids.into_iter().map(deletion).collect(), ..Writes::default() };
    let written = client.write_features(&group, writes).await?;

    let records = written.records - written.historic;
    let mut text = format!("removed {} from `{group}`", api::count(records, "record"));
    if written.historic > 0 {
        let count = api::count(written.historic, "record");
        text += &format!("; {count} got a later event meanwhile, which holds after the deletion");
    }
    output::result(global, &json!({ "group": group, "records": records }), &text);
    Ok(())
}
