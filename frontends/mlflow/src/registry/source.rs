//! Resolves where a model version's files are, following MLflow's rules for sources.

use client::ClusterClient;
use coordinator_core::kinds::model::{self, ModelAnnotations, ModelState};
use percent_encoding::percent_decode_str;
use serde_json::json;

use super::{VersionRecord, versions};
use crate::error::{ErrorCode, MlflowError, Result, sanitize_for_message};
use crate::request::RequestFields;
use crate::{artifacts, entities, logged_models, runs, validation};

/// The key under which this frontend stores its data in a version's details.
const DETAILS_KEY: &str = "mlflow";
const MAX_SOURCE_LENGTH: usize = 2_048;

/// The resolved source of a new version.
pub(super) struct VersionSource {
    pub(super) annotations: ModelAnnotations,
    /// The existing version whose files the new version shares.
    pub(super) source_version: Option<String>,
}

pub(super) fn detail<'a>(version: &'a VersionRecord, name: &str) -> Option<&'a str> {
    version.spec.annotations.details.get(DETAILS_KEY)?[name].as_str()
}

/// Returns the source that the version's creator specified.
pub(super) fn source_uri(version: &VersionRecord) -> String {
    detail(version, "source").map_or_else(|| download_location(version), str::to_owned)
}

/// Returns the URI from which clients download the version.
pub(super) fn download_location(version: &VersionRecord) -> String {
    match (detail(version, "location"), model::state(version)) {
        (Some(location), _) => location.to_owned(),
        (None, ModelState::Ready(_)) => {
            artifacts::version_uri(&version.name, versions::version_number(version))
        }
        (None, _) => version.spec.annotations.uri.clone(),
    }
}

/// Resolves and validates the source in a create-version request.
pub(super) async fn resolve(
    client: &ClusterClient,
    fields: &RequestFields,
) -> Result<VersionSource> {
    let source = fields.required("source")?;
    let run = fields.string("run_id")?;
    let model = fields.string("model_id")?;
    validation::check_length("source", source, MAX_SOURCE_LENGTH)?;

    let invalid_source = |reason: &str| {
        MlflowError::invalid(format!(
            "Invalid model version source: '{}'. {reason}",
            sanitize_for_message(source)
        ))
    };
    let owner_mismatch = |parameter: &str| {
        invalid_source(&format!(
            "The {parameter} request parameter must identify the resource that contains the source."
        ))
    };
    let map_not_found = |parameter: &str, error: MlflowError| {
        if error.code == ErrorCode::ResourceDoesNotExist {
            owner_mismatch(parameter)
        } else {
            error
        }
    };

    if percent_decode_str(source).decode_utf8_lossy().split('/').any(|part| part == "..") {
        return Err(invalid_source("Expected an absolute URI without `..`."));
    }

    let (scheme, path) = source.split_once(":/").unwrap_or_default();
    let (first_segment, rest) = path.split_once('/').unwrap_or((path, ""));
    // Returns the artifact URI of the run or logged model named in the request, and the model's
    // source run.
    let find_owner = async || match (model, run) {
        (Some(id), _) => {
            let logged_model = logged_models::find(client, id)
                .await
                .map_err(|it| map_not_found("model_id", it))?;
            Ok((logged_models::artifact_uri(&logged_model), logged_model.spec.run))
        }
        (None, Some(id)) => {
            let owner_run =
                runs::find(client, id).await.map_err(|it| map_not_found("run_id", it))?;
            Ok((entities::artifact_uri(&owner_run), None))
        }
        (None, None) => Err(owner_mismatch("run_id")),
    };

    // `source` is reported back to clients, `location` is where they download the files, and `uri`
    // is where the cluster imports them from.
    let (mut source, mut location) = (source.to_owned(), source.to_owned());
    let mut run = run.map(str::to_owned);
    let mut source_version = None;
    let uri = match scheme {
        "models" if !rest.is_empty() || first_segment.contains('@') => {
            let (group, version) = match first_segment.rsplit_once('@').filter(|_| rest.is_empty())
            {
                Some((title, alias)) => versions::find_by_alias(client, title, alias).await?,
                None if rest.parse::<u32>().is_ok() => {
                    versions::find_by_number(client, first_segment, rest).await?
                }
                None if rest.eq_ignore_ascii_case("latest") => {
                    versions::find_newest(client, first_segment, None).await?
                }
                None => {
                    versions::find_newest(client, first_segment, Some(versions::parse_stage(rest)?))
                        .await?
                }
            };
            source = format!("models:/{}/{}", group.spec.title, versions::version_number(&version));
            location = download_location(&version);
            run = Some(versions::source_run_id(&version).to_owned());
            source_version =
                matches!(model::state(&version), ModelState::Ready(_)).then_some(version.id);
            version.spec.annotations.uri
        }
        "models" if model != Some(first_segment) => return Err(owner_mismatch("model_id")),
        "models" => {
            let (uri, source_run) = find_owner().await?;
            location = uri.clone();
            run = run.or(source_run);
            uri
        }
        "runs" if model.is_some() || run.as_deref() != Some(first_segment) => {
            return Err(owner_mismatch("run_id"));
        }
        "runs" => format!("{}/{rest}", find_owner().await?.0),
        "" | "file" | "mlflow-artifacts" => {
            let (root, source_run) = find_owner().await?;
            let relative_path =
                source.strip_prefix(&root).filter(|it| it.is_empty() || it.starts_with('/'));
            relative_path.ok_or_else(|| {
                owner_mismatch(if model.is_some() { "model_id" } else { "run_id" })
            })?;
            run = run.or(source_run);
            source.clone()
        }
        _ if first_segment.is_empty() && !rest.trim_end_matches('/').contains('/') => {
            return Err(invalid_source("Expected a path after the host or bucket."));
        }
        _ => source.clone(),
    };

    let details =
        json!({ "source": source, "location": location, "run_link": fields.string("run_link")? });
    let run = run.unwrap_or_default();
    let details = [(DETAILS_KEY.to_owned(), details)].into();
    Ok(VersionSource {
        annotations: ModelAnnotations { uri, run, details, ..ModelAnnotations::default() },
        source_version,
    })
}
