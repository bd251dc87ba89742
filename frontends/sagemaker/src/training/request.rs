//! Converts a `CreateTrainingJob` request into a command: a program that the cluster runs on its
//! workers.

mod mpi;
pub(super) mod script;

use std::collections::{BTreeMap, BTreeSet};

use api::Name;
use api::job::RankCount;
use api::spec::command::{CommandSpec, SourceId};
use coordinator_core::permissions::is_built_in;
use regex::Regex;
use serde_json::Value;

use super::rules;
use crate::channels::{InputChannels, check_image_attributes, manifest_content_type};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{RESERVED_HYPERPARAMETER_PREFIX, get_str};
use crate::{built_in, images, instances, jobs, jumpstart, packages, values};

/// Builds the command that runs a training job.
pub(crate) async fn build_command(
    api: &ApiContext,
    caller: &ApiCaller,
    id: Name,
    request: &Value,
) -> Result<CommandSpec> {
    reject_unsupported(request)?;
    let mut hyperparameters: BTreeMap<String, String> =
        serde_json::from_value(request["HyperParameters"].clone()).unwrap_or_default();
    let algorithm = &request["AlgorithmSpecification"];
    let image = get_str(algorithm, "TrainingImage");
    images::ensure_supported(&api.options, image)?;

    let mut argv = jobs::container_argv(algorithm);
    let mut runtime = images::find_environment(image);
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    let is_lora = image == jumpstart::LORA_IMAGE_AND_MODULE.0;
    let script = match argv.is_empty() {
        true => script::unpack(api, request, folder, runtime.is_some()).await?,
        false => None,
    };

    if let Some(script) = &script {
        argv.clone_from(&script.argv);
    } else if let Some(library) = images::training_library(image, &request["HyperParameters"])
        && (argv.is_empty() || argv == ["train"])
    {
        argv = CommandSpec::from_module(id.clone(), &library.module, [""; 0]).argv;
    } else if argv.is_empty() && is_lora {
        argv =
            CommandSpec::from_module(id.clone(), jumpstart::LORA_IMAGE_AND_MODULE.1, [""; 0]).argv;
    } else if argv.is_empty() {
        if runtime.as_ref().is_some_and(|runtime| runtime.algorithm.is_none()) {
            let message = format!("the image {image} needs a script: set `entry_point` in the SDK");
            return Err(ApiError::validation(message));
        }
        argv.push("train".into());
    }

    let is_mpi = mpi::is_enabled(request);
    // A custom image cannot launch processes on the other instances, so each would train alone.
    values::reject_if_used(&[(
        "the distribution `mpi` without `entry_point` or with your own image",
        is_mpi && (script.is_none() || runtime.is_none()),
    )])?;

    let installs_source = script.as_ref().is_some_and(|script| script.installs_source);
    let (source, python) = match &mut runtime {
        Some(runtime) => {
            runtime.installs_source = installs_source;
            runtime.packages.extend(is_mpi.then(|| mpi::MPI_PACKAGE.to_owned()));
            (Some(jobs::store_source(api, folder, runtime).await?), None)
        }
        None if script.is_some() => {
            let python = packages::python_spec_for_custom_image(folder, installs_source)?;
            (Some(jobs::store_folder(api, folder).await?), python)
        }
        None => (None, None),
    };

    let ranks = instances::job_instance_count(&request["ResourceConfig"])?;
    let name = get_str(request, "TrainingJobName");
    let mut environment =
        BTreeMap::from([("TRAINING_JOB_ARN".to_owned(), caller.arn("training-job", name))]);
    let user_environment: BTreeMap<String, String> =
        serde_json::from_value(request["Environment"].clone()).unwrap_or_default();
    environment.extend(user_environment);
    if is_mpi {
        mpi::wrap_with_mpirun(request, &mut argv, &mut environment)?;
    }
    if runtime.as_ref().is_some_and(|runtime| runtime.pickles_model) {
        environment.insert("COHORT_PICKLES_MODEL".to_owned(), "1".to_owned());
    }

    // JumpStart has separate models for classification and regression.
    let predictor_types = [(":classification", "classifier"), (":regression", "regressor")];
    let predictor_type =
        predictor_types.iter().find(|it| image.starts_with("built-in/") && image.ends_with(it.0));
    environment
        .extend(predictor_type.map(|it| ("COHORT_PREDICTOR_TYPE".to_owned(), it.1.to_owned())));

    let mut channels = InputChannels::default();
    let mut manifest_content_types = BTreeMap::new();
    let mut is_from_hub = false;
    for channel in request["InputDataConfig"].as_array().into_iter().flatten() {
        let name = get_str(channel, "ChannelName");
        let source = &channel["DataSource"]["S3DataSource"];
        if let Some((_, model)) = jumpstart::parse_model_uri(get_str(source, "S3Uri")) {
            hyperparameters.entry("pretrained_model".into()).or_insert_with(|| model.to_owned());
            is_from_hub = true;
        }
        if is_built_in(get_str(source, "S3Uri")) {
            continue;
        }
        if let Some(content_type) = manifest_content_type(channel) {
            check_image_attributes(channel)?;
            manifest_content_types.insert(name, content_type);
        }
        channels.add(api, name, source).await?;
    }
    if !manifest_content_types.is_empty() {
        let types = serde_json::json!(manifest_content_types).to_string();
        environment.insert("COHORT_CONTENT_TYPES".to_owned(), types);
    }

    let mut command =
        images::build_command(image, runtime.as_ref(), id, argv).with_request(request.clone());
    command.image = command.image.filter(|_| !is_lora);
    if command.module().is_some() {
        environment.insert(python::DATA_FILES_VARIABLE.to_owned(), "dataset".to_owned());
    }
    // Downloading a model from the Hugging Face Hub needs the network. Lifting isolation is safe if
    // the command is one of Cohort's own modules, because no user code runs.
    let needs_network = is_from_hub && command.network_isolation && command.module().is_some();
    command.network_isolation &= !needs_network;

    let notes = command.note.clone().into_iter().chain(
        needs_network
            .then(|| "network isolation is off, as the model comes from the hub".to_owned()),
    );

    Ok(CommandSpec {
        note: notes.reduce(|joined_notes, note| format!("{joined_notes}; {note}")),
        ranks: RankCount::Fixed(ranks),
        source,
        python: python.or(command.python.clone()),
        checkpoints: store_existing_checkpoints(api, request).await?,
        channels: channels.uris,
        selections: channels.selections,
        pipes: channels_in_modes(request, &["Pipe"]),
        streamed_channels: channels_in_modes(request, &["Pipe", "FastFile"]),
        shuffle_seeds: shuffle_seeds(request),
        sharded_channels: sharded_channels(request),
        hyperparameters: Some(hyperparameters),
        metrics: parse_metric_definitions(algorithm)?,
        rules: rules::from_request(request),
        secrets: jobs::sealed_api_variables(api, caller),
        environment,
        instance: instances::from_request(api, &request["ResourceConfig"]),
        ..command
    })
}

