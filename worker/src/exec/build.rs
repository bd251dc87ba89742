//! Sets up the namespace and environment for an image build. The builder itself is
//! `python/cohort/build`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use api::protocol::capabilities::Capability;
use nix::errno::Errno;
use nix::unistd::geteuid;

use super::{namespace, seccomp};
use crate::host::capabilities::remedy;

/// Makes this process root in its own user namespace, which grants no extra permissions on the
/// host.
pub(super) fn enter() -> io::Result<()> {
    let check_root = |()| if geteuid().is_root() { Ok(()) } else { Err(Errno::EPERM) };
    namespace::enter(Some((0, 0))).and_then(check_root).map_err(|error| {
        io::Error::other(format!("{error}; {}", remedy(Capability::UserNamespaces)))
    })?;

    seccomp::ignore_user_changes()
}

/// Returns the builder's environment variables, including the secret registry password. `cache`
/// holds the project's image layers, and `tunnel_url` leads to the registry through the worker.
pub(crate) fn variables(
    cache: &Path,
    scratch: &Path,
    tunnel_url: &str,
    password: String,
) -> BTreeMap<String, String> {
    let pairs = [
        ("COHORT_BUILD_CACHE", cache.to_string_lossy().into_owned()),
        ("COHORT_BUILD_SCRATCH", scratch.to_string_lossy().into_owned()),
        ("COHORT_REGISTRY_URL", tunnel_url.to_owned()),
        ("COHORT_REGISTRY_PASSWORD", password),
    ];
    pairs.map(|(name, value)| (name.to_owned(), value)).into()
}
