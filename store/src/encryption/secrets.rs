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

/// Decrypts a value. `None`: it was encrypted with another token or for another name, or it is damaged.
pub fn open_secret(token: &Secret, name: &str, sealed: &str) -> Option<Secret> {
    let digits = sealed.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).ok());
    let bytes =
        digits.map(|pair| u8::from_str_radix(pair?, 16).ok()).collect::<Option<Vec<u8>>>()?;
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

#[cfg(test)]
mod tests {
    use super::*;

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
