//! Implements lifecycle configurations: the scripts that run when a notebook instance is created or
//! started.

use base64::prelude::{BASE64_STANDARD, Engine};
use coordinator_core::kinds::notebook::{LifecycleConfig, LifecycleSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use crate::context::{ApiCaller, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{ApiResource, VALIDATION_ERROR};
use crate::values::{self, to_epoch_seconds};

const RESOURCE_NAME: &str = "NotebookInstanceLifecycleConfig";
pub(crate) const CONFIG: ApiResource<LifecycleConfig> = ApiResource {
    not_found_error: (
        VALIDATION_ERROR,
        "Could not find Notebook Instance Lifecycle Config {arn}. (Details: Notebook Instance Lifecycle Config does \
         not exist.)",
    ),
    name_taken_error: Some((
        VALIDATION_ERROR,
        "Unable to create Notebook Instance Lifecycle Config {arn}. (Details: Notebook Instance \
         Lifecycle Config already exists.)",
    )),
    ..ApiResource::new(
        RESOURCE_NAME,
        "notebook-instance-lifecycle-config",
        "NotebookInstanceLifecycleConfigs",
    )
};

type LifecycleRecord = RecordOf<LifecycleConfig>;

pub(super) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = CONFIG.name_from_request(request);
    match operation.split_once(RESOURCE_NAME).map_or("", |(verb, _)| verb) {
        "Create" => {
            let mut spec = LifecycleSpec { title: Some(name.into()), ..LifecycleSpec::default() };
            set_scripts(&mut spec, request)?;
            CONFIG.create(call, &spec).await
        }
        "Update" => {
            let id = CONFIG.find(api, caller, name).await?.id;
            let update = |config: &mut LifecycleRecord| set_scripts(&mut config.spec, request);
            api.client.update::<LifecycleConfig, _>(&id, update).await.map(|_| json!({}))
        }
        "Delete" => {
            api.client
                .delete(LifecycleConfig::NAME, &CONFIG.find(api, caller, name).await?.id)
                .await?;
            Ok(json!({}))
        }
        "Describe" => {
            let config = CONFIG.find(api, caller, name).await?;
            let mut response = summarize_config(caller, &config);
            for (field, script) in
                [("OnCreate", config.spec.on_create), ("OnStart", config.spec.on_start)]
            {
                let hooks =
                    script.iter().map(|it| json!({ "Content": BASE64_STANDARD.encode(it) }));
                response.insert(field.into(), hooks.collect());
            }
            Ok(response.into())
        }
        _ => {
            values::list_records(api, request, &CONFIG.listing(), |it| {
                summarize_config(caller, &it)
            })
            .await
        }
    }
}

/// Replaces the scripts that are present in the request.
fn set_scripts(spec: &mut LifecycleSpec, request: &Value) -> Result<()> {
    for (field, script) in [("OnCreate", &mut spec.on_create), ("OnStart", &mut spec.on_start)] {
        let decode = |content: &str| {
            // The `base64` command wraps its output across lines.
            let bytes = BASE64_STANDARD.decode(content.split_whitespace().collect::<String>());
            bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(|| {
                ApiError::validation(format!(
                    "{field}: found `{content:.40}`, expected a script in UTF-8, encoded as base64"
                ))
            })
        };

        if request[field].is_array() {
            *script = request[field][0]["Content"].as_str().map(decode).transpose()?;
        }
    }
    Ok(())
}

fn summarize_config(caller: &ApiCaller, config: &LifecycleRecord) -> Map<String, Value> {
    let name = config.spec.title.as_deref().unwrap_or(&config.id);
    let extra_fields = json!({ "LastModifiedTime": to_epoch_seconds(config.status.changed_ms) });
    CONFIG.summary(caller, name, config.created_ms, extra_fields)
}
