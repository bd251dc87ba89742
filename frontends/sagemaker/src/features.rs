//! Feature groups. They are the cluster's own records, which keep the members of the request that mean nothing here.

pub(crate) mod athena;
pub(crate) mod records;
mod rows;

use api::protocol::command::Expected;
use api::records::Desired;
use client::Optional;
use client::offline::table_name;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    Collection, Feature, FeatureGroup, FeatureGroupRecord, FeatureGroupSpec, FeatureType, name_of,
    title,
};
use serde_json::{Value, json};

use crate::context::{ACCOUNT, Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::Tagged;
use crate::tags;
use crate::values::{self, cut, items, seconds, text, time};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 7] = [
    "CreateFeatureGroup",
    "DeleteFeatureGroup",
    "DescribeFeatureGroup",
    "DescribeFeatureMetadata",
    "ListFeatureGroups",
    "UpdateFeatureGroup",
    "UpdateFeatureMetadata",
];
/// What a group is called in names of resources.
pub(crate) const ARN: &str = "feature-group";
/// The database of Athena that has the tables.
const DATABASE: &str = "sagemaker_featurestore";
const TYPES: [(&str, FeatureType); 3] = [
    ("String", FeatureType::String),
    ("Integral", FeatureType::Integer),
    ("Fractional", FeatureType::Float),
];
const UNITS: [(&str, u64); 5] =
    [("Weeks", 604_800), ("Days", 86_400), ("Hours", 3_600), ("Minutes", 60), ("Seconds", 1)];

pub(crate) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    match operation {
        "CreateFeatureGroup" => return create(api, caller, request).await,
        "ListFeatureGroups" => return list(api, caller, request).await,
        _ => {}
    }
    let group = find(api, text(request, "FeatureGroupName")).await?;
    match operation {
        "DeleteFeatureGroup" => {
            api.client.delete(FeatureGroup::NAME, &group.id).await?;
            Ok(json!({}))
        }
        "DescribeFeatureGroup" => Ok(with_status(api, &group, document(caller, &group)).await),
        "DescribeFeatureMetadata" => {
            let at = position(&group, text(request, "FeatureName"))?;
            Ok(metadata(caller, &group, &group.spec.features[at]))
        }
        "UpdateFeatureGroup" => {
            let change = |group: &mut FeatureGroupRecord| update(&mut group.spec, request);
            api.client.update::<FeatureGroup, ApiError>(&group.id, change).await?;
            Ok(json!({ "FeatureGroupArn": caller.arn(ARN, title(&group)) }))
        }
        _ => {
            let change = |group: &mut FeatureGroupRecord| update_metadata(group, request);
            api.client.update::<FeatureGroup, ApiError>(&group.id, change).await?;
            Ok(json!({}))
        }
    }
}

pub(crate) async fn tagged(api: &Api, _: &Caller, arn: &str, name: &str) -> Tagged {
    if arn != ARN {
        return Ok(None);
    }
    find(api, name).await.map(|it| Some((FeatureGroup::NAME, it.id, it.tags)))
}

/// The name of a group, which may be given as that of a resource.
fn name_in(name: &str) -> &str {
    name.rsplit_once(":feature-group/").map_or(name, |(_, name)| name)
}

pub(crate) async fn find(api: &Api, name: &str) -> Result<FeatureGroupRecord> {
    let name = name_in(name);
    let text = || format!("Resource Not Found: there is no feature group '{name:.150}'.");
    let found = api.client.feature_group(name).await.optional()?;
    found.ok_or_else(|| ApiError::new("ResourceNotFound", text()))
}

fn position(group: &FeatureGroupRecord, name: &str) -> Result<usize> {
    group.spec.features.iter().position(|it| it.name == name).ok_or_else(|| {
        let text = format!("The feature group '{}' has no feature '{name}'.", title(group));
        ApiError::new("ResourceNotFound", text)
    })
}

fn feature(definition: &Value) -> Result<Feature> {
    let kind = TYPES.iter().find(|(name, _)| definition["FeatureType"] == *name);
    let name = text(definition, "FeatureName");
    let dimension = definition["CollectionConfig"]["VectorConfig"]["Dimension"].as_u64();
    let dimension = dimension.and_then(|it| u32::try_from(it).ok());
    let collection = match text(definition, "CollectionType") {
        "List" => Some(Collection::List),
        "Set" => Some(Collection::Set),
        "Vector" => Some(Collection::Vector(dimension.ok_or_else(|| {
            ApiError::validation(format!("The vector '{name}' needs a VectorConfig."))
        })?)),
        _ => None,
    };
    Ok(Feature { collection, ..Feature::new(name, kind.map_or(FeatureType::String, |it| it.1)) })
}

fn definition(feature: &Feature) -> Value {
    let kind = TYPES.iter().find(|(_, kind)| *kind == feature.kind).map(|it| it.0);
    let mut found = json!({ "FeatureName": feature.name, "FeatureType": kind });
    match feature.collection {
        None => {}
        Some(Collection::List) => found["CollectionType"] = "List".into(),
        Some(Collection::Set) => found["CollectionType"] = "Set".into(),
        Some(Collection::Vector(dimension)) => {
            found["CollectionType"] = "Vector".into();
            found["CollectionConfig"] = json!({ "VectorConfig": { "Dimension": dimension } });
        }
    }
    found
}

