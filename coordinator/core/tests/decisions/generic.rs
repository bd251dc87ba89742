//! Checks that the leader treats all record kinds alike. Kind-specific behaviour belongs in that
//! kind's `Hooks`.

use std::fs;
use std::path::{Path, PathBuf};

use coordinator_core::kinds::KINDS;

/// The kinds that the leader may mention: the workloads that it runs, the models that they produce
/// and serve, the images that they run in, and the projects whose quotas they use.
const ENGINE_KINDS: [&str; 6] = ["job", "command", "replicas", "model", "image", "project"];
/// The files that implement kind-specific parts of the protocol, with the kinds that each may
/// mention.
const EXCEPTIONS: [(&str, &[&str]); 6] = [
    // Any transaction can cause an event.
    ("core/src/leader/events.rs", &["trigger", "event"]),
    // The `Log`, `Measure` and `Experiment` commands change runs and experiments.
    ("core/src/leader/tracking.rs", &["run", "experiment"]),
    ("src/leader/term/begin.rs", &["experiment"]),
    ("src/leader/tasks.rs", &["run"]),
    // The `Get` command accepts any kind of run. An API key's secret needs special handling because
    // it is not stored in the key's record.
    ("src/leader/commands.rs", &["run", "key"]),
    // The leader loop starts the task that erases a feature group's values.
    ("src/leader/leader_loop.rs", &["feature-group"]),
];

/// The kinds whose Rust type is not simply the kind's name in camel case.
const TYPE_NAMES: [(&str, &str); 5] = [
    ("event", "TriggerEvent"),
    ("experiment", "ExperimentKind"),
    ("key", "ApiKey"),
    ("pipeline-answer", "CallbackResponseKind"),
    ("places", "ClosedLocations"),
];

/// Returns whether the code mentions a kind's constant, type, module or string literal.
fn mentions_kind(source: &str, kind: &str) -> bool {
    // Ignore unit tests and comments.
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code.lines().flat_map(|it| it.split("//").take(1).chain([" "])).collect();

    let module = kind.replace('-', "_");
    let capitalize = |word: &str| word[..1].to_uppercase() + &word[1..];
    let type_name = match TYPE_NAMES.iter().find(|(name, _)| *name == kind) {
        Some((_, type_name)) => (*type_name).to_owned(),
        None => kind.split('-').map(capitalize).collect(),
    };
    let forms = [
        format!("KIND_{}", module.to_uppercase()),
        format!("{type_name}::NAME"),
        format!("kinds::{module}"),
        format!("\"{kind}\""),
    ];

    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let is_whole_word = |(offset, form): (usize, &str)| {
        !code[..offset].ends_with(is_word_char)
            && !code[offset + form.len()..].starts_with(is_word_char)
    };
    let is_imported = code.split("kinds::{").skip(1).any(|rest| {
        rest.split(';')
            .take(1)
            .flat_map(|list| list.split(|c| !is_word_char(c)))
            .any(|it| it == module)
    });
    is_imported || forms.iter().any(|form| code.match_indices(form.as_str()).any(is_whole_word))
}

fn source_files(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return Vec::from_iter((!path.ends_with("tests.rs")).then(|| path.to_owned()));
    }
    let entries = fs::read_dir(path).expect("a folder");
    entries.flat_map(|entry| source_files(&entry.expect("an entry").path())).collect()
}

#[test]
fn leader_has_no_kind_specific_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the coordinator's folder");
    let mut violations = Vec::new();
    for leader_path in ["core/src/leader.rs", "core/src/leader", "src/leader"] {
        for path in source_files(&root.join(leader_path)) {
            let source = fs::read_to_string(&path).expect("readable");
            let allowed_kinds = EXCEPTIONS.iter().find(|(file, _)| root.join(file) == path);
            let allowed_kinds = allowed_kinds.map_or(&[][..], |(_, kinds)| *kinds);
            for kind in KINDS.iter().map(|kind| kind.name()) {
                if !ENGINE_KINDS.contains(&kind)
                    && !allowed_kinds.contains(&kind)
                    && mentions_kind(&source, kind)
                {
                    violations.push(format!("{} names `{kind}`", path.display()));
                }
            }
        }
    }

    assert!(violations.is_empty(), "use `Hooks` (kinds/hooks.rs) instead: {violations:#?}");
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
        assert!(mentions_kind(source, "feature-group"), "{source}");
    }
    assert!(!mentions_kind("KIND_FEATURE_GROUPS // FeatureGroup::NAME", "feature-group"));
}
