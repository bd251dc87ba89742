//! Turns `CreateTrainingJob` into a command.

mod mpi;
pub(super) mod script;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use api::Name;
use api::job::Ranks;
use api::spec::command::{CommandSpec, SourceId};
use coordinator_core::rights::is_built_in;
use regex::Regex;
use serde_json::Value;

use super::rules;
use crate::channels::{Channels, check_image_attributes, manifest_type};
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::jobs::{ignored, note_ignored};
use crate::values::{OWN, text};
use crate::{built_in, images, jobs, jumpstart, packages, values};

/// The command that does what a request asks for.
pub(crate) async fn command(
    api: &Api,
    caller: &Caller,
    id: Name,
    request: &Value,
) -> Result<CommandSpec> {
    refuse_missing(request)?;
    let mut hyperparameters: BTreeMap<String, String> =
        serde_json::from_value(request["HyperParameters"].clone()).unwrap_or_default();
    let algorithm = &request["AlgorithmSpecification"];
    let image = text(algorithm, "TrainingImage");
    images::check(&api.options, image)?;
    let mut argv = jobs::argv(algorithm);
    let mut runtime = images::find(image);
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    let is_lora = image == jumpstart::LORA.0;
    let script = match argv.is_empty() {
        true => script::unpack(api, request, folder, runtime.is_some()).await?,
        false => None,
    };
    if let Some(script) = &script {
        argv.clone_from(&script.argv);
    } else if let Some(library) = images::library(image, &request["HyperParameters"])
        && (argv.is_empty() || argv == ["train"])
    {
        argv = CommandSpec::of_module(id.clone(), &library.module, [""; 0]).argv;
    } else if argv.is_empty() && is_lora {
        argv = CommandSpec::of_module(id.clone(), jumpstart::LORA.1, [""; 0]).argv;
    } else if argv.is_empty() {
        if runtime.as_ref().is_some_and(|runtime| runtime.algorithm.is_none()) {
            let text = format!("the image {image} needs a script: use `entry_point` of the SDK");
            return Err(ApiError::validation(text));
        }
        argv.push("train".into());
    }
    let is_mpi = mpi::is_enabled(request);
    // An image has no way to the other instances, so each would train by itself.
    values::refuse(&[(
        "the distribution `mpi` without `entry_point` or with your own image",
        is_mpi && (script.is_none() || runtime.is_none()),
    )])?;
    let installs_source = script.as_ref().is_some_and(|script| script.installs_source);
    let (source, python) = match &mut runtime {
        Some(runtime) => {
            runtime.installs_source = installs_source;
            runtime.packages.extend(is_mpi.then(|| mpi::PACKAGE.to_owned()));
            (Some(jobs::source(api, folder, runtime).await?), None)
        }
        None if script.is_some() => {
            let python = packages::in_image(folder, installs_source)?;
            (Some(jobs::store(api, folder).await?), python)
        }
        None => (None, None),
    };
    let count = request["ResourceConfig"]["InstanceCount"].as_u64().unwrap_or(1);
    let ranks = u32::try_from(count).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
    let name = text(request, "TrainingJobName");
    let mut environment =
        BTreeMap::from([("TRAINING_JOB_ARN".to_owned(), caller.arn("training-job", name))]);
    let own: BTreeMap<String, String> =
        serde_json::from_value(request["Environment"].clone()).unwrap_or_default();
    environment.extend(own);
    if is_mpi {
        mpi::launch(request, &mut argv, &mut environment)?;
    }
    if runtime.as_ref().is_some_and(|runtime| runtime.pickles_model) {
        environment.insert("COHORT_PICKLES_MODEL".to_owned(), "1".to_owned());
    }
    // JumpStart has a model for each kind of problem.
    let kinds = [(":classification", "classifier"), (":regression", "regressor")];
    let kind = kinds.iter().find(|it| image.starts_with("built-in/") && image.ends_with(it.0));
    environment.extend(kind.map(|it| ("COHORT_PREDICTOR_TYPE".to_owned(), it.1.to_owned())));
    let (mut channels, mut manifests) = (Channels::default(), BTreeMap::new());
    let mut is_from_hub = false;
    for channel in request["InputDataConfig"].as_array().into_iter().flatten() {
        let (name, source) = (text(channel, "ChannelName"), &channel["DataSource"]["S3DataSource"]);
        if let Some((_, model)) = jumpstart::model_at(text(source, "S3Uri")) {
            hyperparameters.entry("pretrained_model".into()).or_insert_with(|| model.to_owned());
            is_from_hub = true;
        }
        if is_built_in(text(source, "S3Uri")) {
            continue;
        }
        if let Some(kind) = manifest_type(channel) {
            check_image_attributes(channel)?;
            manifests.insert(name, kind);
        }
        channels.add(api, name, source).await?;
    }
    if !manifests.is_empty() {
        let types = serde_json::json!(manifests).to_string();
        environment.insert("COHORT_CONTENT_TYPES".to_owned(), types);
    }
    let mut command =
        images::command(image, runtime.as_ref(), id, argv).with_request(request.clone());
    command.image = command.image.filter(|_| !is_lora);
    // Only the cluster's own code runs.
    let needs_network = is_from_hub && command.network_isolation && command.module().is_some();
    command.network_isolation &= !needs_network;
    let notes = command
        .note
        .clone()
        .into_iter()
        .chain(note_ignored(&ignored(request)))
        .chain(
            needs_network
                .then(|| "network isolation is off, as the model comes from the hub".to_owned()),
        )
        .chain(rules::note(request));
    Ok(CommandSpec {
        note: notes.reduce(|all, one| format!("{all}; {one}")),
        ranks: Ranks::Fixed(ranks),
        source,
        python: python.or(command.python.clone()),
        checkpoints: checkpoints(api, request).await?,
        channels: channels.uris,
        selections: channels.selections,
        pipes: pipes(request),
        sharded: sharded(request),
        hyperparameters: Some(hyperparameters),
        metrics: metrics(algorithm)?,
        rules: rules::of_request(request),
        secrets: jobs::access(api, caller),
        environment,
        instance: crate::instances::of(api, &request["ResourceConfig"]),
        ..command
    })
}

