//! Model cards. The leader makes the versions; see the kind.

mod exports;
mod pdf;

use api::protocol::query::{Condition, Operator};
use client::Optional;
use coordinator_core::kinds::model_card::{self, ModelCard, ModelCardSpec, Version};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::registry::user;
use crate::resources::{NOT_FOUND, Resource};
use crate::tags;
use crate::values::{self, seconds, text};

/// The operations that [`answer`] knows.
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
pub(crate) const CARD: Resource<ModelCard> = Resource {
    missing: (NOT_FOUND, "Model card '{name}' does not exist."),
    taken: Some((CONFLICT, "Model card '{name}' already exists: choose another name.")),
    ..Resource::new("ModelCard", "model-card", "ModelCardSummaries")
};
const CONFLICT: &str = "ConflictException";
/// The members of the content, in the order of an export. The SDK cannot load a card with another one.
const SECTIONS: [&str; 7] = [
    "model_overview",
    "model_package_details",
    "intended_uses",
    "business_details",
    "training_details",
    "evaluation_details",
    "additional_information",
];

type Card = RecordOf<ModelCard>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    if operation.contains("ExportJob") {
        return exports::answer(call).await;
    }
    let (content, status) = (request["Content"].as_str(), request["ModelCardStatus"].as_str());
    content.map_or(Ok(()), check)?;
    let change = |spec: &mut ModelCardSpec| {
        content.into_iter().for_each(|it| spec.content = it.to_owned());
        status.into_iter().for_each(|it| spec.approval = it.to_owned());
    };
    if operation == "CreateModelCard" {
        let title = CARD.name(request).to_owned();
        let mut spec = ModelCardSpec { title, ..ModelCardSpec::default() };
        change(&mut spec);
        return CARD.create(call, &spec).await;
    }
    if operation == "ListModelCards" {
        let mut listing = CARD.listing();
        listing.filter.extend(status.map(|it| Condition::new("review", Operator::Equal, it)));
        let listed = |card: Card| summary(caller, &card, &card.status.latest, card.created_ms);
        return values::list(api, request, &listing, listed).await;
    }
    let card = find(call).await?;
    match operation {
        "DeleteModelCard" => {
            api.client.delete(ModelCard::NAME, &card.id).await.optional()?;
            Ok(json!({}))
        }
        "UpdateModelCard" => {
            let changed = |card: &mut Card| {
                change(&mut card.spec);
                Ok::<(), ApiError>(())
            };
            api.client.update::<ModelCard, _>(&card.id, changed).await?;
            Ok(json!({ "ModelCardArn": caller.arn(CARD.arn, &card.spec.title) }))
        }
        "DescribeModelCard" => {
            let is_part = request["IncludedData"] == "MetadataOnly";
            values::refuse(&[("IncludedData=MetadataOnly", is_part)])?;
            description(caller, &card, &request["ModelCardVersion"])
        }
        _ => {
            let all = model_card::versions(&card).map(|(version, _)| version);
            let all = all.zip(1_usize..).filter(|(it, _)| {
                status.is_none_or(|status| it.approval == status)
                    && is_in_time(request, it.created_ms)
            });
            let all = all.map(|(version, number)| {
                let mut one = summary(caller, &card, version, version.created_ms);
                one.insert("ModelCardVersion".to_owned(), number.into());
                (format!("{number:020}"), Value::Object(one))
            });
            let is_ascending = request["SortOrder"] == "Ascending";
            values::cut(request, "ModelCardVersionSummaryList", all.collect(), is_ascending, 100)
        }
    }
}

/// The documents of `Search`.
pub(crate) async fn searched(api: &Api, caller: &Caller) -> Result<Vec<Value>> {
    let document = |card: Card| -> Result<Value> {
        let content: Value = serde_json::from_str(&card.spec.content).unwrap_or_default();
        let package = &content["model_package_details"];
        let model = content["model_overview"]["model_id"].as_str();
        let arn = package["model_package_arn"].as_str();
        let group = arn.and_then(|arn| Some(arn.split_once('/')?.1.split_once('/')?.0));
        let mut document = values::present(description(caller, &card, &Value::Null)?);
        document.extend(values::present(json!({
            "ModelId": model.or(arn),
            "ModelPackageGroupName": package["model_package_group_name"].as_str().or(group),
            "RiskRating": content["intended_uses"]["risk_rating"].as_str(),
            "Tags": tags::listed(&card.tags),
        })));
        Ok(document.into())
    };
    let all: Vec<Card> = api.client.records(ModelCard::NAME, Vec::new()).await?;
    all.into_iter().map(document).collect()
}

/// The card that a request means by its name or its resource name.
async fn find(Call { api, caller, request, .. }: Call<'_>) -> Result<Card> {
    let name = text(request, "ModelCardName");
    CARD.find(api, caller, name.split_once(":model-card/").map_or(name, |it| it.1)).await
}

/// The version with this number, or else the latest, with its number and its content.
fn version_of<'a>(card: &'a Card, wanted: &Value) -> Result<(usize, &'a Version, &'a str)> {
    let latest = card.status.earlier.len() + 1;
    let number = if wanted.is_null() { latest } else { wanted.as_u64().unwrap_or(0) as usize };
    let found = number.checked_sub(1).and_then(|at| model_card::versions(card).nth(at));
    let (version, content) = found.ok_or_else(|| {
        let name = &card.spec.title;
        let text = format!("Model card '{name}' has no version {wanted}: expected 1 to {latest}.");
        ApiError::new(NOT_FOUND, text)
    })?;
    Ok((number, version, content))
}

fn summary(caller: &Caller, card: &Card, version: &Version, created_ms: u64) -> Map<String, Value> {
    let more = json!({
        "ModelCardStatus": version.approval, "LastModifiedTime": seconds(version.changed_ms),
    });
    CARD.summary(caller, &card.spec.title, created_ms, more)
}

fn description(caller: &Caller, card: &Card, wanted: &Value) -> Result<Value> {
    let (number, version, content) = version_of(card, wanted)?;
    let (created_ms, created_by) = match wanted {
        Value::Null => (card.created_ms, &card.owner),
        _ => (version.created_ms, &version.created_by),
    };
    let mut reply = summary(caller, card, version, created_ms);
    reply.extend(values::present(json!({
        "ModelCardVersion": number, "Content": content,
        "CreatedBy": user(created_by), "LastModifiedBy": user(&version.changed_by),
    })));
    Ok(reply.into())
}

/// Whether a list wants what was created at this time.
fn is_in_time(request: &Value, created_ms: u64) -> bool {
    let limit = |name: &str| request[name].as_f64().map(|time| (time * 1e3).round() as u64);
    limit("CreationTimeAfter").is_none_or(|after| created_ms > after)
        && limit("CreationTimeBefore").is_none_or(|before| created_ms < before)
}

fn check(content: &str) -> Result<()> {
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
