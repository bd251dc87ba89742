//! Configures Google Cloud Storage from cluster.toml, falling back to the sources that Google's
//! client libraries use.

mod token_exchange;

use std::path::Path;
use std::sync::Arc;

use api::config::{GcsSection, StoreSection};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};

use self::token_exchange::TokenExchange;
use super::broker_tokens::BrokerTokenProvider;
use super::{CloudBackend, EnvLookup, check_offline};
use crate::error::{StoreError, StoreLocation};
use crate::s3::{check_endpoint, is_true, non_empty, retry_config};
use crate::transport::{self, CaBundle};

const DEFAULT_ENDPOINT: &str = "https://storage.googleapis.com";
/// The file that `gcloud auth application-default login` writes, relative to the home folder.
const GCLOUD_CREDENTIALS_PATH: &str = ".config/gcloud/application_default_credentials.json";
/// The variable that points to a credentials file.
pub(super) const CREDENTIALS_FILE_VARIABLE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
/// The variable that sets the metadata server. `object_store` reads it directly.
const METADATA_VARIABLE: &str = "GCE_METADATA_HOST";

/// How requests are authorised.
#[derive(Debug, PartialEq)]
enum Credentials {
    /// A file with a service account key, a login, or the settings of a token exchange.
    File(String),
    /// No credentials, which is how Google's libraries talk to an emulator.
    Anonymous,
    /// The service account of the instance or the pod.
    Instance,
}

/// Opens a bucket and returns it with its endpoint.
pub(super) fn open(
    config: &StoreSection,
    name: &str,
    env_var: EnvLookup<'_>,
) -> Result<(Arc<dyn CloudBackend>, String), StoreError> {
    let (server, credentials) = resolve_settings(&config.gcs, name, env_var)?;
    if is_google_endpoint(&server) {
        crate::unlisted_buckets::check_bucket(config, &format!("gs://{name}"))?;
    }

    let builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(name)
        .with_base_url(&server)
        .with_retry(retry_config())
        // Bulk deletion needs the JSON API, which emulators and proxies of the XML API lack.
        .with_disable_bulk_delete(true)
        .with_client_options(transport::client_options(&server))
        .with_http_connector(CaBundle::default());
    let builder = match credentials {
        Credentials::Anonymous => builder.with_skip_signature(true),
        // A sandboxed task gets its tokens from its broker, the process that holds the credentials.
        _ if crate::broker::is_installed() => {
            builder.with_credentials(Arc::new(BrokerTokenProvider {
                bucket: format!("gs://{name}"),
                to_credential: |bearer| GcpCredential { bearer },
            }))
        }
        Credentials::File(file) => match TokenExchange::from_file(&file)? {
            Some(exchange) => builder.with_credentials(Arc::new(exchange)),
            None => builder.with_application_credentials(file),
        },
        Credentials::Instance if env_var(METADATA_VARIABLE).is_some() => builder,
        Credentials::Instance => {
            check_offline("Google's metadata server", "gcs", METADATA_VARIABLE)?;
            builder
        }
    };

    let store = builder
        .build()
        .map_err(|error| bucket_location(name, &server).invalid_credentials_error(&error))?;
    let store: Arc<dyn CloudBackend> = Arc::new(store);
    Ok((store, server))
}

fn is_google_endpoint(server: &str) -> bool {
    server.ends_with(".googleapis.com")
}

fn bucket_location(name: &str, server: &str) -> StoreLocation {
    StoreLocation::Bucket { bucket: format!("gs://{name}"), endpoint: server.to_owned() }
}

fn resolve_settings(
    config: &GcsSection,
    name: &str,
    env_var: EnvLookup<'_>,
) -> Result<(String, Credentials), StoreError> {
    let emulator = env_var("STORAGE_EMULATOR_HOST").filter(|_| config.endpoint.is_empty());
    let emulator =
        emulator.map(|host| if host.contains("://") { host } else { format!("http://{host}") });
    let server = non_empty(&config.endpoint).or(emulator.clone());
    let server = server.as_deref().unwrap_or(DEFAULT_ENDPOINT).trim_end_matches('/').to_owned();
    check_endpoint(
        "Google Cloud Storage",
        "gcs",
        &server,
        config.allow_http || emulator.is_some(),
    )?;
    if emulator.is_some() {
        return Ok((server, Credentials::Anonymous));
    }

    let gcloud_file = env_var("HOME").map(|home| format!("{home}/{GCLOUD_CREDENTIALS_PATH}"));
    let file = non_empty(&config.credentials_file.to_string_lossy())
        .or_else(|| env_var(CREDENTIALS_FILE_VARIABLE))
        .or_else(|| gcloud_file.filter(|file| Path::new(file).is_file()));

    // Non-Google endpoints have no metadata server, and probing for one would be slow.
    let has_metadata_server = env_var(METADATA_VARIABLE).is_some()
        || (is_google_endpoint(&server) && !is_true(env_var("NO_GCE_CHECK")));
    match file {
        Some(file) => Ok((server, Credentials::File(file))),
        None if has_metadata_server => Ok((server, Credentials::Instance)),
        None => Err(StoreError::Denied {
            location: bucket_location(name, &server),
            code: "none given".into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_with_env(
        config: &GcsSection,
        variables: &[(&str, &str)],
    ) -> Result<(String, Credentials), StoreError> {
        let env_var =
            |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        resolve_settings(config, "b", &env_var)
    }

    #[test]
    fn instance_credentials_are_used_only_for_google_endpoints() {
        let default_config = GcsSection::default();
        let key_variable = ("GOOGLE_APPLICATION_CREDENTIALS", "/env.json");
        let file = |path: &str| Credentials::File(path.to_owned());
        assert_eq!(
            resolve_with_env(&default_config, &[]),
            Ok((DEFAULT_ENDPOINT.into(), Credentials::Instance))
        );
        assert_eq!(
            resolve_with_env(&default_config, &[key_variable]),
            Ok((DEFAULT_ENDPOINT.into(), file("/env.json")))
        );

        let config_with_file =
            GcsSection { credentials_file: "/own.json".into(), ..default_config.clone() };
        assert_eq!(
            resolve_with_env(&config_with_file, &[key_variable]),
            Ok((DEFAULT_ENDPOINT.into(), file("/own.json")))
        );
        let emulator_settings =
            resolve_with_env(&config_with_file, &[("STORAGE_EMULATOR_HOST", "lan:4443")]);
        assert_eq!(emulator_settings, Ok(("http://lan:4443".into(), Credentials::Anonymous)));

        resolve_with_env(&default_config, &[("NO_GCE_CHECK", "True")]).expect_err("no credentials");
        for (endpoint, expected_text) in
            [("https://lan", "credentials_file"), ("http://lan", "allow_http")]
        {
            let custom_config = GcsSection { endpoint: endpoint.into(), ..default_config.clone() };
            let message = resolve_with_env(&custom_config, &[]).expect_err("refused").to_string();
            assert!(
                message.contains(expected_text) && message.contains("[store.gcs]"),
                "{message}"
            );
        }
    }
}
