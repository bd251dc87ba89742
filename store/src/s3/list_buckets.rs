//! Lists the buckets that exist alongside a store, for `cluster doctor`.

use std::collections::BTreeSet;
use std::fs;

use api::config::StoreSection;
use object_store::client::{HttpRequest, HttpRequestBody};
use serde::Deserialize;

use super::{BucketConnection, connect_s3};
use crate::buckets::BucketBackend;
use crate::error::{ErrorContext, StoreError, xml_element_text};

/// The body of a `ListBuckets` response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListBucketsResponse {
    buckets: BucketList,
}

#[derive(Deserialize)]
struct BucketList {
    #[serde(default, rename = "Bucket")]
    entries: Vec<BucketEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BucketEntry {
    name: String,
}

impl BucketBackend {
    /// Lists the local buckets, or those that the store's credentials own on its S3 server. A store
    /// on Google Cloud or Azure has none.
    pub async fn list_names(&self) -> Result<BTreeSet<String>, StoreError> {
        match self {
            Self::Folder(folder) if !folder.exists() => Ok(BTreeSet::new()),
            Self::Folder(folder) => {
                let entries = fs::read_dir(folder)
                    .map_err(|error| StoreError::from_local_io(folder, &error))?;
                let folders = entries.flatten().filter(|it| it.path().is_dir());
                let names = folders.filter_map(|it| it.file_name().into_string().ok());
                Ok(names.filter(|name| !name.starts_with('.')).collect())
            }
            Self::Server(config) => list_remote_buckets(config).await,
        }
    }
}

async fn list_remote_buckets(config: &StoreSection) -> Result<BTreeSet<String>, StoreError> {
    let Some(path) = config.uri.strip_prefix("s3://") else { return Ok(BTreeSet::new()) };
    let BucketConnection { client, server, location: place, .. } =
        connect_s3(config, path.split('/').next().unwrap_or(path))?;
    let context = ErrorContext { location: &place, operation: "list the buckets beside", key: "/" };
    let to_store_error = |problem: String| context.unavailable_error(problem, false);

    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.uri_mut() =
        format!("{server}/").parse().map_err(|_| to_store_error("it is not a valid URL".into()))?;
    let response =
        client.execute(request).await.map_err(|error| to_store_error(error.to_string()))?;
    let status = response.status();
    let body =
        response.into_body().bytes().await.map_err(|error| to_store_error(error.to_string()))?;

    if !status.is_success() {
        // Report only the error code, because the rest of the body may contain credentials.
        let text = String::from_utf8_lossy(&body);
        let code = xml_element_text(&text, "Code").unwrap_or(status.as_str());
        return Err(StoreError::Settings(format!("`{server}` returned {code} for ListBuckets")));
    }

    let listing: ListBucketsResponse =
        quick_xml::de::from_reader(&*body).map_err(|error| to_store_error(error.to_string()))?;
    Ok(listing.buckets.entries.into_iter().map(|it| it.name).collect())
}
