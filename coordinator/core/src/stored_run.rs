//! Builds the run descriptions kept in the object store, from which another cluster can *adopt*
//! (continue) a run. Also resolves names to stored runs, and checks whether new settings can
//! continue one.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::job::{Determinism, JobSpec};
use api::protocol::stored::{ADOPTED_FROM_TAG, StoredRun};
use api::records::{CheckpointRecord, KIND_CHECKPOINT, Phase, Workload};
use api::spec::Spec;
use api::spec::command::{COLD_VARIABLE, CommandSpec};
use serde_json::{Value, json};

use crate::moved::Base;
use crate::records::Records;
use crate::retention::{oldest_open, policy};
use crate::{full_name, hub_tokens};

/// Environment variables with these name suffixes are treated as secrets and left out of a
/// description.
const SECRET_SUFFIXES: [&str; 5] = ["ACCESS_KEY", "API_KEY", "PASSWORD", "SECRET", "SECRET_KEY"];
/// These suffixes also occur in ordinary settings such as `PAD_TOKEN`, so they indicate a secret
/// only if the value is long.
const AMBIGUOUS_SUFFIXES: [&str; 2] = ["KEY", "TOKEN"];
const SECRET_CHARS_MIN: usize = 16;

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
const SPEED_VARIABLES: [&str; 2] = [COLD_VARIABLE, "OMP_NUM_THREADS"];

/// Returns whether the store keeps a description of this workload. Apps, transforms and the
/// cluster's internal programs have none, because they cannot run without their parent.
pub fn is_described(spec: &Spec) -> bool {
    match spec {
        Spec::Job(_) => true,
        Spec::Replicas(_) => false,
        Spec::Command(command) => {
            let is_internal = command.module().is_some_and(|name| !name.starts_with("algorithms."));
            !is_internal && !command.app && command.transform.is_none() && command.model.is_none()
        }
    }
}

/// Returns the short name under which a run is stored. The full name would depend on the other
/// projects in its cluster.
pub fn stored_name(run: &Workload<Spec>) -> Name {
    let short = full_name::short(run.name.as_str(), run.project());
    short.parse().unwrap_or_else(|_| run.name.clone())
}

