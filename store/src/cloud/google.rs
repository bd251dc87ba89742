//! The settings of Google Cloud Storage: from cluster.toml, and otherwise from where Google's libraries find them.

use std::path::Path;
use std::sync::Arc;

use api::config::{GcsSection, StoreSection};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};

use super::lent::Lent;
use super::{Backend, Variables, check_offline};
use crate::error::{Place, StoreError};
use crate::s3::{check_endpoint, given, is_true, retries};
use crate::transport::{self, Authorities};

const SERVER: &str = "https://storage.googleapis.com";
/// Where `gcloud auth application-default login` leaves its credentials, below the home folder.
const LOGIN: &str = ".config/gcloud/application_default_credentials.json";
/// Names a file with credentials.
pub(super) const FILE_VARIABLE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
/// Names the metadata server. The library reads it.
const METADATA_VARIABLE: &str = "GCE_METADATA_HOST";

/// How requests are authorised.
#[derive(Debug, PartialEq)]
enum Credentials {
    /// A file with the key of a service account, or with a user's login.
    File(String),
    /// Not at all, as Google's libraries do with an emulator.
    Anonymous,
    /// The service account of the instance or the pod.
    Instance,
}

/// A bucket, and the address of its server.
pub(super) fn open(
    section: &StoreSection,
    name: &str,
    variable: Variables<'_>,
) -> Result<(Arc<dyn Backend>, String), StoreError> {
    let (server, credentials) = resolve(&section.gcs, name, variable)?;
    if is_of_google(&server) {
        crate::unnamed::check(section, &format!("gs://{name}"))?;
    }
    let builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(name)
        .with_base_url(&server)
        .with_retry(retries())
        .with_client_options(transport::options(&server))
        .with_http_connector(Authorities::default());
    let builder = match credentials {
        Credentials::Anonymous => builder.with_skip_signature(true),
        _ if crate::broker::is_installed() => builder.with_credentials(Arc::new(Lent {
            bucket: format!("gs://{name}"),
            credential: |bearer| GcpCredential { bearer },
        })),
        Credentials::File(file) => builder.with_application_credentials(file),
        Credentials::Instance if variable(METADATA_VARIABLE).is_some() => builder,
        Credentials::Instance => {
            check_offline("Google's metadata server", "gcs", METADATA_VARIABLE)?;
            builder
        }
    };
    let store = builder.build().map_err(|error| place(name, &server).wrong_credentials(&error))?;
    let store: Arc<dyn Backend> = Arc::new(store);
    Ok((store, server))
}

fn is_of_google(server: &str) -> bool {
    server.ends_with(".googleapis.com")
}

fn place(name: &str, server: &str) -> Place {
    Place::Bucket { bucket: format!("gs://{name}"), endpoint: server.to_owned() }
}

fn resolve(
    section: &GcsSection,
    name: &str,
    variable: Variables<'_>,
) -> Result<(String, Credentials), StoreError> {
    let emulator = variable("STORAGE_EMULATOR_HOST").filter(|_| section.endpoint.is_empty());
    let emulator = emulator.map(|it| if it.contains("://") { it } else { format!("http://{it}") });
    let server = given(&section.endpoint).or(emulator.clone());
    let server = server.as_deref().unwrap_or(SERVER).trim_end_matches('/').to_owned();
    check_endpoint(
        ("Google Cloud Storage", "gcs"),
        &server,
        section.allow_http || emulator.is_some(),
    )?;
    if emulator.is_some() {
        return Ok((server, Credentials::Anonymous));
    }
    let login = variable("HOME").map(|home| format!("{home}/{LOGIN}"));
    let file = given(&section.credentials_file.to_string_lossy())
        .or_else(|| variable(FILE_VARIABLE))
        .or_else(|| login.filter(|file| Path::new(file).is_file()));
    // Other servers have no metadata server, and asking for it would take long.
    let has_service = variable(METADATA_VARIABLE).is_some()
        || (is_of_google(&server) && !is_true(variable("NO_GCE_CHECK")));
    match file {
        Some(file) => Ok((server, Credentials::File(file))),
        None if has_service => Ok((server, Credentials::Instance)),
        None => Err(StoreError::Denied { place: place(name, &server), code: "none given".into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(
        section: &GcsSection,
        variables: &[(&str, &str)],
    ) -> Result<(String, Credentials), StoreError> {
        let find = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        resolve(section, "b", &find)
    }

    #[test]
    fn only_google_itself_gets_the_account_of_the_instance() {
        let (plain, key) = (GcsSection::default(), ("GOOGLE_APPLICATION_CREDENTIALS", "/env.json"));
        let file = |path: &str| Credentials::File(path.to_owned());
        assert_eq!(resolved(&plain, &[]), Ok((SERVER.into(), Credentials::Instance)));
        assert_eq!(resolved(&plain, &[key]), Ok((SERVER.into(), file("/env.json"))));
        let own = GcsSection { credentials_file: "/own.json".into(), ..plain.clone() };
        assert_eq!(resolved(&own, &[key]), Ok((SERVER.into(), file("/own.json"))));
        let emulated = resolved(&own, &[("STORAGE_EMULATOR_HOST", "lan:4443")]);
        assert_eq!(emulated, Ok(("http://lan:4443".into(), Credentials::Anonymous)));

        resolved(&plain, &[("NO_GCE_CHECK", "True")]).expect_err("no credentials");
        for (endpoint, words) in [("https://lan", "credentials_file"), ("http://lan", "allow_http")]
        {
            let other = GcsSection { endpoint: endpoint.into(), ..plain.clone() };
            let text = resolved(&other, &[]).expect_err("refused").to_string();
            assert!(text.contains(words) && text.contains("[store.gcs]"), "{text}");
        }
    }
}
