//! The keys of an encrypted store: the current one, under which objects are written, and the former ones.
//!
//! The object [`MARK`] names the current key, and has the former keys, encrypted under it. So a host needs only the current
//! key. A process reads the mark again from time to time, and the configured keys if the mark names one that it lacks.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::lock;
use serde::{Deserialize, Serialize};

use super::sealing::{HEADER_BYTES, KEY_BYTES, MasterKey, ObjectKey, SealError, id_text};
use super::secrets::from_hex;
use super::store_key::StoreKey;

/// An object that is not encrypted and contains the id of the store's key.
pub(crate) const MARK: &str = "encryption.json";
/// A writer learns of a new key within this time.
const FRESH: Duration = Duration::from_secs(10);
/// So many former keys fit into a mark.
pub(crate) const FORMER_MAX: usize = 1_000;

/// The content of [`MARK`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Mark {
    /// 1, or 2 if it has former keys.
    pub version: u32,
    pub key_id: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    former: String,
}

impl Mark {
    /// The newest version of its format.
    pub const VERSION: u32 = 2;

    pub fn new(current: &MasterKey, former: &[MasterKey]) -> Result<Self, SealError> {
        let mut mark = Self { version: 1, key_id: id_text(&current.id()), former: String::new() };
        if !former.is_empty() {
            let mut data: Vec<u8> = former.iter().flat_map(MasterKey::bytes).collect();
            let (header, key) = current.seal(MARK)?;
            key.seal(0, true, &mut data)?;
            (mark.version, mark.former) = (Self::VERSION, api::hex([&header[..], &data].concat()));
        }
        Ok(mark)
    }

    fn former(&self, current: &MasterKey) -> Option<Vec<MasterKey>> {
        if self.former.is_empty() {
            return Some(Vec::new());
        }
        let mut bytes = from_hex(&self.former)?;
        let (header, data) = bytes.split_at_mut_checked(HEADER_BYTES)?;
        let plain = current.open(header, MARK).ok()?.open(0, true, data).ok()?;
        Some(plain.as_chunks::<KEY_BYTES>().0.iter().copied().map(MasterKey::new).collect())
    }
}

/// The keys that a process knows.
#[derive(Debug)]
pub(crate) struct Keyring(Mutex<Keys>);

#[derive(Debug)]
struct Keys {
    configured: StoreKey,
    current: MasterKey,
    former: Vec<MasterKey>,
    /// When the mark was last asked for.
    asked: Option<Instant>,
}

impl Keyring {
    pub fn new(configured: StoreKey) -> Self {
        // Of several keys, only the mark tells the current one.
        let asked = (configured.keys.len() == 1).then(Instant::now);
        let current = configured.keys[0].clone();
        Self(Mutex::new(Keys { configured, current, former: Vec::new(), asked }))
    }

    pub fn current(&self) -> MasterKey {
        lock(&self.0).current.clone()
    }

    pub fn former(&self) -> Vec<MasterKey> {
        lock(&self.0).former.clone()
    }

    /// The last of the configured keys.
    pub fn last(&self) -> MasterKey {
        let keys = lock(&self.0);
        keys.configured.keys.last().unwrap_or(&keys.current).clone()
    }

    /// Whether a writer should read the mark first.
    pub fn is_stale(&self) -> bool {
        lock(&self.0).asked.is_none_or(|asked| asked.elapsed() > FRESH)
    }

    /// Follows the mark for a writer, which goes on with its key if that is not possible.
    pub fn refresh(&self, mark: Option<&[u8]>) {
        let mark = mark.and_then(|json| serde_json::from_slice::<Mark>(json).ok());
        if let Some(Err(problem)) = mark.map(|mark| self.follow(&mark)) {
            tracing::warn!("{problem}: add the store's new key to [store.encryption] on this host");
        }
        lock(&self.0).asked = Some(Instant::now());
    }

    /// Takes the key that the mark names as the current one. It may run the key's command.
    pub fn follow(&self, mark: &Mark) -> Result<(), String> {
        let (own, mut configured) = {
            let keys = lock(&self.0);
            (keys.current.clone(), keys.configured.clone())
        };
        let is_named = |key: &&MasterKey| id_text(&key.id()) == mark.key_id;
        let found = &mark.key_id;
        if !configured.keys.iter().chain([&own]).any(|key| is_named(&key)) {
            let loaded = StoreKey::load(&configured.section).map_err(|error| {
                format!("the store is now encrypted under key `{found}`, but {error}")
            })?;
            configured = loaded.unwrap_or(configured);
        }
        let Some(current) = configured.keys.iter().chain([&own]).find(is_named).cloned() else {
            let own = configured.id();
            return Err(format!(
                "the store is encrypted under key `{found}`, the configured key is `{own}`"
            ));
        };
        let former = mark.former(&current).ok_or("its former keys are damaged")?;
        *lock(&self.0) = Keys { configured, current, former, asked: Some(Instant::now()) };
        Ok(())
    }

    /// The key of an existing object, which begins with these bytes.
    pub fn open(&self, header: &[u8], name: &str) -> Result<ObjectKey, SealError> {
        let keys = lock(&self.0);
        keys.current.open(header, name).or_else(|error| {
            let mut others = keys.former.iter().chain(&keys.configured.keys);
            others.find_map(|key| key.open(header, name).ok()).ok_or(error)
        })
    }
}
