//! Tracks the connected workers that use the cluster token instead of their own key, so that a
//! token renewal does not lock them out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::protocol::session::WorkerHello;
use api::{Secret, lock};
use store::SigningKeys;
use tonic::Status;

use crate::rpc::session_handle::SessionCloser;
use crate::rpc::token::token_error;

/// A connected worker that uses the cluster token.
#[derive(Clone)]
pub(crate) struct TokenWorker {
    pub(crate) name: String,
    pub(crate) token: Secret,
    /// Whether the worker runs an earlier release, which derives task secrets from its token.
    pub(crate) is_earlier_release: bool,
}

/// The token workers by session id. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct TokenWorkers(Arc<Mutex<BTreeMap<u64, TokenWorker>>>);

impl TokenWorkers {
    pub(crate) fn all(&self) -> Vec<TokenWorker> {
        lock(&self.0).values().cloned().collect()
    }

    /// Tracks a worker for as long as its session lasts, and closes the session if its token is
    /// retired.
    pub(crate) fn register(
        &self,
        keys: &SigningKeys,
        session: u64,
        closer: SessionCloser,
        hello: &WorkerHello,
    ) -> Result<(), Status> {
        let name = hello.name.to_string();
        let token = hello.token.clone();
        let worker = TokenWorker { name, token, is_earlier_release: !hello.accepts_task_secrets };
        // The ring holds every version of the token and the signing key. A second version means
        // that there has been a renewal.
        let ring = keys.ring();
        if worker.is_earlier_release && (ring.keys.len() > 1 || ring.tokens.len() > 1) {
            return Err(Status::permission_denied(
                "the worker runs an earlier release, which cannot switch to a renewed token or signing key: upgrade it",
            ));
        }

        let workers = self.clone();
        let token = worker.token.clone();
        let mut ring_changes = keys.watch();
        lock(&self.0).insert(session, worker);
        tokio::spawn(async move {
            let wait_for_retirement = async {
                let retirement = ring_changes.wait_for(|ring| {
                    ring.tokens.iter().any(|it| it.is_retired && it.secret == token)
                });
                retirement.await.is_ok()
            };
            if closer.token.run_until_cancelled(wait_for_retirement).await == Some(true) {
                closer.close(token_error("the worker's token was retired"));
            }
            lock(&workers.0).remove(&session);
        });
        Ok(())
    }
}
