//! SageMaker's feature group operations. Each group is stored as a Cohort feature group record. The
//! record also keeps request fields that have no effect here, so that responses can return them.

pub(crate) mod athena;
mod record_response;
pub(crate) mod records;
mod rows;

use api::protocol::command::Precondition;
use api::records::DesiredState;
use client::Optional;
use client::offline::table_name;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    CollectionType, Feature, FeatureGroup, FeatureGroupRecord, FeatureGroupSpec, FeatureType,
    display_title, name_from_title,
};
use serde_json::{Value, json};

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::TagLookup;
use crate::tags;
use crate::values::{
    self, array_items, get_str, get_timestamp, paginate_entries, to_epoch_seconds,
};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 7] = [
    "CreateFeatureGroup",
    "DeleteFeatureGroup",
    "DescribeFeatureGroup",
    "DescribeFeatureMetadata",
    "ListFeatureGroups",
    "UpdateFeatureGroup",
    "UpdateFeatureMetadata",
];
/// The resource type in a feature group's ARN.
pub(crate) const ARN_TYPE: &str = "feature-group";
/// The Athena database that contains the offline tables.
const ATHENA_DATABASE: &str = "sagemaker_featurestore";
const FEATURE_TYPES: [(&str, FeatureType); 3] = [
    ("String", FeatureType::String),
    ("Integral", FeatureType::Integer),
    ("Fractional", FeatureType::Float),
];
const TTL_UNITS: [(&str, u64); 5] =
    [("Weeks", 604_800), ("Days", 86_400), ("Hours", 3_600), ("Minutes", 60), ("Seconds", 1)];

pub(crate) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    match operation {
        "CreateFeatureGroup" => return create(api, caller, request).await,
        "ListFeatureGroups" => return list(api, caller, request).await,
        _ => {}
    }

    let group = find(api, get_str(request, "FeatureGroupName")).await?;
    match operation {
        "DeleteFeatureGroup" => {
            api.client.delete(FeatureGroup::NAME, &group.id).await?;
            Ok(json!({}))
        }
        "DescribeFeatureGroup" => {
            Ok(with_offline_status(api, &group, describe(caller, &group)).await)
        }
        "DescribeFeatureMetadata" => {
            let index = feature_index(&group, get_str(request, "FeatureName"))?;
            Ok(describe_feature(caller, &group, &group.spec.features[index]))
        }
        "UpdateFeatureGroup" => {
            let change = |group: &mut FeatureGroupRecord| update(&mut group.spec, request);
            api.client.update::<FeatureGroup, ApiError>(&group.id, change).await?;
            Ok(json!({ "FeatureGroupArn": caller.arn(ARN_TYPE, display_title(&group)) }))
        }
        // `UpdateFeatureMetadata`.
        _ => {
            let change = |group: &mut FeatureGroupRecord| update_metadata(group, request);
            api.client.update::<FeatureGroup, ApiError>(&group.id, change).await?;
            Ok(json!({}))
        }
    }
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    _: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    if arn_type != ARN_TYPE {
        return Ok(None);
    }
    find(api, name).await.map(|it| Some((FeatureGroup::NAME, it.id, it.tags)))
}

/// Extracts a group's name from an ARN. A plain name is returned unchanged.
fn name_from_arn(name: &str) -> &str {
    name.rsplit_once(":feature-group/").map_or(name, |(_, name)| name)
}

pub(crate) async fn find(api: &ApiContext, name: &str) -> Result<FeatureGroupRecord> {
    let name = name_from_arn(name);
    let message = || format!("Resource Not Found: there is no feature group '{name:.150}'.");
    let record = api.client.feature_group(name).await.optional()?;
    record.ok_or_else(|| ApiError::new("ResourceNotFound", message()))
}

fn feature_index(group: &FeatureGroupRecord, name: &str) -> Result<usize> {
    group.spec.features.iter().position(|it| it.name == name).ok_or_else(|| {
        let message =
            format!("The feature group '{}' has no feature '{name}'.", display_title(group));
        ApiError::new("ResourceNotFound", message)
    })
}

