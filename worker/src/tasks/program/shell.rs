//! The environment that was active in the shell of the user, joined with that of the worker.

use std::collections::BTreeMap;
use std::path::Path;

use api::spec::command::{ACTIVE_ENVIRONMENT, CommandSpec, SEARCH_PATHS};

/// The variables that replace those of the worker, which `own` reads.
///
/// Folders that the worker searches are still searched. If only the worker is in a Python environment, programs stay in it.
pub(super) fn variables(
    shell: &BTreeMap<String, String>,
    own: impl Fn(&str) -> Option<String>,
) -> BTreeMap<String, String> {
    let keeps_order = ACTIVE_ENVIRONMENT.iter().any(|name| own(name).is_some())
        && !ACTIVE_ENVIRONMENT.iter().any(|name| shell.contains_key(*name));
    let join = |(name, value): (&String, &String)| {
        let Some(own) = own(name).filter(|_| SEARCH_PATHS.contains(&name.as_str())) else {
            return (name.clone(), value.clone());
        };
        let own: Vec<&str> = own.split_terminator(':').collect();
        let first: Vec<&str> =
            value.split(':').filter(|folder| !keeps_order || !own.contains(folder)).collect();
        let rest = own.iter().filter(|folder| !first.contains(folder));
        (name.clone(), first.iter().chain(rest).copied().collect::<Vec<_>>().join(":"))
    };
    shell.iter().map(join).collect()
}

/// The same environment for the server of a command's model. It starts `python3`, so a Python that the command has named
/// by its path comes first.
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

    fn path(shell: &[(&str, &str)], worker: &[(&str, &str)]) -> String {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        variables(&map(shell), |name| map(worker).remove(name))["PATH"].clone()
    }

    #[test]
    fn the_active_environment_of_the_user_comes_first_and_then_that_of_the_worker() {
        let worker = [("PATH", "/w/bin:/bin"), ("VIRTUAL_ENV", "/w")];
        assert_eq!(
            path(&[("PATH", "/c/bin:/bin"), ("CONDA_PREFIX", "/c")], &worker),
            "/c/bin:/bin:/w/bin"
        );
        assert_eq!(path(&[("PATH", "/tools:/bin")], &worker), "/tools:/w/bin:/bin");
        assert_eq!(path(&[("PATH", "/b:/a")], &[("PATH", "/a:/b:/c")]), "/b:/a:/c");
    }
}
