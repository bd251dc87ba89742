//! S3 access for an unprivileged task, which can read neither the worker's AWS profile nor its
//! metadata service. The worker resolves the S3 settings and passes them to the task. Credentials
//! come from the task's broker, a process that keeps the worker's permissions.

use std::io;

use api::config::{AddressingStyle, StoreSection};
use serde_json::{Value, json};

use super::credentials::S3CredentialProvider;
use super::{
    check_offline, credential_provider, install_crypto, is_true, load_ca_bundle, read_env_var,
    resolve_settings,
};
use crate::error::{StoreError, root_cause};

/// Copies the server settings from this process's AWS profile and environment into `store`.
pub fn resolve_s3_config(store: &mut StoreSection) {
    // Invalid settings leave nothing to pass on.
    let Ok(settings) = resolve_settings(&store.s3, "", &read_env_var) else { return };

    let config = &mut store.s3;
    config.endpoint = settings.endpoint.unwrap_or_default();
    config.region = settings.region;
    config.allow_http |= is_true(read_env_var("AWS_ALLOW_HTTP"));
    if settings.is_virtual_hosted {
        config.addressing_style = AddressingStyle::Virtual;
    }
    if let Some(file) = settings.ca_bundle.filter(|file| file.is_file()) {
        config.ca_bundle = file;
    }
}

/// The credentials that a broker hands out for one bucket.
pub(crate) struct BrokerS3Credentials(S3CredentialProvider);

impl BrokerS3Credentials {
    pub(crate) fn new(store: &StoreSection, bucket: &str) -> Result<Self, StoreError> {
        let settings = resolve_settings(&store.s3, bucket, &read_env_var)?;
        check_offline(&settings.credentials)?;
        install_crypto();
        let provider =
            credential_provider(&settings, bucket, load_ca_bundle(&store.s3, &settings)?);
        provider.map(Self).map_err(|error| StoreError::Settings(error.to_string()))
    }

    /// Returns `[access key ID, secret key, session token]`.
    pub(crate) async fn current_credentials(&self) -> io::Result<Value> {
        let credentials =
            self.0.get().await.map_err(|error| io::Error::other(root_cause(&error)))?;
        Ok(json!([credentials.key_id, credentials.secret_key, credentials.token]))
    }
}
