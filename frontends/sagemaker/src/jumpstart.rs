//! Exposes the model catalog as the JumpStart files that the SageMaker SDK reads from a bucket. The
//! SDK also finds LightGBM and CatBoost through these files.
//!
//! A model's archive holds only its Hugging Face Hub name and its task. The archive's key encodes
//! both, so a request that refers to it needs no catalog lookup.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use coordinator_core::permissions::{is_built_in, jumpstart_key};
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use crate::catalogue::{
    CLASSIFIER_ALGORITHM, Catalogue, CatalogueEntry, TEXT_GENERATION_TASK, untrained_model_message,
};
use crate::error::{ApiError, Result};
use crate::instances;

/// The variables that make the SDK read a local folder instead of the bucket. Earlier releases set
/// them.
pub const FOLDER_VARIABLES: [&str; 2] = [
    "AWS_JUMPSTART_MANIFEST_LOCAL_ROOT_DIR_OVERRIDE",
    "AWS_JUMPSTART_SPECS_LOCAL_ROOT_DIR_OVERRIDE",
];
/// The name and value of the variable that selects one bucket for all regions.
pub const BUCKET_VARIABLE: (&str, &str) =
    ("AWS_JUMPSTART_CONTENT_BUCKET_OVERRIDE", "jumpstart-cache-prod-us-east-1");
/// The image that fine-tunes language models, and the `python/cohort` module that replaces it.
pub(crate) const LORA_IMAGE_AND_MODULE: (&str, &str) = ("built-in/lora", "lora");
/// A placeholder for the script archive, whose URI clients pass on in their requests.
const PLACEHOLDER_SCRIPTS_KEY: &str = "built-in/sourcedir.tar.gz";
const SPECS_PREFIX: &str = "built-in/specs/";
const MANIFEST_KEY: &str = "models_manifest.json";
const PROPRIETARY_MANIFEST_KEY: &str = "proprietary-sdk-manifest.json";
/// The only file in a model's archive. Holds the task and the model name.
const HUB_MARKER_FILE: &str = "cohort-hub.json";
/// Used in place of the task for a model that must be fine-tuned before deployment.
const UNTRAINED_TASK: &str = "untrained";
/// Clients request the major version that AWS published, such as `1.*`. Here all versions are
/// identical.
const VERSIONS: [&str; 4] = ["1.0.0", "2.0.0", "3.0.0", "4.0.0"];
const REGISTRY: &str = "763104351884.dkr.ecr.us-east-1.amazonaws.com";
const TGI_IMAGE: &str = "huggingface-pytorch-tgi-inference:1";

/// A model listed in the JumpStart manifest.
enum JumpStartModel<'a> {
    /// The library name and the problem type, such as `lightgbm` and `regression`.
    BoostedTrees(&'static str, &'static str),
    Entry(&'a CatalogueEntry),
}

fn list_models(catalogue: &Catalogue) -> impl Iterator<Item = (String, JumpStartModel<'_>)> {
    let boosted_tree_models = ["lightgbm", "catboost"].into_iter().flat_map(|name| {
        ["classification", "regression"].map(|problem| {
            (format!("{name}-{problem}-model"), JumpStartModel::BoostedTrees(name, problem))
        })
    });
    boosted_tree_models
        .chain(catalogue.0.iter().map(|it| (it.id.clone(), JumpStartModel::Entry(it))))
}

fn spec_key(id: &str) -> String {
    format!("{SPECS_PREFIX}{id}.json")
}

fn manifest_entry(id: &str, version: &str, min_sdk_version: &str) -> Value {
    json!({ "model_id": id, "version": version, "min_version": min_sdk_version, "spec_key": spec_key(id) })
}

/// Returns whether [`read_virtual_object`] serves this URI, regardless of what the bucket contains.
pub(crate) fn is_virtual_object(uri: &str) -> bool {
    // The bucket `cohort` holds users' files, which virtual manifests and specs must not shadow.
    let key = jumpstart_key(uri).filter(|_| !uri.starts_with("s3://cohort/")).unwrap_or_default();
    [MANIFEST_KEY, PROPRIETARY_MANIFEST_KEY].contains(&key)
        || key.starts_with(SPECS_PREFIX)
        || is_built_in(uri)
}