/// Copies the checkpoints that already exist in S3 into the cluster's store.
async fn store_existing_checkpoints(api: &ApiContext, request: &Value) -> Result<Option<SourceId>> {
    let uri = get_str(&request["CheckpointConfig"], "S3Uri");
    if uri.is_empty() {
        return Ok(None);
    }
    if !api.options.buckets.can_write_to(uri) {
        let message = format!("CheckpointConfig S3Uri {uri}: there is no such bucket here");
        return Err(ApiError::validation(message));
    }

    let download_dir = tempfile::tempdir_in(&api.options.staging_dir)?;
    let local_path = api.options.buckets.materialize(uri, download_dir.path()).await?;
    let folder = local_path.unwrap_or_else(|| download_dir.path().to_owned());
    Ok(Some(jobs::store_folder(api, &folder).await?))
}

/// Returns the channels that have one of these input modes. Augmented manifests are always
/// delivered as files, although SageMaker requires Pipe mode for them.
fn channels_in_modes(request: &Value, modes: &[&str]) -> BTreeSet<String> {
    let default_mode = get_str(&request["AlgorithmSpecification"], "TrainingInputMode");
    let channels = request["InputDataConfig"].as_array().into_iter().flatten();
    let has_mode = |channel: &&Value| {
        modes.contains(&channel["InputMode"].as_str().unwrap_or(default_mode))
            && manifest_content_type(channel).is_none()
    };
    channels.filter(has_mode).map(|channel| get_str(channel, "ChannelName").to_owned()).collect()
}

/// Returns the seed of each channel whose `ShuffleConfig` matters, because it is sharded or piped.
fn shuffle_seeds(request: &Value) -> BTreeMap<String, i64> {
    let ordered_channels = &sharded_channels(request) | &channels_in_modes(request, &["Pipe"]);
    let channels = request["InputDataConfig"].as_array().into_iter().flatten();
    let name_and_seed = |channel: &Value| {
        let seed = channel["ShuffleConfig"]["Seed"].as_i64()?;
        Some((get_str(channel, "ChannelName").to_owned(), seed))
    };
    channels.filter_map(name_and_seed).filter(|(name, _)| ordered_channels.contains(name)).collect()
}

