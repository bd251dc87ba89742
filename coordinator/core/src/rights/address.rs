//! Whose objects an address names.

use api::protocol::tenant::is_plain_bucket;
use api::records::DEFAULT_PROJECT;

use crate::kinds::team::{Bucket, OWN_BUCKET, Roles};
use crate::kinds::{Kind, team};
use crate::records::{Belongs, Records};

/// The address of the store; empty: not known, because roles were never on.
pub(super) fn store(records: &Records) -> String {
    team::read::<Roles>(records, Roles::ID).map(|found| found.status).unwrap_or_default()
}

/// The rest of an address, if it is this folder or below it.
pub(super) fn below<'a>(uri: &'a str, folder: &str) -> Option<&'a str> {
    let rest = uri.strip_prefix(folder).filter(|_| !folder.is_empty())?;
    rest.strip_prefix('/').or(rest.is_empty().then_some(rest))
}

/// The project of all objects that begin with an address. Empty: they are the cluster's, or those of several projects.
pub fn project_of_address(records: &Records, uri: &str) -> String {
    let path = uri.strip_prefix("s3://").unwrap_or_default();
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    if bucket.is_empty() || path.split('/').any(|part| matches!(part, "." | "..")) {
        return String::new();
    }
    let store = store(records);
    // It is a prefix of the keys of the store, or a reader drops its empty parts.
    let may_be_store = |prefix: &str| prefix.starts_with(key) || path.contains("//");
    let files = match below(uri, &store) {
        Some(inside) => inside.strip_prefix("files/"),
        None if bucket == OWN_BUCKET => Some(key),
        None if below(&store, &format!("s3://{bucket}")).is_some_and(may_be_store) => None,
        None => {
            let owner = records.get_live(Bucket::NAME, bucket).map(|it| Belongs::of(&it.json));
            return match owner {
                Some(owner) => owner.map(|it| it.project().to_owned()).unwrap_or_default(),
                None if is_plain_bucket(bucket) => DEFAULT_PROJECT.to_owned(),
                None => String::new(),
            };
        }
    };
    // In a folder, `a//b` is `a/b`.
    let files = files.filter(|key| !key.starts_with('/') && !"projects/".starts_with(key));
    match files.map(|key| key.strip_prefix("projects/")) {
        Some(Some(rest)) => rest.split_once('/').map_or("", |(project, _)| project).to_owned(),
        Some(None) => DEFAULT_PROJECT.to_owned(),
        None => String::new(),
    }
}
