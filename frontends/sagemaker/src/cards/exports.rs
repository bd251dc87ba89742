//! Export jobs of model cards. The request writes the file, so every job is complete. The card's record lists them.

use api::caller::Role;
use axum::body::Bytes;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::model_card::{Export, ModelCard};
use coordinator_core::rights::Action;
use serde_json::{Value, json};
use store::Outputs;
use store::buckets::in_store;

use super::{CARD, CONFLICT, Card, SECTIONS, find, is_in_time, pdf, version_of};
use crate::context::{Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::NOT_FOUND;
use crate::values::{self, seconds, text};

/// Of one card. Their record must leave room for its content.
const EXPORTS_BYTES_MAX: usize = 128 << 10;

pub(super) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    match operation {
        "CreateModelCardExportJob" => create(call).await,
        "DescribeModelCardExportJob" => {
            let parts = Vec::from_iter(text(request, "ModelCardExportJobArn").split('/'));
            let part = |at: usize| parts.get(at).copied().unwrap_or_default();
            let (card, name) = (CARD.find(api, caller, part(1)).await?, part(3));
            let missing = format!("Export job '{name}' does not exist.");
            let export = named(&card, name).ok_or_else(|| ApiError::new(NOT_FOUND, missing))?;
            let mut reply = summary(caller, &card, export);
            reply["OutputConfig"] = json!({ "S3OutputPath": export.folder });
            reply["ExportArtifacts"] = json!({ "S3ExportArtifacts": address(&card, export) });
            Ok(reply)
        }
        _ => {
            let card = find(call).await?;
            let part = text(request, "ModelCardExportJobNameContains").to_lowercase();
            let all = card.spec.exports.iter().filter(|it| {
                it.name.to_lowercase().contains(&part)
                    && request["ModelCardVersion"].as_i64().is_none_or(|n| n == it.version as i64)
                    && request["StatusEquals"].as_str().is_none_or(|status| status == "Completed")
                    && is_in_time(request, it.created_ms)
            });
            let all = all.map(|it| {
                let time = if request["SortBy"] == "Name" { 0 } else { it.created_ms };
                (format!("{time:020} {}", it.name), summary(caller, &card, it))
            });
            let is_ascending = request["SortOrder"] == "Ascending";
            values::cut(request, "ModelCardExportJobSummaries", all.collect(), is_ascending, 100)
        }
    }
}

async fn create(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    let card = find(call).await?;
    api.allow(Action::Record(Role::Member, ModelCard::NAME, &card.id)).await?;
    let (number, version, content) = version_of(&card, &request["ModelCardVersion"])?;
    let export = Export {
        name: text(request, "ModelCardExportJobName").to_owned(),
        version: number,
        folder: text(&request["OutputConfig"], "S3OutputPath").to_owned(),
        created_ms: api::now_ms(),
    };
    check_room(&card, &export)?;
    let (uri, section) = (address(&card, &export), api.options.store.clone());
    api.allow(Action::Address(Role::Member, &uri)).await?;
    if !api.options.buckets.accepts(&uri) || in_store(&section.uri, &uri).is_some() {
        let text = format!("Cannot write {uri}: expected a folder in a bucket of this cluster.");
        return Err(ApiError::validation(text));
    }

    let (title, status) = (&card.spec.title, &version.approval);
    let mut lines = vec![format!("Model card {title}"), format!("Version {number}, {status}")];
    let content: Value = serde_json::from_str(content).unwrap_or_default();
    for name in SECTIONS.into_iter().filter(|name| !content[*name].is_null()) {
        lines.push(String::new());
        outline(&name.replace('_', " ").to_uppercase(), &content[name], 0, &mut lines);
    }
    let (file, runtime) = (Bytes::from(pdf::of(&lines)), tokio::runtime::Handle::current());
    let write = move || {
        let (folder, name) = uri.rsplit_once('/').unwrap_or_default();
        let (outputs, bytes) = (Outputs::open(folder, &section)?, file.len() as u64);
        runtime.block_on(outputs.write(name, "card", bytes, futures::stream::iter([Ok(file)])))
    };
    tokio::task::spawn_blocking(write).await.map_err(|error| ApiError::unavailable(&error))??;

    let add = |card: &mut Card| {
        check_room(card, &export)?;
        card.spec.exports.push(export.clone());
        Ok::<(), ApiError>(())
    };
    api.client.update::<ModelCard, _>(&card.id, add).await?;
    Ok(json!({ "ModelCardExportJobArn": summary(caller, &card, &export)["ModelCardExportJobArn"] }))
}

fn named<'a>(card: &'a Card, name: &str) -> Option<&'a Export> {
    card.spec.exports.iter().find(|it| it.name.eq_ignore_ascii_case(name))
}

fn check_room(card: &Card, Export { name, .. }: &Export) -> Result<()> {
    if named(card, name).is_some() {
        let text = format!("Export job '{name}' already exists: choose another name.");
        return Err(ApiError::new(CONFLICT, text));
    }
    if json!(card.spec.exports).to_string().len() > EXPORTS_BYTES_MAX {
        let (title, count) = (&card.spec.title, card.spec.exports.len());
        let text = format!("Model card '{title}' has {count} export jobs, and no room for more.");
        return Err(ApiError::new("ResourceLimitExceeded", text));
    }
    Ok(())
}

/// That of its file.
fn address(card: &Card, export: &Export) -> String {
    format!("{}/{}/{}.pdf", export.folder.trim_end_matches('/'), card.spec.title, export.name)
}

fn summary(caller: &Caller, card: &Card, export: &Export) -> Value {
    let (title, time) = (&card.spec.title, seconds(export.created_ms));
    json!({
        "ModelCardExportJobName": export.name,
        "ModelCardExportJobArn": caller.arn(CARD.arn, &format!("{title}/export-job/{}", export.name)),
        "Status": "Completed", "ModelCardName": title, "ModelCardVersion": export.version,
        "CreatedAt": time, "LastModifiedAt": time,
    })
}

/// Adds a value as indented lines. A list without objects or lists in it is one line.
fn outline(label: &str, value: &Value, indent: usize, lines: &mut Vec<String>) {
    let (start, deeper) = (format!("{:indent$}{label}:", ""), indent + 2);
    match value {
        Value::Object(members) => {
            lines.push(start);
            members.iter().for_each(|(name, one)| outline(name, one, deeper, lines));
        }
        Value::Array(all) if all.iter().any(|one| one.is_object() || one.is_array()) => {
            lines.push(start);
            for (at, one) in all.iter().enumerate() {
                outline(&(at + 1).to_string(), one, deeper, lines);
            }
        }
        Value::String(text) => lines.push(format!("{start} {text}")),
        other => lines.push(format!("{start} {other}")),
    }
}
