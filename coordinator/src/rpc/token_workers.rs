//! Tracks the connected workers that use the cluster token instead of their own key, so that a
//! token renewal does not lock them out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::protocol::session::WorkerHello;
use api::{Secret, lock};
use store::SigningKeys;
use tonic::Status;

use crate::rpc::session_handle::Closing;
use crate::rpc::token::refused;

/// A connected worker that uses the cluster token.
#[derive(Clone)]
pub(crate) struct TokenWorker {
    pub(crate) name: String,
    pub(crate) token: Secret,
    /// Whether the worker runs an earlier release, which derives task secrets from its token.
    pub(crate) is_earlier: bool,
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
    pub(crate) fn admit(
        &self,
        keys: &SigningKeys,
        session: u64,
        closing: Closing,
        hello: &WorkerHello,
    ) -> Result<(), Status> {
        let (name, token) = (hello.name.to_string(), hello.token.clone());
        let (worker, ring) =
            (TokenWorker { name, token, is_earlier: !hello.takes_secrets }, keys.ring());
        if worker.is_earlier && (ring.keys.len() > 1 || ring.tokens.len() > 1) {
            return Err(Status::permission_denied(
                "the worker is of an earlier release, which cannot follow a renewed token or signing key: upgrade it",
            ));
        }

        let (all, token, mut changes) = (self.clone(), worker.token.clone(), keys.watch());
        lock(&self.0).insert(session, worker);
        tokio::spawn(async move {
            let retired = async {
                let found = changes.wait_for(|ring| {
                    ring.tokens.iter().any(|it| it.is_retired && it.secret == token)
                });
                found.await.is_ok()
            };
            if closing.token.run_until_cancelled(retired).await == Some(true) {
                closing.close(refused("the worker's token was retired"));
            }
            lock(&all.0).remove(&session);
        });
        Ok(())
    }
}
