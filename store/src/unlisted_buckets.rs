//! Guards against cloud buckets that are not listed in the configuration.
//!
//! Anyone can own such a bucket name, so a typo could send requests or results to a stranger. A
//! name that resembles a known bucket is rejected, and so is work that would write to an unlisted
//! bucket. Any other bucket is used after one notice per process, except in offline mode.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;

use api::config::StoreSection;
use api::document::closest_name;
use api::offline;
use serde_json::Value;

use crate::default_bucket::DEFAULT_BUCKET;
use crate::error::StoreError;
use crate::{access_scope, s3};

/// The notices that this process has already printed.
static PRINTED_NOTICES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// A name that differs more from a known one, as `acme-logs` from `acme-data`, is another bucket.
const MAX_TYPO_EDITS: usize = 2;

/// Checks a bucket before a request to a public cloud. `bucket` is `NAME` for S3, or `gs://NAME`.
///
/// # Errors
/// Fails if the bucket is unlisted, and it resembles a known one or this process is offline.
pub(crate) fn check_bucket(config: &StoreSection, bucket: &str) -> Result<(), StoreError> {
    let uri = if bucket.contains("://") { bucket.to_owned() } else { format!("s3://{bucket}") };
    let may_read = |known_uri: &str| access_scope::check_manifest_uri(known_uri).is_ok();
    let notice = bucket_notice(config, &uri, false, &may_read).map_err(StoreError::Settings)?;
    if let Some(text) = notice {
        print_once(&text);
    }
    Ok(())
}

/// Returns the notice for a bucket, `None` if the configuration lists it, or the reason for
/// rejecting it. Only buckets that `may_read` accepts count as known, so that the result does not
/// reveal other projects' bucket names.
fn bucket_notice(
    config: &StoreSection,
    uri: &str,
    is_written: bool,
    may_read: &dyn Fn(&str) -> bool,
) -> Result<Option<String>, String> {
    let configured_uris = configured_buckets(config);
    if configured_uris.contains(uri) {
        return Ok(None);
    }

    let cloud = if uri.starts_with("s3://") { "AWS" } else { "Google Cloud" };
    let mut known_buckets = store_buckets(config);
    known_buckets.extend(configured_uris);
    known_buckets.retain(|known_uri| may_read(&format!("{known_uri}/")));

    let suggestion = closest_bucket(uri, &known_buckets);
    let suggestion_text = suggestion
        .map(|suggestion| format!("did you mean `{suggestion}`? Otherwise "))
        .unwrap_or_default();
    let remedy = format!("{suggestion_text}add \"{uri}\" to store.cloud_buckets if it is yours");

    offline::check_host_allowed(&format!("the bucket `{uri}` at {cloud}"), &remedy)
        .map_err(|error| error.to_string())?;
    let problem = format!("no setting lists the bucket `{uri}`");
    let risk = format!("at {cloud}, where anyone could own that name: {remedy}");
    if is_written {
        Err(format!("{problem}, so no results are written to it {risk}"))
    } else if suggestion
        .is_some_and(|known_uri| strsim::levenshtein(uri, known_uri) <= MAX_TYPO_EDITS)
    {
        Err(format!("{problem}, so it is not looked up {risk}"))
    } else {
        Ok(Some(format!("note: {problem}, so it is looked up {risk}")))
    }
}

/// Returns the notices that the leader sends to a client whose request mentions unlisted cloud
/// buckets. `written_uris` are those that the request writes to. `may_read` returns whether the
/// caller may read a URI.
///
/// # Errors
/// Returns the reason for rejecting the request. An offline cluster only warns, because not every
/// URI in a request is used, and its hosts reject those that are.
pub fn notices_for_request(
    config: &StoreSection,
    json: &[u8],
    written_uris: &[String],
    may_read: &dyn Fn(&str) -> bool,
) -> Result<Vec<String>, String> {
    let mut buckets = BTreeSet::new();
    find_buckets(&serde_json::from_slice(json).unwrap_or_default(), &mut buckets);
    // Keep only buckets that would be requested from a public cloud, rather than a custom endpoint.
    buckets.retain(|uri| match uri.starts_with("s3://") {
        true => s3::targets_aws(&config.s3),
        false => {
            config.gcs.endpoint.is_empty() && s3::read_env_var("STORAGE_EMULATOR_HOST").is_none()
        }
    });

    let mut notices = Vec::new();
    for uri in buckets.iter().filter(|uri| !store_buckets(config).contains(*uri)) {
        let is_written = written_uris.iter().any(|it| bucket_of(it).as_ref() == Some(uri));
        match bucket_notice(config, uri, is_written, may_read) {
            Ok(notice) => notices.extend(notice),
            Err(reason) if offline::is_offline() => notices.push(format!("warning: {reason}")),
            Err(reason) => return Err(reason),
        }
    }
    Ok(notices)
}

/// Prints a notice, unless this process already has.
pub fn print_once(text: &str) {
    if api::lock(&PRINTED_NOTICES).insert(text.to_owned()) {
        // A closed terminal must not stop the work.
        let _ = std::io::stderr().write_all(format!("{text}\n").as_bytes());
    }
}

