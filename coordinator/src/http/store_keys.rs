//! Issues short-lived S3 credentials to workers and their tasks. Any coordinator can do this,
//! because the leader signs each task's grant.

use std::sync::Arc;

use api::caller::{Caller, Proof};
use api::config::StoreSection;
use api::protocol::session::Assignment;
use api::protocol::tenant::Reach;
use api::records::Workload;
use api::spec::address::{self, Address};
use api::spec::command::SourceId;
use api::spec::{Spec, prefix};
use api::{Name, TaskId};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use coordinator_core::Records;
use coordinator_core::moved::Base;
use gate::{Gate, Refused};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store::{SigningKeys, issued, reach};

/// The purpose of a grant's signature, and the action in the audit log.
const WHAT: &str = "store-keys";
/// The objects that any worker may read: the store's encryption key marker, and the
/// `cluster doctor` probes.
const OF_ALL_WORKERS: [&str; 2] = ["encryption.json", "probe/"];

struct Shared {
    gate: Gate,
    keys: SigningKeys,
    store: StoreSection,
}

/// Object keys or URIs, each with whether it is writable.
type Places = Vec<(String, bool)>;

/// The store access that the leader signs when it starts a task.
#[derive(Serialize, Deserialize)]
struct Grant {
    task: TaskId,
    /// The worker's name. Empty if the worker uses the cluster token.
    worker: String,
    /// The object keys that the task uses in the store.
    keys: Places,
    /// The URIs of the task's data and results.
    data: Places,
    /// The source folders that the worker fetches for the task.
    sources: Vec<SourceId>,
    /// Whether the worker stores a copy of the task's code. `None` if the task is not a command.
    copies_code: Option<bool>,
}

/// Returns a signed grant that lists the objects that a task and its worker may use.
pub(crate) fn grant(
    signing: &SigningKeys,
    task: &TaskId,
    assignment: &Assignment,
    worker: Option<&Name>,
) -> String {
    let mut grant = Grant {
        task: task.clone(),
        worker: worker.map(Name::to_string).unwrap_or_default(),
        keys: reach::keys_of(task, assignment),
        data: reach::addresses_of(assignment),
        sources: Vec::new(),
        copies_code: None,
    };

    match assignment {
        Assignment::Command(command) => {
            let spec = &command.spec;
            let former = spec.origin.repeats.as_ref().and_then(|it| it.packages.as_ref());
            grant.keys.extend(former.map(|digest| (format!("packages/{digest}.txt"), false)));
            grant.sources.extend(spec.source.iter().chain(&spec.checkpoints).cloned());
            grant.copies_code = Some(spec.source.is_none());
        }
        Assignment::Serve(serve) => {
            for found in address::of(&serve.serving).unwrap_or_default() {
                if let Address::Written(uri) = found {
                    grant.data.push((uri, true));
                }
            }
        }
        Assignment::Train(_) => {}
    }

    store::sign(&signing.current(), WHAT, &serde_json::json!(grant).to_string())
}

/// Returns the keys that a worker may use for a workload. A worker that never had one of its tasks
/// gets none, and after the workload ends it gets only the workload's folder.
fn keys_of_worker(records: &Records, worker: &Name, id: &Name, grant: Option<Grant>) -> Places {
    let read = |kind| -> Option<Workload<IgnoredAny>> {
        serde_json::from_slice(&records.get_live(kind, id.as_str())?.json).ok()
    };
    let workload = Spec::KINDS.into_iter().find_map(read);
    let grant = grant.filter(|it| it.worker == worker.as_str() && it.task.workload == *id);

    // Also accept a current placement, because the key that signed the grant may have been retired.
    let is_placed = workload
        .iter()
        .flat_map(|record| &record.status.gang)
        .any(|placement| placement.worker == *worker);
    let mut keys =
        Vec::from_iter((is_placed || grant.is_some()).then(|| (format!("jobs/{id}/"), true)));

    if let Some((workload, grant)) = workload.filter(|it| !it.status.phase.is_terminal()).zip(grant)
        && let Some(copies_code) = grant.copies_code
    {
        keys.extend(grant.sources.iter().flat_map(store::keys_of_source).map(|key| (key, false)));
        keys.push(("packages/".to_owned(), true));
        if copies_code {
            let own = store::keys_of_new_source(&prefix::of_project(workload.project()));
            keys.extend(own.map(|key| (key, true)));
        }
    }
    keys
}

