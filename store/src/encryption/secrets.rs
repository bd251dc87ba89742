//! Secrets of commands, and others that follow from the cluster's token. The former are part of records that every client
//! can read, so they are encrypted with a key that is derived from the token.

use api::Secret;

use crate::encryption::sealing::{HEADER_BYTES, MasterKey, SEGMENT_BYTES};

fn key(token: &Secret) -> MasterKey {
    MasterKey::new(blake3::derive_key(
        "cohort 2026-12 secrets of commands",
        token.reveal().as_bytes(),
    ))
}

/// Encrypts a value of at most 64 KiB. Returns hexadecimal digits. `None`: it is too long, or the system provides no
/// random bytes.
pub fn seal_secret(token: &Secret, name: &str, value: &Secret) -> Option<String> {
    let mut data = value.reveal().as_bytes().to_vec();
    let (header, key) = key(token).seal(name).ok().filter(|_| data.len() <= SEGMENT_BYTES)?;
    key.seal(0, true, &mut data).ok()?;
    Some(api::hex([&header[..], &data].concat()))
}

/// The same for a secret of one project. Equal values give equal digits.
pub fn seal_alike(token: &Secret, project: &str, name: &str, value: &str) -> Option<String> {
    let data = format!("\0{project}\0{value}").into_bytes();
    let mut data = Some(data).filter(|data| data.len() <= SEGMENT_BYTES)?;
    let (header, key) = key(token).seal_alike(name, &data);
    key.seal(0, true, &mut data).ok()?;
    Some(api::hex([&header[..], &data].concat()))
}

/// Decrypts a value. `None`: it was encrypted with another token or for another name, or it is damaged.
pub fn open_secret(token: &Secret, name: &str, sealed: &str) -> Option<Secret> {
    let bytes = from_hex(sealed)?;
    let (header, data) = bytes.split_at_checked(HEADER_BYTES)?;
    let (key, mut data) = (key(token).open(header, name).ok()?, data.to_vec());
    let plain = key.open(0, true, &mut data).ok()?;
    Some(Secret::new(str::from_utf8(plain).ok()?))
}

/// A secret that everybody who has the token can compute, and nobody else.
pub fn derive_secret(token: &Secret, purpose: &str) -> Secret {
    let key = blake3::derive_key("cohort 2026-12 derived secrets", token.reveal().as_bytes());
    Secret::new(blake3::keyed_hash(&key, purpose.as_bytes()).to_hex().as_str())
}

/// A text with a proof that somebody who has the token has written it for this purpose. Everybody can read it.
pub fn sign(token: &Secret, purpose: &str, text: &str) -> String {
    let digits = api::hex(text.as_bytes());
    format!("{digits}.{}", derive_secret(token, &format!("signed {purpose} {digits}")).reveal())
}

/// The text that [`sign`] was given. `None`: it was changed, or signed with another token or for another purpose.
pub fn verify(token: &Secret, purpose: &str, signed: &str) -> Option<String> {
    let text = String::from_utf8(from_hex(signed.split_once('.')?.0)?).ok()?;
    // These hashes are compared in constant time.
    let hash = |text: &str| blake3::hash(text.as_bytes());
    (hash(&sign(token, purpose, &text)) == hash(signed)).then_some(text)
}

pub(crate) fn from_hex(digits: &str) -> Option<Vec<u8>> {
    let pairs = digits.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).ok());
    pairs.map(|pair| u8::from_str_radix(pair?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signed_text_holds_for_one_token_and_purpose() {
        let [token, other] = ["a", "b"].map(Secret::new);
        let signed = sign(&token, "session", "änn 7");
        assert_eq!(verify(&token, "session", &signed).as_deref(), Some("änn 7"));
        assert_eq!(verify(&other, "session", &signed), None);
        assert_eq!(verify(&token, "link", &signed), None);
        assert_eq!(verify(&token, "session", &signed[2..]), None);
        assert_eq!(verify(&token, "session", &signed[..signed.len() - 1]), None);
    }

    #[test]
    fn only_who_has_the_token_reads_a_secret() {
        let [token, other, value] = ["a", "b", "p4ss wörd"].map(Secret::new);
        let sealed = seal_secret(&token, "KEY", &value).expect("sealed");
        assert_eq!(open_secret(&token, "KEY", &sealed), Some(value.clone()));
        assert_eq!(open_secret(&other, "KEY", &sealed), None);
        assert_eq!(open_secret(&token, "OTHER", &sealed), None);
        assert_eq!(open_secret(&token, "KEY", &sealed[2..]), None);
        assert_ne!(seal_secret(&token, "KEY", &value), Some(sealed));
        assert_eq!(seal_secret(&token, "KEY", &Secret::new("x".repeat(65_537))), None);
    }
}