/// The seconds of a `TtlDuration`.
fn ttl(duration: &Value) -> Result<Option<u64>> {
    let unit = UNITS.iter().find(|(name, _)| duration["Unit"] == *name);
    match (unit, duration["Value"].as_u64().filter(|value| *value > 0)) {
        (Some((_, unit)), Some(value)) => Ok(Some(value.saturating_mul(*unit))),
        _ if duration["Unit"].is_null() && duration["Value"].is_null() => Ok(None),
        _ => Err(ApiError::validation(
            "TtlDuration needs a Unit (Seconds, Minutes, Hours, Days or Weeks) and a Value of at least 1.",
        )),
    }
}

async fn create(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let (name, config) = (text(request, "FeatureGroupName"), &request["OfflineStoreConfig"]);
    if config["TableFormat"] == "Iceberg" {
        let text = "TableFormat Iceberg is not available here: the offline store is Parquet (Glue)";
        return Err(ApiError::validation(text));
    }
    let uri = config["S3StorageConfig"]["S3Uri"].as_str().map(|uri| uri.trim_end_matches('/'));
    if let Some(uri) = uri.filter(|uri| !api.options.buckets.accepts(uri)) {
        let text = format!("OfflineStoreConfig: {uri}: there is no such bucket here");
        return Err(ApiError::validation(text));
    }
    let kept = ["OnlineStoreConfig", "OfflineStoreConfig", "ThroughputConfig", "RoleArn"];
    let kept = kept.iter().filter_map(|name| Some((*name, request.get(*name)?.clone())));
    let features = items(&request["FeatureDefinitions"]).iter().map(feature);
    let spec = FeatureGroupSpec {
        title: Some(name.to_owned()),
        description: text(request, "Description").to_owned(),
        identifier: text(request, "RecordIdentifierFeatureName").to_owned(),
        event_time: text(request, "EventTimeFeatureName").to_owned(),
        features: features.collect::<Result<_, _>>()?,
        online: request["OnlineStoreConfig"]["EnableOnlineStore"] == true,
        offline: uri.map(|it| format!("{it}/{ACCOUNT}/sagemaker/{}/offline-store", caller.region)),
        ttl_seconds: ttl(&request["OnlineStoreConfig"]["TtlDuration"])?,
        request: Some(kept.collect()),
    };
    let tags = values::tags(request);
    api.client.apply::<FeatureGroup>(name_of(name), &spec, tags, Expected::Absent).await?;
    Ok(json!({ "FeatureGroupArn": caller.arn(ARN, name) }))
}

fn update(spec: &mut FeatureGroupSpec, request: &Value) -> Result<()> {
    for added in items(&request["FeatureAdditions"]) {
        spec.features.push(feature(added)?);
    }
    let kept = spec.request.get_or_insert_with(|| json!({}));
    for (name, value) in request["OnlineStoreConfig"].as_object().into_iter().flatten() {
        kept["OnlineStoreConfig"][name] = value.clone();
        if name == "TtlDuration" {
            spec.ttl_seconds = ttl(value)?;
        }
    }
    for (name, value) in request["ThroughputConfig"].as_object().into_iter().flatten() {
        kept["ThroughputConfig"][name] = value.clone();
    }
    Ok(())
}

fn update_metadata(group: &mut FeatureGroupRecord, request: &Value) -> Result<()> {
    let at = position(group, text(request, "FeatureName"))?;
    let feature = &mut group.spec.features[at];
    if let Some(description) = request["Description"].as_str() {
        description.clone_into(&mut feature.description);
    }
    let removed = items(&request["ParameterRemovals"]);
    feature.parameters.retain(|key, _| !removed.iter().any(|it| it == key));
    let added = items(&request["ParameterAdditions"]).iter();
    feature.parameters.extend(added.map(|it| (text(it, "Key").into(), text(it, "Value").into())));
    Ok(())
}

fn summary(caller: &Caller, group: &FeatureGroupRecord) -> Value {
    let status = match (group.desired == Desired::Deleted, &group.status.problem) {
        (false, _) => "Created",
        (true, None) => "Deleting",
        (true, Some(_)) => "DeleteFailed",
    };
    json!({
        "FeatureGroupName": title(group),
        "FeatureGroupArn": caller.arn(ARN, title(group)),
        "CreationTime": seconds(group.created_ms),
        "FeatureGroupStatus": status,
    })
}

/// Adds whether rows reach the offline store. Nothing is said while that is unknown.
async fn with_status(api: &Api, group: &FeatureGroupRecord, mut document: Value) -> Value {
    if group.spec.offline.is_some()
        && let Ok(backlog) = api.client.feature_backlog(title(group)).await
    {
        document["OfflineStoreStatus"] = match backlog.problem {
            Some(reason) => json!({ "Status": "Blocked", "BlockedReason": reason }),
            None => json!({ "Status": "Active" }),
        };
    }
    document
}

