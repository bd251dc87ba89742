//! Lifecycle configurations of notebook instances.

use api::protocol::command::Expected;
use base64::prelude::{BASE64_STANDARD, Engine};
use client::ClientError;
use coordinator_core::kinds::notebook::{Lifecycle, LifecycleSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::values::{self, Listing, name_of, seconds, text};

/// What one is called in names of resources.
pub(crate) const ARN: &str = "notebook-instance-lifecycle-config";

const NOUN: &str = "NotebookInstanceLifecycleConfig";
const NAME: &str = "NotebookInstanceLifecycleConfigName";

type Config = RecordOf<Lifecycle>;

pub(super) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    let name = text(request, NAME);
    match operation.split_once(NOUN).map_or("", |(verb, _)| verb) {
        "Create" => {
            let mut spec = LifecycleSpec { title: Some(name.into()), ..LifecycleSpec::default() };
            set_scripts(&mut spec, request)?;
            let (id, tags, arn) = (name_of(name)?, values::tags(request), caller.arn(ARN, name));
            match api.client.apply::<Lifecycle>(id, &spec, tags, Expected::Absent).await {
                Ok(_) => Ok(json!({ format!("{NOUN}Arn"): arn })),
                Err(ClientError::Exists(_)) => Err(ApiError::validation(format!(
                    "Unable to create Notebook Instance Lifecycle Config {arn}. (Details: Notebook Instance \
                         Lifecycle Config already exists.)"
                ))),
                Err(error) => Err(error.into()),
            }
        }
        "Update" => {
            let id = find(api, caller, name).await?.id;
            let update = |found: &mut Config| set_scripts(&mut found.spec, request);
            api.client.update::<Lifecycle, _>(&id, update).await.map(|_| json!({}))
        }
        "Delete" => {
            api.client.delete(Lifecycle::NAME, &find(api, caller, name).await?.id).await?;
            Ok(json!({}))
        }
        "Describe" => {
            let found = find(api, caller, name).await?;
            let mut reply = summary(caller, &found);
            for (member, script) in
                [("OnCreate", found.spec.on_create), ("OnStart", found.spec.on_start)]
            {
                let hooks =
                    script.iter().map(|it| json!({ "Content": BASE64_STANDARD.encode(it) }));
                reply.insert(member.into(), hooks.collect());
            }
            Ok(reply.into())
        }
        _ => {
            let listing =
                Listing::plain(NOUN, &[Lifecycle::NAME], "NotebookInstanceLifecycleConfigs");
            values::list(api, request, &listing, |found| summary(caller, &found)).await
        }
    }
}

pub(crate) async fn find(api: &Api, caller: &Caller, name: &str) -> Result<Config, ApiError> {
    match api.client.record::<Lifecycle>(name_of(name)?.as_str()).await {
        Err(ClientError::NotFound(_)) => Err(ApiError::validation(format!(
            "Could not find Notebook Instance Lifecycle Config {}. (Details: Notebook Instance Lifecycle Config does \
             not exist.)",
            caller.arn(ARN, name)
        ))),
        found => Ok(found?),
    }
}

/// Replaces the scripts that a request names.
fn set_scripts(spec: &mut LifecycleSpec, request: &Value) -> Result<(), ApiError> {
    for (member, script) in [("OnCreate", &mut spec.on_create), ("OnStart", &mut spec.on_start)] {
        let decode = |content: &str| {
            // The program `base64` writes several lines.
            let bytes = BASE64_STANDARD.decode(content.split_whitespace().collect::<String>());
            bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(|| {
                ApiError::validation(format!(
                    "{member}: found `{content:.40}`, expected a script in UTF-8, encoded as base64"
                ))
            })
        };
        if request[member].is_array() {
            *script = request[member][0]["Content"].as_str().map(decode).transpose()?;
        }
    }
    Ok(())
}

fn summary(caller: &Caller, found: &Config) -> Map<String, Value> {
    let name = found.spec.title.as_deref().unwrap_or(&found.id);
    let members: [(String, Value); 4] = [
        (NAME.to_owned(), name.into()),
        (format!("{NOUN}Arn"), caller.arn(ARN, name).into()),
        ("CreationTime".to_owned(), seconds(found.created_ms)),
        ("LastModifiedTime".to_owned(), seconds(found.status.changed_ms)),
    ];
    members.into_iter().collect()
}
