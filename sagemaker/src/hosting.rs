//! Turns the models of SageMaker into models of the cluster: their files, and the program that serves them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use api::ids::{ModelId, Name};
use api::protocol::events::ModelFact;
use api::spec::command::CommandSpec;
use serde_json::{Value, json};
use store::{Store, Tree, import_model, import_weights, keys};

use crate::error::ApiError;
use crate::front::{Api, Caller};
use crate::images::Algorithm;
use crate::resources::{Kind, MODEL, store};
use crate::values::{name_of, text};
use crate::{artifacts, images, packages};

/// Where the SDK puts the user's functions: an archive in S3, or a folder in the model.
const SOURCE_VARIABLE: &str = "SAGEMAKER_SUBMIT_DIRECTORY";
/// The folder for them in the model.
const CODE: &str = "code";
/// Names the script with them.
const PROGRAM_VARIABLE: &str = "SAGEMAKER_PROGRAM";
/// Tells the handlers which of AWS's images they stand for. Without it, they are those of `cluster deploy`.
const IMAGE_VARIABLE: &str = "COHORT_IMAGE";
/// What `ModelBuilder` of the SDK adds to the user's functions.
const MODEL_BUILDER: &str = "serve.pkl";
/// Largest `model.json` that is served.
const DESCRIPTOR_BYTES_MAX: u64 = 64 << 20;

/// Registers the files and the program of a variant's model, unless they are registered already.
pub(crate) async fn register(
    api: &Api,
    caller: &Caller,
    variant: &Value,
) -> Result<ModelId, ApiError> {
    let name = text(variant, "ModelName");
    let model = MODEL.find(api, caller, name).await?;
    let container = container(&model.request)?;
    let image = text(container, "Image");
    let mut environment: BTreeMap<String, String> =
        serde_json::from_value(container["Environment"].clone()).unwrap_or_default();
    let (variable, seconds) = crate::endpoints::ping_limit(variant);
    environment.entry(variable).or_insert(seconds);
    // Models can be larger than the folder for temporary files.
    let folder = tempfile::tempdir_in(&api.options.staging)?;
    let data = match text(container, "ModelDataUrl") {
        "" => text(&container["ModelDataSource"]["S3DataSource"], "S3Uri"),
        uri => uri,
    };
    if !data.is_empty() {
        unpack(api, data, folder.path()).await?;
    }
    let code = folder.path().join(CODE);
    if code.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
        // It could lead out of the folder.
        fs::remove_file(&code)?;
    }
    if environment.get(SOURCE_VARIABLE).is_some_and(|uri| uri.starts_with("s3://")) {
        let uri = environment.insert(SOURCE_VARIABLE.into(), format!("/opt/ml/model/{CODE}"));
        unpack(api, &uri.unwrap_or_default(), &code).await?;
    }
    let name = name_of(name)?;
    let mut runtime = images::find(image);
    if let Some(runtime) = &mut runtime
        && code.join(MODEL_BUILDER).exists()
    {
        // Images of AWS have it.
        runtime.packages.push("sagemaker-serve".into());
    }
    let algorithm = runtime.as_ref().and_then(|runtime| runtime.algorithm);
    // No release has served a Booster, so nobody relies on its format.
    if runtime.is_some() && (!model.state.is_null() || algorithm == Some(Algorithm::Xgboost)) {
        let short = image.rsplit('/').next().unwrap_or(image);
        environment.insert(IMAGE_VARIABLE.into(), short.into());
    }
    let script = environment.get(PROGRAM_VARIABLE).cloned().unwrap_or_default();
    let program = CommandSpec {
        environment,
        instance: crate::instances::of(api, variant),
        ..images::command(image, runtime.as_ref(), name.clone(), Vec::new())
    };
    let own = algorithm.and_then(Algorithm::own).unwrap_or_default();
    let fact = if !own.is_empty() {
        import_own(&store(api)?, &name, folder.path()).await?
    } else {
        if let Some(runtime) = &runtime {
            let files = Tree::of_folder(folder.path())?.entries.into_keys().collect();
            let own = folder.path().join(requirements_folder(&files, &script));
            let written = packages::write_environment(&own, runtime, folder.path());
            written.map_err(|error| ApiError::validation(format!("requirements.txt: {error}")))?;
        }
        let program = Some(Box::new(program));
        ModelFact { program, ..import_model(&store(api)?, folder.path()).await? }
    };
    Ok(api.client().await?.register(name, own, fact).await?.id())
}

/// The folder among a model's files that says which packages its script needs: `code`, or the nearest one around
/// the script. `script`: its name, if it is given.
fn requirements_folder(files: &BTreeSet<String>, script: &str) -> PathBuf {
    let name = Path::new(script).file_stem().unwrap_or("inference".as_ref());
    let is_script = |path: &&Path| {
        path.file_stem() == Some(name) && path.extension().is_some_and(|suffix| suffix == "py")
    };
    let mut scripts: Vec<&Path> = files.iter().map(Path::new).filter(is_script).collect();
    scripts.sort_by_key(|path| path.components().count());
    let around = scripts.first().into_iter().flat_map(|path| path.ancestors().skip(1));
    let is_named = |folder: &&Path| {
        let has = |name: &&str| files.contains(&*folder.join(name).to_string_lossy());
        ["requirements.txt", "setup.py"].iter().any(has)
    };
    let mut folders = [Path::new(CODE)].into_iter().chain(around).chain([Path::new("")]);
    folders.find(is_named).unwrap_or(Path::new("")).to_owned()
}

