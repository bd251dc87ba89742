//! Keeps rebuilds small by checking which crates depend on the protocol or on the numeric crates,
//! and which embed Python code.

use std::collections::BTreeSet;

use crate::documents::{list_repo_files, read_repo_file};

/// The crates that are optimised even for tests.
const NUMERIC_CRATES: &str =
    "algorithms collective cuda data grammar inference learners ops sampler table-reader tables";

/// Returns every package that is built for the package `name` or for its tests.
fn transitive_dependencies(lock: &toml::Table, name: &str) -> BTreeSet<String> {
    let packages = lock["package"].as_array().expect("packages");
    let mut pending_names = vec![name];
    let mut visited_names = BTreeSet::new();
    while let Some(name) = pending_names.pop() {
        if visited_names.insert(name.to_owned()) {
            let versions =
                Vec::from_iter(packages.iter().filter(|it| it["name"].as_str() == Some(name)));
            assert!(!versions.is_empty(), "Cargo.lock has no `{name}`");
            let dependencies =
                versions.into_iter().filter_map(|it| it.get("dependencies")?.as_array()).flatten();
            pending_names.extend(dependencies.filter_map(|it| it.as_str()?.split(' ').next()));
        }
    }
    visited_names
}

#[test]
fn the_numeric_crates_do_not_depend_on_the_protocol() {
    let lock: toml::Table = read_repo_file("Cargo.lock").parse().expect("TOML");
    let depends_on_protocol = |name: &str| {
        let dependencies = transitive_dependencies(&lock, &format!("cohort-{name}"));
        ["cohort-api", "tonic"].map(|it| dependencies.contains(it))
    };

    assert_eq!(depends_on_protocol("checkpoint"), [true, true], "indirect dependencies count");
    for name in NUMERIC_CRATES.split(' ') {
        assert_eq!(
            depends_on_protocol(name),
            [false, false],
            "`{name}` may use only api/job and api/tls"
        );
    }
}

#[test]
fn the_console_does_not_depend_on_the_numeric_crates() {
    let lock: toml::Table = read_repo_file("Cargo.lock").parse().expect("TOML");
    let dependencies = transitive_dependencies(&lock, "cohort-console");
    assert!(dependencies.contains("cohort-requests"), "this also covers `requests`");

    // The console calls these two itself, and they use no kernels.
    let allowed_names = ["sampler", "table-reader"];
    for name in NUMERIC_CRATES.split(' ').filter(|name| !allowed_names.contains(name)) {
        assert!(
            !dependencies.contains(&format!("cohort-{name}")),
            "the console depends on `{name}`: reach it through `requests::NativeAlgorithms`"
        );
    }
}

#[test]
fn only_the_cli_embeds_python_code() {
    let embedding_files = list_repo_files(&["rs"]).into_iter().filter(|path| {
        let text = read_repo_file(path);
        let mut included_files =
            text.split("include_str!(").skip(1).filter_map(|rest| rest.split(')').next());
        included_files.any(|file| file.ends_with(".py\"") || file.contains("python/cohort"))
    });

    let is_test = |path: &str| path.contains("test");
    let violations =
        embedding_files.map(|path| path.display().to_string()).filter(|path| !is_test(path));
    let violations = Vec::from_iter(violations.filter(|path| !path.starts_with("frontends/cli/")));
    assert_eq!(
        violations, [""; 0],
        "list the file in python/src/sources.rs, and use `python::script`"
    );
}
