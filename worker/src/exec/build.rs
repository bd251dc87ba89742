//! What the build of an image needs besides its program, `python/cohort/build`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::{namespace, seccomp};

/// Makes this process root in a namespace of its own. An ordinary user gains no right on the host by that.
pub(super) fn enter() -> io::Result<()> {
    namespace::enter(Some((0, 0)))?;
    seccomp::ignore_changes_of_users()
}

/// Its variables, of which one is secret. `cache`: the layers of its project. `url`: that of the worker's tunnel.
pub(crate) fn variables(
    cache: &Path,
    scratch: &Path,
    url: &str,
    password: String,
) -> BTreeMap<String, String> {
    let all = [
        ("COHORT_BUILD_CACHE", cache.to_string_lossy().into_owned()),
        ("COHORT_BUILD_SCRATCH", scratch.to_string_lossy().into_owned()),
        ("COHORT_REGISTRY_URL", url.to_owned()),
        ("COHORT_REGISTRY_PASSWORD", password),
    ];
    all.map(|(name, value)| (name.to_owned(), value)).into()
}
