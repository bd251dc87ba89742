//! The credentials that a worker presents to the coordinators. They are reloaded from their files,
//! so they can be replaced while tasks run.

use std::path::PathBuf;

use api::Secret;
use api::config::{ClusterConfig, TlsSection};
use api::protocol::connect::read_token;
use api::protocol::tls::{Certificates, is_worker_certificate};
use store::WorkerKey;

/// The secret that this worker presents: either the shared cluster token or a per-worker key.
pub(crate) struct WorkerCredentials {
    pub(crate) secret: Secret,
    token_file: PathBuf,
    tls: TlsSection,
    /// The contents of the token file and the certificate file when they were last loaded.
    loaded_contents: (Option<Secret>, Vec<u8>),
}

impl WorkerCredentials {
    pub(crate) fn new(secret: Secret, config: &ClusterConfig) -> Self {
        let token_file = config.cluster.token_file.clone();
        let tls = config.tls.clone();
        let mut credentials = Self { secret, token_file, tls, loaded_contents: Default::default() };
        credentials.loaded_contents = credentials.read_files();
        credentials
    }

    fn read_files(&self) -> (Option<Secret>, Vec<u8>) {
        (
            read_token(&self.token_file).ok(),
            std::fs::read(&self.tls.certificate).unwrap_or_default(),
        )
    }

    /// Reloads the files if they have changed and are consistent with each other. Returns `true` if
    /// the worker must reconnect to present them.
    pub(crate) fn reload_if_changed(&mut self) -> bool {
        let contents = self.read_files();
        let (current_secret, _) = &contents;
        let Some(secret) = current_secret.clone().filter(|_| contents != self.loaded_contents)
        else {
            return false;
        };
        let is_worker_key = WorkerKey::parse(secret.reveal()).is_some();

        // A per-worker key must come with a worker certificate, and the cluster token with any
        // other certificate. The files are replaced one at a time, so they may not match yet.
        let matches_secret = |certificates: Certificates| {
            certificates.check_valid().is_ok()
                && certificates
                    .certificate()
                    .is_some_and(|certificate| is_worker_certificate(&certificate))
                    == is_worker_key
        };
        if self.tls.is_enabled() && !Certificates::load(&self.tls).is_ok_and(matches_secret) {
            return false;
        }

        let (loaded_secret, _) = &self.loaded_contents;
        let secret_changed = current_secret != loaded_secret;
        if secret_changed {
            self.secret = secret;
        }
        self.loaded_contents = contents;
        secret_changed || is_worker_key
    }
}