/// Returns the `SCHEME://BUCKET` part of a URI.
fn bucket_of(uri: &str) -> Option<String> {
    let (scheme, rest) = uri.split_once("://")?;
    let name = rest.split('/').next().filter(|name| !name.is_empty())?;
    Some(format!("{scheme}://{name}"))
}

/// Returns the buckets listed in the configuration.
fn configured_buckets(config: &StoreSection) -> BTreeSet<String> {
    let uris = config.cloud_buckets.iter().chain([&config.uri]);
    uris.filter_map(|uri| bucket_of(uri)).collect()
}

/// Returns the buckets that live inside the cluster's store.
fn store_buckets(config: &StoreSection) -> BTreeSet<String> {
    let folder = config.uri.strip_prefix("file://").map(|it| Path::new(it).join("buckets"));
    let entries = folder.and_then(|folder| std::fs::read_dir(folder).ok());
    let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
    let uris = names.map(|name| format!("s3://{}", name.display()));
    let default_bucket =
        (!config.uri.starts_with("s3://")).then(|| format!("s3://{DEFAULT_BUCKET}"));
    uris.filter(|uri| !uri.starts_with("s3://.")).chain(default_bucket).collect()
}

/// Returns the known bucket that `uri` may be a typo of.
fn closest_bucket<'a>(uri: &str, known_buckets: &'a BTreeSet<String>) -> Option<&'a String> {
    let name = |uri: &str| uri.rsplit('/').next().unwrap_or_default().to_lowercase();
    let names = Vec::from_iter(known_buckets.iter().map(|known_uri| name(known_uri)));
    let closest_name = closest_name(&name(uri), &Vec::from_iter(names.iter().map(String::as_str)))?;
    known_buckets.iter().find(|known_uri| name(known_uri) == closest_name)
}

/// Collects the buckets of all `s3://` and `gs://` strings, skipping names that still contain a
/// placeholder.
fn find_buckets(value: &Value, buckets: &mut BTreeSet<String>) {
    match value {
        Value::String(text) if text.starts_with("s3://") || text.starts_with("gs://") => {
            let is_allowed_char = |it: char| it.is_ascii_alphanumeric() || ":/.-_".contains(it);
            buckets.extend(bucket_of(text).filter(|uri| uri.chars().all(is_allowed_char)));
        }
        Value::Array(items) => items.iter().for_each(|child| find_buckets(child, buckets)),
        Value::Object(members) => {
            // Arguments and environment variables are interpreted by the user's code, not by the
            // cluster.
            let relevant_members =
                members.iter().filter(|(key, _)| !["argv", "environment"].contains(&key.as_str()));
            relevant_members.for_each(|(_, child)| find_buckets(child, buckets));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn uri_set(uris: &[&str]) -> BTreeSet<String> {
        uris.iter().map(|uri| (*uri).to_owned()).collect()
    }

    #[test]
    fn typos_get_a_suggestion_and_unrelated_names_do_not() {
        let known_buckets = uri_set(&["s3://cohort", "s3://training-data", "gs://images"]);
        for (uri, expected) in [
            ("s3://cohrot", Some("s3://cohort")),
            ("s3://COHORT", Some("s3://cohort")),
            ("s3://training_data", Some("s3://training-data")),
            ("s3://trainingdata2", Some("s3://training-data")),
            ("s3://images", Some("gs://images")),
            ("s3://sagemaker-sample-files", None),
            ("s3://a", None),
        ] {
            assert_eq!(closest_bucket(uri, &known_buckets).map(String::as_str), expected, "{uri}");
        }
    }

    #[test]
    fn typos_and_writes_are_rejected_unless_the_bucket_is_listed() {
        let cloud_buckets = vec!["s3://training-data".into()];
        let config = StoreSection { cloud_buckets, ..StoreSection::default() };
        let check = |uri: &str, is_written| bucket_notice(&config, uri, is_written, &|_| true);

        assert_eq!(check("s3://training-data", true), Ok(None));
        assert!(check("s3://trainig-data", false).is_err());
        assert!(check("s3://elsewhere", true).is_err());
        for other_bucket in ["s3://elsewhere", "s3://training-logs"] {
            assert_eq!(check(other_bucket, false).is_err(), offline::is_offline());
        }
    }

    #[test]
    fn configured_buckets_include_the_store_and_cloud_buckets() {
        let cloud_buckets = vec!["s3://data/".into(), "gs://more".into()];
        let config = StoreSection {
            uri: "s3://main/store".into(),
            cloud_buckets,
            ..StoreSection::default()
        };
        assert_eq!(configured_buckets(&config), uri_set(&["s3://data", "gs://more", "s3://main"]));
        assert_eq!(
            store_buckets(&config),
            uri_set(&[]),
            "in S3, `cohort` may belong to someone else"
        );
    }

    #[test]
    fn bucket_uris_are_found_anywhere_in_a_request() {
        let request = json!({
            "channels": { "train": { "uri": "s3://one/a" }, "test": "file:///b" },
            "outputs": [{ "uri": "gs://two" }, "s3://{parameters.bucket}/c", "s3://"],
            "argv": ["s3://three"],
        });

        let mut buckets = BTreeSet::new();
        find_buckets(&request, &mut buckets);
        assert_eq!(buckets, uri_set(&["s3://one", "gs://two"]));
    }
}
