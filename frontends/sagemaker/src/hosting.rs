//! Imports the models of SageMaker's API: their files, and the program that serves them.

mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use api::ids::Name;
use api::protocol::events::ModelFact;
use api::protocol::offload::TaskError;
use api::spec::buckets::is_object;
use api::spec::command::CommandSpec;
use api::spec::model::{Chain, Member};
use coordinator_core::kinds::model::{Files, Import, Imported, Source};
use coordinator_core::rights::is_built_in;
use serde_json::Value;
use store::{Store, Tree, import_weights, keys};

use crate::automl::containers::working;
use crate::buckets::Buckets;
use crate::context::ApiOptions;
use crate::error::{ApiError, Result};
use crate::images::Algorithm;
use crate::values::{name_of, refuse, text};
use crate::{images, jumpstart, packages};
pub(crate) use text::{check as check_text_generation, check_added};

/// Where the SDK puts the user's functions: an archive in S3, or a folder in the model.
pub(crate) const SOURCE_VARIABLE: &str = "SAGEMAKER_SUBMIT_DIRECTORY";
/// The folder for them in the model.
const CODE: &str = "code";
/// Names the script with them.
const PROGRAM_VARIABLE: &str = "SAGEMAKER_PROGRAM";
/// Tells the handlers which of AWS's images they stand for. Without it, they are those of `cluster deploy`.
const IMAGE_VARIABLE: &str = "COHORT_IMAGE";
/// What `ModelBuilder` of the SDK adds to the user's functions.
const MODEL_BUILDER: &str = "serve.pkl";
/// Says which library has trained a model.
const LIBRARY: &str = "algorithm.json";
/// A larger archive has files with content.
const EMPTY_ARCHIVE_BYTES_MAX: u64 = 64 << 10;
/// Largest `model.json` that is served.
const DESCRIPTOR_BYTES_MAX: u64 = 64 << 20;

/// The handler of [`IMPORT`](coordinator_core::kinds::model::IMPORT). It blocks.
///
/// # Errors
/// Why the model cannot be imported.
pub async fn import_model(options: ApiOptions, input: Import) -> Result<Imported, TaskError> {
    fs::create_dir_all(&options.staging).map_err(ApiError::from)?;
    Ok(import(&options, input).await?)
}

/// A text that changes with the data and the code that a request `CreateModel` names. `None`: they are not there.
pub(crate) async fn fingerprint(buckets: &Buckets, request: &Value) -> Result<Option<String>> {
    crate::fingerprint::of(buckets, &all_sources(request)?).await
}

/// The same for data that must be there.
pub(crate) async fn present_fingerprint(buckets: &Buckets, request: &Value) -> Result<String> {
    let uris = all_sources(request)?;
    let missing =
        || ApiError::validation(format!("Could not find model data at {}.", uris.join(" or ")));
    fingerprint(buckets, request).await?.ok_or_else(missing)
}

