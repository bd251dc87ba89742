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

/// Says which keys of the store a task may use.
pub(crate) fn grant(keys: &SigningKeys, task: &TaskId, assignment: &Assignment) -> String {
    let text = serde_json::json!([task, reach::keys_of(task, assignment)]).to_string();
    store::sign(&keys.current(), WHAT, &text)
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
            Some(worker) => (format!("worker.{worker}"), None),
            None => {
                let read = |key| store::verify(key, WHAT, grant);
                let granted = keys.accepted().iter().find_map(read);
                let granted: Option<(TaskId, Vec<(String, bool)>)> =
                    granted.and_then(|text| serde_json::from_str(&text).ok());
                let found = gate.identify(shown).zip(granted);
                let found = found.filter(|(it, (task, _))| it.proof == Proof::Job(task.clone()));
                let Some((caller, (task, granted))) = found else {
                    let text = "only workers and their tasks get keys for the store";
                    return Err(gate.refuse(&Caller::default(), WHAT, text));
                };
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
