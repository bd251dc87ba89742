//! Imports models created through the SageMaker API: copies their files into the cluster's store
//! and builds the command that serves them.

mod model_data;
mod text_generation;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use api::ids::Name;
use api::protocol::events::ModelArtifact;
use api::protocol::offload::TaskError;
use api::spec::buckets::is_object_uri;
use api::spec::command::CommandSpec;
use api::spec::model::{ChainContainer, ContainerChain};
use coordinator_core::kinds::model::{
    ImportInput, ImportOutput, ModelFiles, SageMakerSource, isolate_program,
};
use coordinator_core::permissions::is_built_in;
use serde_json::Value;
use store::{FileTree, Store, import_weights, keys};

use crate::automl::containers::remove_placeholders;
use crate::buckets::BucketBackend;
use crate::context::ApiOptions;
use crate::error::{ApiError, Result};
use crate::images::Algorithm;
use crate::values::{get_str, reject_if_used, to_record_name};
use crate::{images, jumpstart, packages};
pub(crate) use model_data::check_etags;
pub(crate) use text_generation::{
    validate_added_variable, validate_container as check_text_generation,
};

/// The environment variable that the SDK sets to the location of the user's inference code: an S3
/// archive or a folder in the model.
pub(crate) const SUBMIT_DIRECTORY_VARIABLE: &str = "SAGEMAKER_SUBMIT_DIRECTORY";
/// The model folder that holds the inference code.
const CODE_FOLDER: &str = "code";
/// The variable that names the inference script.
const PROGRAM_VARIABLE: &str = "SAGEMAKER_PROGRAM";
/// Tells the inference handlers which AWS image to emulate. When unset, they behave as for
/// `cluster deploy`.
const IMAGE_VARIABLE: &str = "COHORT_IMAGE";
/// The file that the SDK's `ModelBuilder` adds to the inference code.
const MODEL_BUILDER_FILE: &str = "serve.pkl";
/// Records which library trained a model.
const LIBRARY_MARKER_FILE: &str = "algorithm.json";
/// Archives up to this size are unpacked to check whether they are empty. Larger ones are assumed
/// to contain data.
const MAX_EMPTY_ARCHIVE_BYTES: u64 = 64 << 10;
/// Largest `model.json` that is served.
const MAX_DESCRIPTOR_BYTES: u64 = 64 << 20;

/// Handles the [`IMPORT`](coordinator_core::kinds::model::IMPORT_TASK) task. Blocks the calling thread.
///
/// # Errors
/// Returns the reason why the model cannot be imported.
pub async fn import_model(
    options: ApiOptions,
    input: ImportInput,
) -> Result<ImportOutput, TaskError> {
    fs::create_dir_all(&options.staging_dir).map_err(ApiError::from)?;

    // The second check notices an object that was replaced during the import.
    let request = input.source.request.clone();
    check_etags(&options.buckets, &request).await?;
    let output = import_containers(&options, input).await?;
    check_etags(&options.buckets, &request).await?;
    Ok(output)
}

/// Returns a fingerprint of the data and code that a `CreateModel` request refers to, or `None` if
/// they do not exist.
pub(crate) async fn fingerprint_sources(
    buckets: &BucketBackend,
    request: &Value,
) -> Result<Option<String>> {
    crate::fingerprint::compute(buckets, &all_source_uris(request)?).await
}

/// Returns the fingerprint of the model's data and code, or an error if they do not exist or have
/// another ETag than the request expects.
pub(crate) async fn require_fingerprint(
    buckets: &BucketBackend,
    request: &Value,
) -> Result<String> {
    let uris = all_source_uris(request)?;
    let missing_data =
        || ApiError::validation(format!("Could not find model data at {}.", uris.join(" or ")));
    let fingerprint = fingerprint_sources(buckets, request).await?.ok_or_else(missing_data)?;

    check_etags(buckets, request).await?;
    Ok(fingerprint)
}