fn parse_feature(definition: &Value) -> Result<Feature> {
    let kind = FEATURE_TYPES.iter().find(|(name, _)| definition["FeatureType"] == *name);
    let name = get_str(definition, "FeatureName");
    let dimension = definition["CollectionConfig"]["VectorConfig"]["Dimension"].as_u64();
    let dimension = dimension.and_then(|it| u32::try_from(it).ok());
    let collection = match get_str(definition, "CollectionType") {
        "List" => Some(CollectionType::List),
        "Set" => Some(CollectionType::Set),
        "Vector" => Some(CollectionType::Vector(dimension.ok_or_else(|| {
            ApiError::validation(format!("The vector '{name}' needs a VectorConfig."))
        })?)),
        _ => None,
    };

    Ok(Feature { collection, ..Feature::new(name, kind.map_or(FeatureType::String, |it| it.1)) })
}

fn feature_definition(feature: &Feature) -> Value {
    let kind = FEATURE_TYPES.iter().find(|(_, kind)| *kind == feature.kind).map(|it| it.0);
    let mut entry = json!({ "FeatureName": feature.name, "FeatureType": kind });
    match feature.collection {
        None => {}
        Some(CollectionType::List) => entry["CollectionType"] = "List".into(),
        Some(CollectionType::Set) => entry["CollectionType"] = "Set".into(),
        Some(CollectionType::Vector(dimension)) => {
            entry["CollectionType"] = "Vector".into();
            entry["CollectionConfig"] = json!({ "VectorConfig": { "Dimension": dimension } });
        }
    }
    entry
}

/// Converts a `TtlDuration` to seconds.
fn parse_ttl_seconds(duration: &Value) -> Result<Option<u64>> {
    let unit = TTL_UNITS.iter().find(|(name, _)| duration["Unit"] == *name);
    match (unit, duration["Value"].as_u64().filter(|value| *value > 0)) {
        (Some((_, unit)), Some(value)) => Ok(Some(value.saturating_mul(*unit))),
        _ if duration["Unit"].is_null() && duration["Value"].is_null() => Ok(None),
        _ => Err(ApiError::validation(
            "TtlDuration needs a Unit (Seconds, Minutes, Hours, Days or Weeks) and a Value of at least 1.",
        )),
    }
}

async fn create(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let name = get_str(request, "FeatureGroupName");
    let offline_config = &request["OfflineStoreConfig"];
    if offline_config["TableFormat"] == "Iceberg" {
        let message =
            "TableFormat Iceberg is not available here: the offline store is Parquet (Glue)";
        return Err(ApiError::validation(message));
    }
    let uri =
        offline_config["S3StorageConfig"]["S3Uri"].as_str().map(|uri| uri.trim_end_matches('/'));
    if let Some(uri) = uri.filter(|uri| !api.options.buckets.can_write_to(uri)) {
        let message = format!("OfflineStoreConfig: {uri}: there is no such bucket here");
        return Err(ApiError::validation(message));
    }

    let stored_fields = ["OnlineStoreConfig", "OfflineStoreConfig", "ThroughputConfig", "RoleArn"];
    let stored_fields =
        stored_fields.iter().filter_map(|name| Some((*name, request.get(*name)?.clone())));
    let features = array_items(&request["FeatureDefinitions"]).iter().map(parse_feature);
    let spec = FeatureGroupSpec {
        title: Some(name.to_owned()),
        description: get_str(request, "Description").to_owned(),
        identifier: get_str(request, "RecordIdentifierFeatureName").to_owned(),
        event_time: get_str(request, "EventTimeFeatureName").to_owned(),
        features: features.collect::<Result<_, _>>()?,
        online: request["OnlineStoreConfig"]["EnableOnlineStore"] == true,
        offline: uri
            .map(|it| format!("{it}/{AWS_ACCOUNT_ID}/sagemaker/{}/offline-store", caller.region)),
        ttl_seconds: parse_ttl_seconds(&request["OnlineStoreConfig"]["TtlDuration"])?,
        request: Some(stored_fields.collect()),
    };

    let tags = values::parse_tags(request);
    api.client
        .apply::<FeatureGroup>(name_from_title(name), &spec, tags, Precondition::Absent)
        .await?;
    Ok(json!({ "FeatureGroupArn": caller.arn(ARN_TYPE, name) }))
}

