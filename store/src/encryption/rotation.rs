//! Rotates a store's encryption key while the cluster is running.

use bytes::Bytes;
use serde::Serialize;

use super::keyring::{ENCRYPTION_MARKER, EncryptionMarker, MAX_PREVIOUS_KEYS};
use super::sealing::{MasterKey, format_key_id};
use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// The key IDs before and after a rotation.
#[derive(Clone, Debug, Serialize)]
pub struct KeyRotation {
    /// Existing objects stay encrypted under this key.
    #[serde(rename = "former_key_id")]
    pub previous_key_id: String,
    /// New objects are encrypted under this key.
    pub key_id: String,
}

impl Store {
    /// Makes the last of the configured keys the current one.
    pub async fn rotate_key(&self) -> Result<KeyRotation, StoreError> {
        let settings_error = |problem: String| Err(StoreError::Settings(problem));
        self.check_encryption_key().await?;
        let Some(keyring) = &self.keyring else {
            return settings_error(
                "the store is not encrypted: only a new store can get a key".into(),
            );
        };

        let new_key = keyring.last_configured_key();
        let current_key = keyring.current_key();
        let mut previous_keys = keyring.previous_keys();
        let id = |key: &MasterKey| format_key_id(&key.id());
        let rotation = KeyRotation { previous_key_id: id(&current_key), key_id: id(&new_key) };
        let KeyRotation { previous_key_id, key_id } = &rotation;

        previous_keys.push(current_key);
        if previous_keys.iter().any(|key| key.id() == new_key.id()) {
            return settings_error(format!(
                "the last configured key, `{key_id}`, is or was the store's key: add a new one as \
                 the last line of the key file on every host; `openssl rand -hex 32` generates one"
            ));
        }
        if previous_keys.len() > MAX_PREVIOUS_KEYS {
            return settings_error(format!(
                "the key of a store can be renewed at most {MAX_PREVIOUS_KEYS} times"
            ));
        }

        // Claim the rotation first. If two concurrent rotations succeeded, the marker would lose
        // one of the new keys.
        let claim_key = format!("encryption/after-{previous_key_id}");
        let claim_content = Bytes::from(key_id.clone());
        if !with_retries(|| self.put_if_absent(&claim_key, claim_content.clone())).await? {
            return settings_error(format!(
                "another renewal has already started with the key named by `{claim_key}` in the \
                 store: make that key the last line, and try again"
            ));
        }

        let marker = self.encode_marker(EncryptionMarker::new(&new_key, &previous_keys))?;
        with_retries(|| self.put(ENCRYPTION_MARKER, marker.clone())).await?;
        self.check_encryption_key().await?;
        Ok(rotation)
    }
}

#[cfg(test)]
mod tests {
    use api::config::{EncryptionSection, StoreSection};

    use super::*;

    #[tokio::test]
    async fn open_stores_pick_up_a_rotation_and_the_old_key_cannot_read_new_objects() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}/store", folder.path().display());
        // Writes `keys` to the key file `name`, and opens the store with it. `"11"` is a key of 32
        // bytes 0x11.
        let open = |name: &str, keys: &[&str]| {
            let key_file = folder.path().join(name);
            let lines = Vec::from_iter(keys.iter().map(|digits| digits.repeat(32))).join("\r\n");
            std::fs::write(&key_file, lines).expect("written");
            let encryption = EncryptionSection { key_file, ..EncryptionSection::default() };
            Store::open(&StoreSection { encryption, ..StoreSection::default() }, &uri)
                .expect("opens")
        };

        let old_object = "jobs/a/model/old";
        let new_object = "jobs/a/logs/new";
        let already_open_store = open("key", &["11"]);
        let old_key_store = open("other", &["11"]);
        assert!(
            already_open_store
                .rotate_key()
                .await
                .is_err_and(|it| it.to_string().contains("last line"))
        );

        already_open_store.put(old_object, "1".into()).await.expect("written");
        for keys in [["11", "22"], ["22", "33"]] {
            open("key", &keys).rotate_key().await.expect("renewed");
        }
        open("key", &["22", "33"]).put(new_object, "2".into()).await.expect("written");

        for store in [already_open_store, open("key", &["33"])] {
            assert_eq!(store.get(old_object).await.expect("read"), "1");
            assert_eq!(store.get_range(new_object, 0..1, 1).await.expect("read"), "2");
        }

        assert!(
            old_key_store.get(new_object).await.is_err_and(|error| error.is_encryption_key_error())
        );
        assert!(
            old_key_store
                .check_encryption_key()
                .await
                .is_err_and(|error| error.is_encryption_key_error())
        );
        assert!(open("key", &["33", "11"]).rotate_key().await.is_err());
    }

    #[tokio::test]
    async fn unencrypted_legacy_logs_are_readable_next_to_encrypted_ones() {
        let plain_store =
            Store::with_inner(std::sync::Arc::new(object_store::memory::InMemory::new()), "");
        let encrypted_store =
            plain_store.clone().with_encryption(&crate::StoreKey::from_bytes([1; 32]));
        let [a, b, c] = ["a", "b", "c"].map(|name| format!("jobs/j/metrics/{name}"));
        for (store, key) in
            [(&plain_store, &a), (&plain_store, &b), (&encrypted_store, &b), (&encrypted_store, &c)]
        {
            store.put(key, vec![7; 100].into()).await.expect("written");
        }

        let list = async |store: &Store| {
            let objects = store.list("jobs").await.expect("listed").into_iter();
            // Strip the 15 characters of `jobs/j/metrics/`.
            objects.map(|it| format!("{} {}", &it.key[15..], it.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(list(&encrypted_store).await, ["a 100", "b 100", "c 100"]);
        // Encryption adds a 56-byte header and a 16-byte tag.
        assert_eq!(list(&plain_store).await, ["a 100", "b.sealed 172", "c.sealed 172"]);

        for key in [&a, &b] {
            assert_eq!(encrypted_store.size(key).await, Ok(100));
            assert_eq!(encrypted_store.get(key).await.expect("read"), vec![7; 100]);
            assert_eq!(
                encrypted_store.get_range(key, 98..100, 100).await.expect("read"),
                vec![7; 2]
            );
            assert_eq!(encrypted_store.put_if_absent(key, "other".into()).await, Ok(false));
        }

        encrypted_store.delete_prefix("jobs", |_| false).await.expect("deleted");
        assert_eq!(list(&plain_store).await, [""; 0]);
    }
}
