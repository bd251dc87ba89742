//! Lists the files of `cohort/` for `lib.rs`.

use std::path::Path;
use std::{env, fs, io};

/// The one file of the package that is elsewhere.
const XGBOOST: &str = "../frontends/sagemaker/src/xgboost.py";

fn main() -> io::Result<()> {
    println!("cargo:rerun-if-changed=cohort");
    println!("cargo:rerun-if-changed={XGBOOST}");
    let mut paths = Vec::new();
    list("", &mut paths)?;
    let files = paths.into_iter().map(|path| (format!("cohort/{path}"), path));
    let mut files = Vec::from_iter(files);
    files.push((XGBOOST.into(), "algorithms/xgboost/__main__.py".into()));
    files.sort();
    let entry = |(file, path): &(String, String)| {
        format!(
            "({path:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {file:?}))),\n"
        )
    };
    let out = env::var_os("OUT_DIR").unwrap_or_default();
    let entries: String = files.iter().map(entry).collect();
    fs::write(Path::new(&out).join("files.rs"), format!("&[\n{entries}]"))
}

/// `folder` is empty or ends with `/`.
fn list(folder: &str, paths: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(format!("cohort/{folder}"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name.ends_with('~') || name == "__pycache__" {
            continue;
        }
        match entry.file_type()?.is_dir() {
            true => list(&format!("{folder}{name}/"), paths)?,
            false => paths.push(format!("{folder}{name}")),
        }
    }
    Ok(())
}