/// The checkpoints that are in S3 already.
async fn checkpoints(api: &Api, request: &Value) -> Result<Option<SourceId>> {
    let uri = text(&request["CheckpointConfig"], "S3Uri");
    if uri.is_empty() {
        return Ok(None);
    }
    if !api.options.buckets.accepts(uri) {
        let text = format!("CheckpointConfig S3Uri {uri}: there is no such bucket here");
        return Err(ApiError::validation(text));
    }
    let copy = tempfile::tempdir_in(&api.options.staging)?;
    let found = api.options.buckets.read(uri, copy.path()).await?;
    let folder = found.unwrap_or_else(|| copy.path().to_owned());
    Ok(Some(jobs::store(api, &folder).await?))
}

/// The channels that are named pipes. An augmented manifest arrives as files, although SageMaker demands Pipe mode for it.
fn pipes(request: &Value) -> BTreeSet<String> {
    let mode = text(&request["AlgorithmSpecification"], "TrainingInputMode");
    let channels = request["InputDataConfig"].as_array().into_iter().flatten();
    let is_pipe = |channel: &&Value| {
        channel["InputMode"].as_str().unwrap_or(mode) == "Pipe" && manifest_type(channel).is_none()
    };
    channels.filter(is_pipe).map(|channel| text(channel, "ChannelName").to_owned()).collect()
}

/// The channels of which each instance gets a share of the files.
fn sharded(request: &Value) -> BTreeSet<String> {
    let channels = request["InputDataConfig"].as_array().into_iter().flatten();
    let is_sharded = |channel: &&Value| {
        channel["DataSource"]["S3DataSource"]["S3DataDistributionType"] == "ShardedByS3Key"
    };
    channels.filter(is_sharded).map(|channel| text(channel, "ChannelName").to_owned()).collect()
}

/// Refuses what would silently be something else.
fn refuse_missing(request: &Value) -> Result<()> {
    let channels = request["InputDataConfig"].as_array().map(Vec::as_slice).unwrap_or_default();
    let any = |is: &dyn Fn(&Value) -> bool| channels.iter().any(is);
    let has_type = |it: &Value, kind: &str| it["DataSource"]["S3DataSource"]["S3DataType"] == kind;
    let pipes = pipes(request);
    let is_pipe = |channel: &Value| pipes.contains(text(channel, "ChannelName"));
    let launches = |name: &str| {
        text(&request["HyperParameters"], &format!("{OWN}{name}_enabled"))
            .eq_ignore_ascii_case("true")
    };
    let image = text(&request["AlgorithmSpecification"], "TrainingImage");
    let library = images::library(image, &request["HyperParameters"]);
    let mut types =
        library.iter().flat_map(|it| &it.schema.channels).flat_map(|it| &it.content_types);
    let reads_manifests = types.any(|it| it == "image/*") && !built_in::has_program(request);
    let is_manifest = |it: &Value| manifest_type(it).is_some();
    let missing = [
        (
            "a job without TrainingImage",
            request["AlgorithmSpecification"]["TrainingImage"].is_null(),
        ),
        ("InstanceGroups", request["ResourceConfig"]["InstanceGroups"][0].is_object()),
        ("Gzip in Pipe mode", any(&|it| is_pipe(it) && it["CompressionType"] == "Gzip")),
        ("ShuffleConfig in Pipe mode", any(&|it| is_pipe(it) && it["ShuffleConfig"].is_object())),
        // Each instance would train by itself.
        (
            "the distribution `parameter_server`",
            request["ResourceConfig"]["InstanceCount"] != 1 && launches("parameter_server"),
        ),
        (
            "the distribution `multi_worker_mirrored_strategy`",
            launches("multi_worker_mirrored_strategy"),
        ),
        (
            "the distribution `smdistributed`",
            launches("distributed_dataparallel")
                || launches("mpi") && request["HyperParameters"]["mp_parameters"].is_string(),
        ),
        (
            "a CheckpointConfig with another LocalPath than /opt/ml/checkpoints",
            request["CheckpointConfig"]["LocalPath"]
                .as_str()
                .is_some_and(|path| path.trim_end_matches('/') != "/opt/ml/checkpoints"),
        ),
        (
            "RecordWrapperType RecordIO",
            any(&|it| it["RecordWrapperType"] == "RecordIO" && !is_manifest(it)),
        ),
        // The order of the manifest would be lost.
        ("ManifestFile in Pipe mode", any(&|it| is_pipe(it) && has_type(it, "ManifestFile"))),
        ("AugmentedManifestFile", any(&is_manifest) && !reads_manifests),
        (
            "FileSystemDataSource",
            any(&|channel| channel["DataSource"]["FileSystemDataSource"].is_object()),
        ),
    ];
    values::refuse(&missing)
}

fn metrics(algorithm: &Value) -> Result<BTreeMap<String, String>> {
    let definitions = algorithm["MetricDefinitions"].as_array().into_iter().flatten();
    let read = |definition: &Value| {
        let (name, pattern) = (text(definition, "Name"), text(definition, "Regex"));
        Regex::new(pattern).map_err(|error| {
            ApiError::validation(format!("the regular expression of the metric {name}: {error}"))
        })?;
        Ok((name.to_owned(), pattern.to_owned()))
    };
    definitions.map(read).collect()
}
