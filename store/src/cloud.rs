//! Opens the buckets of Google Cloud Storage and the containers of Azure.
//!
//! Nothing here sends a request.

mod as_s3;
mod azure;
mod google;
mod lent;

use std::any::Any;
use std::sync::Arc;

use api::config::{AzureSection, GcsSection, StoreSection};
use api::protocol::tenant::is_plain_bucket;
use api::spec::buckets::{Service, bucket_and_key, is_outside_s3, object_path};
use object_store::ObjectStore;
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;

use crate::error::{Place, StoreError};
use crate::own_bucket::OWN;
use crate::s3::{Access, install_crypto, signed, variable};

/// What the library can do with both services.
pub(crate) trait Backend: Any + ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Backend for T {}

/// A bucket of one of them, or a folder in it that stands for a bucket.
pub(crate) struct Cloud {
    pub store: Arc<dyn Backend>,
    pub place: Place,
    /// The folder. Empty: the whole bucket.
    pub root: Path,
    service: Service,
    /// The address of the whole bucket, without a slash at the end.
    url: String,
}

/// Reads a variable.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The address at which a bucket really is. `None`: on an S3 server.
fn locate(store_uri: &str, bucket: &str) -> Option<String> {
    match bucket == OWN && is_outside_s3(store_uri) {
        // There, too, a store in S3 has the files of projects.
        true => Some(format!("{}/files", store_uri.trim_end_matches('/'))),
        false => is_outside_s3(bucket).then(|| bucket.to_owned()),
    }
}

/// Opens a bucket of any service for requests of S3's API.
pub(crate) fn access(section: &StoreSection, bucket: &str) -> Result<Access, StoreError> {
    match Cloud::open(section, bucket)? {
        Some(cloud) => Ok(cloud.into_s3()),
        None => signed(section, bucket),
    }
}

impl Cloud {
    /// `None` if the bucket is on an S3 server.
    pub(crate) fn open(section: &StoreSection, bucket: &str) -> Result<Option<Self>, StoreError> {
        // A coordinator offers its own bucket as S3.
        let store_uri = if section.s3.coordinator.is_none() { section.uri.as_str() } else { "" };
        let Some(uri) = locate(store_uri, bucket) else { return Ok(None) };
        let wrong = |problem: &str| StoreError::Address(format!("cannot use `{uri}`: {problem}"));
        let (bucket, root) = bucket_and_key(&uri).unwrap_or_default();
        let root = Path::parse(root).map_err(|error| wrong(&error.to_string()))?;
        let name = object_path(bucket).filter(|name| is_plain_bucket(name)).ok_or_else(|| {
            wrong("expected the name of a bucket, with small letters, digits, `.`, `-` and `_`")
        })?;
        install_crypto();
        let service = Service::of(bucket).unwrap_or(Service::Google);
        let (store, endpoint) = match service {
            Service::Azure => azure::open(&section.azure, name, &variable)?,
            _ => google::open(section, name, &variable)?,
        };
        let url = format!("{endpoint}/{name}");
        let place = Place::Bucket { bucket: bucket.to_owned(), endpoint };
        Ok(Some(Self { store, place, root, service, url }))
    }
}

/// Whether the settings name Google, and whether they name Azure.
fn named_clouds(section: &StoreSection) -> (bool, bool) {
    let service = Service::of(&section.uri);
    (
        service == Some(Service::Google) || section.gcs != GcsSection::default(),
        service == Some(Service::Azure) || section.azure != AzureSection::default(),
    )
}

/// The variables with the cluster's credentials for Google and Azure, which programs must not inherit. Those of a cloud
/// that the settings do not name are there for the programs.
pub fn cloud_secret_variables(section: &StoreSection) -> Vec<&'static str> {
    let (has_google, has_azure) = named_clouds(section);
    let of_azure = azure::SECRET_VARIABLES.into_iter().filter(|_| has_azure);
    of_azure.chain(has_google.then_some(google::FILE_VARIABLE)).collect()
}

/// Copies what these variables say into the settings, for the processes that do not get them.
pub fn add_cloud_secrets(section: &mut StoreSection) {
    let (has_google, has_azure) = named_clouds(section);
    if has_google && section.gcs.credentials_file.as_os_str().is_empty() {
        section.gcs.credentials_file = variable(google::FILE_VARIABLE).unwrap_or_default().into();
    }
    if has_azure {
        section.azure = azure::settled(&section.azure, &variable);
    }
}

/// Offline, a metadata service is only asked if `variable` has named it.
fn check_offline(host: &str, table: &str, variable: &str) -> Result<(), StoreError> {
    let remedy = format!("set credentials under [store.{table}], or name it with {variable}");
    api::outside::check(host, &remedy).map_err(|error| StoreError::Settings(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_keep_the_variables_of_a_cloud_that_the_settings_do_not_name() {
        let withheld = |uri: &str, account: &str| {
            let azure = AzureSection { account: account.into(), ..AzureSection::default() };
            cloud_secret_variables(&StoreSection {
                uri: uri.into(),
                azure,
                ..StoreSection::default()
            })
        };
        assert!(withheld("s3://box", "").is_empty());
        assert_eq!(withheld("gs://box", ""), [google::FILE_VARIABLE]);
        assert_eq!(withheld("az://box", ""), azure::SECRET_VARIABLES);
        assert_eq!(withheld("file:///store", "one"), azure::SECRET_VARIABLES);
    }

    #[test]
    fn the_bucket_of_the_cluster_is_a_folder_of_its_store() {
        assert_eq!(locate("az://box/team/", "cohort").as_deref(), Some("az://box/team/files"));
        assert_eq!(locate("file:///store", "gs://cohort").as_deref(), Some("gs://cohort"));
        assert_eq!(locate("gs://box", "box"), None);
        assert_eq!(locate("s3://box", "cohort"), None);
    }
}