fn document(caller: &Caller, group: &FeatureGroupRecord) -> Value {
    let (spec, status, mut found) = (&group.spec, &group.status, summary(caller, group));
    for (name, value) in spec.request.iter().filter_map(Value::as_object).flatten() {
        found[name] = value.clone();
    }
    found["RecordIdentifierFeatureName"] = json!(spec.identifier);
    found["EventTimeFeatureName"] = json!(spec.event_time);
    found["FeatureDefinitions"] = spec.features.iter().map(definition).collect();
    found["LastModifiedTime"] = seconds(status.updated_ms.max(group.created_ms));
    found["LastUpdateStatus"] = json!({ "Status": "Successful" });
    if !spec.description.is_empty() {
        found["Description"] = json!(spec.description);
    }
    if let Some(problem) = &status.problem {
        found["FailureReason"] = json!(problem);
    }
    if found.get("ThroughputConfig").is_none() {
        found["ThroughputConfig"] = json!({ "ThroughputMode": "OnDemand" });
    }
    if spec.online {
        let config = &mut found["OnlineStoreConfig"];
        config["EnableOnlineStore"] = true.into();
        // The command line may have changed it.
        if ttl(&config["TtlDuration"]).ok().flatten() != spec.ttl_seconds {
            config["TtlDuration"] = json!(spec.ttl_seconds.and_then(|seconds| {
                let (unit, size) = UNITS.iter().find(|(_, size)| seconds.is_multiple_of(*size))?;
                Some(json!({ "Unit": unit, "Value": seconds / size }))
            }));
        }
    }
    if let Some(uri) = &spec.offline {
        let config = &mut found["OfflineStoreConfig"];
        let storage = &mut config["S3StorageConfig"];
        storage["S3Uri"] = storage["S3Uri"].as_str().unwrap_or(uri).into();
        storage["ResolvedOutputS3Uri"] = json!(status.offline_uri);
        let is_disabled = config["DisableGlueTableCreation"] == true;
        config["DisableGlueTableCreation"] = is_disabled.into();
        if !is_disabled && config.get("DataCatalogConfig").is_none() {
            config["DataCatalogConfig"] = json!({
                "TableName": table_name(group), "Catalog": "AwsDataCatalog", "Database": DATABASE,
            });
        }
    }
    found
}

fn metadata(caller: &Caller, group: &FeatureGroupRecord, feature: &Feature) -> Value {
    let parameters = feature.parameters.iter().map(|(k, v)| json!({ "Key": k, "Value": v }));
    let mut found = json!({
        "FeatureGroupName": title(group),
        "FeatureGroupArn": caller.arn(ARN, title(group)),
        "FeatureName": feature.name,
        "FeatureType": definition(feature)["FeatureType"],
        "CreationTime": seconds(feature.created_ms),
        "LastModifiedTime": seconds(feature.updated_ms),
        "Parameters": parameters.collect::<Value>(),
    });
    if !feature.description.is_empty() {
        found["Description"] = json!(feature.description);
    }
    found
}

/// What `Search` finds, with unique ids: all groups, or else all their features.
pub(crate) async fn searched(
    api: &Api,
    caller: &Caller,
    are_groups: bool,
) -> Result<Vec<(String, Value)>> {
    let mut all = Vec::new();
    for group in api.client.feature_groups().await? {
        if are_groups {
            let mut found = with_status(api, &group, document(caller, &group)).await;
            found["Tags"] = tags::listed(&group.tags);
            all.push((group.id, found));
            continue;
        }
        for feature in &group.spec.features {
            all.push((format!("{} {}", group.id, feature.name), metadata(caller, &group, feature)));
        }
    }
    Ok(all)
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let (after, before) =
        (time(request, "CreationTimeAfter")?, time(request, "CreationTimeBefore")?);
    let (part, mut all) = (text(request, "NameContains").to_lowercase(), Vec::new());
    for group in api.client.feature_groups().await? {
        let created = group.created_ms as f64 / 1e3;
        if !title(&group).to_lowercase().contains(&part)
            || after.is_some_and(|after| created <= after)
            || before.is_some_and(|before| created >= before)
        {
            continue;
        }
        let found = with_status(api, &group, summary(caller, &group)).await;
        let statuses = [
            ("FeatureGroupStatus", text(&found, "FeatureGroupStatus")),
            ("OfflineStoreStatus", text(&found["OfflineStoreStatus"], "Status")),
        ];
        let is_wanted = |(name, status): &(&str, &str)| {
            request[format!("{name}Equals")].as_str().is_none_or(|wanted| wanted == *status)
        };
        let orders = [statuses[0], statuses[1], ("Name", title(&group))];
        let first = orders.iter().find(|it| request["SortBy"] == it.0).map_or("", |it| it.1);
        let key = format!("{first}\0{:020} {}", group.created_ms, group.id);
        if statuses.iter().all(is_wanted) {
            all.push((key, found));
        }
    }
    cut(request, "FeatureGroupSummaries", all, request["SortOrder"] == "Ascending", 10)
}