/// Returns the channels whose files are sharded across instances.
fn sharded_channels(request: &Value) -> BTreeSet<String> {
    let channels = request["InputDataConfig"].as_array().into_iter().flatten();
    let is_sharded = |channel: &&Value| {
        channel["DataSource"]["S3DataSource"]["S3DataDistributionType"] == "ShardedByS3Key"
    };
    channels.filter(is_sharded).map(|channel| get_str(channel, "ChannelName").to_owned()).collect()
}

/// Rejects settings that would silently behave differently than on SageMaker.
fn reject_unsupported(request: &Value) -> Result<()> {
    let channels = request["InputDataConfig"].as_array().map(Vec::as_slice).unwrap_or_default();
    let any_channel = |predicate: &dyn Fn(&Value) -> bool| channels.iter().any(predicate);
    let has_type = |it: &Value, kind: &str| it["DataSource"]["S3DataSource"]["S3DataType"] == kind;
    let pipes = channels_in_modes(request, &["Pipe"]);
    let is_pipe = |channel: &Value| pipes.contains(get_str(channel, "ChannelName"));
    let has_distribution = |name: &str| {
        get_str(
            &request["HyperParameters"],
            &format!("{RESERVED_HYPERPARAMETER_PREFIX}{name}_enabled"),
        )
        .eq_ignore_ascii_case("true")
    };

    let image = get_str(&request["AlgorithmSpecification"], "TrainingImage");
    let library = images::training_library(image, &request["HyperParameters"]);
    let mut types =
        library.iter().flat_map(|it| &it.schema.channels).flat_map(|it| &it.content_types);
    let reads_manifests = types.any(|it| it == "image/*") && !built_in::has_entry_point(request);
    let is_manifest = |it: &Value| manifest_content_type(it).is_some();

    let instance_count = instances::job_instance_count(&request["ResourceConfig"])?;

    let unsupported_features = [
        (
            "a job without TrainingImage",
            request["AlgorithmSpecification"]["TrainingImage"].is_null(),
        ),
        ("InstanceGroups", request["ResourceConfig"]["InstanceGroups"][0].is_object()),
        ("Gzip in Pipe mode", any_channel(&|it| is_pipe(it) && it["CompressionType"] == "Gzip")),
        // Without support for these distributions, each instance would train alone.
        (
            "the distribution `parameter_server`",
            instance_count.get() > 1 && has_distribution("parameter_server"),
        ),
        (
            "the distribution `smdistributed`",
            has_distribution("distributed_dataparallel")
                || has_distribution("mpi")
                    && request["HyperParameters"]["mp_parameters"].is_string(),
        ),
        (
            "a CheckpointConfig with a LocalPath other than /opt/ml/checkpoints",
            request["CheckpointConfig"]["LocalPath"]
                .as_str()
                .is_some_and(|path| path.trim_end_matches('/') != "/opt/ml/checkpoints"),
        ),
        (
            "RecordWrapperType RecordIO",
            any_channel(&|it| it["RecordWrapperType"] == "RecordIO" && !is_manifest(it)),
        ),
        // The order of the manifest would be lost.
        (
            "ManifestFile in Pipe mode",
            any_channel(&|it| is_pipe(it) && has_type(it, "ManifestFile")),
        ),
        ("AugmentedManifestFile", any_channel(&is_manifest) && !reads_manifests),
        (
            "FileSystemDataSource",
            any_channel(&|channel| channel["DataSource"]["FileSystemDataSource"].is_object()),
        ),
    ];
    values::reject_if_used(&unsupported_features)
}

fn parse_metric_definitions(algorithm: &Value) -> Result<BTreeMap<String, String>> {
    let definitions = algorithm["MetricDefinitions"].as_array().into_iter().flatten();
    let parse_definition = |definition: &Value| {
        let name = get_str(definition, "Name");
        let pattern = get_str(definition, "Regex");
        Regex::new(pattern).map_err(|error| {
            ApiError::validation(format!("invalid regular expression for metric {name}: {error}"))
        })?;
        Ok((name.to_owned(), pattern.to_owned()))
    };
    definitions.map(parse_definition).collect()
}