fn update(spec: &mut FeatureGroupSpec, request: &Value) -> Result<()> {
    for addition in array_items(&request["FeatureAdditions"]) {
        spec.features.push(parse_feature(addition)?);
    }

    let stored_fields = spec.request.get_or_insert_with(|| json!({}));
    for (name, value) in request["OnlineStoreConfig"].as_object().into_iter().flatten() {
        stored_fields["OnlineStoreConfig"][name] = value.clone();
        if name == "TtlDuration" {
            spec.ttl_seconds = parse_ttl_seconds(value)?;
        }
    }
    for (name, value) in request["ThroughputConfig"].as_object().into_iter().flatten() {
        stored_fields["ThroughputConfig"][name] = value.clone();
    }
    Ok(())
}

fn update_metadata(group: &mut FeatureGroupRecord, request: &Value) -> Result<()> {
    let index = feature_index(group, get_str(request, "FeatureName"))?;
    let feature = &mut group.spec.features[index];
    if let Some(description) = request["Description"].as_str() {
        description.clone_into(&mut feature.description);
    }

    let removals = array_items(&request["ParameterRemovals"]);
    feature.parameters.retain(|key, _| !removals.iter().any(|it| it == key));
    let additions = array_items(&request["ParameterAdditions"]).iter();
    feature
        .parameters
        .extend(additions.map(|it| (get_str(it, "Key").into(), get_str(it, "Value").into())));
    Ok(())
}

fn summarize(caller: &ApiCaller, group: &FeatureGroupRecord) -> Value {
    let status = match (group.desired_state == DesiredState::Deleted, &group.status.deletion_error)
    {
        (false, _) => "Created",
        (true, None) => "Deleting",
        (true, Some(_)) => "DeleteFailed",
    };
    json!({
        "FeatureGroupName": display_title(group),
        "FeatureGroupArn": caller.arn(ARN_TYPE, display_title(group)),
        "CreationTime": to_epoch_seconds(group.created_ms),
        "FeatureGroupStatus": status,
    })
}

/// Adds `OfflineStoreStatus`, which says whether rows are reaching the offline store. It is omitted
/// while unknown.
async fn with_offline_status(
    api: &ApiContext,
    group: &FeatureGroupRecord,
    mut document: Value,
) -> Value {
    if group.spec.offline.is_some()
        && let Ok(backlog) = api.client.feature_backlog(display_title(group)).await
    {
        document["OfflineStoreStatus"] = match backlog.problem {
            Some(reason) => json!({ "Status": "Blocked", "BlockedReason": reason }),
            None => json!({ "Status": "Active" }),
        };
    }
    document
}

fn describe(caller: &ApiCaller, group: &FeatureGroupRecord) -> Value {
    let spec = &group.spec;
    let status = &group.status;
    let mut response = summarize(caller, group);
    for (name, value) in spec.request.iter().filter_map(Value::as_object).flatten() {
        response[name] = value.clone();
    }

    response["RecordIdentifierFeatureName"] = json!(spec.identifier);
    response["EventTimeFeatureName"] = json!(spec.event_time);
    response["FeatureDefinitions"] = spec.features.iter().map(feature_definition).collect();
    response["LastModifiedTime"] = to_epoch_seconds(status.updated_ms.max(group.created_ms));
    response["LastUpdateStatus"] = json!({ "Status": "Successful" });
    if !spec.description.is_empty() {
        response["Description"] = json!(spec.description);
    }
    if let Some(problem) = &status.deletion_error {
        response["FailureReason"] = json!(problem);
    }
    if response.get("ThroughputConfig").is_none() {
        response["ThroughputConfig"] = json!({ "ThroughputMode": "OnDemand" });
    }

    if spec.online {
        let config = &mut response["OnlineStoreConfig"];
        config["EnableOnlineStore"] = true.into();
        // The TTL may have been changed through the CLI since the request was stored.
        if parse_ttl_seconds(&config["TtlDuration"]).ok().flatten() != spec.ttl_seconds {
            config["TtlDuration"] = json!(spec.ttl_seconds.and_then(|seconds| {
                let (unit, unit_seconds) = TTL_UNITS
                    .iter()
                    .find(|(_, unit_seconds)| seconds.is_multiple_of(*unit_seconds))?;
                Some(json!({ "Unit": unit, "Value": seconds / unit_seconds }))
            }));
        }
    }

    if let Some(uri) = &spec.offline {
        let config = &mut response["OfflineStoreConfig"];
        let storage = &mut config["S3StorageConfig"];
        storage["S3Uri"] = storage["S3Uri"].as_str().unwrap_or(uri).into();
        storage["ResolvedOutputS3Uri"] = json!(status.offline_uri);
        let is_disabled = config["DisableGlueTableCreation"] == true;
        config["DisableGlueTableCreation"] = is_disabled.into();
        if !is_disabled && config.get("DataCatalogConfig").is_none() {
            config["DataCatalogConfig"] = json!({
                "TableName": table_name(group), "Catalog": "AwsDataCatalog", "Database": ATHENA_DATABASE,
            });
        }
    }
    response
}

