//! Opens Google Cloud Storage buckets and Azure Blob Storage containers.
//!
//! Nothing here sends a request.

mod azure;
mod broker_tokens;
mod google;
mod s3_adapter;

use std::any::Any;
use std::sync::Arc;

use api::config::{AzureSection, GcsSection, StoreSection};
use api::protocol::tenant::is_unambiguous_bucket_name;
use api::spec::buckets::{StorageService, bucket_and_key, is_outside_s3, object_path};
use object_store::ObjectStore;
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;

use crate::default_bucket::DEFAULT_BUCKET;
use crate::error::{StoreError, StoreLocation};
use crate::s3::{BucketConnection, connect_s3, install_crypto, read_env_var};

/// The `object_store` capabilities that both services support.
pub(crate) trait CloudBackend:
    Any + ObjectStore + MultipartStore + PaginatedListStore
{
}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> CloudBackend for T {}

/// A Google Cloud or Azure bucket, or a folder in one that acts as a bucket.
pub(crate) struct CloudBucket {
    pub store: Arc<dyn CloudBackend>,
    pub location: StoreLocation,
    /// The folder, or empty for the whole bucket.
    pub root: Path,
    service: StorageService,
    /// The URL of the whole bucket, without a trailing slash.
    url: String,
}

/// Looks up an environment variable.
type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns the Google Cloud or Azure URI behind a bucket name, or `None` if the bucket is on an S3
/// server.
fn cloud_uri_for(store_uri: &str, bucket: &str) -> Option<String> {
    match bucket == DEFAULT_BUCKET && is_outside_s3(store_uri) {
        // Same layout as an S3 store, which also keeps project files under `files`.
        true => Some(format!("{}/files", store_uri.trim_end_matches('/'))),
        false => is_outside_s3(bucket).then(|| bucket.to_owned()),
    }
}

/// Returns an S3 API client for a bucket on any service.
pub(crate) fn connect_bucket(
    config: &StoreSection,
    bucket: &str,
) -> Result<BucketConnection, StoreError> {
    match CloudBucket::open(config, bucket)? {
        Some(cloud) => Ok(cloud.into_s3()),
        None => connect_s3(config, bucket),
    }
}

impl CloudBucket {
    /// Opens a bucket. Returns `None` if it is on an S3 server.
    pub(crate) fn open(config: &StoreSection, bucket: &str) -> Result<Option<Self>, StoreError> {
        // If a coordinator serves the default bucket over the S3 API, do not map that bucket to a
        // cloud folder. An empty store URI disables the mapping.
        let store_uri = if config.s3.coordinator.is_none() { config.uri.as_str() } else { "" };
        let Some(uri) = cloud_uri_for(store_uri, bucket) else { return Ok(None) };

        let invalid_uri_error =
            |problem: &str| StoreError::InvalidAddress(format!("cannot use `{uri}`: {problem}"));
        let (bucket, root) = bucket_and_key(&uri).unwrap_or_default();
        let root = Path::parse(root).map_err(|error| invalid_uri_error(&error.to_string()))?;
        let name = object_path(bucket).filter(|name| is_unambiguous_bucket_name(name)).ok_or_else(
            || {
                invalid_uri_error(
                    "expected a bucket name with lowercase letters, digits, `.`, `-` and `_`",
                )
            },
        )?;

        install_crypto();
        let service = StorageService::from_uri(bucket).unwrap_or(StorageService::Google);
        let (store, endpoint) = match service {
            StorageService::Azure => azure::open(&config.azure, name, &read_env_var)?,
            _ => google::open(config, name, &read_env_var)?,
        };

        let url = format!("{endpoint}/{name}");
        let location = StoreLocation::Bucket { bucket: bucket.to_owned(), endpoint };
        Ok(Some(Self { store, location, root, service, url }))
    }
}

/// Returns whether Google Cloud and Azure, respectively, are configured.
fn configured_clouds(config: &StoreSection) -> (bool, bool) {
    let service = StorageService::from_uri(&config.uri);
    (
        service == Some(StorageService::Google) || config.gcs != GcsSection::default(),
        service == Some(StorageService::Azure) || config.azure != AzureSection::default(),
    )
}

/// Returns the environment variables that hold the cluster's Google Cloud and Azure credentials,
/// which user code must not inherit. Variables for a cloud that is not configured are left for user
/// code.
pub fn cloud_secret_variables(config: &StoreSection) -> Vec<&'static str> {
    let (has_google, has_azure) = configured_clouds(config);
    let azure_variables = azure::SECRET_VARIABLES.into_iter().filter(|_| has_azure);
    azure_variables.chain(has_google.then_some(google::CREDENTIALS_FILE_VARIABLE)).collect()
}

/// Copies the credentials from the variables that `cloud_secret_variables` lists into `config`.
/// This is for processes that do not inherit those variables.
pub fn add_cloud_secrets(config: &mut StoreSection) {
    let (has_google, has_azure) = configured_clouds(config);
    if has_google && config.gcs.credentials_file.as_os_str().is_empty() {
        config.gcs.credentials_file =
            read_env_var(google::CREDENTIALS_FILE_VARIABLE).unwrap_or_default().into();
    }
    if has_azure {
        config.azure = azure::resolve_into_config(&config.azure, &read_env_var);
    }
}

/// In offline mode, rejects fetching credentials from the cloud's default metadata service. The
/// error suggests `variable_name`, the environment variable that selects a service explicitly.
fn check_offline(host: &str, config_section: &str, variable_name: &str) -> Result<(), StoreError> {
    let remedy = format!(
        "set credentials under [store.{config_section}], or specify the service with {variable_name}"
    );
    api::offline::check_host_allowed(host, &remedy)
        .map_err(|error| StoreError::Settings(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_of_configured_clouds_are_hidden_from_jobs() {
        let hidden_variables = |uri: &str, account: &str| {
            let azure = AzureSection { account: account.into(), ..AzureSection::default() };
            cloud_secret_variables(&StoreSection {
                uri: uri.into(),
                azure,
                ..StoreSection::default()
            })
        };

        assert!(hidden_variables("s3://box", "").is_empty());
        assert_eq!(hidden_variables("gs://box", ""), [google::CREDENTIALS_FILE_VARIABLE]);
        assert_eq!(hidden_variables("az://box", ""), azure::SECRET_VARIABLES);
        assert_eq!(hidden_variables("file:///store", "one"), azure::SECRET_VARIABLES);
    }

    #[test]
    fn cluster_bucket_maps_to_a_folder_in_the_store() {
        assert_eq!(
            cloud_uri_for("az://box/team/", "cohort").as_deref(),
            Some("az://box/team/files")
        );
        assert_eq!(cloud_uri_for("file:///store", "gs://cohort").as_deref(), Some("gs://cohort"));
        assert_eq!(cloud_uri_for("gs://box", "box"), None);
        assert_eq!(cloud_uri_for("s3://box", "cohort"), None);
    }
}
