//! `cluster features` manages the feature store. A feature group keeps the newest values of its
//! records in an *online store*, and their full history in an *offline store*.

mod follow;
mod offline;
mod tables;

use api::ExitClass;
use api::protocol::command::Precondition;
use api::records::DesiredState;
use api::units::TimeSpan;
use clap::{Args, Subcommand};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    CollectionType, Feature, FeatureGroup, FeatureGroupRecord, FeatureGroupSpec, FeatureType,
    OnlineRecord, RecordDeletion, WriteBatch, display_title, name_from_title,
};
use serde_json::{Value, json};
use store::BucketBackend;
use store::buckets::buckets_root_for;

use self::follow::FollowStreamArgs;
use self::tables::{JoinFeaturesArgs, LoadTableArgs, SqlArgs, TableReadFlags};
use super::delete::{self, DeleteArgs};
use super::run::parse_tag;
use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, connect};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// Subcommands of `cluster features`.
#[derive(Debug, Subcommand)]
pub enum FeaturesCommand {
    /// Create a feature group, from a table or from a list of features.
    #[command(after_help = EXAMPLES)]
    Create(Box<CreateGroupArgs>),
    /// List the feature groups.
    List,
    /// Show a group with its features.
    Show(GroupNameArgs),
    /// Search the names, descriptions and parameters of features and their groups.
    Search(SearchFeaturesArgs),
    /// Add features to a group, or change its descriptions or its expiry. A stopped group then
    /// accepts writes again.
    Change(ChangeGroupArgs),
    /// Write the rows of a table to a group. If any row is invalid, nothing is written.
    Load(LoadTableArgs),
    /// Write the records of a Kinesis stream to a group as they arrive. Running it again continues
    /// where it stopped.
    Follow(Box<FollowStreamArgs>),
    /// Print the newest values of records, from the online store.
    Get(GetRecordsArgs),
    /// Remove records from the online store. The offline store keeps their history, and notes the deletion.
    Remove(RemoveRecordsArgs),
    /// Run a query in DuckDB's SQL on the offline store. Each group is a table.
    Sql(SqlArgs),
    /// Build a training set with a point-in-time join: each row of a table gets the feature values
    /// as of its time.
    Join(JoinFeaturesArgs),
    /// Delete a group with its online store. The files of its offline store stay.
    Delete(GroupNameArgs),
}

const EXAMPLES: &str = "Examples:
  cluster features create customers --id customer --time updated --from customers.csv
  cluster features create clicks --id user --time at --feature user:string --feature at:float --feature count:integer --ttl 7d";

/// Arguments of the subcommands that take only a group's name.
#[derive(Debug, Args)]
pub struct GroupNameArgs {
    /// The feature group.
    group: String,
}

