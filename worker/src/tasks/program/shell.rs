//! Merges the environment of the user's shell with the worker's.

use std::collections::BTreeMap;
use std::path::Path;

use api::spec::command::{ACTIVE_ENVIRONMENT_VARIABLES, CommandSpec, SEARCH_PATH_VARIABLES};

/// Returns the variables that override the worker's, which `worker_env` reads.
///
/// Search paths keep the worker's folders. If only the worker has an active Python environment, it
/// stays active.
pub(super) fn merge_variables(
    shell: &BTreeMap<String, String>,
    worker_env: impl Fn(&str) -> Option<String>,
) -> BTreeMap<String, String> {
    let prefers_worker_env =
        ACTIVE_ENVIRONMENT_VARIABLES.iter().any(|name| worker_env(name).is_some())
            && !ACTIVE_ENVIRONMENT_VARIABLES.iter().any(|name| shell.contains_key(*name));

    let merge = |(name, value): (&String, &String)| {
        let Some(worker_value) =
            worker_env(name).filter(|_| SEARCH_PATH_VARIABLES.contains(&name.as_str()))
        else {
            return (name.clone(), value.clone());
        };
        let worker_dirs: Vec<&str> = worker_value.split_terminator(':').collect();
        let shell_dirs: Vec<&str> = value
            .split(':')
            .filter(|folder| !prefers_worker_env || !worker_dirs.contains(folder))
            .collect();
        let rest = worker_dirs.iter().filter(|folder| !shell_dirs.contains(folder));
        (name.clone(), shell_dirs.iter().chain(rest).copied().collect::<Vec<_>>().join(":"))
    };

    shell.iter().map(merge).collect()
}

/// Returns the shell environment for serving a command's model. The server runs `python3`, so if
/// the command named an interpreter by path, its folder goes first on `PATH`.
pub(super) fn for_serving(spec: &CommandSpec) -> BTreeMap<String, String> {
    let mut shell = spec.shell.clone();
    let program = spec.argv.first().map_or(Path::new(""), Path::new);
    let is_python =
        program.file_name().is_some_and(|name| name.to_string_lossy().starts_with("python"));
    let folder = program.parent().filter(|folder| !folder.as_os_str().is_empty());

    if let Some(folder) = folder.filter(|_| is_python && spec.python.is_none()) {
        let folder = spec.folder.clone().unwrap_or_default().join(folder);
        let rest = shell.get("PATH").map(|rest| format!(":{rest}")).unwrap_or_default();
        shell.insert("PATH".into(), format!("{}{rest}", folder.display()));
    }
    shell
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged_path(shell: &[(&str, &str)], worker: &[(&str, &str)]) -> String {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        merge_variables(&map(shell), |name| map(worker).remove(name))["PATH"].clone()
    }

    #[test]
    fn user_environment_precedes_worker_environment() {
        let worker = [("PATH", "/w/bin:/bin"), ("VIRTUAL_ENV", "/w")];
        assert_eq!(
            merged_path(&[("PATH", "/c/bin:/bin"), ("CONDA_PREFIX", "/c")], &worker),
            "/c/bin:/bin:/w/bin"
        );
        assert_eq!(merged_path(&[("PATH", "/tools:/bin")], &worker), "/tools:/w/bin:/bin");
        assert_eq!(merged_path(&[("PATH", "/b:/a")], &[("PATH", "/a:/b:/c")]), "/b:/a:/c");
    }
}
