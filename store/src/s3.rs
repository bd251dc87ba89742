//! Opens connections to S3 buckets, with their credentials and retry policy.
//!
//! Nothing here sends a request.

mod batch_delete;
mod brokered;
pub(crate) mod coordinator;
mod credentials;
mod list_buckets;
mod profile;
pub(crate) mod relay;
mod settings;
mod signing_client;
pub mod sts;

use std::sync::{Arc, Once};
use std::time::Duration;

use api::config::StoreSection;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, S3ConditionalPut};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use crate::error::{StoreError, StoreLocation};
use crate::transport::{self, CaBundle};
use batch_delete::BatchDeleteStore;
pub(crate) use brokered::BrokerS3Credentials;
pub use brokered::resolve_s3_config;
use credentials::S3CredentialProvider;
pub use settings::aws_endpoint;
use settings::{
    CredentialConfig, METADATA_VARIABLE, S3Settings, STS_VARIABLE, bucket_location, load_ca_bundle,
    resolve_settings, server_url,
};
pub(crate) use settings::{check_endpoint, is_true, non_empty, read_env_var, targets_aws};
use signing_client::{FixedConnector, SigningClient};

/// How many times `object_store` retries a throttled or interrupted request.
const MAX_RETRIES: usize = 8;
/// No retry starts after this long, so that a dead server is reported within about a minute.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
/// The first delay between retries, which doubles up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Opens a bucket.
pub(crate) fn open(
    config: &StoreSection,
    bucket: &str,
) -> Result<(Arc<dyn ObjectStore>, StoreLocation), StoreError> {
    let BucketConnection { client, server, location, .. } = connect_s3(config, bucket)?;
    let store = base_builder(bucket)
        .with_endpoint(server)
        .with_http_connector(FixedConnector(client))
        // `SigningClient` signs the requests, so `object_store` needs no credentials.
        .with_skip_signature(true)
        .with_conditional_put(S3ConditionalPut::ETagMatch);

    // Do not batch deletes if the server is a coordinator. It authorizes each object by its URL,
    // but a batch names its objects in the body.
    let store = BatchDeleteStore::build(store, config.s3.coordinator.is_none());
    let store = store.map_err(|error| settings_error(&location, &error))?;
    Ok((Arc::new(store), location))
}

/// A low-level connection to a bucket, for requests that `object_store` does not support.
#[derive(Clone)]
pub(crate) struct BucketConnection {
    /// Signs every request that it sends.
    pub client: HttpClient,
    pub server: String,
    /// The bucket's URL, without a trailing slash.
    pub url: String,
    pub location: StoreLocation,
}

/// Creates a low-level connection to an S3 bucket.
pub(crate) fn connect_s3(
    store: &StoreSection,
    bucket: &str,
) -> Result<BucketConnection, StoreError> {
    let config = &store.s3;
    if targets_aws(config) {
        crate::unlisted_buckets::check_bucket(store, bucket)?;
    }

    let settings = resolve_settings(config, bucket, &read_env_var)?;
    check_offline(&settings.credentials)?;
    let server = server_url(&settings);
    let location = bucket_location(&settings, bucket);
    let to_store_error = |error| settings_error(&location, &error);

    install_crypto();
    let ca_bundle = load_ca_bundle(config, &settings)?;
    let (client, server) = match &config.coordinator {
        Some(tls) => coordinator::build_client(tls, &server)?,
        None => (
            ca_bundle.connect(&transport::client_options(&server)).map_err(to_store_error)?,
            server,
        ),
    };

    let provider = credential_provider(&settings, bucket, ca_bundle).map_err(to_store_error)?;
    let is_coordinator = config.coordinator.is_some();
    let client = SigningClient::wrap(provider, &server, bucket, &settings, client, is_coordinator);
    Ok(BucketConnection { client, url: format!("{server}/{bucket}"), server, location })
}

/// Checks that, in offline mode, credentials come only from a host that the user configured.
fn check_offline(credentials: &CredentialConfig) -> Result<(), StoreError> {
    let (host, override_variable) = match credentials {
        CredentialConfig::Instance => ("the EC2 metadata service", METADATA_VARIABLE),
        CredentialConfig::Role(role)
            if role.iter().any(|(key, _)| *key == AmazonS3ConfigKey::WebIdentityTokenFile) =>
        {
            ("AWS's STS", STS_VARIABLE)
        }
        _ => return Ok(()),
    };

    if read_env_var(override_variable).is_some() {
        return Ok(());
    }
    api::offline::check_host_allowed(
        host,
        &format!("set keys under [store.s3], or specify the service with {override_variable}"),
    )
    .map_err(|error| StoreError::Settings(error.to_string()))
}

/// Wraps an `object_store` configuration error, whose message names settings but not their values.
pub(crate) fn settings_error(location: &StoreLocation, error: &object_store::Error) -> StoreError {
    StoreError::Settings(format!("{location}: {error}"))
}

/// Installs the process-wide rustls crypto provider, unless another crate already has.
pub(crate) fn install_crypto() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        api::protocol::tls::install_crypto_provider();
    });
}

fn credential_provider(
    settings: &S3Settings,
    bucket: &str,
    ca_bundle: CaBundle,
) -> object_store::Result<S3CredentialProvider> {
    let role = match settings.credentials.clone() {
        CredentialConfig::Static { key_id, secret, token } => {
            let secret_key = secret.reveal().to_owned();
            let token = token.map(|token| token.reveal().to_owned());
            return Ok(S3CredentialProvider::Fixed(Arc::new(AwsCredential {
                key_id,
                secret_key,
                token,
            })));
        }
        CredentialConfig::Profile(source) => {
            return Ok(S3CredentialProvider::Profile(source, Default::default()));
        }
        CredentialConfig::Role(role) => role,
        CredentialConfig::Instance => Vec::new(),
    };

    let endpoint_overrides = [
        (AmazonS3ConfigKey::MetadataEndpoint, METADATA_VARIABLE),
        (AmazonS3ConfigKey::StsEndpoint, STS_VARIABLE),
    ];
    let endpoint_overrides = endpoint_overrides.into_iter().filter_map(|(key, name)| {
        Some((key, read_env_var(name)?.trim_end_matches('/').to_owned()))
    });

    let initial_builder =
        base_builder(bucket).with_region(&settings.region).with_http_connector(ca_bundle);
    let store = role
        .into_iter()
        .chain(endpoint_overrides)
        .fold(initial_builder, |builder, (key, value)| builder.with_config(key, value));
    Ok(S3CredentialProvider::Role(store.build()?.credentials().clone()))
}

/// Returns the retry policy for `object_store`.
pub(crate) fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: INITIAL_BACKOFF,
            max_backoff: MAX_BACKOFF,
            base: 2.0,
        },
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
    }
}

fn base_builder(bucket: &str) -> AmazonS3Builder {
    AmazonS3Builder::new().with_bucket_name(bucket).with_retry(retry_config())
}
