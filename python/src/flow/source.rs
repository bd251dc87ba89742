//! Classifies a flow's sources: which are files, and which client library each one needs.
//! `cohort/reading/exports.py` reads them.

use serde_json::Value;

use super::FlowSection;

/// The forms of a source's URI, for error messages.
pub const URI_FORMS: &str = "s3://bucket/key, postgresql://user@host/database, \
    redshift://user@host/database, athena://database, glue://database or iceberg+https://host/path";

const AWS_PACKAGES: &str = "aws";
const DELTA_PACKAGES: &str = "reading.delta";
const ICEBERG_PACKAGES: &str = "reading.iceberg";

/// The URI scheme of each type of server, and the modules whose requirements hold its client.
const SERVERS: [(&str, &[&str]); 7] = [
    ("postgresql", &[]),
    ("postgres", &[]),
    ("redshift", &[]),
    ("athena", &[AWS_PACKAGES]),
    ("glue", &[AWS_PACKAGES, ICEBERG_PACKAGES]),
    ("iceberg+http", &[ICEBERG_PACKAGES]),
    ("iceberg+https", &[ICEBERG_PACKAGES]),
];

/// Returns whether a URI points to a database or catalog server, whose changes a cache cannot see.
pub fn is_database_uri(uri: &str) -> bool {
    server_packages(uri).is_some()
}

fn server_packages(uri: &str) -> Option<&'static [&'static str]> {
    let (scheme, _) = uri.split_once("://")?;
    SERVERS.iter().find(|(name, _)| *name == scheme).map(|(_, packages)| *packages)
}

pub(super) fn string_value<'a>(section: &'a FlowSection, key: &str) -> &'a str {
    section.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Splits the URI of an Iceberg metadata file into the table's folder and the path in that folder.
pub(super) fn split_metadata_uri(section: &FlowSection) -> Option<(&str, &str)> {
    let uri = string_value(section, "uri");
    let (folder, name) = uri.rsplit_once("/metadata/")?;
    let is_metadata_file = name.ends_with(".metadata.json") && !name.contains('/');
    let may_be_iceberg = ["", "iceberg"].contains(&string_value(section, "format"));

    (is_metadata_file && may_be_iceberg && !is_database_uri(uri))
        .then(|| (folder, &uri[folder.len() + 1..]))
}

/// Returns the URI of a source's files, or `None` if it has none or is a server.
pub(super) fn channel_uri(section: &FlowSection) -> Option<&str> {
    let uri = string_value(section, "uri");
    let uri = split_metadata_uri(section).map_or(uri, |(folder, _)| folder);
    Some(uri).filter(|uri| !uri.is_empty() && !is_database_uri(uri))
}

/// Returns whether a source is a Delta or Iceberg table in a folder.
pub fn has_table_format(section: &FlowSection) -> bool {
    channel_uri(section).is_some() && !required_packages(section).is_empty()
}

/// Returns the modules whose requirements are needed to read a source.
pub(super) fn required_packages(section: &FlowSection) -> &'static [&'static str] {
    if let Some(packages) = server_packages(string_value(section, "uri")) {
        return packages;
    }
    match string_value(section, "format") {
        "delta" => &[DELTA_PACKAGES],
        "iceberg" => &[ICEBERG_PACKAGES],
        _ if split_metadata_uri(section).is_some() => &[ICEBERG_PACKAGES],
        _ => &[],
    }
}

/// Returns whether a source has a password or a token, in a key or in a URI.
pub(super) fn has_password(section: &FlowSection) -> bool {
    let uris = ["uri", "endpoint"].map(|key| string_value(section, key));
    section.contains_key("password") || uris.into_iter().any(uri_has_password)
}

fn uri_has_password(uri: &str) -> bool {
    let scheme_and_rest =
        uri.split_once("://").filter(|(scheme, _)| !["s3", "gs", "az", "file"].contains(scheme));
    let login = scheme_and_rest.and_then(|(_, rest)| rest.rsplit_once('@'));
    let has_login_password = login.is_some_and(|(login, _)| login.contains(':'));

    let lowercase_uri = uri.to_lowercase();
    let has_token = scheme_and_rest.is_some() && lowercase_uri.contains("token=");
    has_login_password || has_token || lowercase_uri.contains("password=")
}
