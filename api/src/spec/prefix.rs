//! The prefix that says to which project a source folder or an imported model belongs.
//!
//! It precedes the hash in their names, so equal files of two projects are stored twice. Earlier releases take it for a part of
//! the hash. What they have stored has no prefix, and neither has what is stored while roles are off.

const DIGITS: usize = 16;
/// Those of the hashes that follow it.
const HASH_DIGITS: [usize; 2] = [32, 64];

/// That of a project. It is no secret, and only administrators choose the names, so FNV-1a is good enough.
pub fn of_project(project: &str) -> String {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", project.bytes().fold(0xcbf2_9ce4_8422_2325, add))
}

/// The prefix and the hash in a name. The prefix is empty if it has none.
pub fn split(name: &str) -> (&str, &str) {
    let has_prefix = HASH_DIGITS.iter().any(|digits| name.len() == DIGITS + digits)
        && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.split_at(if has_prefix { DIGITS } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_never_changes_and_is_found_again() {
        let (prefix, hash) = (of_project("a"), "0".repeat(64));
        assert_eq!(prefix, "af63dc4c8601ec8c");
        assert_eq!(split(&format!("{prefix}{hash}")), (&*prefix, &*hash));
        assert_eq!(split(&hash), ("", &*hash));
    }
}
