//! Checks that the leader treats all record kinds alike. Kind-specific behaviour belongs in that
//! kind's `Hooks`.

use std::fs;
use std::path::{Path, PathBuf};

use coordinator_core::kinds::KINDS;

/// The kinds that the leader may mention: the workloads that it runs, the models that they produce
/// and serve, the images that they run in, and the projects whose quotas they use.
const OF_THE_ENGINE: [&str; 6] = ["job", "command", "replicas", "model", "image", "project"];
/// The files that implement kind-specific parts of the protocol, with the kinds that each may
/// mention.
const EXCEPTIONS: [(&str, &[&str]); 7] = [
    // `Submit` of replicas, from older clients.
    ("core/src/leader/deploy.rs", &["endpoint"]),
    // Any transaction can cause an event.
    ("core/src/leader/events.rs", &["trigger", "event"]),
    // `Log`, `Measure` and `Experiment`.
    ("core/src/leader/tracking.rs", &["run", "experiment"]),
    ("src/leader/term/begin.rs", &["experiment"]),
    ("src/leader/tasks.rs", &["run"]),
    // `Get` works on any run. A key's secret is not in its record.
    ("src/leader/commands.rs", &["run", "key"]),
    // The task that erases a group's values.
    ("src/leader/leader_loop.rs", &["feature-group"]),
];

/// Returns whether the code mentions a kind's constant, type, module or string literal.
fn names(source: &str, kind: &str) -> bool {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code.lines().flat_map(|it| it.split("//").take(1).chain([" "])).collect();

    let module = kind.replace('-', "_");
    let capital = |word: &str| word[..1].to_uppercase() + &word[1..];
    let forms = [
        format!("KIND_{}", module.to_uppercase()),
        format!("{}::NAME", kind.split('-').map(capital).collect::<String>()),
        format!("kinds::{module}"),
        format!("\"{kind}\""),
    ];

    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let is_whole = |(at, form): (usize, &str)| {
        !code[..at].ends_with(is_word) && !code[at + form.len()..].starts_with(is_word)
    };
    let is_imported = code.split("kinds::{").skip(1).any(|rest| {
        rest.split(';').take(1).flat_map(|list| list.split(|c| !is_word(c))).any(|it| it == module)
    });
    is_imported || forms.iter().any(|form| code.match_indices(form.as_str()).any(is_whole))
}

fn sources(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return Vec::from_iter((!path.ends_with("tests.rs")).then(|| path.to_owned()));
    }
    let entries = fs::read_dir(path).expect("a folder");
    entries.flat_map(|entry| sources(&entry.expect("an entry").path())).collect()
}

#[test]
fn the_leader_names_no_kind() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the coordinator's folder");
    let mut found = Vec::new();
    for part in ["core/src/leader.rs", "core/src/leader", "src/leader"] {
        for path in sources(&root.join(part)) {
            let source = fs::read_to_string(&path).expect("readable");
            let excepted = EXCEPTIONS.iter().find(|(file, _)| root.join(file) == path);
            let excepted = excepted.map_or(&[][..], |(_, kinds)| *kinds);
            for kind in KINDS.iter().map(|kind| kind.name()) {
                if !OF_THE_ENGINE.contains(&kind)
                    && !excepted.contains(&kind)
                    && names(&source, kind)
                {
                    found.push(format!("{} names `{kind}`", path.display()));
                }
            }
        }
    }

    assert!(found.is_empty(), "use `Hooks` (kinds/hooks.rs) instead: {found:#?}");
}

#[test]
fn a_kind_is_found_in_all_its_forms_but_not_in_comments() {
    for source in [
        "kind == KIND_FEATURE_GROUP",
        "FeatureGroup::NAME",
        "use crate::kinds::feature_group::Request;",
        "use crate::kinds::{self, feature_group};",
        "kind == \"feature-group\"",
    ] {
        assert!(names(source, "feature-group"), "{source}");
    }
    assert!(!names("KIND_FEATURE_GROUPS // FeatureGroup::NAME", "feature-group"));
}
