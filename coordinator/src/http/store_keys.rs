//! Gives workers and their tasks short-lived keys for S3. Any coordinator can, because the leader's grant is signed.

use std::sync::Arc;

use api::TaskId;
use api::caller::{Caller, Proof};
use api::config::StoreSection;
use api::protocol::session::Assignment;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use gate::{Gate, Refused};
use store::{SigningKeys, issued, reach};

/// The purpose of a grant's signature, and the action in the audit log.
const WHAT: &str = "store-keys";

struct Shared {
    gate: Gate,
    keys: SigningKeys,
    store: StoreSection,
}

/// Keys or addresses, each with whether it is written.
type Places = Vec<(String, bool)>;

/// Says which keys of the store a task may use, and the addresses of its data.
pub(crate) fn grant(keys: &SigningKeys, task: &TaskId, assignment: &Assignment) -> String {
    let mut own = reach::keys_of(task, assignment);
    if let Assignment::Command(command) = assignment {
        let former = command.spec.origin.repeats.as_ref().and_then(|it| it.packages.as_ref());
        own.extend(former.map(|digest| (format!("packages/{digest}.txt"), false)));
    }
    let text = serde_json::json!([task, own, reach::addresses_of(assignment)]).to_string();
    store::sign(&keys.current(), WHAT, &text)
}

/// The key of an address in the store that is a step's output or a model. The leader has checked whose it is.
fn key_in(store: &str, address: &str, is_written: bool) -> Option<(String, bool)> {
    let key = address.strip_prefix(store.trim_end_matches('/'))?.strip_prefix('/')?;
    let key = key.trim_end_matches('/');
    let is_written = is_written && key.starts_with("pipelines/");
    let parts: Vec<&str> = key.split('/').collect();
    match parts[..] {
        // A policy takes it as a prefix, which must not fit the name of another owner.
        ["pipelines", _, "runs", _] | ["imported", _] => Some((format!("{key}/"), is_written)),
        ["pipelines", _, "runs", _, ..] | ["jobs" | "imported", _, _, ..] => {
            Some((key.to_owned(), is_written))
        }
        _ => None,
    }
}

/// The route, if the store has a role.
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
    async fn issue(&self, shown: &str, grant: &str) -> Result<String, Refused> {
        let Self { gate, keys, store } = self;
        gate.ready().await?;
        let (holder, policy) = match gate.worker(shown) {
            Some(worker) => {
                gate.check_leader()?;
                (format!("worker.{worker}"), None)
            }
            None => {
                let read = |key| store::verify(key, WHAT, grant);
                let granted = keys.accepted().iter().find_map(read);
                let granted: Option<(TaskId, Places, Places)> =
                    granted.and_then(|text| serde_json::from_str(&text).ok());
                let found = gate.identify(shown).zip(granted);
                let found = found.filter(|(it, (task, ..))| it.proof == Proof::Job(task.clone()));
                let Some((caller, (task, mut granted, data))) = found else {
                    let text = "only workers and their tasks get keys for the store";
                    return Err(gate.refuse(&Caller::default(), WHAT, text));
                };
                let inside = data.iter().filter_map(|it| key_in(&store.uri, &it.0, it.1));
                granted.extend(inside);
                let records = gate.admit(caller, WHAT).await?.records();
                let tenant = coordinator_core::tenant::of(&records, &task.workload, String::new);
                // Roles may have been turned off since its start.
                let policy = tenant.map(|it| {
                    issued::policy(&reach::of(&it, &store.uri, &[]), &store.uri, &granted)
                });
                (format!("task.{}", task.workload), policy)
            }
        };
        let issued = issued::issue(store, &holder, policy.as_ref()).await;
        let failed = |message| {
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
            assert_eq!(found.as_ref().map(|it| (it.0.as_str(), it.1)), expected, "{address}");
        }
    }
}
