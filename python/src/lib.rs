//! Access to the files of the Python package in `cohort/`. The binary embeds them, so they are
//! available wherever it runs.
//!
//! Only `frontends/cli` embeds the files and calls [`register_files`], so editing Python code
//! rebuilds no other crate.

pub mod automl;
pub mod flow;
pub mod hub;
mod library;
mod sources;
pub mod triton;
pub mod vllm;

use std::path::Path;
use std::sync::OnceLock;

pub use library::{
    DATA_FILES_VARIABLE, GPU_XGBOOST_MODULE, LibraryAlgorithm, LibraryJobError, SEED_VARIABLE,
    XGBOOST_MODULE, change_encodings, libraries,
};

/// The environment variable that points to the SageMaker SDK's admin configuration.
pub const SDK_ADMIN_VARIABLE: &str = "SAGEMAKER_ADMIN_CONFIG_OVERRIDE";
/// The default path of the SageMaker SDK's admin configuration.
pub const SDK_ADMIN_FILE: &str = "/etc/xdg/sagemaker/config.yaml";

/// The name and contents of each file that `sources.rs` lists.
pub type EmbeddedFiles = &'static [(&'static str, &'static str)];

static FILES: OnceLock<EmbeddedFiles> = OnceLock::new();

/// Registers the embedded files.
///
/// # Panics
/// If the files were already read or registered.
pub fn register_files(files: EmbeddedFiles) {
    assert!(FILES.set(files).is_ok(), "`python::register_files` must come first, and only once");
}

/// Returns the registered files. If there are none, test binaries (which cargo names `NAME-HASH`)
/// read them from the repository, and other binaries panic.
fn embedded_files() -> EmbeddedFiles {
    FILES.get_or_init(|| {
        let executable = std::env::current_exe().unwrap_or_default().to_string_lossy().into_owned();
        let hash = executable.rsplit('-').next().unwrap_or_default();
        let is_test = hash.len() == 16 && hash.bytes().all(|it| it.is_ascii_hexdigit());
        assert!(
            is_test,
            "`{executable}` has no Python files: call `python::register_files` in `main`"
        );

        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let source_paths = sources::list(&root).expect("tests run in the repository").into_iter();
        let read = |path| std::fs::read_to_string(path).expect("source files are UTF-8 text");
        Vec::from_iter(source_paths.map(|(name, path)| (&*name.leak(), &*read(path).leak()))).leak()
    })
}

/// Returns the source of a script outside the package, such as `handler.py`.
///
/// # Panics
/// If `sources.rs` does not list it.
pub fn script(name: &str) -> &'static str {
    let entry = embedded_files().iter().find(|(entry_name, _)| *entry_name == name);
    entry.unwrap_or_else(|| panic!("python/src/sources.rs does not list `{name}`")).1
}

/// Returns a SageMaker SDK configuration that sets the default bucket and disables telemetry.
/// `default_uri` is the `s3://` URI for files that the user gives no location for. Without it, the
/// SDK uses the bucket `cohort`.
pub fn sdk_settings(default_uri: Option<&str>) -> String {
    let settings = include_str!("../sdk.yaml");
    let bucket_and_prefix = default_uri
        .and_then(|uri| uri.strip_prefix("s3://")?.trim_end_matches('/').split_once('/'));
    let Some((bucket, prefix)) = bucket_and_prefix else { return settings.to_owned() };

    // Add a subfolder. The SDK lists its prefix without a trailing slash, so `projects/a` alone
    // would also match `projects/ab`.
    let prefix = format!("{prefix}/sagemaker");
    let [bucket, prefix] = [bucket, prefix.as_str()].map(serde_json::Value::from);
    let location_settings =
        format!("DefaultS3Bucket: {bucket}\n        DefaultS3ObjectKeyPrefix: {prefix}");
    settings.replace("DefaultS3Bucket: cohort", &location_settings)
}

/// Returns the contents of a file in the package.
pub fn file(path: &str) -> Option<&'static str> {
    files_under("").find(|(entry_name, _)| *entry_name == path).map(|(_, text)| text)
}

/// Returns the relative path and contents of each file under a folder such as `libraries/`.
pub fn files_under(folder: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    embedded_files().iter().filter_map(move |(path, text)| {
        Some((path.strip_prefix("cohort/")?.strip_prefix(folder)?, *text))
    })
}

/// Returns the name (such as `monitor` or `monitor/clarify`) and path of each requirements file.
pub fn requirement_files() -> impl Iterator<Item = (&'static str, &'static str)> {
    files_under("").filter_map(|(path, _)| {
        Some((path.strip_suffix(".txt")?.trim_end_matches("/requirements"), path))
    })
}

/// Returns the path of a module's requirements file. For `a.b`, that is `a/b.txt` or else the
/// nearest `requirements.txt`.
pub fn requirements_path(module: &str) -> Option<String> {
    let path = module.replace('.', "/");
    let ancestor_files = Path::new(&path).ancestors().map(|it| it.join("requirements.txt"));
    let fallback_paths = ancestor_files.map(|path| path.to_string_lossy().into_owned());
    [format!("{path}.txt")].into_iter().chain(fallback_paths).find(|path| file(path).is_some())
}
