//! The catalogue as the files of JumpStart, which the SDK reads from a bucket. They also lead it to LightGBM and CatBoost.
//!
//! The archive of a model has only its name on the hub and its task. Its key says the same, so a request that names it needs no
//! catalogue.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use coordinator_core::rights::{is_built_in, jumpstart_key};
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use crate::catalogue::{CLASSIFIER, Catalogue, Entry, GENERATION, untrained};
use crate::error::{ApiError, Result};
use crate::instances;

/// The variables with which the SDK would read a folder instead. Earlier releases set them.
pub const FOLDER_VARIABLES: [&str; 2] = [
    "AWS_JUMPSTART_MANIFEST_LOCAL_ROOT_DIR_OVERRIDE",
    "AWS_JUMPSTART_SPECS_LOCAL_ROOT_DIR_OVERRIDE",
];
/// The variable with the bucket for all regions, and its value.
pub const BUCKET_VARIABLE: (&str, &str) =
    ("AWS_JUMPSTART_CONTENT_BUCKET_OVERRIDE", "jumpstart-cache-prod-us-east-1");
/// The image that fine-tunes language models, and the module of `python/cohort` that stands for it.
pub(crate) const LORA: (&str, &str) = ("built-in/lora", "lora");
/// Stands for the scripts, which programs pass on.
const SCRIPTS: &str = "built-in/sourcedir.tar.gz";
const SPECIFICATIONS: &str = "built-in/specs/";
const MANIFEST: &str = "models_manifest.json";
const PROPRIETARY: &str = "proprietary-sdk-manifest.json";
/// The file in the archive of a model. It has the task and the name.
const MARKER: &str = "cohort-hub.json";
/// Takes the place of the task of a model that must be fine-tuned.
const UNTRAINED: &str = "untrained";
/// Programs ask for the major version that AWS had, such as `1.*`. All are the same here.
const VERSIONS: [&str; 4] = ["1.0.0", "2.0.0", "3.0.0", "4.0.0"];
const REGISTRY: &str = "763104351884.dkr.ecr.us-east-1.amazonaws.com";
const TGI: &str = "huggingface-pytorch-tgi-inference:1";

/// What a specification is made from.
enum Listed<'a> {
    Trees(&'static str, &'static str),
    Entry(&'a Entry),
}

fn listed(catalogue: &Catalogue) -> impl Iterator<Item = (String, Listed<'_>)> {
    let trees = ["lightgbm", "catboost"].into_iter().flat_map(|name| {
        ["classification", "regression"]
            .map(|problem| (format!("{name}-{problem}-model"), Listed::Trees(name, problem)))
    });
    trees.chain(catalogue.0.iter().map(|it| (it.id.clone(), Listed::Entry(it))))
}

fn key_of(id: &str) -> String {
    format!("{SPECIFICATIONS}{id}.json")
}

fn header(id: &str, version: &str, sdk: &str) -> Value {
    json!({ "model_id": id, "version": version, "min_version": sdk, "spec_key": key_of(id) })
}

/// Whether [`object`] answers for an address, whatever the bucket has.
pub(crate) fn has_object(uri: &str) -> bool {
    // The cluster's own bucket belongs to the users.
    let key = jumpstart_key(uri).filter(|_| !uri.starts_with("s3://cohort/")).unwrap_or_default();
    [MANIFEST, PROPRIETARY].contains(&key) || key.starts_with(SPECIFICATIONS) || is_built_in(uri)
}

/// The content at such an address.
pub(crate) fn object(catalogue: &Catalogue, uri: &str) -> io::Result<Option<Vec<u8>>> {
    let versions = |(id, _): (String, _)| VERSIONS.map(|it| header(&id, it, "2.0.0"));
    let json = match jumpstart_key(uri).unwrap_or_default() {
        _ if is_built_in(uri) => return archive(uri).map(Some),
        MANIFEST => Some(listed(catalogue).flat_map(versions).collect()),
        // The SDK fails on an empty list, and hides an entry that needs a later SDK.
        PROPRIETARY => Some(json!([header("none", VERSIONS[0], "9999.0.0")])),
        key => listed(catalogue)
            .find(|(id, _)| key_of(id) == key)
            .map(|(id, it)| specification(&id, &it)),
    };
    Ok(json.map(|it| it.to_string().into()))
}

fn specification(id: &str, listed: &Listed) -> Value {
    let (hosting, training, folder) = match *listed {
        Listed::Trees(name, problem) => {
            let image = format!("built-in/{name}:{problem}");
            (image.clone(), image, format!("algorithms/{name}"))
        }
        Listed::Entry(it) if it.task == GENERATION => (image_of(it), LORA.0.into(), LORA.1.into()),
        Listed::Entry(it) => {
            let folder = format!("algorithms/{}", CLASSIFIER.replace('-', "_"));
            (image_of(it), format!("built-in/{CLASSIFIER}"), folder)
        }
    };
    let variants = |image: String| {
        let image = json!({ "properties": { "image_uri": image } });
        let families = instances::names().filter_map(|name| name.split('.').nth(1));
        json!({ "variants": BTreeMap::from_iter(families.map(|name| (name, &image))) })
    };
    let mut all = json!({
        "model_id": id,
        "version": VERSIONS[VERSIONS.len() - 1],
        "min_sdk_version": "2.0.0",
        "resource_name_base": id,
        "training_supported": true,
        "hyperparameters": hyperparameters(&folder),
        "training_artifact_key": SCRIPTS,
        "training_script_key": SCRIPTS,
        "hosting_artifact_key": SCRIPTS,
        "hosting_script_key": SCRIPTS,
        "training_instance_type_variants": variants(training),
        "hosting_instance_type_variants": variants(hosting),
    });
    let mut instance = instances::COMMON;
    if let Listed::Entry(entry) = listed {
        instance = &entry.instance_type;
        for (name, value) in of_entry(entry).as_object().into_iter().flatten() {
            all[name] = value.clone();
        }
    }
    for scope in ["training", "inference"] {
        all[format!("default_{scope}_instance_type")] = instance.into();
        all[format!("supported_{scope}_instance_types")] = json!([instance]);
    }
    all
}

