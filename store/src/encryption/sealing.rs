//! Object encryption: AES-256-GCM over independently readable segments. As in `ring`, to *seal* is
//! to encrypt and authenticate, and to *open* is the reverse.
//!
//! The construction is Tink's streaming AEAD, AES256-GCM-HKDF (Google Tink, "Streaming AEAD",
//! developers.google.com/tink). Hoang and Shen analyse it in "Security of Streaming Encryption in
//! Google's Tink Library" (CCS 2020).
//!
//! It applies STREAM (Hoang, Reyhanitabar, Rogaway, Vizár, "Online Authenticated-Encryption and its
//! Nonce-Reuse Misuse-Resistance", CRYPTO 2015) with a separate key for every object:
//!
//! ```text
//! object   = header ‖ segment 0 ‖ segment 1 ‖ … ‖ segment n
//! header   = magic (8) ‖ key id (8) ‖ salt (32) ‖ nonce prefix (7) ‖ 0
//! key      = HKDF-SHA256(ikm = the store's key, salt = salt, info = "cohort object 1\0" ‖ object's name)
//! segment  = AES-256-GCM(key, nonce, 64 KiB of plaintext; less in the last only) ‖ tag (16)
//! nonce    = nonce prefix (7) ‖ number of the segment (4, big-endian) ‖ 1 if it is the last, else 0
//! key id   = the first 8 bytes of HKDF-SHA256(ikm = the store's key, salt = "", info = "cohort key id")
//! ```
//!
//! Salt and prefix are random at every write, so a nonce is never used twice with one key, however
//! often an object is written. A segment that was moved, repeated or cut off, or that belongs to an
//! object with another name, cannot be decrypted. Unlike in Tink's format, all segments have the same
//! size and the header comes before them, so that the position of a byte can be computed. Names and
//! sizes are not hidden.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Salt};
use ring::rand::{SecureRandom, SystemRandom};

/// Plaintext size of every segment but the last, and the smallest unit that can be read. The tag
/// adds 0.02%.
pub(crate) const SEGMENT_BYTES: usize = 64 << 10;
/// A segment with its tag.
pub(crate) const SEALED_SEGMENT_BYTES: usize = SEGMENT_BYTES + MAX_TAG_LEN;
/// Bytes before the first segment.
pub(crate) const HEADER_BYTES: usize = 56;
/// The first bytes of every encrypted object. No zstd frame, JSON document or safetensors file
/// starts with them. In safetensors, they would mean a header of 10^17 bytes.
pub(crate) const MAGIC: [u8; 8] = *b"COHORT\xe5\x01";
/// Length of the store's key.
pub(crate) const KEY_BYTES: usize = 32;

/// Returns whether `bytes` is the start of an encrypted object.
pub fn is_encrypted(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

const SALT_RANGE: std::ops::Range<usize> = 16..48;
const NONCE_PREFIX_RANGE: std::ops::Range<usize> = 48..55;

/// Identifies a key without revealing anything about it.
pub(crate) type KeyId = [u8; 8];

/// Why an object cannot be encrypted or decrypted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error("it is not encrypted, but the store uses encryption")]
    NotEncrypted,
    #[error("it is encrypted under key `{found}`, the configured key is `{expected}`")]
    WrongKey { found: String, expected: String },
    #[error("its encrypted bytes are not those that were written")]
    Corrupt,
    #[error("it is shorter than expected")]
    Truncated,
    #[error("it was replaced while it was being read")]
    Replaced,
    #[error("it is too large to be encrypted")]
    TooLarge,
    #[error("cannot get random bytes from the OS")]
    NoRandomness,
}

/// The store's key. `Debug` shows only its id.
#[derive(Clone)]
pub(crate) struct MasterKey([u8; KEY_BYTES]);

impl std::fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MasterKey({})", format_key_id(&self.id()))
    }
}

/// The length of a key id, in the form that `ring` needs.
struct KeyIdLength;

impl KeyType for KeyIdLength {
    fn len(&self) -> usize {
        size_of::<KeyId>()
    }
}