/// Arguments of `cluster features create`.
#[derive(Debug, Args)]
pub struct CreateGroupArgs {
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
    #[arg(long, value_name = "NAME:TYPE", value_parser = parse_feature, required_unless_present = "from")]
    feature: Vec<Feature>,
    #[command(flatten)]
    reading: TableReadFlags,
    /// A description of the group.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Records expire this long after their event time, such as 30d.
    #[arg(long, value_name = "TIME")]
    ttl: Option<TimeSpan>,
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
pub struct SearchFeaturesArgs {
    /// Words that must all occur. Case is ignored.
    #[arg(required = true)]
    words: Vec<String>,
}

/// Arguments of `cluster features change`.
#[derive(Debug, Args)]
pub struct ChangeGroupArgs {
    /// The feature group.
    group: String,
    /// A new feature. Earlier records have no value for it. May be repeated.
    #[arg(long, value_name = "NAME:TYPE", value_parser = parse_feature)]
    add: Vec<Feature>,
    /// The description of a feature. May be repeated.
    #[arg(long, value_name = "FEATURE=TEXT")]
    describe: Vec<String>,
    /// The description of the group.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Records written from now on expire this long after their event time; 0s means never.
    #[arg(long, value_name = "TIME")]
    ttl: Option<TimeSpan>,
}

/// Arguments of `cluster features get`.
#[derive(Debug, Args)]
pub struct GetRecordsArgs {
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
pub struct RemoveRecordsArgs {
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

fn parse_feature(text: &str) -> Result<Feature, String> {
    let usage_error = || "expected NAME:TYPE with the type string, integer or float".to_owned();
    let (name, kind) = text.rsplit_once(':').ok_or_else(usage_error)?;
    let (kind, collection) =
        kind.strip_suffix("[]").map_or((kind, None), |kind| (kind, Some(CollectionType::List)));
    let kind: FeatureType = serde_json::from_value(kind.into()).map_err(|_| usage_error())?;
    Ok(Feature { collection, ..Feature::new(name, kind) })
}

fn format_type(feature: &Feature) -> String {
    format!("{}{}", feature.kind, if feature.collection.is_some() { "[]" } else { "" })
}

fn ttl_seconds(ttl: TimeSpan) -> Option<u64> {
    Some(ttl.as_millis().div_ceil(1000)).filter(|seconds| *seconds > 0)
}

/// Formats a feature value as a table cell.
fn format_value(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    }
}

/// Runs a `cluster features` subcommand.
pub async fn execute(global: &GlobalArgs, command: FeaturesCommand) -> Result<()> {
    match command {
        FeaturesCommand::Create(args) => create_group(global, &args).await,
        FeaturesCommand::List => list_groups(global).await,
        FeaturesCommand::Show(args) => {
            print_group(
                global,
                &RecordReader::find(global).await?.feature_group(&args.group).await?,
            );
            Ok(())
        }
        FeaturesCommand::Search(args) => search_features(global, &args.words).await,
        FeaturesCommand::Change(args) => change_group(global, &args).await,
        FeaturesCommand::Load(args) => tables::load(global, &args).await,
        FeaturesCommand::Follow(args) => follow::follow_stream(global, &args).await,
        FeaturesCommand::Get(args) => get_records(global, args).await,
        FeaturesCommand::Remove(args) => remove_records(global, args).await,
        FeaturesCommand::Sql(args) => tables::sql(global, &args).await,
        FeaturesCommand::Join(args) => tables::join(global, &args).await,
        FeaturesCommand::Delete(args) => {
            let names = vec![name_from_title(&args.group).to_string()];
            let kind = FeatureGroup::NAME;
            delete::delete(global, &DeleteArgs { names, kind: Some(kind.to_owned()) }).await
        }
    }
}

async fn create_group(global: &GlobalArgs, args: &CreateGroupArgs) -> Result<()> {
    let has_online = args.only.as_deref() != Some("offline");
    let has_offline = args.only.as_deref() != Some("online");
    for (is_invalid, message) in [
        (args.from.is_none() && args.reading.is_any_set(), "--without and --read need --from"),
        (args.offline.is_some() && !has_offline, "--offline cannot be used with --only online"),
        (args.ttl.is_some() && !has_online, "--ttl cannot be used with --only offline"),
    ] {
        if is_invalid {
            return Err(CliError::usage(message));
        }
    }

    let (access, store) = ClusterAccess::find(global)?;
    let client = access.connect().await?;
    let name = name_from_title(&args.group);
    let tags = args.tag.iter().map(|text| parse_tag(text)).collect::<Result<_>>()?;
    let offline_uri = args
        .offline
        .clone()
        .unwrap_or(crate::context::default_files_uri(global).await + "features");
    // Called for its side effect of creating the cluster's own bucket.
    buckets_root_for(&offline_uri, &store);
    if !BucketBackend::for_uri(&store, &offline_uri).can_write_to(&offline_uri) {
        let message = format!(
            "--offline {offline_uri}: expected s3://BUCKET/PREFIX with a bucket that exists"
        );
        return Err(CliError::usage(message));
    }

    let mut spec = FeatureGroupSpec {
        title: Some(args.group.clone()),
        description: args.description.clone().unwrap_or_default(),
        identifier: args.id.clone(),
        event_time: args.time.clone(),
        features: args.feature.clone(),
        online: has_online,
        offline: has_offline.then_some(offline_uri),
        ttl_seconds: args.ttl.and_then(ttl_seconds),
        request: None,
    };

    let mut loaded_table = None;
    if let Some(table) = &args.from {
        // Check for a name conflict before reading the table, which can take a long time.
        if client.for_name_check().feature_group(&args.group).await.is_ok() {
            let message = format!("feature group `{}` already exists", args.group);
            return Err(CliError::new(ExitClass::Conflict, message)
                .with_hint("`cluster features load` writes a table to it"));
        }
        // `true` is `is_new_group`: every column becomes a feature.
        let task_output = tables::read_table(global, &spec, table, &args.reading, true).await?;
        spec.features = serde_json::from_value(task_output.summary.details["features"].clone())
            .map_err(|error| CliError::internal(error.to_string()))?;
        loaded_table = Some(task_output);
    }

    let group = client.apply::<FeatureGroup>(name, &spec, tags, Precondition::Absent).await?;
    print_group(global, &group);

    let Some(loaded_table) = loaded_table else { return Ok(()) };
    let hint = format!(
        "the group exists: `cluster features load {} TABLE` loads data into it",
        args.group
    );
    let write_result =
        tables::write_records(global, &client, &args.group, group, &loaded_table, None).await;
    write_result.map_err(|error| error.with_hint(hint))
}

fn describe_stores(spec: &FeatureGroupSpec) -> &'static str {
    match (spec.online, spec.offline.is_some()) {
        (true, true) => "online, offline",
        (true, false) => "online",
        (false, _) => "offline",
    }
}

async fn list_groups(global: &GlobalArgs) -> Result<()> {
    let groups = RecordReader::find(global).await?.feature_groups().await?;
    let format_row = |group: &FeatureGroupRecord| {
        let spec = &group.spec;
        vec![
            display_title(group).to_owned(),
            spec.identifier.clone(),
            spec.features.len().to_string(),
            describe_stores(spec).to_owned(),
            output::format_ago(group.created_ms),
            output::truncate(&spec.description, 60),
        ]
    };
    let header = ["name", "id", "features", "stores", "created", "description"];
    let projects = groups.iter().map(|it| it.project());
    output::print_list_with_projects(
        global,
        &groups,
        &header,
        format_row,
        projects,
        "no feature groups",
    );
    Ok(())
}

fn print_group(global: &GlobalArgs, group: &FeatureGroupRecord) {
    if global.json {
        return output::print_json(group);
    }

    let spec = &group.spec;
    let fields = [
        ("feature group", Some(display_title(group).to_owned())),
        (
            "state",
            (group.desired_state == DesiredState::Stopped).then(|| "stopped: no writes".to_owned()),
        ),
        ("description", Some(spec.description.clone()).filter(|text| !text.is_empty())),
        ("id", Some(spec.identifier.clone())),
        ("event time", Some(spec.event_time.clone())),
        ("stores", Some(describe_stores(spec).to_owned())),
        ("expiry", spec.ttl_seconds.map(|seconds| TimeSpan::seconds(seconds).to_string())),
        ("offline files", group.status.offline_uri.clone()),
    ];
    let fields = fields.into_iter().filter_map(|(name, value)| Some(vec![name.to_owned(), value?]));
    output::print_rows(fields.collect());

    output::print_line("");
    let format_row = |it: &Feature| vec![it.name.clone(), format_type(it), it.description.clone()];
    output::print_table(
        &["feature", "type", "description"],
        spec.features.iter().map(format_row).collect(),
        "",
    );
}

async fn search_features(global: &GlobalArgs, words: &[String]) -> Result<()> {
    let groups = RecordReader::find(global).await?.feature_groups().await?;
    let words = words.join(" ");
    let matches = client::offline::search_features(&groups, &words).into_iter().map(|(group, feature)| {
        json!({
            "group": display_title(group), "feature": feature.name, "type": format_type(feature),
            "description": feature.description,
        })
    });

    let header = ["group", "feature", "type", "description"];
    let format_row =
        |entry: &Value| header.iter().map(|name| format_value(entry.get(*name))).collect();
    output::print_list(global, &Vec::from_iter(matches), &header, format_row, "no feature matches");
    Ok(())
}

async fn change_group(global: &GlobalArgs, args: &ChangeGroupArgs) -> Result<()> {
    let edit = |group: &mut FeatureGroupRecord| {
        let spec = &mut group.spec;
        spec.features.extend(args.add.iter().cloned());
        for text in &args.describe {
            let (name, description) = text.split_once('=').ok_or_else(|| {
                CliError::usage(format!("--describe {text}: expected FEATURE=TEXT"))
            })?;
            let names = Vec::from_iter(spec.features.iter().map(|it| it.name.as_str()));
            let index = names.iter().position(|it| *it == name);
            let index = index.ok_or_else(|| {
                CliError::usage(api::document::unknown_name_message("feature", name, &names))
            })?;
            description.clone_into(&mut spec.features[index].description);
        }

        if let Some(description) = &args.description {
            spec.description.clone_from(description);
        }
        spec.ttl_seconds = args.ttl.map_or(spec.ttl_seconds, ttl_seconds);
        Ok(())
    };

    let client = connect(global).await?;
    let name = name_from_title(&args.group);
    print_group(global, &client.update::<FeatureGroup, CliError>(name.as_str(), edit).await?);
    Ok(())
}

async fn get_records(
    global: &GlobalArgs,
    GetRecordsArgs { group, ids, feature }: GetRecordsArgs,
) -> Result<()> {
    let client = connect(global).await?;
    let mut names = feature.clone();
    if names.is_empty() {
        let features = client.feature_group(&group).await?.spec.features;
        names.extend(features.into_iter().map(|it| it.name));
    }

    let records = client.read_features(&group, ids.clone(), feature).await?;
    let existing_records = Vec::from_iter(records.iter().flatten());
    if global.json {
        for (id, record) in ids.iter().zip(&records).filter_map(|(id, it)| Some((id, it.as_ref()?)))
        {
            let values = &record.values;
            let expires_ms = record.expires_ms;
            output::print_json(&json!({ "id": id, "values": values, "expires_ms": expires_ms }));
        }
    } else if !existing_records.is_empty() {
        // Print features as rows rather than columns, because there can be many.
        let format_row = |name: &String| -> Vec<String> {
            let values = existing_records.iter().map(|it| format_value(it.values.get(name)));
            [name.clone()].into_iter().chain(values).collect()
        };
        output::print_rows(names.iter().map(format_row).collect());
    }

    check_records_exist(&group, &ids, &records)
}

fn check_records_exist(
    group: &str,
    ids: &[String],
    records: &[Option<OnlineRecord>],
) -> Result<()> {
    let missing_ids = ids.iter().zip(records).filter(|(_, record)| record.is_none());
    let missing_ids = Vec::from_iter(missing_ids.map(|(id, _)| format!("`{id}`")));
    if missing_ids.is_empty() {
        return Ok(());
    }

    let message = format!("feature group `{group}` has no record {}", missing_ids.join(", "));
    Err(CliError::new(ExitClass::NotFound, message)
        .with_hint("`cluster features sql` shows records that have expired or were removed"))
}

/// Returns the current time in the group's event time format.
fn current_event_time(spec: &FeatureGroupSpec) -> String {
    let now = jiff::Timestamp::now();
    match spec.features.iter().find(|it| it.name == spec.event_time).map(|it| it.kind) {
        Some(FeatureType::Integer) => now.as_second().to_string(),
        Some(FeatureType::Float) => (now.as_millisecond() as f64 / 1e3).to_string(),
        _ => format!("{now:.6}"),
    }
}

/// Returns whether a deletion is too early: it only takes effect if its event time is later than
/// the record's. Malformed times give `false`, because the feature store rejects them anyway.
fn is_too_early(deletion_time: &str, record_time: &str) -> bool {
    fn at_most<T: std::str::FromStr + PartialOrd>(first: &str, second: &str) -> bool {
        matches!((first.parse::<T>(), second.parse::<T>()), (Ok(first), Ok(second)) if first <= second)
    }
    at_most::<f64>(deletion_time, record_time)
        || at_most::<jiff::Timestamp>(deletion_time, record_time)
}

async fn remove_records(
    global: &GlobalArgs,
    RemoveRecordsArgs { group, mut ids, time }: RemoveRecordsArgs,
) -> Result<()> {
    // A second deletion of the same id has the same time as the first, so it would be reported as
    // too early.
    ids.sort();
    ids.dedup();

    let client = connect(global).await?;
    let spec = client.feature_group(&group).await?.spec;
    let event_time = time.unwrap_or_else(|| current_event_time(&spec));
    if spec.online {
        let records =
            client.read_features(&group, ids.clone(), vec![spec.event_time.clone()]).await?;
        check_records_exist(&group, &ids, &records)?;
        // Check before writing, because the offline store would record even an ineffective
        // deletion.
        for (id, record) in ids.iter().zip(records.iter().flatten()) {
            let record_time = format_value(record.values.get(&spec.event_time));
            if is_too_early(&event_time, &record_time) {
                let message = format!(
                    "record `{id}` has the event time {record_time}, and the deletion at {event_time} is not later"
                );
                return Err(CliError::new(ExitClass::Conflict, message)
                    .with_hint("nothing was removed; pass a later --time"));
            }
        }
    }

    let deletion = |id| RecordDeletion { id, event_time: event_time.clone(), hard: false };
    let writes =
        WriteBatch { delete: ids.into_iter().map(deletion).collect(), ..WriteBatch::default() };
    let write_result = client.write_features(&group, writes).await?;

    let removed_count = write_result.records - write_result.superseded_records;
    let mut message =
        format!("removed {} from `{group}`", api::format_count(removed_count, "record"));
    if write_result.superseded_records > 0 {
        let count = api::format_count(write_result.superseded_records, "record");
        message += &format!(
            "; {count} received a later event in the meantime, which survives the deletion"
        );
    }
    output::print_result(global, &json!({ "group": group, "records": removed_count }), &message);
    Ok(())
}