/// Converts a URI to an object key, if it names a step output or a model inside the store. The
/// leader has already checked who owns it.
fn key_in(store: &str, address: &str, is_written: bool) -> Option<(String, bool)> {
    let key = address.strip_prefix(store.trim_end_matches('/'))?.strip_prefix('/')?;
    let key = key.trim_end_matches('/');
    let is_written = is_written && key.starts_with("pipelines/");

    let parts: Vec<&str> = key.split('/').collect();
    match parts[..] {
        // A policy treats the key as a prefix, so the slash keeps it from matching another owner's
        // name.
        ["pipelines", _, "runs", _] | ["imported", _] => Some((format!("{key}/"), is_written)),
        ["pipelines", _, "runs", _, ..] | ["jobs" | "imported", _, _, ..] => {
            Some((key.to_owned(), is_written))
        }
        _ => None,
    }
}

/// Returns the credentials route, or an empty router if the store has no role configured.
pub(super) fn routes(gate: Gate, keys: SigningKeys, store: StoreSection) -> Router {
    if store.s3.role.is_empty() {
        return Router::new();
    }

    let answer = async |State(shared): State<Arc<Shared>>, headers: HeaderMap, grant: String| {
        let found = shared.issue(gateway::bearer(&headers).unwrap_or_default(), &grant).await;
        found.map_err(|refused| (refused.status, refused.message))
    };
    Router::new().route(issued::PATH, post(answer)).with_state(Arc::new(Shared {
        gate,
        keys,
        store,
    }))
}

impl Shared {
    fn read(&self, signed: &str) -> Option<Grant> {
        let text = self.keys.accepted().iter().find_map(|key| store::verify(key, WHAT, signed))?;
        serde_json::from_str(&text).ok()
    }

    async fn issue(&self, shown: &str, body: &str) -> Result<String, Refused> {
        let Self { gate, store, .. } = self;
        gate.ready().await?;

        if let Some(worker) = gate.worker(shown) {
            gate.check_leader()?;
            let (id, signed) = body.split_once(' ').unwrap_or_default();
            let id = id.parse::<Name>().ok();
            let mut keys = Vec::from(OF_ALL_WORKERS.map(|key| (key.to_owned(), false)));
            if let Some(id) = &id {
                keys.extend(keys_of_worker(&gate.records(), &worker, id, self.read(signed)));
            } else {
                keys.extend(Base::of(&gate.records()).map(|base| (base.mark_key(), false)));
            }

            let policy = issued::policy(&Reach::default(), &store.uri, &keys, &[]);
            let issued = self.assume(&format!("worker.{worker}"), Some(policy)).await?;
            let id = id.filter(|_| keys.len() > OF_ALL_WORKERS.len());
            gate.given(worker, WHAT, &id.map(|id| format!("run/{id}")).unwrap_or_default());
            return Ok(issued);
        }

        let found = gate.identify(shown).zip(self.read(body));
        let found = found.filter(|(it, grant)| it.proof == Proof::Job(grant.task.clone()));
        let Some((caller, Grant { task, mut keys, data, .. })) = found else {
            let text = "only workers and their tasks get keys for the store";
            return Err(gate.refuse(&Caller::default(), WHAT, text));
        };

        keys.extend(
            data.iter().filter_map(|(uri, is_written)| key_in(&store.uri, uri, *is_written)),
        );
        let named = Vec::from_iter(data.into_iter().map(|(uri, _)| uri));

        let pass = gate.admit(caller, WHAT).await?;
        let tenant = coordinator_core::tenant::of(&pass.records(), &task.workload, String::new);
        // Roles may have been turned off since the task started.
        let policy = tenant
            .map(|it| issued::policy(&reach::of(&it, &store.uri, &[]), &store.uri, &keys, &named));

        let issued = self.assume(&format!("task.{}", task.workload), policy).await?;
        pass.counted(&format!("run/{}", task.workload));
        Ok(issued)
    }

    async fn assume(&self, holder: &str, policy: Option<Value>) -> Result<String, Refused> {
        let issued = issued::issue(&self.store, holder, policy.as_ref()).await;
        let failed = |error: issued::IssueError| {
            let message = error.to_string();
            tracing::warn!(holder, "{message}");
            Refused { status: StatusCode::BAD_GATEWAY, message }
        };
        issued.map(|keys| keys.to_string()).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::key_in;

    #[test]
    fn a_task_gets_the_outputs_and_models_that_it_names_and_no_neighbours() {
        for (address, expected) in [
            ("c/pipelines/p/runs/r/a/b.csv", Some(("pipelines/p/runs/r/a/b.csv", true))),
            ("c/pipelines/p/runs/r", Some(("pipelines/p/runs/r/", true))),
            ("c/jobs/j/model/g1/", Some(("jobs/j/model/g1", false))),
            ("c/imported/ab", Some(("imported/ab/", false))),
            ("c/jobs/j/", None),
            ("c2/jobs/j/model", None),
        ] {
            let found = key_in("s3://b/c", &format!("s3://b/{address}"), true);
            assert_eq!(
                found.as_ref().map(|(key, is_written)| (key.as_str(), *is_written)),
                expected,
                "{address}"
            );
        }
    }
}
