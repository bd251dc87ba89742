//! Recognizes files that must not be copied from a user's folder to the store.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The extensions of source code.
pub const CODE_EXTENSIONS: [&str; 6] = ["py", "sh", "r", "jl", "lua", "sql"];
/// A path that contains one of these substrings may hold secrets.
pub const SECRET_SUBSTRINGS: [&str; 3] = ["secret", "credential", "cluster.toml"];
/// A file whose name has one of these words may hold secrets, unless it is code.
pub const SECRET_WORDS: [&str; 9] =
    ["apikey", "key", "keys", "p12", "password", "passwords", "pem", "pfx", "token"];
/// Files in which common tools keep passwords.
const SECRET_FILES: [&str; 8] = [
    ".envrc",
    ".netrc",
    ".npmrc",
    ".pgpass",
    ".pypirc",
    ".s3cfg",
    ".docker/config.json",
    ".kube/config",
];
/// Tables, whose names often have words such as `key` and `token`.
const TABLE_EXTENSIONS: [&str; 3] = ["csv", "jsonl", "tsv"];
/// The binary formats that hold keys.
const KEY_STORE_EXTENSIONS: [&str; 2] = ["p12", "pfx"];
/// A larger file is treated as data.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns whether a file in `folder` may hold secrets, and so must not be copied to the store,
/// which others may be able to read. Large and binary files count as data.
pub fn may_be_secret(folder: &Path, path: &Path) -> bool {
    let Ok(metadata) = path.metadata() else { return false };
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return false;
    }
    let Ok(bytes) = fs::read(path) else { return true };

    let relative_path = path.strip_prefix(folder).unwrap_or(path).to_string_lossy().to_lowercase();
    let name = relative_path.rsplit('/').next().unwrap_or_default();
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let is_known_file = extension == "env"
        || name.starts_with(".env.")
        || KEY_STORE_EXTENSIONS.contains(&extension)
        || SECRET_FILES.iter().any(|file| Path::new(&relative_path).ends_with(file));
    if is_known_file || bytes.contains(&0) {
        return is_known_file;
    }

    let text = String::from_utf8_lossy(&bytes);
    if text.contains("PRIVATE KEY-----")
        || SECRET_SUBSTRINGS.iter().any(|part| relative_path.contains(part))
    {
        return true;
    }

    let is_harmless = CODE_EXTENSIONS.contains(&extension)
        || TABLE_EXTENSIONS.contains(&extension)
        || text.starts_with("#!")
        || text.starts_with("-----BEGIN CERTIFICATE-----");
    let has_secret_word = name.split(['.', '-', '_', ' ']).any(|word| SECRET_WORDS.contains(&word));
    let is_owner_only = |metadata: &Metadata| metadata.mode() & 0o044 == 0;
    let is_more_private_than_folder =
        is_owner_only(&metadata) && !folder.metadata().is_ok_and(|it| is_owner_only(&it));
    !is_harmless && (has_secret_word || is_more_private_than_folder)
}
