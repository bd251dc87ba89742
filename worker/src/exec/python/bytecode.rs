//! Precompiles the modules of an environment, with `python/cohort/bytecode.py`.

use std::path::Path;
use std::process::Command;

use super::indexes;

/// Programs cannot write to a shared environment, so each of them would compile the modules that it imports.
pub(super) fn compile_bytecode(environment: &Path) {
    if indexes::variable("UV_COMPILE_BYTECODE").is_none() {
        let mut compile = Command::new(environment.join("bin/python"));
        compile.args(["-I", "-S", "-c", python::file("bytecode.py").unwrap_or_default()]);
        // Programs also run without it.
        let _ = compile.arg(environment).output();
    }
}
