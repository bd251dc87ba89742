//! S3 for a process with a broker, which can read neither the worker's profile nor its metadata service.

use std::io;

use api::config::{AddressingStyle, StoreSection};
use serde_json::{Value, json};

use super::credentials::Keys;
use super::{authorities, check_offline, install_crypto, is_true, keys, resolve, variable};
use crate::error::{StoreError, root_cause};

/// Copies what the profile of this process says about the server into the settings.
pub fn settle_s3(store: &mut StoreSection) {
    // Without settings that can be used, there is nothing to pass on.
    let Ok(settings) = resolve(&store.s3, "", &variable) else { return };
    let section = &mut store.s3;
    (section.endpoint, section.region) = (settings.endpoint.unwrap_or_default(), settings.region);
    section.allow_http |= is_true(variable("AWS_ALLOW_HTTP"));
    if settings.is_virtual {
        section.addressing_style = AddressingStyle::Virtual;
    }
    if let Some(file) = settings.ca_bundle.filter(|file| file.is_file()) {
        section.ca_bundle = file;
    }
}

/// The broker's keys for a bucket.
pub(crate) struct Lender(Keys);

impl Lender {
    pub(crate) fn new(store: &StoreSection, bucket: &str) -> Result<Self, StoreError> {
        let settings = resolve(&store.s3, bucket, &variable)?;
        check_offline(&settings.credentials)?;
        install_crypto();
        let keys = keys(&settings, bucket, authorities(&store.s3, &settings)?);
        keys.map(Self).map_err(|error| StoreError::Settings(error.to_string()))
    }

    /// The id, the secret and the token.
    pub(crate) async fn keys(&self) -> io::Result<Value> {
        let keys = self.0.get().await.map_err(|error| io::Error::other(root_cause(&error)))?;
        Ok(json!([keys.key_id, keys.secret_key, keys.token]))
    }
}