/// Rejects empty model data, such as the output of a job that was stopped before it saved its
/// model.
pub(crate) async fn reject_empty_data(options: &ApiOptions, container: &Value) -> Result<()> {
    let [Some(uri), _] = source_uris(container) else { return Ok(()) };
    if is_built_in(uri) {
        return Ok(());
    }

    // The import reports any other errors.
    let objects = options.buckets.list_objects(uri).await.unwrap_or_default();
    let is_empty = match &objects[..] {
        [] => false,
        files if files.iter().all(|object| object.bytes == 0) => true,
        [archive] if archive.bytes <= MAX_EMPTY_ARCHIVE_BYTES => {
            fs::create_dir_all(&options.staging_dir)?;
            let folder = tempfile::tempdir_in(&options.staging_dir)?;
            model_data::download(options, container, uri, folder.path()).await.is_ok()
                && FileTree::scan_folder(folder.path())?.total_bytes() == 0
        }
        _ => false,
    };

    match is_empty {
        true => Err(ApiError::validation(format!(
            "The model data at {uri} is empty: expected the files of a model. Its job may have been stopped before it \
             wrote them to /opt/ml/model."
        ))),
        false => Ok(()),
    }
}

/// Returns the S3 URIs of every container's data and code.
fn all_source_uris(request: &Value) -> Result<Vec<&str>> {
    let container_uris = |container| {
        source_uris(container).into_iter().chain([text_generation::model_s3_uri(container)])
    };
    let uris = parse_containers(request)?.into_iter().flat_map(container_uris).flatten();
    Ok(uris.filter(|uri| !is_built_in(uri)).collect())
}

fn data_uri(container: &Value) -> &str {
    match get_str(container, "ModelDataUrl") {
        "" => get_str(&container["ModelDataSource"]["S3DataSource"], "S3Uri"),
        uri => uri,
    }
}

/// Returns the S3 prefix of a multi-model container. Replicas fetch these models themselves, so
/// they are not imported.
fn multi_model_prefix(container: &Value) -> Option<&str> {
    (container["Mode"] == "MultiModel").then(|| data_uri(container))
}

/// Rejects invalid or unsupported multi-model settings.
fn validate_multi_model(container: &Value) -> Result<()> {
    let Some(prefix) = multi_model_prefix(container) else { return Ok(()) };
    if crate::buckets::split_uri(prefix).is_none() {
        return Err(ApiError::validation(format!(
            "With Mode MultiModel, ModelDataUrl is the prefix of the models: found `{prefix}`, expected s3://BUCKET/PREFIX/."
        )));
    }

    let is_uncached = container["MultiModelConfig"]["ModelCacheSetting"] == "Disabled";
    reject_if_used(&[("ModelCacheSetting Disabled", is_uncached)])
}

/// Returns the S3 URIs of a container's data and code, in that order.
fn source_uris(container: &Value) -> [Option<&str>; 2] {
    let data = if multi_model_prefix(container).is_some() { "" } else { data_uri(container) };
    let code = get_str(&container["Environment"], SUBMIT_DIRECTORY_VARIABLE);
    [Some(data).filter(|uri| !uri.is_empty()), Some(code).filter(|uri| is_object_uri(uri))]
}

async fn import_containers(
    options: &ApiOptions,
    ImportInput { source, key, hub_tokens }: ImportInput,
) -> Result<ImportOutput> {
    let SageMakerSource { mut request, has_plain_handlers, .. } = source;
    text_generation::unseal_hub_tokens(&mut request, &hub_tokens);
    // Take the fingerprint before reading the files, so that a concurrent change is detected later.
    let fingerprint = fingerprint_sources(&options.buckets, &request).await?.unwrap_or_default();

    let name = to_record_name(get_str(&request, "ModelName"))?;
    let model_containers = parse_containers(&request)?;
    let is_direct = is_direct_mode(&request);
    let model_containers = remove_placeholders(model_containers, is_direct)?;
    let isolate_if_requested = |container: &Value, files: &mut ModelFiles| {
        if request["EnableNetworkIsolation"] == true {
            files.artifact.programs_mut().for_each(|program| isolate_program(container, program));
        }
    };

    if let ([single_container], false) = (&model_containers[..], is_direct) {
        let mut files =
            import_container(options, &name, single_container, has_plain_handlers, key).await?;
        isolate_if_requested(single_container, &mut files);
        return Ok(ImportOutput { files, fingerprint });
    }

    let mut chain = ContainerChain { is_direct, containers: Vec::new() };
    for (index, container) in model_containers.into_iter().enumerate() {
        let container_name = container_hostname(container, index);
        let key = ContainerChain::container_key(&key, index);
        let files = import_container(options, &name, container, has_plain_handlers, key).await;
        let mut files = files.map_err(|error| ApiError {
            message: format!("container `{container_name}`: {}", error.message),
            ..error
        })?;
        isolate_if_requested(container, &mut files);

        chain.containers.push(ChainContainer {
            name: container_name,
            source_version: None,
            artifact: files.artifact,
        });
    }

    let files =
        ModelFiles { algorithm: String::new(), artifact: store::join_models(&name, key, chain) };
    Ok(ImportOutput { files, fingerprint })
}

