//! Starts a program through the launcher of Spark and Ray, which is in `python/cohort/engines`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use api::spec::command::COHORT_PYTHON_PACKAGE;

use super::ExecError;
use super::start::find_program;

/// The module whose requirements provide Spark.
pub(super) const SPARK_MODULE: &str = "engines.spark";

/// Fails if the program will find no Java. This is checked first, because Spark is a large download.
pub(super) fn check_java(variables: &BTreeMap<String, OsString>) -> Result<(), ExecError> {
    let get_variable = |name: &str| variables.get(name).cloned().or_else(|| std::env::var_os(name));
    let java_home = get_variable("JAVA_HOME").filter(|folder| !folder.is_empty());

    let has_java = match java_home {
        Some(folder) => Path::new(&folder).join("bin/java").exists(),
        None => get_variable("PATH").and_then(|path| find_program(&path, "java")).is_some(),
    };
    if has_java { Ok(()) } else { Err(ExecError::NoJava) }
}

/// Returns the words that precede the program's own. `package` is the folder with Cohort's package.
pub(super) fn launcher_argv(package: Option<&Path>) -> Result<[String; 4], ExecError> {
    let package = package.ok_or(ExecError::NoLauncher)?;

    // Variables would also change the search path of the user's program. The empty entry is the
    // working folder, whose files must not shadow the launcher's imports.
    let script = format!(
        "import sys; sys.path[:] = [sys.argv.pop(1), *filter(None, sys.path)]; \
         from {COHORT_PYTHON_PACKAGE}.engines.launch import main; main()"
    );
    Ok(["python3".to_owned(), "-c".to_owned(), script, package.to_string_lossy().into_owned()])
}