/// Stores a model of Cohort's own algorithms. It needs no program.
async fn import_own(store: &Store, name: &Name, folder: &Path) -> Result<ModelFact, ApiError> {
    let [weights, descriptor] =
        [keys::MODEL_WEIGHTS, keys::MODEL_DESCRIPTOR].map(|name| folder.join(name));
    for path in [&weights, &descriptor] {
        // The user could have put links to files of this host there.
        if !path.symlink_metadata().is_ok_and(|found| found.is_file()) {
            return Err(ApiError::validation(format!(
                "the model data has no file {}: only models that were trained here can be deployed",
                path.file_name().unwrap_or_default().display()
            )));
        }
    }
    let bytes = descriptor.metadata()?.len();
    if bytes > DESCRIPTOR_BYTES_MAX {
        return Err(ApiError::validation(format!(
            "model.json has {bytes} bytes, expected at most {DESCRIPTOR_BYTES_MAX}"
        )));
    }
    let json = fs::read(&descriptor)?;
    Ok(import_weights(store, name, json.into(), &weights, &|_| ()).await?)
}

/// What the record of a new model or configuration holds besides its request. The models of the releases up to 2e51e9c
/// have nothing, and keep the handlers of `cluster deploy`, on which the callers of their endpoints rely.
pub(crate) fn state(kind: &Kind) -> Value {
    if kind.name == MODEL.name { json!({ "handlers": "image" }) } else { Value::Null }
}

/// Checks what the service model leaves open in a request that creates something.
pub(crate) fn check(kind: &Kind, request: &Value) -> Result<(), ApiError> {
    if kind.name == MODEL.name {
        let container = container(request)?;
        images::check(text(container, "Image"))?;
        return refuse(&[(
            "AdditionalModelDataSources",
            container["AdditionalModelDataSources"][0].is_object(),
        )]);
    }
    let variants = || request["ProductionVariants"].as_array().into_iter().flatten();
    let mut names = BTreeSet::new();
    if let Some(name) =
        variants().map(|one| text(one, "VariantName")).find(|name| !names.insert(*name))
    {
        return Err(ApiError::validation(format!("two variants have the name {name}")));
    }
    check_weights(variants().map(|one| one["InitialVariantWeight"].as_f64().unwrap_or(1.0)))?;
    let any = |name: &str| variants().any(|variant| !variant[name].is_null());
    let missing = [
        ("AsyncInferenceConfig", !request["AsyncInferenceConfig"].is_null()),
        ("DataCaptureConfig", request["DataCaptureConfig"]["EnableCapture"] == true),
        ("ShadowProductionVariants", !request["ShadowProductionVariants"].is_null()),
        ("a variant without ModelName", variants().any(|one| one["ModelName"].is_null())),
        ("ServerlessConfig", any("ServerlessConfig")),
        ("ManagedInstanceScaling", any("ManagedInstanceScaling")),
    ];
    refuse(&missing)
}

pub(crate) fn check_weights(mut weights: impl Iterator<Item = f64>) -> Result<(), ApiError> {
    match weights.any(|weight| weight > 0.0) {
        true => Ok(()),
        false => Err(ApiError::validation("at least one variant must have a weight above 0")),
    }
}

/// Refuses what would silently be something else. `missing`: what is not there, and whether it is used.
pub(crate) fn refuse(missing: &[(&str, bool)]) -> Result<(), ApiError> {
    match missing.iter().find(|(_, is_used)| *is_used) {
        Some((what, _)) => Err(ApiError::validation(format!(
            "{what} is not available here yet; see docs/guides/sagemaker.md"
        ))),
        None => Ok(()),
    }
}

/// The only container of a model.
fn container(request: &Value) -> Result<&Value, ApiError> {
    let one = match request["Containers"].as_array().map(Vec::as_slice) {
        None | Some([]) => &request["PrimaryContainer"],
        Some([one]) => one,
        Some(_) => {
            return Err(ApiError::validation(
                "models with several containers are not available here yet",
            ));
        }
    };
    if one["Mode"] == "MultiModel" {
        return Err(ApiError::validation(
            "containers for several models are not available here yet",
        ));
    }
    match one["Image"].is_string() {
        true => Ok(one),
        false => Err(ApiError::validation(
            "the model names no Image; model packages are not available here yet",
        )),
    }
}

/// Unpacks an archive in S3, or copies a folder of S3.
async fn unpack(api: &Api, uri: &str, to: &Path) -> Result<(), ApiError> {
    let copy = tempfile::tempdir_in(&api.options.staging)?;
    let found = api.options.buckets.read(uri, copy.path()).await?;
    let found = found
        .ok_or_else(|| ApiError::validation(format!("Could not find model data at {uri}.")))?;
    let unpacked = match found.is_dir() {
        true => artifacts::copy(&found, to),
        false => artifacts::unpack(found, to.to_owned()).await,
    };
    unpacked.map_err(|error| ApiError::validation(format!("cannot unpack {uri}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirements_are_found_beside_a_script_wherever_it_is() {
        for (files, script, expected) in [
            ("requirements.txt code/requirements.txt code/inference.py", "", "code"),
            ("requirements.txt code/inference.py", "", ""),
            ("export/code/inference.py export/code/requirements.txt", "", "export/code"),
            ("a/src/serve.py a/setup.py b/requirements.txt", "src/serve.py", "a"),
            ("model.joblib tokenizer/requirements.txt", "", ""),
        ] {
            let paths = files.split(' ').map(str::to_owned).collect();
            assert_eq!(requirements_folder(&paths, script), Path::new(expected), "{files}");
        }
    }
}
