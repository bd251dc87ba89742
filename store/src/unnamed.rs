//! Buckets of a cloud that no setting names. Anybody can own such a name, so a typing error would send a request, or results,
//! to a stranger. A process says so once before it uses one, and refuses it if it is offline.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;

use api::config::StoreSection;
use api::document::nearest;
use api::outside::{self, Forbidden};
use serde_json::Value;

use crate::error::StoreError;
use crate::own_bucket::OWN;
use crate::{reach, s3};

/// What this process has printed.
static TOLD: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Call this before a request to a cloud's own servers. `bucket`: `NAME` in S3, or `gs://NAME`.
///
/// # Errors
/// If no setting names the bucket, and this process is offline.
pub(crate) fn check(section: &StoreSection, bucket: &str) -> Result<(), StoreError> {
    let uri = if bucket.contains("://") { bucket.to_owned() } else { format!("s3://{bucket}") };
    let told = notice(section, &uri, &|own| reach::check_named(own).is_ok());
    if let Some(text) = told.map_err(|error| StoreError::Settings(error.to_string()))? {
        tell(&text);
    }
    Ok(())
}

/// What to say about a bucket. `may_read` keeps the names of other projects' buckets out of it.
fn notice(
    section: &StoreSection,
    uri: &str,
    may_read: &dyn Fn(&str) -> bool,
) -> Result<Option<String>, Forbidden> {
    let named = named(section);
    if named.contains(uri) {
        return Ok(None);
    }
    let cloud = if uri.starts_with("s3://") { "AWS" } else { "Google Cloud" };
    let mut own = in_store(section);
    own.extend(named);
    own.retain(|own| may_read(&format!("{own}/")));
    let meant = near_miss(uri, &own);
    let question =
        meant.map(|meant| format!("did you mean `{meant}`? Otherwise ")).unwrap_or_default();
    let remedy = format!("{question}add \"{uri}\" to store.cloud_buckets if it is yours");
    outside::check(&format!("the bucket `{uri}` at {cloud}"), &remedy)?;
    let level = if meant.is_some() { "warning" } else { "note" };
    Ok(Some(format!(
        "{level}: no setting names the bucket `{uri}`, so it is looked for at {cloud}, where anybody can own \
         that name: {remedy}"
    )))
}

/// What the leader tells a client of the buckets in a request that the hosts will look for in a cloud. It refuses none,
/// because not every address in a request is used. `may_read`: whether the caller may read an address.
pub fn notices(
    section: &StoreSection,
    json: &[u8],
    may_read: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let mut buckets = BTreeSet::new();
    find_buckets(&serde_json::from_slice(json).unwrap_or_default(), &mut buckets);
    buckets.retain(|uri| match uri.starts_with("s3://") {
        true => s3::is_at_aws(&section.s3),
        false => section.gcs.endpoint.is_empty() && s3::variable("STORAGE_EMULATOR_HOST").is_none(),
    });
    let unknown = buckets.iter().filter(|uri| !in_store(section).contains(*uri));
    let told = unknown.map(|uri| notice(section, uri, may_read));
    told.filter_map(|told| told.unwrap_or_else(|error| Some(format!("warning: {error}")))).collect()
}

/// Prints a notice, unless this process has done so before.
pub fn tell(text: &str) {
    if api::lock(&TOLD).insert(text.to_owned()) {
        // A closed terminal must not stop the work.
        let _ = std::io::stderr().write_all(format!("{text}\n").as_bytes());
    }
}

/// `s3://NAME` of an address.
fn bucket_of(uri: &str) -> Option<String> {
    let (scheme, rest) = uri.split_once("://")?;
    let name = rest.split('/').next().filter(|name| !name.is_empty())?;
    Some(format!("{scheme}://{name}"))
}

/// The buckets that the settings name.
fn named(section: &StoreSection) -> BTreeSet<String> {
    let all = section.cloud_buckets.iter().chain([&section.uri]);
    all.filter_map(|uri| bucket_of(uri)).collect()
}

/// The buckets that the cluster keeps in its store.
fn in_store(section: &StoreSection) -> BTreeSet<String> {
    let folder = section.uri.strip_prefix("file://").map(|it| Path::new(it).join("buckets"));
    let entries = folder.and_then(|folder| std::fs::read_dir(folder).ok());
    let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
    let uris = names.map(|name| format!("s3://{}", name.display()));
    let own = (!section.uri.starts_with("s3://")).then(|| format!("s3://{OWN}"));
    uris.filter(|uri| !uri.starts_with("s3://.")).chain(own).collect()
}

/// The bucket among `own` that may have been meant.
fn near_miss<'a>(uri: &str, own: &'a BTreeSet<String>) -> Option<&'a String> {
    let name = |uri: &str| uri.rsplit('/').next().unwrap_or_default().to_lowercase();
    let names = Vec::from_iter(own.iter().map(|own| name(own)));
    let found = nearest(&name(uri), &Vec::from_iter(names.iter().map(String::as_str)))?;
    own.iter().find(|own| name(own) == found)
}

/// Adds the buckets of all texts that are addresses in S3 or at Google. A name with a placeholder is none yet.
fn find_buckets(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::String(text) if text.starts_with("s3://") || text.starts_with("gs://") => {
            let is_legal = |it: char| it.is_ascii_alphanumeric() || ":/.-_".contains(it);
            found.extend(bucket_of(text).filter(|uri| uri.chars().all(is_legal)));
        }
        Value::Array(all) => all.iter().for_each(|one| find_buckets(one, found)),
        Value::Object(members) => {
            // What a program does with its arguments and variables is its own matter.
            let used =
                members.iter().filter(|(key, _)| !["argv", "environment"].contains(&key.as_str()));
            used.for_each(|(_, one)| find_buckets(one, found));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn set(uris: &[&str]) -> BTreeSet<String> {
        uris.iter().map(|uri| (*uri).to_owned()).collect()
    }

    #[test]
    fn typing_errors_are_near_misses_and_other_names_are_not() {
        let own = set(&["s3://cohort", "s3://training-data", "gs://images"]);
        for (uri, expected) in [
            ("s3://cohrot", Some("s3://cohort")),
            ("s3://COHORT", Some("s3://cohort")),
            ("s3://training_data", Some("s3://training-data")),
            ("s3://trainingdata2", Some("s3://training-data")),
            ("s3://images", Some("gs://images")),
            ("s3://sagemaker-sample-files", None),
            ("s3://a", None),
        ] {
            assert_eq!(near_miss(uri, &own).map(String::as_str), expected, "{uri}");
        }
    }

    #[test]
    fn the_store_and_the_list_name_buckets() {
        let cloud_buckets = vec!["s3://data/".into(), "gs://more".into()];
        let section = StoreSection {
            uri: "s3://main/store".into(),
            cloud_buckets,
            ..StoreSection::default()
        };
        assert_eq!(named(&section), set(&["s3://data", "gs://more", "s3://main"]));
        assert_eq!(in_store(&section), set(&[]), "in S3, `cohort` may be a stranger's");
    }

    #[test]
    fn addresses_are_found_anywhere_in_a_request() {
        let request = json!({
            "channels": { "train": { "uri": "s3://one/a" }, "test": "file:///b" },
            "outputs": [{ "uri": "gs://two" }, "s3://{parameters.bucket}/c", "s3://"],
            "argv": ["s3://three"],
        });
        let mut found = BTreeSet::new();
        find_buckets(&request, &mut found);
        assert_eq!(found, set(&["s3://one", "gs://two"]));
    }
}
