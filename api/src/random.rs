//! Random numbers from the operating system, for secrets and unique ids.

use api_tls::crypto_provider;

use crate::hex;

/// The operating system failed to provide random bytes.
#[derive(Debug, thiserror::Error)]
#[error("the operating system returned no random numbers")]
pub struct RandomError;

/// Length of the secret that the ranks of a job share.
pub const SECRET_BYTES: usize = 32;

/// Returns `N` random bytes as hexadecimal digits.
pub fn random_hex<const N: usize>() -> Result<String, RandomError> {
    let mut bytes = [0_u8; N];
    crypto_provider().secure_random.fill(&mut bytes).map_err(|_| RandomError)?;
    Ok(hex(bytes))
}

/// Returns a random number.
pub fn random_u64() -> Result<u64, RandomError> {
    let mut bytes = [0_u8; 8];
    crypto_provider().secure_random.fill(&mut bytes).map_err(|_| RandomError)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_strings_differ_and_have_the_requested_length() {
        let first = random_hex::<SECRET_BYTES>();
        let second = random_hex::<SECRET_BYTES>();
        let first = first.expect("random");
        let second = second.expect("random");
        assert_eq!((first.len(), second.len()), (64, 64));
        assert!(first.bytes().all(|b| b.is_ascii_hexdigit()), "{first}");
        assert_ne!(first, second);
    }
}
