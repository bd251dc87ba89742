//! Decides what a task's process starts with: its environment and its store credentials.

use std::collections::BTreeMap;

use api::config::StoreSection;
use api::protocol::environment::{SCRATCH_VARIABLE, STREAM_CACHE_VARIABLE};
use api::resources::GrantedResources;
use api::{Secret, TaskId};

use crate::host::cgroup::TaskGroup;
use crate::host::resources::device_environment;
use crate::tasks::context::WorkerContext;
use crate::tasks::process::LaunchSpec;
use crate::tasks::program::TaskProgram;
use crate::tasks::run_folder::METRICS_FILE_VARIABLE;
use crate::tenant::built_in;

/// Credentials that are removed from the environment, because ranks get them through the socket.
const SECRET_VARIABLES: [&str; 2] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// Removed for apps, so that the `cluster` CLI inside an app does not find the worker's settings.
const WORKER_CONFIG_VARIABLE: &str = "COHORT_CONFIG";
/// With user roles enabled, a process that runs with the worker's permissions gets only these
/// variables. The user controls the other variables, and could use `LD_PRELOAD`, for example, to
/// run code with those permissions.
const SAFE_VARIABLES: [&str; 5] =
    [METRICS_FILE_VARIABLE, "COHORT_JOB", "COHORT_GENERATION", "RANK", "RAYON_NUM_THREADS"];

/// Returns the store settings for ranks. Credentials missing from the configuration are taken from
/// the worker's environment.
pub(crate) fn store_config_for_ranks(mut store: StoreSection, uri: String) -> StoreSection {
    store.uri = uri;
    store::add_cloud_secrets(&mut store);

    // A rank may have a different working directory.
    let files =
        [&mut store.encryption.key_file, &mut store.s3.ca_bundle, &mut store.gcs.credentials_file];
    for file in files {
        if let Ok(absolute) = std::path::absolute(&*file) {
            *file = absolute;
        }
    }

    let from_environment = |name: &str| std::env::var(name).ok().map(Secret::new);
    let s3 = &mut store.s3;
    if s3.access_key_id.is_empty() {
        s3.access_key_id = std::env::var("AWS_ACCESS_KEY_ID").unwrap_or_default();
    }
    if s3.secret_access_key.is_none() {
        s3.secret_access_key = from_environment(SECRET_VARIABLES[0]);
        if s3.session_token.is_none() {
            s3.session_token = from_environment(SECRET_VARIABLES[1]);
        }
    }
    store
}

/// Describes how to start a task's process.
pub(super) fn build_launch(
    task: &TaskId,
    program: &TaskProgram,
    granted_resources: &GrantedResources,
    context: &WorkerContext,
    cgroup: TaskGroup,
) -> LaunchSpec {
    let TaskProgram { path, arguments, folder, environment, gpus, control, input, .. } = program;
    let mut environment = environment.clone();
    // `cluster exec` sets the remaining variables and the working directory.
    let is_confined = program.tenancy.is_some() && environment.contains_key(METRICS_FILE_VARIABLE);
    environment.retain(|name, _| !is_confined || SAFE_VARIABLES.contains(&name.as_str()));
    if control.is_socket() && !input.is_empty() {
        environment.insert(built_in::CONFINED_VARIABLE.into(), "1".into());
    }

    environment.extend(data_cache_variables(context));
    let devices =
        device_environment(&context.resources, gpus.as_ref().unwrap_or(&granted_resources.gpus));
    environment.extend(devices.into_iter().map(|(key, value)| (key.into(), value)));

    let mut removed_variables = secret_variables(context);
    removed_variables.extend(program.app.is_some().then_some(WORKER_CONFIG_VARIABLE));

    LaunchSpec {
        task: task.clone(),
        program: path.clone(),
        arguments: arguments.clone(),
        folder: folder.clone().filter(|_| !is_confined),
        environment,
        removed_variables,
        has_control_socket: control.is_socket(),
        input: input.clone(),
        cgroup,
        owns_descendants: true,
    }
}

/// Returns the variables that tell a process where and how much it may cache training data.
pub(super) fn data_cache_variables(context: &WorkerContext) -> BTreeMap<String, String> {
    let mut environment = BTreeMap::new();
    let scratch = context.scratch_dir.to_string_lossy().into_owned();
    environment.insert(SCRATCH_VARIABLE.into(), scratch);
    if let Some(size) = context.fences.settings.stream_cache_size {
        environment.insert(STREAM_CACHE_VARIABLE.into(), size.0.to_string());
    }
    environment
}

/// Returns the worker's variables that its child processes must not inherit.
pub(super) fn secret_variables(context: &WorkerContext) -> Vec<&'static str> {
    let mut variables = store::cloud_secret_variables(&context.store);
    variables.extend(SECRET_VARIABLES);
    variables
}
