//! Checks that every URI field declares its role through `api::spec::address`. An undeclared field
//! would be checked only as a plain string, for read access.

use std::fs;
use std::path::{Path, PathBuf};

use api::spec::address::{self, Address};
use api::spec::command::CommandSpec;
use serde_json::json;

/// Field names that suggest a URI.
const NAMES: [&str; 12] = [
    "uri",
    "data",
    "channels",
    "output",
    "outputs",
    "failures",
    "capture",
    "offline",
    "manifests",
    "labels",
    "folder",
    "folders",
];
/// Phrases in a field's doc comment that suggest a URI.
const WORDS: [&str; 4] = ["s3://", "file://", "The address of", "The folder "];
/// The fields that need no type, and why.
const EXCEPTIONS: [(&str, &str); 6] = [
    ("Import.key Look.folder Leftovers.folder CommandAssignment.outputs", "the leader chooses it"),
    ("FeatureGroupStatus.offline_uri MonitorStatus.reference Gathered.channels", "it is a result"),
    ("Definition.outputs Lookup.outputs", "it is checked with each step"),
    ("Export.folder", "it is checked when the file is written, and never opened again"),
    ("ProjectSpec.folders", "only administrators set it"),
    ("Answer.outputs ProcessingPaths.outputs", "it is no address of the cluster"),
];

fn sources(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).expect("a folder").map(|it| it.expect("an entry").path());
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

/// Returns the fields in a source file that seem to hold a URI but declare no address type, as
/// `Struct.field`.
fn untyped(source: &str) -> Vec<String> {
    let (mut found, mut above, mut owner) = (Vec::new(), String::new(), None);
    for line in source.lines() {
        if let Some(rest) = line.strip_prefix("pub struct ").or(line.strip_prefix("pub enum ")) {
            owner = rest.split([' ', '<']).next().filter(|_| above.contains("Serialize"));
        } else if line == "}" {
            owner = None;
        }

        let line = line.trim().trim_start_matches("pub ");
        if line.starts_with("///") || line.starts_with("#[") || !line.contains([':', '{']) {
            above += line;
            continue;
        }

        if let Some((owner, (name, kind))) = owner.zip(line.split_once(": "))
            && (kind.contains("String") || kind.contains("PathBuf"))
            && (NAMES.contains(&name) || WORDS.iter().any(|it| above.contains(it)))
            && !above.contains("address::")
        {
            found.push(format!("{owner}.{name}"));
        }
        above.clear();
    }
    found
}

#[test]
fn every_field_with_an_address_has_a_type() {
    let sample =
        "#[derive(Serialize)]\npub struct New {\n    /// As `s3://bucket`.\n    pub to: String,\n}";
    assert_eq!(untyped(sample), ["New.to"]);

    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = ["src/kinds", "../../api/src/spec"].map(|it| sources(&own.join(it))).concat();
    let read = |path| fs::read_to_string(path).expect("a source file");
    let mut found = Vec::from_iter(files.iter().flat_map(|path| untyped(&read(path))));
    found.retain(|field| !EXCEPTIONS.iter().any(|(all, _)| all.split(' ').any(|it| it == field)));
    assert!(found.is_empty(), "give these a `serialize_with` of `api::spec::address`: {found:?}");
}

/// The types in `api/job` are recognised by name, so renaming one would break the collection.
#[test]
fn addresses_are_collected_by_their_types() {
    let command: CommandSpec = serde_json::from_value(json!({
        "name": "a", "argv": ["s3://only/for-the-program"], "ranks": 1,
        "source": { "week": 1, "digest": "aa" },
        "channels": { "train": "s3://b/in" },
        "selections": { "train": { "rule": "prefix", "buckets": "/all" } },
        "outputs": [{ "folder": "model", "uri": "s3://b/out", "form": "archive", "when": "at-end" }],
        "environment": { "output": "s3://b/any", "key": "plain" },
        "origin": { "repeats": { "run": "r", "packages": "bb" } },
    }))
    .expect("a command");

    let expected = [
        Address::Source("aa".into()),
        Address::Read("s3://b/in".into()),
        Address::Buckets("/all".into()),
        Address::Subfolder("model".into()),
        Address::Written("s3://b/out".into()),
        Address::Text("s3://b/any".into()),
        Address::Packages { run: "r".into(), digest: "bb".into() },
    ];
    assert_eq!(address::of(&command).expect("collected"), expected);

    let channel = api::job::Channel { uri: "s3://b/in".into(), content_type: None };
    assert_eq!(address::of(&channel).expect("collected"), expected[1..2]);
}
