//! Lifecycle configurations of notebook instances.

use base64::prelude::{BASE64_STANDARD, Engine};
use coordinator_core::kinds::notebook::{Lifecycle, LifecycleSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use crate::context::{Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::{INVALID, Resource};
use crate::values::{self, seconds};

const NOUN: &str = "NotebookInstanceLifecycleConfig";
pub(crate) const CONFIG: Resource<Lifecycle> = Resource {
    missing: (
        INVALID,
        "Could not find Notebook Instance Lifecycle Config {arn}. (Details: Notebook Instance Lifecycle Config does \
         not exist.)",
    ),
    taken: Some((
        INVALID,
        "Unable to create Notebook Instance Lifecycle Config {arn}. (Details: Notebook Instance \
         Lifecycle Config already exists.)",
    )),
    ..Resource::new(NOUN, "notebook-instance-lifecycle-config", "NotebookInstanceLifecycleConfigs")
};

type Config = RecordOf<Lifecycle>;

pub(super) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = CONFIG.name(request);
    match operation.split_once(NOUN).map_or("", |(verb, _)| verb) {
        "Create" => {
            let mut spec = LifecycleSpec { title: Some(name.into()), ..LifecycleSpec::default() };
            set_scripts(&mut spec, request)?;
            CONFIG.create(call, &spec).await
        }
        "Update" => {
            let id = CONFIG.find(api, caller, name).await?.id;
            let update = |found: &mut Config| set_scripts(&mut found.spec, request);
            api.client.update::<Lifecycle, _>(&id, update).await.map(|_| json!({}))
        }
        "Delete" => {
            api.client.delete(Lifecycle::NAME, &CONFIG.find(api, caller, name).await?.id).await?;
            Ok(json!({}))
        }
        "Describe" => {
            let found = CONFIG.find(api, caller, name).await?;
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
        _ => values::list(api, request, &CONFIG.listing(), |it| summary(caller, &it)).await,
    }
}

/// Replaces the scripts that a request names.
fn set_scripts(spec: &mut LifecycleSpec, request: &Value) -> Result<()> {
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
    let more = json!({ "LastModifiedTime": seconds(found.status.changed_ms) });
    CONFIG.summary(caller, name, found.created_ms, more)
}
