//! A misspelt member reads as absent, and no client looks for one that is written. So every literal name in this crate must be
//! known.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

use super::MODEL;

/// Operations, members and the values of enumerations.
fn known() -> BTreeSet<&'static str> {
    let shapes = MODEL.shapes.values().flat_map(|it| it.members.keys().chain(&it.values));
    let others = include_str!("other-names.txt").lines().filter(|line| !line.starts_with('#'));
    let own = MODEL.operations.keys().chain(shapes).map(String::as_str);
    own.chain(others.flat_map(str::split_whitespace)).collect()
}

/// The unknown names in the literals of some code: `"Name"`, `"/Name/Name"`, `"Name.Name"`. In `"{noun}Name"`, a part of a known
/// name is enough.
fn unknown<'a>(code: &'a str, known: &BTreeSet<&str>) -> Vec<&'a str> {
    let literal = Regex::new(r#""([A-Za-z0-9_/.{}]+)""#).expect("a pattern");
    let between = Regex::new(r"[/.]|\{[a-z0-9_A-Z]*\}").expect("a pattern");
    let is_name = |word: &&str| {
        word.starts_with(char::is_uppercase)
            && word.contains(char::is_lowercase)
            && word.chars().all(char::is_alphanumeric)
    };
    let mut found = Vec::new();
    for (_, [text]) in literal.captures_iter(code).map(|it| it.extract()) {
        let is_part = |word: &str| text.contains('{') && known.iter().any(|it| it.contains(word));
        let names = between.split(text).filter(is_name);
        found.extend(names.filter(|word| !known.contains(word) && !is_part(word)));
    }
    found
}

fn sources(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries.flat_map(|it| sources(it.expect("an entry").path())).collect(),
        Err(_) => Vec::from_iter(Some(path).filter(|it| it.extension() == Some("rs".as_ref()))),
    }
}

#[test]
fn every_literal_member_is_in_the_model() {
    let (known, mut wrong) = (known(), Vec::new());
    let mut files = sources(Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    files.retain(|file| !file.to_string_lossy().ends_with("tests.rs"));
    assert!(files.len() > 50, "{files:?}");
    for file in files {
        let text = fs::read_to_string(&file).expect("a source");
        let code = text.split("#[cfg(test)]\nmod tests {").next().expect("a first part");
        wrong.extend(unknown(code, &known).iter().map(|it| format!("{}: {it}", file.display())));
    }
    assert!(wrong.is_empty(), "misspelt, or missing in model/other-names.txt: {wrong:#?}");
}

#[test]
fn a_misspelt_member_is_found() {
    let code = r#"text(request, "TrainingJobname"); request["RoleArn"]; json!({ "RolArn": 1 });
        request.pointer("/OutputDataConfig/S3OutPath"); format!("{noun}JobStatus"); format!("{noun}JobStatuss")"#;
    assert_eq!(unknown(code, &known()), ["TrainingJobname", "RolArn", "S3OutPath", "JobStatuss"]);
}
