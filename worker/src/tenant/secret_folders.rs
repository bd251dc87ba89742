//! Keeps secret files hidden from a task when they are replaced.
//!
//! A mount over a file vanishes when the host renames another file over it, and Kubernetes moves all files of a Secret to a
//! new folder at each change. So the task gets an empty folder in the place of the secret's, with the harmless entries that
//! were there at its start.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use store::reach::{kubernetes_volume, without_links};

use crate::exec::namespace::bind;
use crate::paths::descriptor;

/// A folder with more entries is no mere folder of settings.
const ENTRIES_MAX: usize = 64;
/// Tasks must see how these change.
const SYSTEM_FOLDERS: [&str; 9] =
    ["/", "/dev", "/etc", "/home", "/mnt", "/opt", "/run", "/usr", "/var"];

/// Covers the folders of `secrets` with `cover`. `shown`: the paths that the task must see as the host does.
pub(super) fn hide(
    secrets: &[PathBuf],
    shown: &[&Path],
    cover: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    // For a link, both its own place and its target.
    let mut paths = BTreeSet::new();
    for secret in secrets {
        let folder = without_links(&secret.with_file_name(""));
        paths.extend(secret.file_name().map(|name| folder.join(name)));
        paths.insert(without_links(secret));
    }

    let volumes = BTreeSet::from_iter(paths.iter().filter_map(|path| kubernetes_volume(path)));
    let folders: BTreeSet<&Path> = paths
        .iter()
        .filter(|path| !path.is_dir() && kubernetes_volume(path).is_none())
        .filter_map(|path| path.parent())
        .filter(|folder| is_settings_folder(folder, shown))
        .collect();

    for volume in &volumes {
        let opened = File::open(volume)?;
        cover(volume)?;
        // Variables such as SSL_CERT_FILE can name a certificate there.
        for entry in fs::read_dir(descriptor(&opened))?.flatten() {
            let place = volume.join(entry.file_name());
            if let Some(text) =
                public_certificate(&entry.path()).filter(|_| !paths.contains(&place))
            {
                fs::write(place, text)?;
            }
        }
    }

    // Inner folders come first, so that their covers are carried over.
    for folder in folders.into_iter().rev() {
        let opened = File::open(folder)?;
        cover(folder)?;
        for entry in fs::read_dir(descriptor(&opened))?.flatten() {
            let place = folder.join(entry.file_name());
            if !paths.contains(&place) {
                match carry_over(&entry.path(), &place) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    result => result?,
                }
            }
        }
    }
    Ok(())
}

/// Whether tasks can list a folder, but need not see its later changes. That excludes `/etc`, `/tmp` and their project's folders.
fn is_settings_folder(folder: &Path, shown: &[&Path]) -> bool {
    let mode = |path: &Path| path.metadata().map_or(0, |metadata| metadata.mode());
    let is_system = SYSTEM_FOLDERS.iter().any(|system| folder == Path::new(system));
    let is_public = mode(folder) & 0o007 == 0o005;
    let is_shown = shown.iter().any(|path| path.starts_with(folder) || folder.starts_with(path));

    !is_system
        && !folder.starts_with("/proc")
        && is_public
        && !is_shown
        && fs::read_dir(folder).is_ok_and(|mut entries| entries.nth(ENTRIES_MAX).is_none())
}

fn public_certificate(path: &Path) -> Option<String> {
    let has_suffix = path.extension().is_some_and(|suffix| suffix == "pem" || suffix == "crt");
    let text = fs::read_to_string(path).ok().filter(|_| has_suffix)?;
    (text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY")).then_some(text)
}

fn carry_over(original: &Path, place: &Path) -> io::Result<()> {
    let metadata = original.symlink_metadata()?;
    if metadata.is_symlink() {
        return symlink(fs::read_link(original)?, place);
    }

    if metadata.is_dir() {
        fs::create_dir(place)?;
    } else {
        File::create_new(place)?;
    }
    Ok(bind(original, place)?)
}
