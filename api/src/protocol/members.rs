//! Persists the coordinators' addresses, so that a host still finds the cluster after every
//! coordinator in its cluster.toml has been replaced.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::address::Address;

const FILE_NAME: &str = "coordinators.json";

/// The addresses of a cluster's coordinators. The default value has no addresses, and no file to
/// save them in.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    file: Option<PathBuf>,
    configured_addresses: Vec<Address>,
}

#[derive(Default, Serialize, Deserialize)]
struct SavedMembership {
    /// Number of membership changes when the list was saved.
    #[serde(rename = "changes")]
    change_count: u64,
    #[serde(rename = "present")]
    members: Vec<Address>,
    /// Every address ever configured or learned. These distinguish this cluster from another that
    /// uses the same folder.
    #[serde(rename = "seen")]
    known_addresses: BTreeSet<Address>,
}

impl AddressBook {
    /// Opens the address book in a cluster's folder.
    pub fn new(dir: &Path, configured_addresses: &[Address]) -> Self {
        Self {
            file: Some(dir.join(FILE_NAME)),
            configured_addresses: configured_addresses.to_vec(),
        }
    }

    /// Returns the addresses saved from membership updates, followed by the other configured
    /// addresses.
    pub fn addresses(&self) -> Vec<Address> {
        let mut addresses = self.load_membership().members;
        let extra_addresses: Vec<_> =
            self.configured_addresses.iter().filter(|it| !addresses.contains(it)).collect();
        addresses.extend(extra_addresses.into_iter().cloned());
        addresses
    }

    /// Saves the members as of `change_count` membership changes, unless a newer list is known.
    pub fn save_members(&self, change_count: u64, members: &[Address]) {
        let (Some(file), mut membership) = (&self.file, self.load_membership()) else { return };
        // No file is needed as long as cluster.toml lists every member.
        let all_configured = members.iter().all(|it| self.configured_addresses.contains(it));
        if change_count <= membership.change_count
            || (all_configured && membership.members.is_empty())
        {
            return;
        }

        membership.known_addresses.extend(self.configured_addresses.iter().chain(members).cloned());
        membership.change_count = change_count;
        membership.members = members.to_vec();

        let write = || -> std::io::Result<()> {
            // The process id keeps the temporary name unique, because several processes may share
            // the folder.
            let temp_file = file.with_extension(std::process::id().to_string());
            file.parent().into_iter().try_for_each(fs::create_dir_all)?;
            fs::write(&temp_file, serde_json::to_vec(&membership)?)?;
            fs::rename(temp_file, file)
        };
        if let Err(error) = write() {
            tracing::warn!(
                "the coordinators have changed, but `{}` cannot be written ({error}): update coordinator.members",
                file.display()
            );
        }
    }

    fn load_membership(&self) -> SavedMembership {
        let bytes = self.file.as_ref().and_then(|file| fs::read(file).ok());
        let membership =
            bytes.and_then(|bytes| serde_json::from_slice::<SavedMembership>(&bytes).ok());
        let is_same_cluster = |saved: &SavedMembership| {
            self.configured_addresses.iter().any(|address| saved.known_addresses.contains(address))
        };
        membership.filter(is_same_cluster).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_members_of_the_same_cluster_come_first() {
        let dir = tempfile::tempdir().expect("a folder");
        // Each letter is one host.
        let addresses_of = |hosts: &str| -> Vec<Address> {
            hosts.chars().map(|host| format!("{host}:1").parse().expect("an address")).collect()
        };

        let book = AddressBook::new(dir.path(), &addresses_of("abc"));
        book.save_members(1, &addresses_of("ab"));
        assert!(!dir.path().join(FILE_NAME).exists());

        book.save_members(7, &addresses_of("cde"));
        book.save_members(4, &addresses_of("bcd"));
        assert_eq!(book.addresses(), addresses_of("cdeab"));
        assert_eq!(
            AddressBook::new(dir.path(), &addresses_of("a")).addresses(),
            addresses_of("cdea")
        );
        assert_eq!(AddressBook::new(dir.path(), &addresses_of("x")).addresses(), addresses_of("x"));

        fs::write(dir.path().join(FILE_NAME), "{").expect("written");
        assert_eq!(book.addresses(), addresses_of("abc"));
    }
}
