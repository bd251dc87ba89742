//! The names of the buckets beside a store, for `cluster doctor`.

use std::collections::BTreeSet;
use std::fs;

use api::config::StoreSection;
use object_store::client::{HttpRequest, HttpRequestBody};
use serde::Deserialize;

use super::{Access, signed};
use crate::buckets::Buckets;
use crate::error::{Attempt, StoreError, element};

/// The answer to `ListBuckets`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    buckets: Listed,
}

#[derive(Deserialize)]
struct Listed {
    #[serde(default, rename = "Bucket")]
    all: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Named {
    name: String,
}

impl Buckets {
    /// Those in the folder, or those that the keys of the store own at its S3 server. A store at Google or Azure has none.
    pub async fn names(&self) -> Result<BTreeSet<String>, StoreError> {
        match self {
            Self::Folder(folder) if !folder.exists() => Ok(BTreeSet::new()),
            Self::Folder(folder) => {
                let all = fs::read_dir(folder).map_err(|error| StoreError::host(folder, &error))?;
                let all = all.flatten().filter(|it| it.path().is_dir());
                let names = all.filter_map(|it| it.file_name().into_string().ok());
                Ok(names.filter(|name| !name.starts_with('.')).collect())
            }
            Self::Server(section) => ask(section).await,
        }
    }
}

async fn ask(section: &StoreSection) -> Result<BTreeSet<String>, StoreError> {
    let Some(path) = section.uri.strip_prefix("s3://") else { return Ok(BTreeSet::new()) };
    let Access { client, server, place, .. } =
        signed(section, path.split('/').next().unwrap_or(path))?;
    let attempt = Attempt { place: &place, operation: "list the buckets beside", key: "/" };
    let failed = |problem: String| attempt.unavailable(problem, false);
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.uri_mut() = format!("{server}/").parse().map_err(|_| failed("it is no URL".into()))?;
    let answer = client.execute(request).await.map_err(|error| failed(error.to_string()))?;
    let status = answer.status();
    let body = answer.into_body().bytes().await.map_err(|error| failed(error.to_string()))?;
    if !status.is_success() {
        // The rest of the text may contain the keys.
        let text = String::from_utf8_lossy(&body);
        let code = element(&text, "Code").unwrap_or(status.as_str());
        return Err(StoreError::Settings(format!("`{server}` has answered {code} to ListBuckets")));
    }
    let found: Answer =
        quick_xml::de::from_reader(&*body).map_err(|error| failed(error.to_string()))?;
    Ok(found.buckets.all.into_iter().map(|it| it.name).collect())
}