impl MasterKey {
    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self(bytes)
    }

    pub fn bytes(&self) -> [u8; KEY_BYTES] {
        self.0
    }

    pub fn id(&self) -> KeyId {
        let prk = Salt::new(HKDF_SHA256, &[]).extract(&self.0);
        let mut id = KeyId::default();
        let result = prk.expand(&[b"cohort key id"], KeyIdLength).and_then(|okm| okm.fill(&mut id));
        result.expect("eight bytes can be derived");
        id
    }

    /// Generates the header and key for a new object.
    pub fn new_object_key(
        &self,
        name: &str,
    ) -> Result<([u8; HEADER_BYTES], ObjectKey), EncryptionError> {
        let mut random = [0; NONCE_PREFIX_RANGE.end - SALT_RANGE.start];
        SystemRandom::new().fill(&mut random).map_err(|_| EncryptionError::NoRandomness)?;
        Ok(self.build_header_and_key(name, random))
    }

    /// Derives a header and key that must be used only for `content`. As in SIV, the salt and nonce
    /// prefix are a keyed hash of the content, so encryption is deterministic.
    pub fn deterministic_object_key(
        &self,
        name: &str,
        content: &[u8],
    ) -> ([u8; HEADER_BYTES], ObjectKey) {
        let key = blake3::derive_key("cohort 2026-12 synthetic salts", &self.0);
        let mut hasher = blake3::Hasher::new_keyed(&key);
        let mut salt_and_nonce_prefix = [0; NONCE_PREFIX_RANGE.end - SALT_RANGE.start];
        hasher.update(blake3::hash(name.as_bytes()).as_bytes()).update(content);
        hasher.finalize_xof().fill(&mut salt_and_nonce_prefix);
        self.build_header_and_key(name, salt_and_nonce_prefix)
    }

    fn build_header_and_key(
        &self,
        name: &str,
        salt_and_nonce_prefix: [u8; NONCE_PREFIX_RANGE.end - SALT_RANGE.start],
    ) -> ([u8; HEADER_BYTES], ObjectKey) {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&MAGIC);
        header[8..16].copy_from_slice(&self.id());
        header[SALT_RANGE.start..NONCE_PREFIX_RANGE.end].copy_from_slice(&salt_and_nonce_prefix);
        (header, self.derive_object_key(&header, name))
    }

    /// Derives the key of an existing object from its header and name.
    pub fn key_from_header(&self, header: &[u8], name: &str) -> Result<ObjectKey, EncryptionError> {
        let Some((header, _)) = header.split_first_chunk::<HEADER_BYTES>() else {
            return Err(EncryptionError::NotEncrypted);
        };
        if header[..8] != MAGIC {
            return Err(EncryptionError::NotEncrypted);
        }
        if header[HEADER_BYTES - 1] != 0 {
            return Err(EncryptionError::Corrupt);
        }

        let key_id = self.id();
        if header[8..16] != key_id {
            let found = format_key_id(&header[8..16]);
            let expected = format_key_id(&key_id);
            return Err(EncryptionError::WrongKey { found, expected });
        }
        Ok(self.derive_object_key(header, name))
    }

    fn derive_object_key(&self, header: &[u8; HEADER_BYTES], name: &str) -> ObjectKey {
        let prk = Salt::new(HKDF_SHA256, &header[SALT_RANGE]).extract(&self.0);
        let info = [b"cohort object 1\0", name.as_bytes()];
        let okm = prk.expand(&info, &AES_256_GCM).expect("one key's bytes can be derived");
        let mut nonce_prefix = [0; NONCE_PREFIX_RANGE.end - NONCE_PREFIX_RANGE.start];
        nonce_prefix.copy_from_slice(&header[NONCE_PREFIX_RANGE]);
        ObjectKey { key: LessSafeKey::new(UnboundKey::from(okm)), nonce_prefix }
    }
}

/// The key of one object. Every write gets a new key.
#[derive(Clone, Debug)]
pub(crate) struct ObjectKey {
    key: LessSafeKey,
    nonce_prefix: [u8; NONCE_PREFIX_RANGE.end - NONCE_PREFIX_RANGE.start],
}

impl ObjectKey {
    fn nonce(&self, segment: u64, is_last: bool) -> Result<Nonce, EncryptionError> {
        let number = u32::try_from(segment).map_err(|_| EncryptionError::TooLarge)?;
        let mut nonce = [0; 12];
        nonce[..7].copy_from_slice(&self.nonce_prefix);
        nonce[7..11].copy_from_slice(&number.to_be_bytes());
        nonce[11] = is_last.into();
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    /// Encrypts a segment in place and appends its tag.
    pub fn seal(
        &self,
        segment: u64,
        is_last: bool,
        data: &mut Vec<u8>,
    ) -> Result<(), EncryptionError> {
        debug_assert!(data.len() <= SEGMENT_BYTES && (is_last || data.len() == SEGMENT_BYTES));
        let nonce = self.nonce(segment, is_last)?;
        let result = self.key.seal_in_place_append_tag(nonce, Aad::empty(), data);
        result.map_err(|_| EncryptionError::TooLarge)
    }

    /// Decrypts a segment in place and returns the plaintext.
    pub fn open<'a>(
        &self,
        segment: u64,
        is_last: bool,
        data: &'a mut [u8],
    ) -> Result<&'a mut [u8], EncryptionError> {
        let nonce = self.nonce(segment, is_last)?;
        self.key.open_in_place(nonce, Aad::empty(), data).map_err(|_| EncryptionError::Corrupt)
    }
}

