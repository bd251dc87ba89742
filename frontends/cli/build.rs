//! Build script: lists the Python files that `main.rs` embeds, and sets `COHORT_VERSION` to the
//! version and commit that `cluster --version` prints.

#[path = "../../python/src/sources.rs"]
mod sources;

use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo:rerun-if-env-changed=COHORT_COMMIT");
    let commit_override = env::var("COHORT_COMMIT").ok().filter(|commit| !commit.is_empty());
    let build_label = match commit_override.or_else(packaged_commit) {
        Some(commit) => commit.chars().take(12).collect(),
        // Debug builds omit the commit. Keeping it current would rebuild the binary after every
        // commit, and a stale hash would mislead.
        None if env::var("PROFILE").as_deref() == Ok("debug") => "debug build".to_owned(),
        None => checked_out_commit().unwrap_or_else(|| "unknown commit".to_owned()),
    };
    println!("cargo:rustc-env=COHORT_VERSION={} ({build_label})", env!("CARGO_PKG_VERSION"));

    println!("cargo:rerun-if-changed=../../python/cohort");
    let format_entry = |(name, path)| {
        format!(
            "({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?}))),\n"
        )
    };
    let entries: String =
        sources::list(Path::new("../.."))?.into_iter().map(format_entry).collect();

    let out_dir = env::var_os("OUT_DIR").unwrap_or_default();
    fs::write(Path::new(&out_dir).join("python.rs"), format!("&[\n{entries}]"))
}

/// Returns the commit that `cargo package` recorded.
fn packaged_commit() -> Option<String> {
    let vcs_info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(vcs_info.split('"').skip_while(|word| *word != "sha1").nth(2)?.to_owned())
}

/// Returns the commit of the Git checkout. `cargo install --git` also builds in a checkout.
fn checked_out_commit() -> Option<String> {
    // Check that Git tracks this file, because the sources may have been unpacked inside an
    // unrelated repository.
    run_git(&["ls-files", "--error-unmatch", "build.rs"])?;

    // Rebuild when the commit changes. Watch HEAD's reflog too, because the branch may have no ref
    // file, as after `git gc`.
    let branch = run_git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = run_git(&["rev-parse", "--git-path", name])?;
        // Cargo treats a missing file as changed in every build.
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }

    run_git(&["rev-parse", "--short=12", "HEAD"])
}

fn run_git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