fn describe_feature(caller: &ApiCaller, group: &FeatureGroupRecord, feature: &Feature) -> Value {
    let parameters = feature.parameters.iter().map(|(k, v)| json!({ "Key": k, "Value": v }));
    let mut response = json!({
        "FeatureGroupName": display_title(group),
        "FeatureGroupArn": caller.arn(ARN_TYPE, display_title(group)),
        "FeatureName": feature.name,
        "FeatureType": feature_definition(feature)["FeatureType"],
        "CreationTime": to_epoch_seconds(feature.created_ms),
        "LastModifiedTime": to_epoch_seconds(feature.updated_ms),
        "Parameters": parameters.collect::<Value>(),
    });
    if !feature.description.is_empty() {
        response["Description"] = json!(feature.description);
    }
    response
}

/// Returns `Search` documents with unique ids: all groups if `search_groups` is set, otherwise all
/// their features.
pub(crate) async fn search_documents(
    api: &ApiContext,
    caller: &ApiCaller,
    search_groups: bool,
) -> Result<Vec<(String, Value)>> {
    let mut entries = Vec::new();
    for group in api.client.feature_groups().await? {
        if search_groups {
            let mut response = with_offline_status(api, &group, describe(caller, &group)).await;
            response["Tags"] = tags::to_json(&group.tags);
            entries.push((group.id, response));
            continue;
        }
        for feature in &group.spec.features {
            entries.push((
                format!("{} {}", group.id, feature.name),
                describe_feature(caller, &group, feature),
            ));
        }
    }
    Ok(entries)
}

async fn list(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let after = get_timestamp(request, "CreationTimeAfter")?;
    let before = get_timestamp(request, "CreationTimeBefore")?;
    let name_filter = get_str(request, "NameContains").to_lowercase();
    let mut entries = Vec::new();
    for group in api.client.feature_groups().await? {
        let creation_time = group.created_ms as f64 / 1e3;
        if !display_title(&group).to_lowercase().contains(&name_filter)
            || after.is_some_and(|after| creation_time <= after)
            || before.is_some_and(|before| creation_time >= before)
        {
            continue;
        }

        let response = with_offline_status(api, &group, summarize(caller, &group)).await;
        let statuses = [
            ("FeatureGroupStatus", get_str(&response, "FeatureGroupStatus")),
            ("OfflineStoreStatus", get_str(&response["OfflineStoreStatus"], "Status")),
        ];
        let matches_filter = |(name, status): &(&str, &str)| {
            request[format!("{name}Equals")]
                .as_str()
                .is_none_or(|filter_value| filter_value == *status)
        };

        let sort_fields = [statuses[0], statuses[1], ("Name", display_title(&group))];
        let sort_value =
            sort_fields.iter().find(|it| request["SortBy"] == it.0).map_or("", |it| it.1);
        let key = format!("{sort_value}\0{:020} {}", group.created_ms, group.id);
        if statuses.iter().all(matches_filter) {
            entries.push((key, response));
        }
    }

    paginate_entries(
        request,
        "FeatureGroupSummaries",
        entries,
        request["SortOrder"] == "Ascending",
        // The default page size.
        10,
    )
}
