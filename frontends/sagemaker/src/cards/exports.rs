//! Model card export jobs. The create request writes the PDF itself, so every job is already
//! complete. Jobs are listed in the card's record.

use api::caller::Role;
use axum::body::Bytes;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::model_card::{CardExport, ModelCard};
use coordinator_core::permissions::AccessRequest;
use serde_json::{Value, json};
use store::TransformOutputs;
use store::buckets::internal_key;

use super::{CARD, CONFLICT, CardRecord, SECTIONS, find, find_version, matches_time_filter, pdf};
use crate::context::{ApiCaller, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::NOT_FOUND;
use crate::values::{self, get_str, to_epoch_seconds};

/// The size limit for one card's export list. The list is stored in the same record as the card's
/// content and must leave room for it.
const MAX_EXPORTS_BYTES: usize = 128 << 10;

pub(super) async fn answer(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    match operation {
        "CreateModelCardExportJob" => create(call).await,
        "DescribeModelCardExportJob" => {
            // The ARN ends in `model-card/<card>/export-job/<job>`.
            let parts = Vec::from_iter(get_str(request, "ModelCardExportJobArn").split('/'));
            let part = |index: usize| parts.get(index).copied().unwrap_or_default();
            let card = CARD.find(api, caller, part(1)).await?;
            let name = part(3);
            let not_found_message = format!("Export job '{name}' does not exist.");
            let export = find_export(&card, name)
                .ok_or_else(|| ApiError::new(NOT_FOUND, not_found_message))?;

            let mut response = summarize(caller, &card, export);
            response["OutputConfig"] = json!({ "S3OutputPath": export.folder });
            response["ExportArtifacts"] = json!({ "S3ExportArtifacts": pdf_uri(&card, export) });
            Ok(response)
        }
        // `ListModelCardExportJobs`.
        _ => {
            let card = find(call).await?;
            let name_filter = get_str(request, "ModelCardExportJobNameContains").to_lowercase();
            let exports = card.spec.exports.iter().filter(|export| {
                export.name.to_lowercase().contains(&name_filter)
                    && request["ModelCardVersion"]
                        .as_i64()
                        .is_none_or(|n| n == export.version as i64)
                    && request["StatusEquals"].as_str().is_none_or(|status| status == "Completed")
                    && matches_time_filter(request, export.created_ms)
            });
            let summaries = exports.map(|export| {
                // The sort key is the time, then the name, so a constant time sorts by name.
                let time = if request["SortBy"] == "Name" { 0 } else { export.created_ms };
                (format!("{time:020} {}", export.name), summarize(caller, &card, export))
            });

            let is_ascending = request["SortOrder"] == "Ascending";
            values::paginate_entries(
                request,
                "ModelCardExportJobSummaries",
                summaries.collect(),
                is_ascending,
                // The default page size.
                100,
            )
        }
    }
}

async fn create(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    let card = find(call).await?;
    api.authorize(AccessRequest::Record(Role::Member, ModelCard::NAME, &card.id)).await?;

    let (number, version, content) = find_version(&card, &request["ModelCardVersion"])?;
    let export = CardExport {
        name: get_str(request, "ModelCardExportJobName").to_owned(),
        version: number,
        folder: get_str(&request["OutputConfig"], "S3OutputPath").to_owned(),
        created_ms: api::now_ms(),
    };
    check_can_add(&card, &export)?;

    let uri = pdf_uri(&card, &export);
    let store_config = api.options.store.clone();
    api.authorize(AccessRequest::Uri(Role::Member, &uri)).await?;
    if !api.options.buckets.can_write_to(&uri) || internal_key(&store_config.uri, &uri).is_some() {
        let message = format!("Cannot write {uri}: expected a folder in a bucket of this cluster.");
        return Err(ApiError::validation(message));
    }

    let title = &card.spec.title;
    let status = &version.approval;
    let mut lines = vec![format!("Model card {title}"), format!("Version {number}, {status}")];
    let content: Value = serde_json::from_str(content).unwrap_or_default();
    for name in SECTIONS.into_iter().filter(|name| !content[*name].is_null()) {
        lines.push(String::new());
        append_outline(&name.replace('_', " ").to_uppercase(), &content[name], 0, &mut lines);
    }

    let file = Bytes::from(pdf::render(&lines));
    let runtime = tokio::runtime::Handle::current();
    let write = move || {
        let (folder, name) = uri.rsplit_once('/').unwrap_or_default();
        let outputs = TransformOutputs::open(folder, &store_config)?;
        let bytes = file.len() as u64;
        runtime.block_on(outputs.write(name, "card", bytes, futures::stream::iter([Ok(file)])))
    };
    tokio::task::spawn_blocking(write).await.map_err(|error| ApiError::unavailable(&error))??;

    let add = |card: &mut CardRecord| {
        check_can_add(card, &export)?;
        card.spec.exports.push(export.clone());
        Ok::<(), ApiError>(())
    };
    api.client.update::<ModelCard, _>(&card.id, add).await?;
    Ok(
        json!({ "ModelCardExportJobArn": summarize(caller, &card, &export)["ModelCardExportJobArn"] }),
    )
}

fn find_export<'a>(card: &'a CardRecord, name: &str) -> Option<&'a CardExport> {
    card.spec.exports.iter().find(|it| it.name.eq_ignore_ascii_case(name))
}

fn check_can_add(card: &CardRecord, CardExport { name, .. }: &CardExport) -> Result<()> {
    if find_export(card, name).is_some() {
        let message = format!("Export job '{name}' already exists: choose another name.");
        return Err(ApiError::new(CONFLICT, message));
    }

    if json!(card.spec.exports).to_string().len() > MAX_EXPORTS_BYTES {
        let title = &card.spec.title;
        let count = card.spec.exports.len();
        let message =
            format!("Model card '{title}' has {count} export jobs, and cannot hold any more.");
        return Err(ApiError::new("ResourceLimitExceeded", message));
    }
    Ok(())
}

fn pdf_uri(card: &CardRecord, export: &CardExport) -> String {
    format!("{}/{}/{}.pdf", export.folder.trim_end_matches('/'), card.spec.title, export.name)
}

fn summarize(caller: &ApiCaller, card: &CardRecord, export: &CardExport) -> Value {
    let title = &card.spec.title;
    let time = to_epoch_seconds(export.created_ms);
    json!({
        "ModelCardExportJobName": export.name,
        "ModelCardExportJobArn": caller.arn(CARD.arn_type, &format!("{title}/export-job/{}", export.name)),
        "Status": "Completed", "ModelCardName": title, "ModelCardVersion": export.version,
        "CreatedAt": time, "LastModifiedAt": time,
    })
}

/// Appends a JSON value as indented lines. A list of scalars takes one line.
fn append_outline(label: &str, value: &Value, indent: usize, lines: &mut Vec<String>) {
    let heading = format!("{:indent$}{label}:", "");
    let child_indent = indent + 2;
    match value {
        Value::Object(members) => {
            lines.push(heading);
            members
                .iter()
                .for_each(|(name, child)| append_outline(name, child, child_indent, lines));
        }
        Value::Array(elements)
            if elements.iter().any(|child| child.is_object() || child.is_array()) =>
        {
            lines.push(heading);
            for (index, child) in elements.iter().enumerate() {
                append_outline(&(index + 1).to_string(), child, child_indent, lines);
            }
        }
        Value::String(text) => lines.push(format!("{heading} {text}")),
        other => lines.push(format!("{heading} {other}")),
    }
}
