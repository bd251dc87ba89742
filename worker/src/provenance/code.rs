//! Selects the source files in a folder for a code snapshot. A program that runs from its original
//! folder needs no copy, but the snapshot lets it be rerun later.

use std::fs;
use std::path::{Path, PathBuf};

use api::spec::command::CommandSpec;
use ignore::{DirEntry, Walk, WalkBuilder};
use store::FileTree;
use store::secrets::{CODE_EXTENSIONS, SECRET_SUBSTRINGS, SECRET_WORDS, may_be_secret};

/// The file with patterns to exclude. A `!` pattern re-includes files that `.gitignore` excludes.
pub const IGNORE_FILE: &str = ".clusterignore";

const CONFIG_EXTENSIONS: [&str; 7] = ["toml", "yaml", "yml", "cfg", "ini", "gin", "lock"];
/// Data and results use these extensions too. Such a file is included only if the first component
/// of its path contains one of `CONFIG_WORDS`.
const AMBIGUOUS_EXTENSIONS: [&str; 7] = ["conf", "j2", "json", "jsonnet", "md", "txt", "xml"];
const CONFIG_WORDS: [&str; 10] = [
    "conf",
    "config",
    "configs",
    "configuration",
    "hparams",
    "params",
    "prompt",
    "prompts",
    "requirements",
    "settings",
];
/// A larger file, or a folder with more entries, is treated as data.
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_FOLDER_ENTRIES: usize = 1_000;
/// Beyond these limits the folder is unlikely to be a single project, and nothing is copied.
const MAX_ENTRIES: usize = 20_000;
const MAX_FILES: usize = 2_000;
const MAX_TOTAL_BYTES: u64 = 16 << 20;

/// Walks the entries that `should_include` accepts. Skips those matched by `.gitignore` or
/// `.clusterignore`, as well as `.git`, bytecode and virtual environments.
pub fn source_files(
    folder: &Path,
    should_include: impl Fn(&DirEntry) -> bool + Send + Sync + 'static,
) -> Walk {
    let is_source = move |entry: &DirEntry| {
        let is_folder = entry.file_type().is_some_and(|kind| kind.is_dir() || kind.is_symlink());
        let is_virtual_environment = || is_folder && entry.path().join("pyvenv.cfg").exists();
        let is_generated = [".git", "__pycache__"].iter().any(|name| entry.file_name() == *name);
        entry.depth() == 0 || !is_generated && !is_virtual_environment() && should_include(entry)
    };

    let mut walk = WalkBuilder::new(folder);
    walk.hidden(false).ignore(false).require_git(false).add_custom_ignore_filename(IGNORE_FILE);
    walk.filter_entry(is_source).build()
}

/// Interprets the command's arguments and requirements as paths. Such files count as code
/// regardless of extension.
pub(super) fn referenced_paths(spec: &CommandSpec, folder: &Path) -> Vec<PathBuf> {
    let arguments = spec.argv.iter().map(|word| word.split_once('=').map_or(&**word, |it| it.1));
    let requirements = spec.python.iter().map(|python| python.requirements.as_path());
    arguments.map(Path::new).chain(requirements).map(|path| folder.join(path)).collect()
}

/// Lists the code in `folder`, excluding `worker_dir`. Returns `None` if there is none, or too
/// much.
pub(super) fn list_code_files(
    folder: &Path,
    referenced_files: &[PathBuf],
    worker_dir: PathBuf,
) -> Option<FileTree> {
    let should_include = move |entry: &DirEntry| {
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        let is_large =
            || entry.path().read_dir().is_ok_and(|mut it| it.nth(MAX_FOLDER_ENTRIES).is_some());
        let is_folder = entry.file_type().is_some_and(|kind| kind.is_dir());
        !is_hidden && (!is_folder || !worker_dir.starts_with(entry.path()) && !is_large())
    };

    let mut tree = FileTree::default();
    let mut bytes = 0;
    for (visited, entry) in source_files(folder, should_include).flatten().enumerate() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().to_lowercase();
        let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
        let is_code = CODE_EXTENSIONS.contains(&extension);
        let is_known = is_code
            || CONFIG_EXTENSIONS.contains(&extension)
            || referenced_files.iter().any(|referenced| referenced == path);

        if (is_known || AMBIGUOUS_EXTENSIONS.contains(&extension))
            && let Ok(metadata) = entry.metadata()
            && metadata.is_file()
            && metadata.len() <= MAX_FILE_BYTES
            && (is_known || is_config_file(folder, path))
            && !may_be_secret(folder, path)
            && tree.add_path(folder, path).is_ok()
        {
            bytes += metadata.len();
        }

        if visited > MAX_ENTRIES || tree.entries.len() > MAX_FILES || bytes > MAX_TOTAL_BYTES {
            return None;
        }
    }
    Some(tree).filter(|tree| !tree.entries.is_empty())
}

/// Returns whether a text file's path suggests configuration and its contents mention no secret.
fn is_config_file(folder: &Path, path: &Path) -> bool {
    let has_any_word = |text: &str, words: &[&str]| {
        text.to_lowercase().split(|c: char| !c.is_alphanumeric()).any(|word| words.contains(&word))
    };
    let top_level = path
        .strip_prefix(folder)
        .ok()
        .and_then(|relative_path| relative_path.iter().next()?.to_str());
    top_level.is_some_and(|top_level| has_any_word(top_level, &CONFIG_WORDS))
        && fs::read_to_string(path).is_ok_and(|text| {
            !has_any_word(&text, &SECRET_WORDS) && !has_any_word(&text, &SECRET_SUBSTRINGS)
        })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn only_code_is_copied() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let folder = temp_dir.path();
        let included = [
            "conf/a b.yaml",
            "config.json",
            "keys.py",
            "prompts/a.md",
            "run",
            "settings.json",
            "tokenizer.yaml",
            "train.py",
        ];
        let excluded = [
            ".env",
            "cluster.toml",
            "data.csv",
            "db_config.json",
            "out/config.json",
            "results.json",
            "ignored.py",
            "account.json",
            "api_keys.yaml",
            "hf-token",
            "private.yaml",
            "prod.env",
            "secrets.yaml",
            "secrets/db.yaml",
            "state/worker/runs/a.py",
            "venv/lib/a.py",
            "venv/pyvenv.cfg",
        ];

        for name in included.iter().chain(&excluded) {
            fs::create_dir_all(folder.join(name).parent().expect("one")).expect("created");
            fs::write(folder.join(name), "").expect("written");
        }
        fs::write(folder.join(".gitignore"), "ignored.py").expect("written");
        fs::write(folder.join("account.json"), "-----BEGIN PRIVATE KEY-----").expect("written");
        fs::write(folder.join("db_config.json"), r#"{"api_key": "a"}"#).expect("written");
        let file_modes = included.iter().map(|name| (*name, 0o644));
        for (name, mode) in file_modes.chain([("", 0o755), ("private.yaml", 0o600)]) {
            fs::set_permissions(folder.join(name), fs::Permissions::from_mode(mode)).expect("set");
        }

        let line = "./run --config=settings.json .env prod.env account.json hf-token";
        let argv = line.split(' ').map(String::from).collect();
        let referenced_files =
            referenced_paths(&CommandSpec::new("a".parse().expect("a name"), argv), folder);
        let tree = list_code_files(folder, &referenced_files, folder.join("state/worker/runs"))
            .expect("some code");
        assert_eq!(Vec::from_iter(tree.entries.keys()), included);
    }
}
