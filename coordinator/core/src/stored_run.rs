//! Builds the run descriptions kept in the object store, from which another cluster can *adopt*
//! (continue) a run. Also resolves names to stored runs, and checks whether new settings can
//! continue one.

mod copies;

use std::collections::{BTreeMap, BTreeSet};

use api::Step;
use api::ids::Name;
use api::job::{Determinism, JobSpec};
use api::protocol::stored::{ADOPTED_FROM_TAG, StoredRun};
use api::records::{CheckpointRecord, KIND_CHECKPOINT, Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::{COLD_VARIABLE, CommandSpec, HANG_MIN_VARIABLE};
use serde_json::{Value, json};

pub use self::copies::further_copy;
use crate::full_name;
use crate::hub_tokens::is_secret_variable;
use crate::records::Records;
use crate::retention::{checkpoint_policy, oldest_open_generation};
use crate::store_move::StoreBase;

/// The job settings that determine the result, as JSON pointers. Datasets are compared by digest.
const JOB_SETTINGS: [&str; 7] = [
    "/algorithm",
    "/seed",
    "/hyperparameters",
    "/batch",
    "/allow_skipped",
    "/stop/max_steps",
    "/stop/max_epochs",
];
/// The command settings that determine the result.
const COMMAND_SETTINGS: [&str; 6] = [
    "/argv",
    "/environment",
    "/hyperparameters",
    "/image/name",
    "/python/requirements",
    "/sagemaker",
];

/// Variables that only affect the speed, and may differ on other hosts.
const SPEED_VARIABLES: [&str; 3] = [COLD_VARIABLE, HANG_MIN_VARIABLE, "OMP_NUM_THREADS"];

/// Returns whether the store keeps a description of this workload. Apps, transforms and the
/// cluster's internal programs have none, because they cannot run without their parent.
pub fn needs_description(spec: &WorkloadSpec) -> bool {
    match spec {
        WorkloadSpec::Job(_) => true,
        WorkloadSpec::Replicas(_) => false,
        WorkloadSpec::Command(command) => {
            let is_internal = command.module().is_some_and(|name| !name.starts_with("algorithms."));
            !is_internal && !command.app && command.transform.is_none() && command.model.is_none()
        }
    }
}

/// Returns the name under which a run is stored, without any project suffix. Whether a name has
/// that suffix depends on the other projects in its cluster.
pub fn stored_name(run: &Workload<WorkloadSpec>) -> Name {
    let short_name = full_name::strip_project(run.name.as_str(), run.project());
    short_name.parse().unwrap_or_else(|_| run.name.clone())
}

/// Returns the description of a run, or `None` if it needs none.
pub fn describe_run(records: &Records, run: Workload<WorkloadSpec>) -> Option<StoredRun> {
    let store_base = StoreBase::from_records(records).filter(|_| needs_description(&run.spec))?;
    let name = stored_name(&run);
    let project = run.project().to_owned();
    let Workload::<WorkloadSpec> { id, owner, tags, mut spec, mut status, .. } = run;

    let prefix = format!("{id}/");
    let mut checkpoints: Vec<_> = records
        .list(KIND_CHECKPOINT, &prefix)
        .filter_map(|(_, stored_record)| {
            serde_json::from_slice::<CheckpointRecord>(&stored_record.json).ok()
        })
        .filter(|record| record.damage_reason.is_none())
        .map(|record| record.fact)
        .collect();
    checkpoints.sort_by_key(|checkpoint| checkpoint.step);

    set_spec_name(&mut spec, &name);
    let secrets = remove_secrets(&mut spec);
    let mut model_secrets = BTreeSet::new();
    if let Some(model) = &mut status.model {
        model_secrets = remove_secret_variables(&mut model.environment);
        model_secrets.extend(model.programs_mut().flat_map(remove_command_secrets));
    }
    status.tracking.datasets.retain(|dataset| dataset.digest_coverage().is_some());

    let adopted_generation =
        tags.contains_key(ADOPTED_FROM_TAG).then_some(status.adopted_generation);

    Some(StoredRun {
        format: StoredRun::FORMAT,
        cluster: store_base.marker,
        store_uri: store_base.uri,
        id,
        name,
        project,
        user: owner,
        tags,
        state: if status.phase.is_terminal() { status.phase } else { Phase::Running },
        submitted_ms: status.submitted_ms,
        generation: status.generation,
        adopted_generation,
        oldest_open_generation: oldest_open_generation(&spec, &status),
        spec,
        secrets,
        checkpoints,
        fingerprint: status.fingerprint,
        provenance: status.provenance,
        datasets: status.tracking.datasets,
        model: status.model,
        model_secrets,
    })
}

/// Sets the name in a workload spec.
pub(crate) fn set_spec_name(spec: &mut WorkloadSpec, name: &Name) {
    match spec {
        WorkloadSpec::Job(job) => job.name = name.clone(),
        WorkloadSpec::Replicas(replicas) => replicas.name = name.clone(),
        WorkloadSpec::Command(command) => command.name = name.clone(),
    }
}

/// Returns whether an adoption must copy all checkpoints, because the run keeps some permanently.
pub fn keeps_old_checkpoints(spec: &WorkloadSpec) -> bool {
    let policy = checkpoint_policy(spec);
    policy.keep_best.is_some() || policy.keep_every_steps > 0
}

/// Returns whether a run keeps its checkpoint at `step`, whatever checkpoints follow.
pub fn keeps_step_permanently(spec: &WorkloadSpec, step: Step) -> bool {
    let interval = checkpoint_policy(spec).keep_every_steps;
    interval > 0 && step.0.is_multiple_of(interval)
}

/// Removes the secrets, and returns their names. Encrypted secrets are removed too, because another
/// cluster could not decrypt them.
fn remove_secrets(spec: &mut WorkloadSpec) -> BTreeSet<String> {
    match spec {
        WorkloadSpec::Command(command) => return remove_command_secrets(command),
        WorkloadSpec::Job(job) => {
            if let Some(requested) = &mut job.requested {
                remove_request_secrets(&mut requested.request);
            }
        }
        WorkloadSpec::Replicas(_) => {}
    }
    BTreeSet::new()
}

fn remove_command_secrets(command: &mut CommandSpec) -> BTreeSet<String> {
    command.request.iter_mut().for_each(remove_request_secrets);

    let mut names = remove_secret_variables(&mut command.environment);
    names.extend(std::mem::take(&mut command.secrets).into_keys());
    names
}

fn remove_secret_variables(variables: &mut BTreeMap<String, String>) -> BTreeSet<String> {
    variables
        .extract_if(.., |name, value| is_secret_variable(name, value))
        .map(|(name, _)| name)
        .collect()
}

fn remove_request_secrets(request: &mut Value) {
    if let Some(Value::Object(variables)) = request.get_mut("Environment") {
        variables
            .retain(|name, value| !is_secret_variable(name, value.as_str().unwrap_or_default()));
    }
}

/// Given the stored runs that share a name, returns those that the name can refer to, newest first:
/// the newest run per cluster and project, or the copy of it that has come furthest.
pub fn adoption_candidates(mut runs: Vec<StoredRun>) -> Vec<StoredRun> {
    let continued_ids: BTreeSet<String> =
        runs.iter().filter_map(|run| run.tags.get(ADOPTED_FROM_TAG).cloned()).collect();

    runs.sort_by_key(|run| std::cmp::Reverse(run.submitted_ms));
    let mut candidates: Vec<&StoredRun> = runs.iter().collect();
    let mut seen_origins = BTreeSet::new();
    candidates.retain(|run| seen_origins.insert((run.cluster.clone(), run.project.clone())));
    // The last copy in a chain of adoptions represents the whole chain.
    candidates.retain(|run| !continued_ids.contains(run.id.as_str()));

    // If the newest run is an adoption, the user has already chosen its source over the project's
    // older runs.
    if let Some(newest) = candidates.first().copied()
        && newest.tags.contains_key(ADOPTED_FROM_TAG)
    {
        candidates.retain(|run| run.project != newest.project || run.id == newest.id);
    }
    copies::furthest_copies(&runs, &candidates)
}

/// Describes each changed setting that would make a continued run a mixture of two configurations.
pub fn changed_settings(previous: &WorkloadSpec, current: &WorkloadSpec) -> Vec<String> {
    let pointers: Vec<String> = match (previous, current) {
        (WorkloadSpec::Job(_), WorkloadSpec::Job(job)) => job_setting_pointers(job),
        (WorkloadSpec::Command(_), WorkloadSpec::Command(_)) => {
            COMMAND_SETTINGS.map(str::to_owned).into()
        }
        _ => return vec![format!("it was a {}, but is now a {}", previous.kind(), current.kind())],
    };

    let to_comparable_json = |spec: &WorkloadSpec| {
        let mut spec = spec.clone();
        remove_secrets(&mut spec);
        if let WorkloadSpec::Command(command) = &mut spec {
            command.environment.retain(|name, _| !SPEED_VARIABLES.contains(&name.as_str()));
        }
        json!(spec)
    };
    let previous = to_comparable_json(previous);
    let current = to_comparable_json(current);

    let mut changes = Vec::new();
    for pointer in &pointers {
        let path = pointer[1..].replace('/', ".");
        let old_value = previous.pointer(pointer).unwrap_or(&Value::Null);
        let new_value = current.pointer(pointer).unwrap_or(&Value::Null);
        collect_changes(&path, old_value, new_value, &mut changes);
    }
    changes
}

fn job_setting_pointers(job: &JobSpec) -> Vec<String> {
    let mut pointers = Vec::from(JOB_SETTINGS.map(str::to_owned));
    pointers.extend(job.channels.keys().map(|name| format!("/channels/{name}/content_type")));
    if job.parallel.determinism == Determinism::Strict {
        let numeric_settings =
            ["/resources/device", "/resources/precision", "/parallel/gradient_precision"];
        pointers.extend(numeric_settings.map(str::to_owned));
    }
    pointers
}

fn collect_changes(path: &str, previous: &Value, current: &Value, changes: &mut Vec<String>) {
    if previous.is_object() || current.is_object() {
        let tables = [previous, current].into_iter().filter_map(Value::as_object);
        let keys: BTreeSet<&String> = tables.flat_map(|table| table.keys()).collect();
        for key in keys {
            collect_changes(&format!("{path}.{key}"), &previous[key], &current[key], changes);
        }
    } else if previous != current && path.starts_with("environment.") {
        // Omit the values, because they may be secrets that were not recognised.
        changes.push(format!("{path} has changed"));
    } else if previous != current {
        let format_value = |value: &Value| match value {
            Value::Null => "the default".to_owned(),
            value => format!("{:.200}", value.to_string()),
        };
        changes.push(format!(
            "{path} changed from {} to {}",
            format_value(previous),
            format_value(current)
        ));
    }
}
