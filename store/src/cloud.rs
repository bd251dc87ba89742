//! Opens the buckets of Google Cloud Storage and the containers of Azure.
//!
//! Nothing here sends a request.

mod as_s3;
mod azure;
mod google;

use std::sync::Arc;

use api::config::StoreSection;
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
pub(crate) trait Backend: ObjectStore + MultipartStore + PaginatedListStore {}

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

/// Offline, a metadata service is only asked if `variable` has named it.
fn check_offline(host: &str, table: &str, variable: &str) -> Result<(), StoreError> {
    let remedy = format!("set credentials under [store.{table}], or name it with {variable}");
    api::outside::check(host, &remedy).map_err(|error| StoreError::Settings(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_of_the_cluster_is_a_folder_of_its_store() {
        assert_eq!(locate("az://box/team/", "cohort").as_deref(), Some("az://box/team/files"));
        assert_eq!(locate("file:///store", "gs://cohort").as_deref(), Some("gs://cohort"));
        assert_eq!(locate("gs://box", "box"), None);
        assert_eq!(locate("s3://box", "cohort"), None);
    }
}