/// Returns the number of segments for a plaintext size. An empty object has one.
pub(crate) fn segment_count(plaintext_len: u64) -> u64 {
    plaintext_len.div_ceil(SEGMENT_BYTES as u64).max(1)
}

/// Returns the plaintext size of an encrypted object, or `None` if `ciphertext_len` is not a valid
/// size.
pub(crate) fn plaintext_size(ciphertext_len: u64) -> Option<u64> {
    let body_len = ciphertext_len.checked_sub(HEADER_BYTES as u64)?;
    let segments = body_len.div_ceil(SEALED_SEGMENT_BYTES as u64);
    let plaintext_len = body_len.checked_sub(segments.max(1) * MAX_TAG_LEN as u64)?;
    (segment_count(plaintext_len) == segments).then_some(plaintext_len)
}

/// Formats a key ID as hex.
pub(crate) fn format_key_id(id: &[u8]) -> String {
    api::hex(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the encrypted size for a plaintext size.
    fn ciphertext_size(plaintext_len: u64) -> u64 {
        HEADER_BYTES as u64 + plaintext_len + segment_count(plaintext_len) * MAX_TAG_LEN as u64
    }

    fn master_key(byte: u8) -> MasterKey {
        MasterKey::new([byte; KEY_BYTES])
    }

    #[test]
    fn plaintext_size_is_derived_from_ciphertext_size() {
        let segment = SEGMENT_BYTES as u64;
        for plaintext_len in [0, 1, 15, 16, segment - 1, segment, segment + 1, 7 * segment, 1 << 40]
        {
            let ciphertext_len = ciphertext_size(plaintext_len);
            assert_eq!(plaintext_size(ciphertext_len), Some(plaintext_len));
        }

        // The smallest encrypted object has 72 bytes: a header and one tag.
        assert_eq!((0..72).filter_map(plaintext_size).next(), None);

        let boundary = ciphertext_size(segment);
        let sizes_near_boundary: Vec<_> =
            (boundary - 1..boundary + 20).map(plaintext_size).collect();
        assert_eq!(&sizes_near_boundary[..2], &[Some(segment - 1), Some(segment)]);
        // A second segment needs its 16-byte tag and at least one byte, so the sizes in between are
        // invalid.
        assert!(sizes_near_boundary[2..18].iter().all(Option::is_none), "{sizes_near_boundary:?}");
        assert_eq!(sizes_near_boundary[18], Some(segment + 1));
    }

    #[test]
    fn segment_decrypts_only_with_its_own_key_name_and_position() {
        let (header, key) = master_key(7).new_object_key("jobs/a/model/g1/x").expect("seals");
        let mut ciphertext = vec![42; SEGMENT_BYTES];
        key.seal(3, false, &mut ciphertext).expect("seals");
        let open = |key: &MasterKey, name: &str, segment, is_last, ciphertext: &[u8]| {
            let mut data = ciphertext.to_vec();
            let key = key.key_from_header(&header, name)?;
            key.open(segment, is_last, &mut data).map(|plaintext| plaintext.to_vec())
        };

        let name = "jobs/a/model/g1/x";
        assert_eq!(open(&master_key(7), name, 3, false, &ciphertext), Ok(vec![42; SEGMENT_BYTES]));
        for (name, segment, is_last) in
            [(name, 2, false), (name, 3, true), ("jobs/a/model/g2/x", 3, false)]
        {
            let result = open(&master_key(7), name, segment, is_last, &ciphertext);
            assert_eq!(result, Err(EncryptionError::Corrupt), "{name} {segment} {is_last}");
        }

        for offset in [0, 100, SEGMENT_BYTES + 15] {
            let mut corrupted_bytes = ciphertext.clone();
            corrupted_bytes[offset] ^= 1;
            assert_eq!(
                open(&master_key(7), name, 3, false, &corrupted_bytes),
                Err(EncryptionError::Corrupt)
            );
        }

        let wrong_key_result = open(&master_key(8), name, 3, false, &ciphertext);
        assert!(
            matches!(wrong_key_result, Err(EncryptionError::WrongKey { .. })),
            "{wrong_key_result:?}"
        );

        // A second write gets a different header.
        let (second_header, _) = master_key(7).new_object_key(name).expect("seals");
        assert_ne!(header, second_header);
    }

    #[test]
    fn debug_shows_only_the_id_of_a_key() {
        let debug_output = format!("{:?}", master_key(0xab));
        assert!(!debug_output.contains("abab") && !debug_output.contains("171"), "{debug_output}");
        assert_eq!(debug_output.len(), "MasterKey()".len() + 16);
        // Ids must not change, so that existing objects stay readable.
        assert_eq!(format_key_id(&master_key(0).id()), "550fe503ca97be49");
        assert_ne!(master_key(0).id(), master_key(1).id());
    }
}