/// Returns the description of a run, or `None` if it needs none.
pub fn describe(records: &Records, run: Workload<Spec>) -> Option<StoredRun> {
    let base = Base::of(records).filter(|_| is_described(&run.spec))?;
    let name = stored_name(&run);
    let project = run.project().to_owned();
    let Workload::<Spec> { id, owner, tags, mut spec, mut status, .. } = run;

    let prefix = format!("{id}/");
    let mut checkpoints: Vec<_> = records
        .list(KIND_CHECKPOINT, &prefix)
        .filter_map(|(_, found)| serde_json::from_slice::<CheckpointRecord>(&found.json).ok())
        .filter(|record| record.damaged.is_none())
        .map(|record| record.fact)
        .collect();
    checkpoints.sort_by_key(|checkpoint| checkpoint.step);

    rename(&mut spec, &name);
    let secrets = remove_secrets(&mut spec);
    let mut model_secrets = BTreeSet::new();
    if let Some(model) = &mut status.model {
        model_secrets = remove_secret_variables(&mut model.environment);
        model_secrets.extend(model.programs_mut().flat_map(remove_command_secrets));
    }
    status.tracking.datasets.retain(|dataset| dataset.digest_of().is_some());

    Some(StoredRun {
        format: StoredRun::FORMAT,
        cluster: base.mark,
        store_uri: base.uri,
        id,
        name,
        project,
        user: owner,
        tags,
        state: if status.phase.is_terminal() { status.phase } else { Phase::Running },
        submitted_ms: status.submitted_ms,
        generation: status.generation,
        oldest_open_generation: oldest_open(&spec, &status),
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
pub(crate) fn rename(spec: &mut Spec, name: &Name) {
    match spec {
        Spec::Job(job) => job.name = name.clone(),
        Spec::Replicas(replicas) => replicas.name = name.clone(),
        Spec::Command(command) => command.name = name.clone(),
    }
}

/// Returns whether an adoption must copy all checkpoints, because the run keeps some permanently.
pub fn keeps_old_checkpoints(spec: &Spec) -> bool {
    let policy = policy(spec);
    policy.keep_best.is_some() || policy.keep_every_steps > 0
}

fn is_secret_variable(name: &str, value: &str) -> bool {
    let name = name.to_uppercase();
    let ends_with_any = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
    let authority = value.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let user_info = authority.and_then(|authority| authority.rsplit_once('@'));

    hub_tokens::NAMES.contains(&name.as_str())
        || ends_with_any(&SECRET_SUFFIXES)
        || (ends_with_any(&AMBIGUOUS_SUFFIXES) && value.len() >= SECRET_CHARS_MIN)
        || user_info.is_some_and(|(user, _)| user.contains(':'))
}

/// Removes the secrets, and returns their names. Even encrypted ones are useless without the cluster's keys.
fn remove_secrets(spec: &mut Spec) -> BTreeSet<String> {
    match spec {
        Spec::Command(command) => return remove_command_secrets(command),
        Spec::Job(job) => {
            if let Some(requested) = &mut job.requested {
                remove_request_secrets(&mut requested.request);
            }
        }
        Spec::Replicas(_) => {}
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

/// Given the stored runs that share a name, returns those that the name can refer to: the newest
/// per cluster and project, unless another cluster has continued it.
pub fn candidates(mut runs: Vec<StoredRun>) -> Vec<StoredRun> {
    let continued: BTreeSet<String> =
        runs.iter().filter_map(|run| run.tags.get(ADOPTED_FROM_TAG).cloned()).collect();

    runs.sort_by_key(|run| std::cmp::Reverse(run.submitted_ms));
    let mut seen = BTreeSet::new();
    runs.retain(|run| seen.insert((run.cluster.clone(), run.project.clone())));
    runs.retain(|run| !continued.contains(run.id.as_str()));

    // By adopting one run, a user has chosen it over the older ones. Another adoption of the same
    // run remains a candidate.
    let chosen = runs.first().and_then(|newest| newest.tags.get(ADOPTED_FROM_TAG)).cloned();
    if let Some(chosen) = chosen {
        let project = runs[0].project.clone();
        runs.retain(|run| {
            run.project != project || run.tags.get(ADOPTED_FROM_TAG) == Some(&chosen)
        });
    }
    runs
}

/// Returns the last run in the chain of adoptions that begins with the run `id`. `runs` are sorted
/// newest first.
pub fn continuation(mut runs: Vec<StoredRun>, id: &Name) -> Option<StoredRun> {
    let mut last: Option<StoredRun> = None;
    loop {
        let parent = last.as_ref().map_or(id, |run| &run.id).to_string();
        let Some(index) =
            runs.iter().position(|run| run.tags.get(ADOPTED_FROM_TAG) == Some(&parent))
        else {
            return last;
        };
        last = Some(runs.remove(index));
    }
}

/// Describes each changed setting that would make a continued run a mixture of two configurations.
pub fn changed_settings(before: &Spec, now: &Spec) -> Vec<String> {
    let pointers: Vec<String> = match (before, now) {
        (Spec::Job(_), Spec::Job(job)) => job_settings(job),
        (Spec::Command(_), Spec::Command(_)) => COMMAND_SETTINGS.map(str::to_owned).into(),
        _ => return vec![format!("it was a {}, and is a {} now", before.kind(), now.kind())],
    };

    let without_secrets = |spec: &Spec| {
        let mut spec = spec.clone();
        remove_secrets(&mut spec);
        if let Spec::Command(command) = &mut spec {
            command.environment.retain(|name, _| !SPEED_VARIABLES.contains(&name.as_str()));
        }
        json!(spec)
    };
    let before = without_secrets(before);
    let now = without_secrets(now);

    let mut changes = Vec::new();
    for pointer in &pointers {
        let path = pointer[1..].replace('/', ".");
        let old_value = before.pointer(pointer).unwrap_or(&Value::Null);
        let new_value = now.pointer(pointer).unwrap_or(&Value::Null);
        compare(&path, old_value, new_value, &mut changes);
    }
    changes
}

fn job_settings(job: &JobSpec) -> Vec<String> {
    let mut pointers = Vec::from(JOB_SETTINGS.map(str::to_owned));
    pointers.extend(job.channels.keys().map(|name| format!("/channels/{name}/content_type")));
    if job.parallel.determinism == Determinism::Strict {
        pointers.extend(["/resources/device", "/resources/precision"].map(str::to_owned));
    }
    pointers
}

fn compare(path: &str, before: &Value, now: &Value, changes: &mut Vec<String>) {
    if before.is_object() || now.is_object() {
        let tables = [before, now].into_iter().filter_map(Value::as_object);
        let keys: BTreeSet<&String> = tables.flat_map(|table| table.keys()).collect();
        for key in keys {
            compare(&format!("{path}.{key}"), &before[key], &now[key], changes);
        }
    } else if before != now && path.starts_with("environment.") {
        // The values may be secrets that were not recognised.
        changes.push(format!("{path} has changed"));
    } else if before != now {
        let show = |value: &Value| match value {
            Value::Null => "not set".to_owned(),
            value => format!("{:.200}", value.to_string()),
        };
        changes.push(format!("{path} was {}, and is {} now", show(before), show(now)));
    }
}
