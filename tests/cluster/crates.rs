//! What keeps a rebuild small: which crates depend on the protocol, and which embed Python code.

use std::collections::BTreeSet;

use crate::documents::{files, read};

/// The crates that are optimised even for tests.
const NUMERIC: &str =
    "algorithms collective cuda data grammar inference learners ops sampler sniff tables";

/// All packages that are built for one or for its tests.
fn needed_by(lock: &toml::Table, name: &str) -> BTreeSet<String> {
    let packages = lock["package"].as_array().expect("packages");
    let (mut open, mut found) = (vec![name], BTreeSet::new());
    while let Some(name) = open.pop() {
        if found.insert(name.to_owned()) {
            let versions =
                Vec::from_iter(packages.iter().filter(|it| it["name"].as_str() == Some(name)));
            assert!(!versions.is_empty(), "Cargo.lock has no `{name}`");
            let needed =
                versions.into_iter().filter_map(|it| it.get("dependencies")?.as_array()).flatten();
            open.extend(needed.filter_map(|it| it.as_str()?.split(' ').next()));
        }
    }
    found
}

#[test]
fn the_numeric_crates_do_not_depend_on_the_protocol() {
    let lock: toml::Table = read("Cargo.lock").parse().expect("TOML");
    let protocol = |name: &str| {
        let needed = needed_by(&lock, &format!("cohort-{name}"));
        ["cohort-api", "tonic"].map(|it| needed.contains(it))
    };
    assert_eq!(protocol("checkpoint"), [true, true], "indirect dependencies count");
    for name in NUMERIC.split(' ') {
        assert_eq!(protocol(name), [false, false], "`{name}` may use only api/job and api/tls");
    }
}

#[test]
fn only_the_program_embeds_python_code() {
    let embedding = files(&["rs"]).into_iter().filter(|path| {
        let text = read(path);
        let mut calls =
            text.split("include_str!(").skip(1).filter_map(|rest| rest.split(')').next());
        calls.any(|file| file.ends_with(".py\"") || file.contains("python/cohort"))
    });
    let is_test = |path: &str| path.contains("test");
    let found = embedding.map(|path| path.display().to_string()).filter(|path| !is_test(path));
    let found = Vec::from_iter(found.filter(|path| !path.starts_with("frontends/cli/")));
    assert_eq!(found, [""; 0], "list the file in python/sources.rs, and use `python::script`");
}
