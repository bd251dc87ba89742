//! Precompiles the modules of an environment, with `python/cohort/bytecode.py`.

use std::path::Path;
use std::process::Command;

use super::indexes;

/// Compiles bytecode ahead of time. Shared environments are read-only, so every process would
/// otherwise recompile its imports.
pub(super) fn compile_bytecode(environment: &Path) {
    // If the user has set uv's own option, leave the decision to uv.
    if indexes::non_empty_env("UV_COMPILE_BYTECODE").is_none() {
        let mut compile = Command::new(environment.join("bin/python"));
        compile.args(["-I", "-S", "-c", python::file("bytecode.py").unwrap_or_default()]);
        // Bytecode is only an optimization, so errors are ignored.
        let _ = compile.arg(environment).output();
    }
}
