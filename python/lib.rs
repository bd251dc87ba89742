//! The files of the Python package in `cohort/`. The program brings them to wherever they run.
//!
//! Only `frontends/cli` embeds them, and calls [`provide`]. So an edit of Python code rebuilds no other crate.

pub mod automl;
pub mod flow;
pub mod hub;
mod library;
mod sources;
pub mod triton;

use std::path::Path;
use std::sync::OnceLock;

pub use library::{Library, LibraryJobError, SEED_VARIABLE, libraries};

/// The variable that names the administrator's settings of SageMaker's SDK.
pub const SDK_ADMIN_VARIABLE: &str = "SAGEMAKER_ADMIN_CONFIG_OVERRIDE";
/// Where they are without it.
pub const SDK_ADMIN_FILE: &str = "/etc/xdg/sagemaker/config.yaml";

/// The names that `sources.rs` lists, with their texts.
pub type Files = &'static [(&'static str, &'static str)];

static FILES: OnceLock<Files> = OnceLock::new();

/// Hands the files over.
///
/// # Panics
/// If they were used or handed over before.
pub fn provide(files: Files) {
    assert!(FILES.set(files).is_ok(), "`python::provide` must come first, and only once");
}

/// Tests, whose programs cargo names `NAME-HASH`, read them from the repository. Any other program panics without them.
fn files() -> Files {
    FILES.get_or_init(|| {
        let program = std::env::current_exe().unwrap_or_default().to_string_lossy().into_owned();
        let hash = program.rsplit('-').next().unwrap_or_default();
        let is_test = hash.len() == 16 && hash.bytes().all(|it| it.is_ascii_hexdigit());
        assert!(is_test, "`{program}` has no Python files: call `python::provide` in `main`");
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let listed = sources::list(&root).expect("tests run in the repository").into_iter();
        let read = |path| std::fs::read_to_string(path).expect("a source is a text");
        Vec::from_iter(listed.map(|(name, path)| (&*name.leak(), &*read(path).leak()))).leak()
    })
}

/// The text of a script outside of the package, such as `handler.py`.
///
/// # Panics
/// If `sources.rs` does not list it.
pub fn script(name: &str) -> &'static str {
    let found = files().iter().find(|(own, _)| *own == name);
    found.unwrap_or_else(|| panic!("python/sources.rs does not list `{name}`")).1
}

/// The settings of SageMaker's SDK: its default bucket, and no telemetry. `files`: the `s3://` address at which it puts what the
/// user names no place for, if that is not the bucket `cohort`.
pub fn sdk_settings(files: Option<&str>) -> String {
    let settings = include_str!("sdk.yaml");
    let place =
        files.and_then(|uri| uri.strip_prefix("s3://")?.trim_end_matches('/').split_once('/'));
    let Some((bucket, prefix)) = place else { return settings.to_owned() };
    // The SDK lists its prefix without a slash, and `projects/a` is also the beginning of `projects/ab`.
    let prefix = format!("{prefix}/sagemaker");
    let [bucket, prefix] = [bucket, prefix.as_str()].map(serde_json::Value::from);
    let place = format!("DefaultS3Bucket: {bucket}\n        DefaultS3ObjectKeyPrefix: {prefix}");
    settings.replace("DefaultS3Bucket: cohort", &place)
}

/// The text of a file of the package.
pub fn file(path: &str) -> Option<&'static str> {
    below("").find(|(own, _)| *own == path).map(|(_, text)| text)
}

/// The files in a folder such as `libraries/`, by their paths in it.
pub fn below(folder: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    files().iter().filter_map(move |(path, text)| {
        Some((path.strip_prefix("cohort/")?.strip_prefix(folder)?, *text))
    })
}

/// All lists of packages: their names, such as `monitor` and `monitor/clarify`, and their paths.
pub fn lists() -> impl Iterator<Item = (&'static str, &'static str)> {
    below("").filter_map(|(path, _)| {
        Some((path.strip_suffix(".txt")?.trim_end_matches("/requirements"), path))
    })
}

/// The path of the file with the packages that a module such as `a.b` needs: `a/b.txt`, or else the nearest
/// `requirements.txt`.
pub fn requirements(module: &str) -> Option<String> {
    let path = module.replace('.', "/");
    let folders = Path::new(&path).ancestors().map(|it| it.join("requirements.txt"));
    let nearest = folders.map(|path| path.to_string_lossy().into_owned());
    [format!("{path}.txt")].into_iter().chain(nearest).find(|path| file(path).is_some())
}
