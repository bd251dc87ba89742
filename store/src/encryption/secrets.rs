//! Encrypts, derives and signs values using the cluster token.
//!
//! The secrets that users pass to their commands are stored in records that every client can read,
//! so they are encrypted with a key derived from the token.

use api::Secret;

use crate::encryption::sealing::{HEADER_BYTES, MasterKey, SEGMENT_BYTES};

fn master_key_for(token: &Secret) -> MasterKey {
    MasterKey::new(blake3::derive_key(
        "cohort 2026-12 secrets of commands",
        token.reveal().as_bytes(),
    ))
}

/// Encrypts a value and returns it as hex. Returns `None` if the value exceeds 64 KiB or no
/// randomness is available.
pub fn seal_secret(token: &Secret, name: &str, value: &Secret) -> Option<String> {
    let mut data = value.reveal().as_bytes().to_vec();
    let (header, key) =
        master_key_for(token).new_object_key(name).ok().filter(|_| data.len() <= SEGMENT_BYTES)?;
    // The value fits in one segment, which has index 0 and is the last.
    key.seal(0, true, &mut data).ok()?;
    Some(api::hex([&header[..], &data].concat()))
}

/// Encrypts a secret that only `project` may use. Encryption is deterministic: equal inputs give
/// equal output.
pub fn seal_project_secret(
    token: &Secret,
    project: &str,
    name: &str,
    value: &str,
) -> Option<String> {
    let data = format!("\0{project}\0{value}").into_bytes();
    let mut data = Some(data).filter(|data| data.len() <= SEGMENT_BYTES)?;
    let (header, key) = master_key_for(token).deterministic_object_key(name, &data);
    key.seal(0, true, &mut data).ok()?;
    Some(api::hex([&header[..], &data].concat()))
}

/// Decrypts a value. Returns `None` if it is corrupt or was encrypted with another token or name.
pub fn open_secret(token: &Secret, name: &str, sealed: &str) -> Option<Secret> {
    let bytes = hex::decode(sealed).ok()?;
    let (header, data) = bytes.split_at_checked(HEADER_BYTES)?;
    let key = master_key_for(token).key_from_header(header, name).ok()?;
    let mut data = data.to_vec();
    let plaintext = key.open(0, true, &mut data).ok()?;
    Some(Secret::new(str::from_utf8(plaintext).ok()?))
}

/// Derives a secret that only holders of the token can compute.
pub fn derive_secret(token: &Secret, purpose: &str) -> Secret {
    let key = blake3::derive_key("cohort 2026-12 derived secrets", token.reveal().as_bytes());
    Secret::new(blake3::keyed_hash(&key, purpose.as_bytes()).to_hex().as_str())
}

/// Returns `message` with a signature that binds it to the token and `purpose`. The message is not
/// encrypted.
pub fn sign(token: &Secret, purpose: &str, message: &str) -> String {
    let hex_digits = api::hex(message.as_bytes());
    format!(
        "{hex_digits}.{}",
        derive_secret(token, &format!("signed {purpose} {hex_digits}")).reveal()
    )
}

/// Verifies the output of [`sign`] and returns the message. Returns `None` if it was modified, or
/// signed with another token or purpose.
pub fn verify(token: &Secret, purpose: &str, signed_message: &str) -> Option<String> {
    let (hex_digits, _) = signed_message.split_once('.')?;
    let message = String::from_utf8(hex::decode(hex_digits).ok()?).ok()?;
    // Compare hashes rather than strings, because `blake3::Hash` compares in constant time.
    let hash = |message: &str| blake3::hash(message.as_bytes());
    (hash(&sign(token, purpose, &message)) == hash(signed_message)).then_some(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_valid_only_for_its_token_and_purpose() {
        let [token, other_token] = ["a", "b"].map(Secret::new);
        let signed_message = sign(&token, "session", "änn 7");
        assert_eq!(verify(&token, "session", &signed_message).as_deref(), Some("änn 7"));
        assert_eq!(verify(&other_token, "session", &signed_message), None);
        assert_eq!(verify(&token, "link", &signed_message), None);
        assert_eq!(verify(&token, "session", &signed_message[2..]), None);
        assert_eq!(verify(&token, "session", &signed_message[..signed_message.len() - 1]), None);
    }

    #[test]
    fn secret_decrypts_only_with_the_right_token_and_name() {
        let [token, other_token, value] = ["a", "b", "p4ss wörd"].map(Secret::new);
        let sealed = seal_secret(&token, "KEY", &value).expect("sealed");
        assert_eq!(open_secret(&token, "KEY", &sealed), Some(value.clone()));
        assert_eq!(open_secret(&other_token, "KEY", &sealed), None);
        assert_eq!(open_secret(&token, "OTHER", &sealed), None);
        assert_eq!(open_secret(&token, "KEY", &sealed[2..]), None);
        assert_ne!(seal_secret(&token, "KEY", &value), Some(sealed));
        assert_eq!(seal_secret(&token, "KEY", &Secret::new("x".repeat(65_537))), None);
    }
}