/// Copies a container's data and code to the store folder `key`. `name` is the model's name.
///
/// `has_plain_handlers` is set for models from old releases. They keep the request handlers of
/// `cluster deploy` instead of emulating the AWS image.
async fn import_container(
    options: &ApiOptions,
    name: &Name,
    container: &Value,
    has_plain_handlers: bool,
    key: String,
) -> Result<ModelFiles> {
    let image = get_str(container, "Image");
    // Models may not fit in the system's temporary directory.
    let folder = tempfile::tempdir_in(&options.staging_dir)?;
    let [data, code_uri] = source_uris(container);
    if let Some(data) = data {
        model_data::download(options, container, data, folder.path()).await?;
    }

    let container = &jumpstart::resolve_container(container, folder.path())?;
    let mut environment: BTreeMap<String, String> =
        serde_json::from_value(container["Environment"].clone()).unwrap_or_default();
    if let Some(settings) = text_generation::TextGenerationSettings::from_container(container) {
        return text_generation::import_text_model(options, name, key, settings, folder.path())
            .await;
    }

    // A user's script or image may bundle or download the model, so its data may be empty.
    if code_uri.is_none()
        && !environment.contains_key("HF_MODEL_ID")
        && images::find_environment(image).is_some()
    {
        reject_empty_data(options, container).await?;
    }

    let code_dir = folder.path().join(CODE_FOLDER);
    if code_dir.symlink_metadata().is_ok_and(|metadata| !metadata.is_dir()) {
        // A symlink could point outside the folder.
        fs::remove_file(&code_dir)?;
    }
    if let Some(uri) = code_uri {
        environment
            .insert(SUBMIT_DIRECTORY_VARIABLE.into(), format!("/opt/ml/model/{CODE_FOLDER}"));
        download_and_unpack(options, uri, &code_dir).await?;
    }

    let models_prefix = multi_model_prefix(container).map(str::to_owned);
    let schema = images::native_algorithm_schema(options, image);
    // Some algorithms exist both natively and as a Python library. The marker file means that the
    // library trained this model, so it cannot be imported as a native model.
    if let Some(schema) = schema
        .filter(|_| models_prefix.is_none() && !folder.path().join(LIBRARY_MARKER_FILE).exists())
    {
        if !folder.path().join(keys::MODEL_DESCRIPTOR).exists() {
            if store::confined::is_confined() {
                text_generation::reject_escaping_symlinks(
                    folder.path(),
                    &folder.path().canonicalize()?,
                )?;
            }
            (options.convert_model)(&schema.name, folder.path()).map_err(ApiError::validation)?;
        }

        let store = Store::open(&options.store, &options.store.uri)?;
        let stored_artifact =
            import_native_model(&store, name, key, folder.path(), &schema.name).await?;
        return Ok(ModelFiles {
            algorithm: schema.name.clone(),
            artifact: ModelArtifact { environment, ..stored_artifact },
        });
    }

    // Multi-model replicas load built-in models natively, so they need no Python packages.
    let needs_no_packages = models_prefix.is_some() && schema.is_some();
    let triton = images::triton_environment(image, models_prefix.is_none().then(|| folder.path()));
    let triton = triton.filter(|_| !has_plain_handlers);
    if triton.is_some() {
        environment.insert(python::triton::REPLACED_IMAGE_VARIABLE.into(), image.into());
    }

    let mut runtime = needs_no_packages
        .then(Default::default)
        .or_else(|| images::find_environment(image))
        .or(triton);
    if let Some(runtime) = &mut runtime
        && code_dir.join(MODEL_BUILDER_FILE).exists()
    {
        // The AWS images include this package.
        runtime.packages.push("sagemaker-serve".into());
    }

    let algorithm = runtime.as_ref().and_then(|runtime| runtime.algorithm);
    // XGBoost images are emulated even for models from old releases. Those releases could not serve
    // a Booster, so no client relies on their response format.
    if runtime.is_some() && (!has_plain_handlers || algorithm == Some(Algorithm::Xgboost)) {
        environment.insert(IMAGE_VARIABLE.into(), images::short_name(image).into());
    }
    if models_prefix.is_some() {
        environment.insert("SAGEMAKER_MULTI_MODEL".into(), "true".into());
    }

    let script = environment.get(PROGRAM_VARIABLE).cloned().unwrap_or_default();
    let mut program = CommandSpec {
        environment,
        ..images::build_command(image, runtime.as_ref(), name.clone(), Vec::new())
    };

    if let Some(runtime) = &runtime {
        let files = FileTree::scan_folder(folder.path())?.entries.into_keys().collect();
        if images::built_in_name(image).is_some() {
            ignore_missing_script(&mut program, &files);
        }

        let requirements_dir = folder.path().join(find_requirements_folder(&files, &script));
        let write_result = packages::write_environment(&requirements_dir, runtime, folder.path());
        write_result.map_err(|error| ApiError::validation(format!("requirements.txt: {error}")))?;
    }

    let store = Store::open(&options.store, &options.store.uri)?;
    let program = Some(Box::new(program));
    let stored_artifact = ModelArtifact {
        program,
        multi_model_uri: models_prefix,
        ..store::import_model(&store, folder.path(), key).await?
    };
    Ok(ModelFiles { algorithm: String::new(), artifact: stored_artifact })
}

