//! SageMaker's model card operations. A card's versions are created by the leading coordinator, not
//! here; see `coordinator_core::kinds::model_card`.

mod exports;
mod pdf;

use api::protocol::query::{Condition, Operator};
use client::Optional;
use coordinator_core::kinds::model_card::{self, CardVersion, ModelCard, ModelCardSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::registry::user_context;
use crate::resources::{ApiResource, NOT_FOUND};
use crate::tags;
use crate::values::{self, get_str, to_epoch_seconds};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 9] = [
    "CreateModelCard",
    "CreateModelCardExportJob",
    "DeleteModelCard",
    "DescribeModelCard",
    "DescribeModelCardExportJob",
    "ListModelCardExportJobs",
    "ListModelCardVersions",
    "ListModelCards",
    "UpdateModelCard",
];
pub(crate) const CARD: ApiResource<ModelCard> = ApiResource {
    not_found_error: (NOT_FOUND, "Model card '{name}' does not exist."),
    name_taken_error: Some((CONFLICT, "Model card '{name}' already exists: choose another name.")),
    ..ApiResource::new("ModelCard", "model-card", "ModelCardSummaries")
};
const CONFLICT: &str = "ConflictException";
/// The content's top-level fields, in export order. The SDK cannot load a card that has any other
/// field.
const SECTIONS: [&str; 7] = [
    "model_overview",
    "model_package_details",
    "intended_uses",
    "business_details",
    "training_details",
    "evaluation_details",
    "additional_information",
];

type CardRecord = RecordOf<ModelCard>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    if operation.contains("ExportJob") {
        return exports::answer(call).await;
    }

    let content = request["Content"].as_str();
    let status = request["ModelCardStatus"].as_str();
    content.map_or(Ok(()), validate_content)?;
    let apply_changes = |spec: &mut ModelCardSpec| {
        content.into_iter().for_each(|it| spec.content = it.to_owned());
        status.into_iter().for_each(|it| spec.approval = it.to_owned());
    };

    if operation == "CreateModelCard" {
        let title = CARD.name_from_request(request).to_owned();
        let mut spec = ModelCardSpec { title, ..ModelCardSpec::default() };
        apply_changes(&mut spec);
        return CARD.create(call, &spec).await;
    }

    if operation == "ListModelCards" {
        let mut listing = CARD.listing();
        // SageMaker's card status is stored as `approval`, and queried as the `review` column.
        listing.filter.extend(status.map(|it| Condition::new("review", Operator::Equal, it)));
        let to_summary =
            |card: CardRecord| summarize(caller, &card, &card.status.latest, card.created_ms);
        return values::list_records(api, request, &listing, to_summary).await;
    }

    let card = find(call).await?;
    match operation {
        "DeleteModelCard" => {
            api.client.delete(ModelCard::NAME, &card.id).await.optional()?;
            Ok(json!({}))
        }
        "UpdateModelCard" => {
            let update = |card: &mut CardRecord| {
                apply_changes(&mut card.spec);
                Ok::<(), ApiError>(())
            };
            api.client.update::<ModelCard, _>(&card.id, update).await?;
            Ok(json!({ "ModelCardArn": caller.arn(CARD.arn_type, &card.spec.title) }))
        }
        "DescribeModelCard" => {
            let is_metadata_only = request["IncludedData"] == "MetadataOnly";
            values::reject_if_used(&[("IncludedData=MetadataOnly", is_metadata_only)])?;
            describe(caller, &card, &request["ModelCardVersion"])
        }
        // `ListModelCardVersions`.
        _ => {
            let versions = model_card::versions(&card).map(|(version, _)| version);
            let versions = versions.zip(1_usize..).filter(|(it, _)| {
                status.is_none_or(|status| it.approval == status)
                    && matches_time_filter(request, it.created_ms)
            });
            let summaries = versions.map(|(version, number)| {
                let mut entry = summarize(caller, &card, version, version.created_ms);
                entry.insert("ModelCardVersion".to_owned(), number.into());
                // Zero-padding makes the sort key order numerically.
                (format!("{number:020}"), Value::Object(entry))
            });

            let is_ascending = request["SortOrder"] == "Ascending";
            values::paginate_entries(
                request,
                "ModelCardVersionSummaryList",
                summaries.collect(),
                is_ascending,
                // The default page size.
                100,
            )
        }
    }
}