/// Generates the contents of the JumpStart object at `uri`.
pub(crate) fn read_virtual_object(catalogue: &Catalogue, uri: &str) -> io::Result<Option<Vec<u8>>> {
    let versions = |(id, _): (String, _)| VERSIONS.map(|it| manifest_entry(&id, it, "2.0.0"));
    let json = match jumpstart_key(uri).unwrap_or_default() {
        _ if is_built_in(uri) => return build_archive(uri).map(Some),
        MANIFEST_KEY => Some(list_models(catalogue).flat_map(versions).collect()),
        // There are no proprietary models, but the SDK fails on an empty list. Add a dummy entry,
        // which the SDK hides because it requires a future SDK version.
        PROPRIETARY_MANIFEST_KEY => Some(json!([manifest_entry("none", VERSIONS[0], "9999.0.0")])),
        key => list_models(catalogue)
            .find(|(id, _)| spec_key(id) == key)
            .map(|(id, it)| build_specification(&id, &it)),
    };
    Ok(json.map(|it| it.to_string().into()))
}

fn build_specification(id: &str, model: &JumpStartModel) -> Value {
    let (hosting_image, training_image, folder) = match *model {
        JumpStartModel::BoostedTrees(name, problem) => {
            let image = format!("built-in/{name}:{problem}");
            (image.clone(), image, format!("algorithms/{name}"))
        }
        JumpStartModel::Entry(entry) if entry.task == TEXT_GENERATION_TASK => (
            hosting_image_for(entry),
            LORA_IMAGE_AND_MODULE.0.into(),
            LORA_IMAGE_AND_MODULE.1.into(),
        ),
        JumpStartModel::Entry(entry) => {
            let folder = format!("algorithms/{}", CLASSIFIER_ALGORITHM.replace('-', "_"));
            (hosting_image_for(entry), format!("built-in/{CLASSIFIER_ALGORITHM}"), folder)
        }
    };

    let variants = |image: String| {
        let image = json!({ "properties": { "image_uri": image } });
        let families = instances::type_names().filter_map(|name| name.split('.').nth(1));
        json!({ "variants": BTreeMap::from_iter(families.map(|name| (name, &image))) })
    };

    let mut spec = json!({
        "model_id": id,
        "version": VERSIONS[VERSIONS.len() - 1],
        "min_sdk_version": "2.0.0",
        "resource_name_base": id,
        "training_supported": true,
        "hyperparameters": describe_hyperparameters(&folder),
        "training_artifact_key": PLACEHOLDER_SCRIPTS_KEY,
        "training_script_key": PLACEHOLDER_SCRIPTS_KEY,
        "hosting_artifact_key": PLACEHOLDER_SCRIPTS_KEY,
        "hosting_script_key": PLACEHOLDER_SCRIPTS_KEY,
        "training_instance_type_variants": variants(training_image),
        "hosting_instance_type_variants": variants(hosting_image),
    });

    let mut instance_type = instances::UNIVERSAL_INSTANCE_TYPE;
    if let JumpStartModel::Entry(entry) = model {
        instance_type = &entry.instance_type;
        for (name, value) in catalog_entry_fields(entry).as_object().into_iter().flatten() {
            spec[name] = value.clone();
        }
    }

    for scope in ["training", "inference"] {
        spec[format!("default_{scope}_instance_type")] = instance_type.into();
        spec[format!("supported_{scope}_instance_types")] = json!([instance_type]);
    }
    spec
}

fn catalog_entry_fields(entry: &CatalogueEntry) -> Value {
    let content_type = &entry.example.content_type;
    let body = &entry.example.body;
    let body = serde_json::from_str::<Value>(body).unwrap_or_else(|_| body.as_str().into());
    let mut example = json!({ "content_type": content_type, "body": body });
    if entry.task.ends_with("-generation") {
        // Notebooks find the text in a response with this JMESPath expression.
        let text_path = if uses_djl(entry) { "generated_text" } else { "[0].generated_text" };
        example["output_keys"] = json!({ "generated_text": text_path });
    }

    json!({
        "url": format!("https://huggingface.co/{}", entry.model),
        "training_supported": entry.fine_tune,
        "incremental_training_supported": entry.fine_tune,
        "training_artifact_key": model_key(&entry.task, &entry.model),
        "hosting_prepacked_artifact_key": model_key(if entry.deploy { &entry.task } else { UNTRAINED_TASK }, &entry.model),
        "predictor_specs": {
            "default_content_type": content_type,
            "supported_content_types": [content_type],
            "default_accept_type": "application/json",
            "supported_accept_types": ["application/json", "application/json;verbose"],
        },
        "default_payloads": (!entry.example.body.starts_with('@')).then(|| json!({ "example": example })),
        // This is the only text that the SDK prints by default and still accepts the model.
        "deprecate_warn_message": entry.untested_notice(),
    })
}