/// Lets a built-in algorithm serve a model that names a script but has none. AWS's images for these
/// algorithms run no scripts, and the SDK's `ModelBuilder` names one anyway.
fn ignore_missing_script(program: &mut CommandSpec, files: &BTreeSet<String>) {
    if files.iter().any(|path| path.ends_with(".py")) {
        return;
    }

    let script = program.environment.remove(PROGRAM_VARIABLE).filter(|name| !name.is_empty());
    let Some(script) = script else { return };
    let warning = format!(
        "warning: {PROGRAM_VARIABLE} is set to {script}, but the model has no script, so the \
         built-in algorithm answers the requests"
    );
    program.note = Some(match program.note.take() {
        Some(note) => format!("{warning}; {note}"),
        None => warning,
    });
}

/// Finds the model folder that declares the script's dependencies: `code`, or else the script's
/// nearest ancestor that does. `script` is the script's name, or empty for the default.
fn find_requirements_folder(files: &BTreeSet<String>, script: &str) -> PathBuf {
    let name = Path::new(script).file_stem().unwrap_or("inference".as_ref());
    let is_script = |path: &&Path| {
        path.file_stem() == Some(name) && path.extension().is_some_and(|suffix| suffix == "py")
    };
    let mut scripts: Vec<&Path> = files.iter().map(Path::new).filter(is_script).collect();
    scripts.sort_by_key(|path| path.components().count());

    let script_ancestors = scripts.first().into_iter().flat_map(|path| path.ancestors().skip(1));
    let declares_requirements = |folder: &&Path| {
        let has_file = |name: &&str| files.contains(&*folder.join(name).to_string_lossy());
        ["requirements.txt", "setup.py"].iter().any(has_file)
    };
    let mut folders =
        [Path::new(CODE_FOLDER)].into_iter().chain(script_ancestors).chain([Path::new("")]);
    folders.find(declares_requirements).unwrap_or(Path::new("")).to_owned()
}

