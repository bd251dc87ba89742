//! The name prefix that identifies the project of a source folder or an imported model.
//!
//! Such files are stored under a content hash. The prefix precedes that hash, so identical files
//! from two projects are stored separately. Earlier releases treat the prefix as part of the hash.
//! Files stored by those releases, or while access roles are disabled, have no prefix.

const PREFIX_DIGITS: usize = 16;
/// The possible lengths of the hash that follows the prefix.
const HASH_DIGITS: [usize; 2] = [32, 64];

/// Returns a project's prefix. FNV-1a is good enough, because the prefix is not secret and only
/// administrators choose project names.
pub fn for_project(project: &str) -> String {
    let fnv_step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", project.bytes().fold(0xcbf2_9ce4_8422_2325, fnv_step))
}

/// Splits a name into its prefix and hash. The prefix is empty if there is none.
pub fn split(name: &str) -> (&str, &str) {
    let has_prefix = HASH_DIGITS.iter().any(|digits| name.len() == PREFIX_DIGITS + digits)
        && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.split_at(if has_prefix { PREFIX_DIGITS } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_stable_and_can_be_split_off() {
        let prefix = for_project("a");
        let hash = "0".repeat(64);
        assert_eq!(prefix, "af63dc4c8601ec8c");
        assert_eq!(split(&format!("{prefix}{hash}")), (&*prefix, &*hash));
        assert_eq!(split(&hash), ("", &*hash));
    }
}
