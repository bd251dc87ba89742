//! What a worker shows to the coordinators. It follows its files, so they can be replaced while tasks run.

use std::path::PathBuf;

use api::Secret;
use api::config::{ClusterConfig, TlsSection};
use api::protocol::connect::read_token;
use api::protocol::tls::{Certificates, is_of_worker};
use store::WorkerKey;

/// The token or the key of this worker.
pub(crate) struct Credentials {
    pub(crate) secret: Secret,
    token_file: PathBuf,
    tls: TlsSection,
    /// The contents of the token's file and of the certificate's when they were last taken.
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

    /// Takes the files if they have changed and fit together. True: the worker must connect again to show them.
    pub(crate) fn follow(&mut self) -> bool {
        let found = self.read();
        let Some(secret) = found.0.clone().filter(|_| found != self.taken) else { return false };
        let has_identity = WorkerKey::parse(secret.reveal()).is_some();
        // The files are copied one after another.
        let fits = |it: Certificates| {
            it.check().is_ok()
                && it.certificate().is_some_and(|it| is_of_worker(&it)) == has_identity
        };
        if self.tls.is_enabled() && !Certificates::load(&self.tls).is_ok_and(fits) {
            return false;
        }
        let is_new = found.0 != self.taken.0;
        if is_new {
            self.secret = secret;
        }
        self.taken = found;
        is_new || has_identity
    }
}
