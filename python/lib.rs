//! The files of the Python package in `cohort/`. The program brings them to wherever they run.

pub mod flow;
mod library;

pub use library::{Library, SEED_VARIABLE, libraries};

/// The variable that names the administrator's settings of SageMaker's SDK.
pub const SDK_ADMIN_VARIABLE: &str = "SAGEMAKER_ADMIN_CONFIG_OVERRIDE";
/// Where they are without it.
pub const SDK_ADMIN_FILE: &str = "/etc/xdg/sagemaker/config.yaml";

/// All files by their paths in the package, with their texts.
pub static FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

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

/// The text of a file.
pub fn file(path: &str) -> Option<&'static str> {
    FILES.iter().find(|(own, _)| *own == path).map(|(_, text)| *text)
}

/// The files in a folder such as `libraries/`, by their paths in it.
pub fn below(folder: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    FILES.iter().filter_map(move |(path, text)| Some((path.strip_prefix(folder)?, *text)))
}

/// The path of the file with the packages that a module such as `a.b` needs: `a/b.txt`, or else the nearest
/// `requirements.txt`.
pub fn requirements(module: &str) -> Option<String> {
    let path = module.replace('.', "/");
    let folders = std::path::Path::new(&path).ancestors().map(|it| it.join("requirements.txt"));
    let nearest = folders.map(|path| path.to_string_lossy().into_owned());
    [format!("{path}.txt")].into_iter().chain(nearest).find(|path| file(path).is_some())
}