/// Converts the hyperparameter schema in a `python/cohort` folder to JumpStart's format.
fn describe_hyperparameters(folder: &str) -> Value {
    let schema = python::file(&format!("{folder}/schema.toml")).unwrap_or_default();
    let schema: Value = toml::from_str(schema).unwrap_or_default();
    let describe = |(name, definition): (&String, &Value)| {
        let default = definition.get("default").unwrap_or(&definition["options"][0]);
        let text = default.as_str().map_or_else(|| default.to_string(), str::to_owned);
        // The SDK accepts hyperparameters in the `container` scope, but does not send their
        // defaults.
        let is_sent = !default.is_null() && !text.is_empty() && definition["ignored"] != true;
        let scope = if is_sent { "algorithm" } else { "container" };
        json!({ "name": name, "type": "text", "default": text, "scope": scope })
    };
    schema["hyperparameters"].as_object().into_iter().flatten().map(describe).collect()
}

/// Selects the serving image. As on AWS, the model ID determines a language model's response
/// format.
fn hosting_image_for(entry: &CatalogueEntry) -> String {
    let uses_legacy_format = entry.id.starts_with("huggingface-text");
    match entry.task.ends_with("-generation") && !uses_legacy_format {
        true if uses_djl(entry) => format!("{REGISTRY}/djl-inference:1"),
        true => format!("{REGISTRY}/{TGI_IMAGE}"),
        false => format!("{REGISTRY}/{}:1", python::hub::IMAGE),
    }
}

/// Returns whether a language model responds in DJL's format, as most of Meta's do on AWS.
fn uses_djl(entry: &CatalogueEntry) -> bool {
    entry.id.starts_with("meta-") && !entry.tgi_format
}

fn model_key(task: &str, model: &str) -> String {
    format!("built-in/hub/{task}/{model}/model.tar.gz")
}

/// Extracts the task and model name from the URI of a model archive.
pub(crate) fn parse_model_uri(uri: &str) -> Option<(&str, &str)> {
    let key = jumpstart_key(uri).filter(|_| is_built_in(uri))?;
    key.strip_prefix("built-in/hub/")?.strip_suffix("/model.tar.gz")?.split_once('/')
}

/// Generates the built-in archive for `uri`.
pub(crate) fn build_archive(uri: &str) -> io::Result<Vec<u8>> {
    let script = |name| (name, "# The built-in algorithm does the work.\n".to_owned());
    let files = match parse_model_uri(uri) {
        Some(model) => vec![(HUB_MARKER_FILE, json!(model).to_string())],
        None => ["inference.py", "transfer_learning.py"].map(script).into(),
    };

    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::fast()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

/// Adds the model ID and task variables to a container if `data_dir` holds a catalog model.
/// Variables that the container already sets take precedence.
pub(crate) fn resolve_container(container: &Value, data_dir: &Path) -> Result<Value> {
    let mut container = container.clone();
    let marker = data_dir.join(HUB_MARKER_FILE);

    // Only the built-in engine can load the output of LoRA fine-tuning. Switch to the TGI image,
    // which that engine emulates.
    let is_hub_image = container["Image"] == format!("{REGISTRY}/{}:1", python::hub::IMAGE);
    if is_hub_image && data_dir.join(store::keys::MODEL_DESCRIPTOR).exists() {
        container["Image"] = format!("{REGISTRY}/{TGI_IMAGE}").into();
    }

    if !marker.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() < 1024) {
        return Ok(container);
    }

    let (task, model): (String, String) =
        serde_json::from_slice(&fs::read(&marker)?).map_err(|error| {
            ApiError::validation(format!("{HUB_MARKER_FILE} in the model data: {error}"))
        })?;
    fs::remove_file(marker)?;
    if task == UNTRAINED_TASK {
        return Err(ApiError::validation(untrained_model_message(&model)));
    }

    for (name, value) in [("HF_MODEL_ID", model), ("HF_TASK", task)] {
        let variable = &mut container["Environment"][name];
        if variable.is_null() {
            *variable = value.into();
        }
    }
    Ok(container)
}