/// Returns all cards as documents for the `Search` operation.
pub(crate) async fn search_documents(api: &ApiContext, caller: &ApiCaller) -> Result<Vec<Value>> {
    let to_document = |card: CardRecord| -> Result<Value> {
        let content: Value = serde_json::from_str(&card.spec.content).unwrap_or_default();
        let package = &content["model_package_details"];
        let model = content["model_overview"]["model_id"].as_str();
        let arn = package["model_package_arn"].as_str();
        // The ARN ends in `model-package/<group>/<version>`.
        let group = arn.and_then(|arn| Some(arn.split_once('/')?.1.split_once('/')?.0));

        let mut document = values::non_null_fields(describe(caller, &card, &Value::Null)?);
        document.extend(values::non_null_fields(json!({
            "ModelId": model.or(arn),
            "ModelPackageGroupName": package["model_package_group_name"].as_str().or(group),
            "RiskRating": content["intended_uses"]["risk_rating"].as_str(),
            "Tags": tags::to_json(&card.tags),
        })));
        Ok(document.into())
    };

    let cards: Vec<CardRecord> = api.client.records(ModelCard::NAME, Vec::new()).await?;
    cards.into_iter().map(to_document).collect()
}

/// Finds the card that a request refers to by name or ARN.
async fn find(OperationCall { api, caller, request, .. }: OperationCall<'_>) -> Result<CardRecord> {
    let name = get_str(request, "ModelCardName");
    CARD.find(api, caller, name.split_once(":model-card/").map_or(name, |it| it.1)).await
}

/// Returns the number, metadata and content of the requested version, which defaults to the latest.
fn find_version<'a>(
    card: &'a CardRecord,
    requested_version: &Value,
) -> Result<(usize, &'a CardVersion, &'a str)> {
    let latest = card.status.history.len() + 1;
    let number = if requested_version.is_null() {
        latest
    } else {
        requested_version.as_u64().unwrap_or(0) as usize
    };
    let entry = number.checked_sub(1).and_then(|index| model_card::versions(card).nth(index));
    let (version, content) = entry.ok_or_else(|| {
        let name = &card.spec.title;
        let message = format!(
            "Model card '{name}' has no version {requested_version}: expected 1 to {latest}."
        );
        ApiError::new(NOT_FOUND, message)
    })?;
    Ok((number, version, content))
}

fn summarize(
    caller: &ApiCaller,
    card: &CardRecord,
    version: &CardVersion,
    created_ms: u64,
) -> Map<String, Value> {
    let extra_fields = json!({
        "ModelCardStatus": version.approval, "LastModifiedTime": to_epoch_seconds(version.changed_ms),
    });
    CARD.summary(caller, &card.spec.title, created_ms, extra_fields)
}

fn describe(caller: &ApiCaller, card: &CardRecord, requested_version: &Value) -> Result<Value> {
    let (number, version, content) = find_version(card, requested_version)?;
    let (created_ms, created_by) = match requested_version {
        Value::Null => (card.created_ms, &card.owner),
        _ => (version.created_ms, &version.created_by),
    };

    let mut response = summarize(caller, card, version, created_ms);
    response.extend(values::non_null_fields(json!({
        "ModelCardVersion": number, "Content": content,
        "CreatedBy": user_context(created_by), "LastModifiedBy": user_context(&version.changed_by),
    })));
    Ok(response.into())
}

/// Returns whether `created_ms` passes a list request's creation time filters.
fn matches_time_filter(request: &Value, created_ms: u64) -> bool {
    let limit = |name: &str| request[name].as_f64().map(|time| (time * 1e3).round() as u64);
    limit("CreationTimeAfter").is_none_or(|after| created_ms > after)
        && limit("CreationTimeBefore").is_none_or(|before| created_ms < before)
}

fn validate_content(content: &str) -> Result<()> {
    let sections: Map<String, Value> = serde_json::from_str(content).map_err(|error| {
        ApiError::validation(format!("Content must be a JSON object: {:.200}", error.to_string()))
    })?;
    match sections.keys().find(|name| !SECTIONS.contains(&name.as_str())) {
        Some(name) => Err(ApiError::validation(format!(
            "Content has the member `{name:.80}`: expected one of {}",
            SECTIONS.join(", ")
        ))),
        None => Ok(()),
    }
}