fn of_entry(entry: &Entry) -> Value {
    let (content_type, body) = (&entry.example.content_type, &entry.example.body);
    let body = serde_json::from_str::<Value>(body).unwrap_or_else(|_| body.as_str().into());
    let example = json!({ "example": { "content_type": content_type, "body": body } });
    json!({
        "url": format!("https://huggingface.co/{}", entry.model),
        "training_supported": entry.fine_tune,
        "incremental_training_supported": entry.fine_tune,
        "training_artifact_key": model_key(&entry.task, &entry.model),
        "hosting_prepacked_artifact_key": model_key(if entry.deploy { &entry.task } else { UNTRAINED }, &entry.model),
        "predictor_specs": {
            "default_content_type": content_type,
            "supported_content_types": [content_type],
            "default_accept_type": "application/json",
            "supported_accept_types": ["application/json", "application/json;verbose"],
        },
        "default_payloads": (!entry.example.body.starts_with('@')).then_some(example),
    })
}

/// Those of the schema in a folder of `python/cohort`.
fn hyperparameters(folder: &str) -> Value {
    let schema = python::file(&format!("{folder}/schema.toml")).unwrap_or_default();
    let schema: Value = toml::from_str(schema).unwrap_or_default();
    let describe = |(name, rule): (&String, &Value)| {
        let default = rule.get("default").unwrap_or(&rule["options"][0]);
        let text = default.as_str().map_or_else(|| default.to_string(), str::to_owned);
        // The SDK accepts those of the other scope, but sends no default for them.
        let is_sent = !default.is_null() && !text.is_empty() && rule["ignored"] != true;
        let scope = if is_sent { "algorithm" } else { "container" };
        json!({ "name": name, "type": "text", "default": text, "scope": scope })
    };
    schema["hyperparameters"].as_object().into_iter().flatten().map(describe).collect()
}

/// As at AWS, the id decides about the form of a language model's answers.
fn image_of(entry: &Entry) -> String {
    let has_older_forms = entry.id.starts_with("huggingface-text");
    match entry.task.ends_with("-generation") && !has_older_forms {
        true if entry.id.starts_with("meta-") => format!("{REGISTRY}/djl-inference:1"),
        true => format!("{REGISTRY}/{TGI}"),
        false => format!("{REGISTRY}/{}:1", python::hub::IMAGE),
    }
}

fn model_key(task: &str, model: &str) -> String {
    format!("built-in/hub/{task}/{model}/model.tar.gz")
}

/// The task and the name of the model, if an address is that of its archive.
pub(crate) fn model_at(uri: &str) -> Option<(&str, &str)> {
    let key = jumpstart_key(uri).filter(|_| is_built_in(uri))?;
    key.strip_prefix("built-in/hub/")?.strip_suffix("/model.tar.gz")?.split_once('/')
}

/// The built-in archive at an address.
pub(crate) fn archive(uri: &str) -> io::Result<Vec<u8>> {
    let script = |name| (name, "# The built-in algorithm does the work.\n".to_owned());
    let files = match model_at(uri) {
        Some(model) => vec![(MARKER, json!(model).to_string())],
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

/// A container with the variables that name its model, if its unpacked `data` are those of an entry. Its own variables win.
pub(crate) fn completed(container: &Value, data: &Path) -> Result<Value> {
    let (mut container, marker) = (container.clone(), data.join(MARKER));
    // Only the built-in engine reads the result of `LORA`.
    let is_of_hub = container["Image"] == format!("{REGISTRY}/{}:1", python::hub::IMAGE);
    if is_of_hub && data.join(store::keys::MODEL_DESCRIPTOR).exists() {
        container["Image"] = format!("{REGISTRY}/{TGI}").into();
    }
    if !marker.symlink_metadata().is_ok_and(|it| it.is_file() && it.len() < 1024) {
        return Ok(container);
    }
    let (task, model): (String, String) = serde_json::from_slice(&fs::read(&marker)?)
        .map_err(|error| ApiError::validation(format!("{MARKER} in the model data: {error}")))?;
    fs::remove_file(marker)?;
    if task == UNTRAINED {
        return Err(ApiError::validation(untrained(&model)));
    }
    for (name, value) in [("HF_MODEL_ID", model), ("HF_TASK", task)] {
        let variable = &mut container["Environment"][name];
        if variable.is_null() {
            *variable = value.into();
        }
    }
    Ok(container)
}
