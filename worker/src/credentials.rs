//! The credentials that a worker presents to the coordinators. They are reloaded from their files,
//! so they can be replaced while tasks run.

use std::path::PathBuf;

use api::Secret;
use api::config::{ClusterConfig, TlsSection};
use api::protocol::connect::read_token;
use api::protocol::tls::{Certificates, is_of_worker};
use store::WorkerKey;

/// This worker's cluster token, or its own key.
pub(crate) struct Credentials {
    pub(crate) secret: Secret,
    token_file: PathBuf,
    tls: TlsSection,
    /// The contents of the token file and the certificate file when they were last loaded.
    taken: (Option<Secret>, Vec<u8>),
}

impl Credentials {
    pub(crate) fn new(secret: Secret, config: &ClusterConfig) -> Self {
        let (token_file, tls) = (config.cluster.token_file.clone(), config.tls.clone());
        let mut this = Self { secret, token_file, tls, taken: Default::default() };
        this.taken = this.read();
        this
    }

    fn read(&self) -> (Option<Secret>, Vec<u8>) {
        (
            read_token(&self.token_file).ok(),
            std::fs::read(&self.tls.certificate).unwrap_or_default(),
        )
    }

    /// Reloads the files if they have changed and are consistent with each other. Returns `true` if
    /// the worker must reconnect to present them.
    pub(crate) fn follow(&mut self) -> bool {
        let found = self.read();
        let (current_secret, _) = &found;
        let Some(secret) = current_secret.clone().filter(|_| found != self.taken) else { return false };
        let has_identity = WorkerKey::parse(secret.reveal()).is_some();

        // The files are replaced one at a time, so they may not match yet.
        let fits = |it: Certificates| {
            it.check().is_ok()
                && it.certificate().is_some_and(|certificate| is_of_worker(&certificate)) == has_identity
        };
        if self.tls.is_enabled() && !Certificates::load(&self.tls).is_ok_and(fits) {
            return false;
        }

        let (loaded_secret, _) = &self.taken;
        let is_new = current_secret != loaded_secret;
        if is_new {
            self.secret = secret;
        }
        self.taken = found;
        is_new || has_identity
    }
}
