//! Persists the coordinators' addresses, so that a host still finds the cluster after every
//! coordinator in its cluster.toml has been replaced.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::address::Address;

const FILE: &str = "coordinators.json";

/// The addresses of a cluster's coordinators. The default has none, and remembers nothing.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    file: Option<PathBuf>,
    configured: Vec<Address>,
}

#[derive(Default, Serialize, Deserialize)]
struct Learned {
    /// Number of membership changes when the list was saved.
    changes: u64,
    present: Vec<Address>,
    /// Every address ever configured or learned. These distinguish this cluster from another that
    /// uses the same folder.
    seen: BTreeSet<Address>,
}

impl AddressBook {
    /// Opens the address book in a cluster's folder.
    pub fn new(dir: &Path, configured: &[Address]) -> Self {
        Self { file: Some(dir.join(FILE)), configured: configured.to_vec() }
    }

    /// Returns the learned addresses, followed by the configured ones.
    pub fn addresses(&self) -> Vec<Address> {
        let mut all = self.read().present;
        let others: Vec<_> = self.configured.iter().filter(|it| !all.contains(it)).collect();
        all.extend(others.into_iter().cloned());
        all
    }

    /// Saves the members as of `change_count` membership changes, unless a newer list is known.
    pub fn note(&self, changes: u64, present: &[Address]) {
        let (Some(file), mut learned) = (&self.file, self.read()) else { return };
        let is_configured = present.iter().all(|it| self.configured.contains(it));
        if changes <= learned.changes || (is_configured && learned.present.is_empty()) {
            return;
        }

        learned.seen.extend(self.configured.iter().chain(present).cloned());
        (learned.changes, learned.present) = (changes, present.to_vec());

        let write = || -> std::io::Result<()> {
            // Several processes may use the folder.
            let own = file.with_extension(std::process::id().to_string());
            file.parent().into_iter().try_for_each(fs::create_dir_all)?;
            fs::write(&own, serde_json::to_vec(&learned)?)?;
            fs::rename(own, file)
        };
        if let Err(error) = write() {
            tracing::warn!(
                "the coordinators have changed, but `{}` cannot be written ({error}): update coordinator.members",
                file.display()
            );
        }
    }

    fn read(&self) -> Learned {
        let bytes = self.file.as_ref().and_then(|file| fs::read(file).ok());
        let learned = bytes.and_then(|bytes| serde_json::from_slice::<Learned>(&bytes).ok());
        let is_ours = |it: &Learned| self.configured.iter().any(|one| it.seen.contains(one));
        learned.filter(is_ours).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_members_of_the_same_cluster_come_first() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |hosts: &str| -> Vec<Address> {
            hosts.chars().map(|host| format!("{host}:1").parse().expect("an address")).collect()
        };

        let book = AddressBook::new(dir.path(), &at("abc"));
        book.note(1, &at("ab"));
        assert!(!dir.path().join(FILE).exists());

        book.note(7, &at("cde"));
        book.note(4, &at("bcd"));
        assert_eq!(book.addresses(), at("cdeab"));
        assert_eq!(AddressBook::new(dir.path(), &at("a")).addresses(), at("cdea"));
        assert_eq!(AddressBook::new(dir.path(), &at("x")).addresses(), at("x"));

        fs::write(dir.path().join(FILE), "{").expect("written");
        assert_eq!(book.addresses(), at("abc"));
    }
}
