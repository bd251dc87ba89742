//! Lists the Python files that the binary embeds. The build script of `frontends/cli` also uses
//! this file.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The embedded name and repository path of each file outside `python/cohort`.
const EXTERNAL_FILES: [(&str, &str); 7] = [
    ("cohort/algorithms/xgboost/__main__.py", "frontends/sagemaker/src/xgboost.py"),
    ("conda.py", "frontends/sagemaker/src/conda.py"),
    ("old_numpy.py", "python/sagemaker_shims/old_numpy.py"),
    ("old_versions.py", "python/sagemaker_shims/old_versions.py"),
    ("sdk.py", "frontends/sagemaker/src/sdk.py"),
    ("handler.py", "serve/src/handler.py"),
    ("model.py", "training/algorithms/src/image/model.py"),
];

/// Returns each file's name and its path in the repository at `root`, sorted by name. Names of
/// package files start with `cohort/`.
pub fn list(root: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut files =
        Vec::from(EXTERNAL_FILES.map(|(name, path)| (name.to_owned(), root.join(path))));
    let mut folders = vec![("cohort".to_owned(), root.join("python/cohort"))];
    while let Some((folder, path)) = folders.pop() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !(name.starts_with('.') || name.ends_with('~') || name == "__pycache__") {
                let destination =
                    if entry.file_type()?.is_dir() { &mut folders } else { &mut files };
                destination.push((format!("{folder}/{name}"), entry.path()));
            }
        }
    }

    files.sort();
    Ok(files)
}