/// Refuses the data of a container if they have no content, as those of a job that was stopped before it saved its model.
pub(crate) async fn refuse_empty(options: &ApiOptions, container: &Value) -> Result<()> {
    let [Some(uri), _] = sources(container) else { return Ok(()) };
    if is_built_in(uri) {
        return Ok(());
    }
    // Whoever imports them says what else is wrong.
    let objects = options.buckets.objects(uri).await.unwrap_or_default();
    let is_empty = match &objects[..] {
        [] => false,
        all if all.iter().all(|object| object.bytes == 0) => true,
        [one] if one.bytes <= EMPTY_ARCHIVE_BYTES_MAX => {
            fs::create_dir_all(&options.staging)?;
            let folder = tempfile::tempdir_in(&options.staging)?;
            unpack(options, uri, folder.path()).await.is_ok()
                && Tree::of_folder(folder.path())?.bytes() == 0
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

/// Where the data and the code of all containers are in S3.
fn all_sources(request: &Value) -> Result<Vec<&str>> {
    let all = |container| sources(container).into_iter().chain([text::in_s3(container)]);
    let all = containers(request)?.into_iter().flat_map(all).flatten();
    Ok(all.filter(|uri| !is_built_in(uri)).collect())
}

fn data_uri(container: &Value) -> &str {
    match text(container, "ModelDataUrl") {
        "" => text(&container["ModelDataSource"]["S3DataSource"], "S3Uri"),
        uri => uri,
    }
}

/// Where the models are, if a container has many. Replicas fetch them, so they are not imported.
fn prefix(container: &Value) -> Option<&str> {
    (container["Mode"] == "MultiModel").then(|| data_uri(container))
}

/// Refuses a container with many models that cannot work.
fn check_many(container: &Value) -> Result<()> {
    let Some(prefix) = prefix(container) else { return Ok(()) };
    if crate::buckets::split(prefix).is_none() {
        return Err(ApiError::validation(format!(
            "With Mode MultiModel, ModelDataUrl is the prefix of the models: found `{prefix}`, expected s3://BUCKET/PREFIX/."
        )));
    }
    let is_uncached = container["MultiModelConfig"]["ModelCacheSetting"] == "Disabled";
    refuse(&[("ModelCacheSetting Disabled", is_uncached)])
}

/// Where the data and the code of a container are in S3.
fn sources(container: &Value) -> [Option<&str>; 2] {
    let data = if prefix(container).is_some() { "" } else { data_uri(container) };
    let code = text(&container["Environment"], SOURCE_VARIABLE);
    [Some(data).filter(|uri| !uri.is_empty()), Some(code).filter(|uri| is_object(uri))]
}

async fn import(
    options: &ApiOptions,
    Import { source, key, hub_tokens }: Import,
) -> Result<Imported> {
    let Source { mut request, has_plain_handlers, .. } = source;
    text::open_tokens(&mut request, &hub_tokens);
    // Before they are read, so that a change meanwhile is noticed later.
    let fingerprint = fingerprint(&options.buckets, &request).await?.unwrap_or_default();
    let (name, all) = (name_of(text(&request, "ModelName"))?, containers(&request)?);
    let is_direct = is_direct(&request);
    let all = working(all, is_direct)?;
    let is_isolated = request["EnableNetworkIsolation"] == true;
    if let ([only], false) = (&all[..], is_direct) {
        let files =
            import_container(options, &name, (only, is_isolated), has_plain_handlers, key).await?;
        return Ok(Imported { files, fingerprint });
    }
    let mut chain = Chain { is_direct, containers: Vec::new() };
    for (index, container) in all.into_iter().enumerate() {
        let (own, key) = (hostname(container, index), Chain::key(&key, index));
        let files =
            import_container(options, &name, (container, is_isolated), has_plain_handlers, key)
                .await;
        let files = files.map_err(|error| ApiError {
            message: format!("container `{own}`: {}", error.message),
            ..error
        })?;
        chain.containers.push(Member { name: own, from: None, fact: files.fact });
    }
    let files = Files { algorithm: String::new(), fact: store::join_models(&name, key, chain) };
    Ok(Imported { files, fingerprint })
}

/// Copies the data and the code of a container to the folder `key` of the store. `name`: that of its model.
async fn import_container(
    options: &ApiOptions,
    name: &Name,
    (container, network_isolation): (&Value, bool),
    has_plain_handlers: bool,
    key: String,
) -> Result<Files> {
    let image = text(container, "Image");
    // Models can be larger than the folder for temporary files.
    let folder = tempfile::tempdir_in(&options.staging)?;
    let [data, scripts] = sources(container);
    if let Some(data) = data {
        unpack(options, data, folder.path()).await?;
    }
    let container = &jumpstart::completed(container, folder.path())?;
    // It has no code of the user, and its replicas must reach the hub.
    let is_of_catalogue = data.is_some_and(is_built_in)
        && scripts.is_none()
        && images::find(image).is_some()
        && container["Environment"]["HF_TRUST_REMOTE_CODE"].is_null();
    let network_isolation = network_isolation && !is_of_catalogue;
    let mut environment: BTreeMap<String, String> =
        serde_json::from_value(container["Environment"].clone()).unwrap_or_default();
    if let Some(settings) = text::Settings::of(container) {
        return text::import(options, (name, key), settings, folder.path()).await;
    }
    // A script or an image of the user may have the model itself, or fetch it.
    if scripts.is_none()
        && !environment.contains_key("HF_MODEL_ID")
        && images::find(image).is_some()
    {
        refuse_empty(options, container).await?;
    }
    let code = folder.path().join(CODE);
    if code.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
        // It could lead out of the folder.
        fs::remove_file(&code)?;
    }
    if let Some(uri) = scripts {
        environment.insert(SOURCE_VARIABLE.into(), format!("/opt/ml/model/{CODE}"));
        unpack(options, uri, &code).await?;
    }
    let many = prefix(container).map(str::to_owned);
    let schema = images::schema(options, image);
    // A library of the same name leaves this file in its models.
    if let Some(schema) = schema.filter(|_| many.is_none() && !folder.path().join(LIBRARY).exists())
    {
        if !folder.path().join(keys::MODEL_DESCRIPTOR).exists() {
            if store::confined::is_confined() {
                text::check_links(folder.path(), &folder.path().canonicalize()?)?;
            }
            (options.convert)(&schema.name, folder.path()).map_err(ApiError::validation)?;
        }
        let store = Store::open(&options.store, &options.store.uri)?;
        let fact = import_own(&store, name, key, folder.path(), &schema.name).await?;
        return Ok(Files {
            algorithm: schema.name.clone(),
            fact: ModelFact { environment, ..fact },
        });
    }
    // Replicas load many built-in models by themselves, so their program needs no packages.
    let is_bare = many.is_some() && schema.is_some();
    let triton = images::triton(image, many.is_none().then(|| folder.path()));
    let triton = triton.filter(|_| !has_plain_handlers);
    if triton.is_some() {
        environment.insert(python::triton::REPLACED_VARIABLE.into(), image.into());
    }
    let mut runtime = is_bare.then(Default::default).or_else(|| images::find(image)).or(triton);
    if let Some(runtime) = &mut runtime
        && code.join(MODEL_BUILDER).exists()
    {
        // Images of AWS have it.
        runtime.packages.push("sagemaker-serve".into());
    }
    let algorithm = runtime.as_ref().and_then(|runtime| runtime.algorithm);
    // No release has served a Booster, so nobody relies on its format.
    if runtime.is_some() && (!has_plain_handlers || algorithm == Some(Algorithm::Xgboost)) {
        environment.insert(IMAGE_VARIABLE.into(), images::short_name(image).into());
    }
    if many.is_some() {
        environment.insert("SAGEMAKER_MULTI_MODEL".into(), "true".into());
    }
    let script = environment.get(PROGRAM_VARIABLE).cloned().unwrap_or_default();
    let program = CommandSpec {
        environment,
        network_isolation,
        ..images::command(image, runtime.as_ref(), name.clone(), Vec::new())
    };
    if let Some(runtime) = &runtime {
        let files = Tree::of_folder(folder.path())?.entries.into_keys().collect();
        let own = folder.path().join(requirements_folder(&files, &script));
        let written = packages::write_environment(&own, runtime, folder.path());
        written.map_err(|error| ApiError::validation(format!("requirements.txt: {error}")))?;
    }
    let (store, program) =
        (Store::open(&options.store, &options.store.uri)?, Some(Box::new(program)));
    let fact =
        ModelFact { program, many, ..store::import_model(&store, folder.path(), key).await? };
    Ok(Files { algorithm: String::new(), fact })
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
async fn import_own(
    store: &Store,
    name: &Name,
    key: String,
    folder: &Path,
    algorithm: &str,
) -> Result<ModelFact> {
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
    let found = serde_json::from_slice::<Value>(&json).unwrap_or_default()["algorithm"].clone();
    if found != algorithm {
        return Err(ApiError::validation(format!(
            "model.json names the algorithm {:.80}, but the image is that of `{algorithm}`: use the image that has trained it",
            found.to_string()
        )));
    }
    Ok(import_weights(store, name, Some(key), json.into(), &weights, &|_| ()).await?)
}

/// The containers of a model: at least one.
pub(crate) fn containers(request: &Value) -> Result<Vec<&Value>> {
    let all: Vec<&Value> = match request["Containers"].as_array() {
        Some(all) if !all.is_empty() => all.iter().collect(),
        _ => vec![&request["PrimaryContainer"]],
    };
    for one in &all {
        check_many(one)?;
        if !one["Image"].is_string() && !one["ModelPackageName"].is_string() {
            let text = "the model names neither an Image nor a ModelPackageName";
            return Err(ApiError::validation(text));
        }
    }
    Ok(all)
}

/// Whether each request for a model chooses one of its containers.
pub(crate) fn is_direct(request: &Value) -> bool {
    request["InferenceExecutionConfig"]["Mode"] == "Direct"
}

/// The name of a container: its own, or the one that SageMaker gives to this place.
pub(crate) fn hostname(container: &Value, index: usize) -> String {
    match text(container, "ContainerHostname") {
        "" => format!("container-{}", index + 1),
        name => name.to_owned(),
    }
}

/// Unpacks an archive in S3, or copies a folder of S3.
pub(crate) async fn unpack(options: &ApiOptions, uri: &str, to: &Path) -> Result<()> {
    let copy = tempfile::tempdir_in(&options.staging)?;
    let found = match is_built_in(uri) {
        true => {
            let path = copy.path().join("archive.tar.gz");
            fs::write(&path, jumpstart::archive(uri)?)?;
            Some(path)
        }
        false => options.buckets.read(uri, copy.path()).await?,
    };
    let found = found
        .ok_or_else(|| ApiError::validation(format!("Could not find model data at {uri}.")))?;
    let unpacked = match found.is_dir() {
        true => store::archive::copy(&found, to),
        false => store::archive::unpack(found, to.to_owned()).await,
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
