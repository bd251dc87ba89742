//! Turns the models of SageMaker into models of the cluster: their files, and the program that serves them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use api::ids::{ModelId, Name};
use api::protocol::events::ModelFact;
use api::spec::command::CommandSpec;
use serde_json::Value;
use store::{Store, import_model, import_weights, keys};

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
/// What `ModelBuilder` of the SDK adds to the user's functions.
const MODEL_BUILDER: &str = "serve.pkl";
/// Largest `model.json` that is served.
const DESCRIPTOR_BYTES_MAX: u64 = 64 << 20;

/// Registers the files and the program of a model, unless they are registered already.
pub(crate) async fn register(api: &Api, caller: &Caller, name: &str) -> Result<ModelId, ApiError> {
    let request = MODEL.find(api, caller, name).await?.request;
    let container = container(&request)?;
    let image = text(container, "Image");
    let mut environment: BTreeMap<String, String> =
        serde_json::from_value(container["Environment"].clone()).unwrap_or_default();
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
        let uri = environment.remove(SOURCE_VARIABLE).unwrap_or_default();
        unpack(api, &uri, &code).await?;
    }
    let name = name_of(name)?;
    let mut runtime = images::find(image);
    if let Some(runtime) = &mut runtime
        && code.join(MODEL_BUILDER).exists()
    {
        // Images of AWS have it.
        runtime.packages.push("sagemaker-serve".into());
    }
    let program = CommandSpec {
        environment,
        ..images::command(image, runtime.as_ref(), name.clone(), Vec::new())
    };
    let algorithm = runtime.as_ref().and_then(|runtime| runtime.algorithm);
    let own = algorithm.and_then(Algorithm::own).unwrap_or_default();
    let fact = if !own.is_empty() {
        import_own(&store(api)?, &name, folder.path()).await?
    } else {
        if let Some(runtime) = &runtime {
            let own = [code, folder.path().to_owned()];
            let own = own.into_iter().find(|folder| folder.join("requirements.txt").exists());
            let own = own.unwrap_or_else(|| folder.path().to_owned());
            let written = packages::write_environment(&own, runtime, folder.path());
            written.map_err(|error| ApiError::validation(format!("requirements.txt: {error}")))?;
        }
        let program = Some(Box::new(program));
        ModelFact { program, ..import_model(&store(api)?, folder.path()).await? }
    };
    Ok(api.client().await?.register(name, own, fact).await?.id())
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
