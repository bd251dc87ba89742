//! Runs a Jupyter notebook as a command's program. One of Cohort's Python modules executes it, in
//! the interpreter that the command would use.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use api::spec::command::COHORT_PYTHON_PACKAGE;
use serde::{Deserialize, Serialize};

use super::{BuiltinModule, ExtraPackages};

/// The module that runs a notebook, and its dependencies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NotebookRunner {
    pub(crate) module: BuiltinModule,
    /// Provides the module's dependencies that the command's Python lacks.
    #[serde(rename = "added")]
    pub(crate) extra_packages: ExtraPackages,
}

impl NotebookRunner {
    /// The name of the module that runs notebooks.
    pub(crate) const MODULE: &str = "notebook.run";

    /// Returns the arguments that go before the notebook's path.
    pub(super) fn argv_prefix(&self) -> [String; 3] {
        ["python3".into(), "-m".into(), format!("{COHORT_PYTHON_PACKAGE}.{}", self.module.name)]
    }
}

/// Returns whether a file should be run as a notebook. An executable that is merely named like one
/// runs as an ordinary program.
pub(super) fn is_notebook(path: &str) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let is_executable = file.metadata().is_ok_and(|it| it.permissions().mode() & 0o111 != 0);

    let mut first_bytes = Vec::new();
    // Check the content too, because every file on a Windows disk is executable.
    let is_readable = file.take(64).read_to_end(&mut first_bytes).is_ok();
    let text = first_bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&first_bytes);
    is_readable && (!is_executable || text.trim_ascii_start().starts_with(b"{"))
}
