//! Where the files of a version are. The rules for sources are MLflow's.

use client::ClusterClient;
use coordinator_core::kinds::model::{self, About, State};
use percent_encoding::percent_decode_str;
use serde_json::json;

use super::{Version, versions};
use crate::error::{Code, Error, Result, shown};
use crate::request::Fields;
use crate::{artifacts, entities, logged_models, runs, validation};

/// The key of what this front keeps about a version.
const DETAILS: &str = "mlflow";
const SOURCE_MAX: usize = 2_048;

/// What a new version is made from.
pub(super) struct Origin {
    pub(super) about: About,
    /// The version whose files it shares.
    pub(super) from: Option<String>,
}

pub(super) fn detail<'a>(version: &'a Version, name: &str) -> Option<&'a str> {
    version.spec.about.details.get(DETAILS)?[name].as_str()
}

/// What its creator has named as its source.
pub(super) fn of(version: &Version) -> String {
    detail(version, "source").map_or_else(|| location(version), str::to_owned)
}

/// From where clients download it.
pub(super) fn location(version: &Version) -> String {
    match (detail(version, "location"), model::state(version)) {
        (Some(location), _) => location.to_owned(),
        (None, State::Ready(_)) => artifacts::of_version(&version.name, versions::number(version)),
        (None, _) => version.spec.about.uri.clone(),
    }
}

/// Reads the request for a new version.
pub(super) async fn read(client: &ClusterClient, fields: &Fields) -> Result<Origin> {
    let (source, run, model) =
        (fields.required("source")?, fields.text("run_id")?, fields.text("model_id")?);
    validation::length("source", source, SOURCE_MAX)?;
    let wrong = |why: &str| {
        Error::invalid(format!("Invalid model version source: '{}'. {why}", shown(source)))
    };
    let foreign = |id: &str| {
        wrong(&format!(
            "The {id} request parameter must identify the resource that contains the source."
        ))
    };
    let absent = |id: &str, error: Error| {
        if error.code == Code::ResourceDoesNotExist { foreign(id) } else { error }
    };
    if percent_decode_str(source).decode_utf8_lossy().split('/').any(|part| part == "..") {
        return Err(wrong("Expected an absolute address without `..`."));
    }
    let (scheme, path) = source.split_once(":/").unwrap_or_default();
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    // The run or the logged model that the request names, with the address of its files.
    let owner = async || match (model, run) {
        (Some(id), _) => {
            let found =
                logged_models::find(client, id).await.map_err(|it| absent("model_id", it))?;
            Ok((logged_models::artifact_uri(&found), found.spec.run))
        }
        (None, Some(id)) => {
            let found = runs::find(client, id).await.map_err(|it| absent("run_id", it))?;
            Ok((entities::artifact_uri(&found), None))
        }
        (None, None) => Err(foreign("run_id")),
    };
    let (mut source, mut location) = (source.to_owned(), source.to_owned());
    let (mut run, mut from) = (run.map(str::to_owned), None);
    let uri = match scheme {
        "models" if !rest.is_empty() || first.contains('@') => {
            let (group, version) = match first.rsplit_once('@').filter(|_| rest.is_empty()) {
                Some((title, alias)) => versions::aliased(client, title, alias).await?,
                None if rest.parse::<u32>().is_ok() => {
                    versions::numbered(client, first, rest).await?
                }
                None if rest.eq_ignore_ascii_case("latest") => {
                    versions::newest(client, first, None).await?
                }
                None => versions::newest(client, first, Some(versions::stage(rest)?)).await?,
            };
            source = format!("models:/{}/{}", group.spec.title, versions::number(&version));
            (location, run) =
                (self::location(&version), Some(versions::run_of(&version).to_owned()));
            from = matches!(model::state(&version), State::Ready(_)).then_some(version.id);
            version.spec.about.uri
        }
        "models" if model != Some(first) => return Err(foreign("model_id")),
        "models" => {
            let (uri, made_by) = owner().await?;
            (location, run) = (uri.clone(), run.or(made_by));
            uri
        }
        "runs" if model.is_some() || run.as_deref() != Some(first) => {
            return Err(foreign("run_id"));
        }
        "runs" => format!("{}/{rest}", owner().await?.0),
        "" | "file" | "mlflow-artifacts" => {
            let (root, made_by) = owner().await?;
            let inside =
                source.strip_prefix(&root).filter(|it| it.is_empty() || it.starts_with('/'));
            inside.ok_or_else(|| foreign(if model.is_some() { "model_id" } else { "run_id" }))?;
            run = run.or(made_by);
            source.clone()
        }
        _ if first.is_empty() && !rest.trim_end_matches('/').contains('/') => {
            return Err(wrong("Expected a path after the host or bucket."));
        }
        _ => source.clone(),
    };
    let details =
        json!({ "source": source, "location": location, "run_link": fields.text("run_link")? });
    let (run, details) = (run.unwrap_or_default(), [(DETAILS.to_owned(), details)].into());
    Ok(Origin { about: About { uri, run, details, ..About::default() }, from })
}
