//! Checks that every API name in this crate's string literals is known. Typos are otherwise silent:
//! a misspelled request field reads as absent, and clients ignore a misspelled response field.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

use super::SERVICE_MODEL;

/// Returns the names of all operations, members and enum values.
fn load_known_names() -> BTreeSet<&'static str> {
    let shapes = SERVICE_MODEL.shapes.values().flat_map(|it| it.members.keys().chain(&it.values));
    let extra_names = include_str!("other-names.txt").lines().filter(|line| !line.starts_with('#'));
    let model_names = SERVICE_MODEL.operations.keys().chain(shapes).map(String::as_str);
    model_names.chain(extra_names.flat_map(str::split_whitespace)).collect()
}

/// Finds unknown names in literals such as `"Name"`, `"/Name/Name"` and `"Name.Name"`. In a format
/// string such as `"{noun}Name"`, a fragment of a known name is accepted.
fn find_unknown_names<'a>(code: &'a str, known_names: &BTreeSet<&str>) -> Vec<&'a str> {
    let literal = Regex::new(r#""([A-Za-z0-9_/.{}]+)""#).expect("a pattern");
    let separator = Regex::new(r"[/.]|\{[a-z0-9_A-Z]*\}").expect("a pattern");
    let is_name = |word: &&str| {
        word.starts_with(char::is_uppercase)
            && word.contains(char::is_lowercase)
            && word.chars().all(char::is_alphanumeric)
    };

    let mut unknown_names = Vec::new();
    for (_, [text]) in literal.captures_iter(code).map(|it| it.extract()) {
        let is_name_fragment =
            |word: &str| text.contains('{') && known_names.iter().any(|it| it.contains(word));
        let names = separator.split(text).filter(is_name);
        unknown_names
            .extend(names.filter(|word| !known_names.contains(word) && !is_name_fragment(word)));
    }
    unknown_names
}

fn list_source_files(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => {
            entries.flat_map(|it| list_source_files(it.expect("an entry").path())).collect()
        }
        Err(_) => Vec::from_iter(Some(path).filter(|it| it.extension() == Some("rs".as_ref()))),
    }
}

#[test]
fn every_literal_member_is_in_the_model() {
    let known_names = load_known_names();
    let mut misspellings = Vec::new();
    let mut files = list_source_files(Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    files.retain(|file| !file.to_string_lossy().ends_with("tests.rs"));
    assert!(files.len() > 50, "{files:?}");

    for file in files {
        let text = fs::read_to_string(&file).expect("a source");
        let code = text.split("#[cfg(test)]\nmod tests {").next().expect("a first part");
        misspellings.extend(
            find_unknown_names(code, &known_names)
                .iter()
                .map(|it| format!("{}: {it}", file.display())),
        );
    }
    assert!(
        misspellings.is_empty(),
        "misspelt, or missing in model/other-names.txt: {misspellings:#?}"
    );
}

#[test]
fn detects_misspelled_members() {
    let code = r#"text(request, "TrainingJobname"); request["RoleArn"]; json!({ "RolArn": 1 });
        request.pointer("/OutputDataConfig/S3OutPath"); format!("{noun}JobStatus"); format!("{noun}JobStatuss")"#;
    assert_eq!(
        find_unknown_names(code, &load_known_names()),
        ["TrainingJobname", "RolArn", "S3OutPath", "JobStatuss"]
    );
}
