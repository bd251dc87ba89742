//! A Jupyter notebook as the program of a command. A module of ours runs it in the Python that the command would use.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use api::spec::command::OWN_PACKAGE;
use serde::{Deserialize, Serialize};

use super::{Added, Module};

/// What runs a notebook.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Notebook {
    pub(crate) module: Module,
    /// For the packages of the module that this Python lacks.
    pub(crate) added: Added,
}

impl Notebook {
    /// The name of the module.
    pub(crate) const MODULE: &str = "notebook.run";

    /// The words that go before the notebook.
    pub(super) fn start(&self) -> [String; 3] {
        ["python3".into(), "-m".into(), format!("{OWN_PACKAGE}.{}", self.module.name)]
    }
}

/// Whether a file is meant as a notebook. A program that only has such a name runs as any other.
pub(super) fn is_notebook(path: &str) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let is_executable = file.metadata().is_ok_and(|it| it.permissions().mode() & 0o111 != 0);
    let mut beginning = Vec::new();
    // On the disks of Windows, all files are executable.
    let is_read = file.take(64).read_to_end(&mut beginning).is_ok();
    let text = beginning.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&beginning);
    is_read && (!is_executable || text.trim_ascii_start().starts_with(b"{"))
}