/// Stores a model trained by one of Cohort's native algorithms, which needs no serving command.
async fn import_native_model(
    store: &Store,
    name: &Name,
    key: String,
    folder: &Path,
    algorithm: &str,
) -> Result<ModelArtifact> {
    let missing_file = store::model_files::find_missing_file(folder)
        .map_err(|error| ApiError::validation(error.to_string()))?;
    if let Some(path) = missing_file {
        return Err(ApiError::validation(format!(
            "the model data has no file {}: only models that were trained here can be deployed",
            path.file_name().unwrap_or_default().display()
        )));
    }

    let weights = store::model_files::weights_path(folder);
    let descriptor = folder.join(keys::MODEL_DESCRIPTOR);
    let bytes = descriptor.metadata()?.len();
    if bytes > MAX_DESCRIPTOR_BYTES {
        return Err(ApiError::validation(format!(
            "model.json has {bytes} bytes, expected at most {MAX_DESCRIPTOR_BYTES}"
        )));
    }

    let json = fs::read(&descriptor)?;
    let model_algorithm =
        serde_json::from_slice::<Value>(&json).unwrap_or_default()["algorithm"].clone();
    if model_algorithm != algorithm {
        return Err(ApiError::validation(format!(
            "model.json specifies the algorithm {:.80}, but the image is for `{algorithm}`: use the image that trained it",
            model_algorithm.to_string()
        )));
    }

    Ok(import_weights(store, name, Some(key), json.into(), &weights, None, &|_| ()).await?)
}

/// Validates and returns a model's containers. The result is never empty.
pub(crate) fn parse_containers(request: &Value) -> Result<Vec<&Value>> {
    let model_containers: Vec<&Value> = match request["Containers"].as_array() {
        Some(model_containers) if !model_containers.is_empty() => model_containers.iter().collect(),
        _ => vec![&request["PrimaryContainer"]],
    };

    for container in &model_containers {
        validate_multi_model(container)?;
        if !container["Image"].is_string() && !container["ModelPackageName"].is_string() {
            let message = "the model specifies neither an Image nor a ModelPackageName";
            return Err(ApiError::validation(message));
        }
    }
    Ok(model_containers)
}

/// Returns whether each inference request selects one of the model's containers.
pub(crate) fn is_direct_mode(request: &Value) -> bool {
    request["InferenceExecutionConfig"]["Mode"] == "Direct"
}

/// Returns the container's hostname, or SageMaker's default for its position.
pub(crate) fn container_hostname(container: &Value, index: usize) -> String {
    match get_str(container, "ContainerHostname") {
        "" => format!("container-{}", index + 1),
        name => name.to_owned(),
    }
}

/// Unpacks an S3 archive, or copies an S3 folder, into `destination`.
pub(crate) async fn download_and_unpack(
    options: &ApiOptions,
    uri: &str,
    destination: &Path,
) -> Result<()> {
    let download_dir = tempfile::tempdir_in(&options.staging_dir)?;
    let local_path = match is_built_in(uri) {
        true => {
            let path = download_dir.path().join("archive.tar.gz");
            fs::write(&path, jumpstart::build_archive(uri)?)?;
            Some(path)
        }
        false => options.buckets.materialize(uri, download_dir.path()).await?,
    };
    let local_path = local_path
        .ok_or_else(|| ApiError::validation(format!("Could not find model data at {uri}.")))?;

    let result = match local_path.is_dir() {
        true => store::archive::copy_folder(&local_path, destination),
        false => store::archive::unpack(local_path, destination.to_owned()).await,
    };
    result.map_err(|error| ApiError::validation(format!("cannot unpack {uri}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_script_is_ignored_only_if_the_model_has_none() {
        let serve = |file: &str| {
            let mut program = CommandSpec::new("m".parse().expect("a name"), Vec::new());
            program.environment.insert(PROGRAM_VARIABLE.into(), "inference.py".into());
            ignore_missing_script(&mut program, &BTreeSet::from([file.to_owned()]));
            (program.environment.contains_key(PROGRAM_VARIABLE), program.note.is_some())
        };

        assert_eq!(serve("xgboost-model"), (false, true));
        assert_eq!(serve("code/misspelled.py"), (true, false));
    }

    #[test]
    fn finds_requirements_next_to_script_at_any_depth() {
        for (files, script, expected) in [
            ("requirements.txt code/requirements.txt code/inference.py", "", "code"),
            ("requirements.txt code/inference.py", "", ""),
            ("export/code/inference.py export/code/requirements.txt", "", "export/code"),
            ("a/src/serve.py a/setup.py b/requirements.txt", "src/serve.py", "a"),
            ("model.joblib tokenizer/requirements.txt", "", ""),
        ] {
            let paths = files.split(' ').map(str::to_owned).collect();
            assert_eq!(find_requirements_folder(&paths, script), Path::new(expected), "{files}");
        }
    }
}
