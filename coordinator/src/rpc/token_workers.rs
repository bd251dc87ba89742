//! Tracks the connected workers that use the cluster token instead of their own key, so that a
//! token renewal does not lock them out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::protocol::session::WorkerHello;
use api::{Secret, lock};
use store::SigningKeys;

use crate::rpc::session_handle::SessionCloser;
use crate::rpc::token::token_error;

/// A connected worker that uses the cluster token.
#[derive(Clone)]
pub(crate) struct TokenWorker {
    pub(crate) name: String,
    pub(crate) token: Secret,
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
    ) {
        let name = hello.name.to_string();
        let token = hello.token.clone();
        let worker = TokenWorker { name, token };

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
    }
}
