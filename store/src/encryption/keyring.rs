//! The keys of an encrypted store: the current key, used for new objects, and the previous ones.
//!
//! The [`ENCRYPTION_MARKER`] object identifies the current key and holds the previous keys
//! encrypted under it, so a host needs only the current key. Each process rereads the marker
//! periodically, and reloads its configured keys if the marker refers to an unknown one.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::lock;
use serde::{Deserialize, Serialize};

use super::sealing::{
    EncryptionError, HEADER_BYTES, KEY_BYTES, MasterKey, ObjectKey, format_key_id,
};
use super::store_key::StoreKey;

/// The name of an unencrypted object that holds the ID of the store's current key.
pub(crate) const ENCRYPTION_MARKER: &str = "encryption.json";
/// A writer learns of a new key within this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of previous keys in the marker.
pub(crate) const MAX_PREVIOUS_KEYS: usize = 1_000;

/// The content of [`ENCRYPTION_MARKER`].
#[derive(Serialize, Deserialize)]
pub(crate) struct EncryptionMarker {
    /// The format version: 2 if there are previous keys, otherwise 1.
    pub version: u32,
    pub key_id: String,
    /// The previous keys, encrypted under the current key and hex-encoded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "former")]
    previous_keys: String,
}

impl EncryptionMarker {
    /// The newest format version.
    pub const VERSION: u32 = 2;

    pub fn new(
        current_key: &MasterKey,
        previous_keys: &[MasterKey],
    ) -> Result<Self, EncryptionError> {
        let mut marker = Self {
            version: 1,
            key_id: format_key_id(&current_key.id()),
            previous_keys: String::new(),
        };
        if !previous_keys.is_empty() {
            let mut data: Vec<u8> = previous_keys.iter().flat_map(MasterKey::bytes).collect();
            let (header, key) = current_key.new_object_key(ENCRYPTION_MARKER)?;
            // The keys fit in one segment, which has index 0 and is the last.
            key.seal(0, true, &mut data)?;
            marker.version = Self::VERSION;
            marker.previous_keys = api::hex([&header[..], &data].concat());
        }
        Ok(marker)
    }

    fn decrypt_previous_keys(&self, current_key: &MasterKey) -> Option<Vec<MasterKey>> {
        if self.previous_keys.is_empty() {
            return Some(Vec::new());
        }

        let mut bytes = hex::decode(&self.previous_keys).ok()?;
        let (header, data) = bytes.split_at_mut_checked(HEADER_BYTES)?;
        let plaintext = current_key
            .key_from_header(header, ENCRYPTION_MARKER)
            .ok()?
            .open(0, true, data)
            .ok()?;
        Some(plaintext.as_chunks::<KEY_BYTES>().0.iter().copied().map(MasterKey::new).collect())
    }
}

/// The keys that a process knows.
#[derive(Debug)]
pub(crate) struct Keyring(Mutex<KeyringState>);

#[derive(Debug)]
struct KeyringState {
    /// The keys in this host's configuration.
    store_key: StoreKey,
    current_key: MasterKey,
    previous_keys: Vec<MasterKey>,
    /// The time of the last attempt to read the marker.
    refreshed_at: Option<Instant>,
}

impl Keyring {
    pub fn new(store_key: StoreKey) -> Self {
        // With several configured keys, the marker must be read to find the current one.
        let refreshed_at = (store_key.keys.len() == 1).then(Instant::now);
        let current_key = store_key.keys[0].clone();
        Self(Mutex::new(KeyringState {
            store_key,
            current_key,
            previous_keys: Vec::new(),
            refreshed_at,
        }))
    }

    pub fn current_key(&self) -> MasterKey {
        lock(&self.0).current_key.clone()
    }

    pub fn previous_keys(&self) -> Vec<MasterKey> {
        lock(&self.0).previous_keys.clone()
    }

    /// Returns the last of the configured keys.
    pub fn last_configured_key(&self) -> MasterKey {
        let state = lock(&self.0);
        state.store_key.keys.last().unwrap_or(&state.current_key).clone()
    }

    /// Returns whether the marker should be reread before writing.
    pub fn is_stale(&self) -> bool {
        lock(&self.0)
            .refreshed_at
            .is_none_or(|refreshed_at| refreshed_at.elapsed() > REFRESH_INTERVAL)
    }

    /// Updates the keys from the marker's JSON, if it could be read. On failure, the current key
    /// stays in use.
    pub fn refresh(&self, marker: Option<&[u8]>) {
        let marker = marker.and_then(|json| serde_json::from_slice::<EncryptionMarker>(json).ok());
        if let Some(Err(problem)) = marker.map(|marker| self.apply_marker(&marker)) {
            tracing::warn!("{problem}: add the store's new key to [store.encryption] on this host");
        }
        lock(&self.0).refreshed_at = Some(Instant::now());
    }

    /// Switches to the key that the marker identifies. This may run the configured key command.
    pub fn apply_marker(&self, marker: &EncryptionMarker) -> Result<(), String> {
        let (key_in_use, mut store_key) = {
            let state = lock(&self.0);
            (state.current_key.clone(), state.store_key.clone())
        };
        let matches_marker = |key: &&MasterKey| format_key_id(&key.id()) == marker.key_id;
        let marker_key_id = &marker.key_id;

        if !store_key.keys.iter().chain([&key_in_use]).any(|key| matches_marker(&key)) {
            let reloaded_key = StoreKey::load(&store_key.config).map_err(|error| {
                format!("the store is now encrypted under key `{marker_key_id}`, but {error}")
            })?;
            store_key = reloaded_key.unwrap_or(store_key);
        }

        let Some(current_key) =
            store_key.keys.iter().chain([&key_in_use]).find(matches_marker).cloned()
        else {
            let configured_id = store_key.id();
            return Err(format!(
                "the store is encrypted under key `{marker_key_id}`, the configured key is `{configured_id}`"
            ));
        };

        let previous_keys =
            marker.decrypt_previous_keys(&current_key).ok_or("its previous keys are damaged")?;
        *lock(&self.0) = KeyringState {
            store_key,
            current_key,
            previous_keys,
            refreshed_at: Some(Instant::now()),
        };
        Ok(())
    }

    /// Derives the key of an existing object from its header and name.
    pub fn object_key(&self, header: &[u8], name: &str) -> Result<ObjectKey, EncryptionError> {
        let state = lock(&self.0);
        state.current_key.key_from_header(header, name).or_else(|error| {
            let mut other_keys = state.previous_keys.iter().chain(&state.store_key.keys);
            other_keys.find_map(|key| key.key_from_header(header, name).ok()).ok_or(error)
        })
    }
}
