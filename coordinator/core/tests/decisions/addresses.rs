//! Checks that every URI field declares its role (such as read or written) through
//! `api::spec::address`. The permission check would otherwise treat the field as a plain string and
//! require only read access.

use std::fs;
use std::path::{Path, PathBuf};

use api::spec::address::{self, SpecAddress};
use api::spec::command::CommandSpec;
use serde_json::json;

/// Field names that suggest a URI.
const URI_FIELD_NAMES: [&str; 12] = [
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
const URI_DOC_PHRASES: [&str; 5] =
    ["s3://", "file://", "The URI of", "The address of", "The folder "];
/// The fields that need not declare a role, as `(space-separated fields, reason)`.
const EXCEPTIONS: [(&str, &str); 6] = [
    (
        "ImportInput.key ScanRequest.folder RemovedProjectFiles.folder CommandAssignment.outputs",
        "the leader chooses it",
    ),
    (
        "FeatureGroupStatus.offline_uri MonitorStatus.reference GatheredInputs.channels",
        "it is a result",
    ),
    ("PipelineDefinition.outputs CacheLookup.outputs", "it is checked with each step"),
    ("CardExport.folder", "it is checked when the file is written, and never opened again"),
    ("ProjectSpec.folders", "only administrators set it"),
    (
        "CallbackResponse.outputs ProcessingPaths.outputs EngineNode.folder",
        "it is no address of the cluster",
    ),
];

fn source_files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).expect("a folder").map(|it| it.expect("an entry").path());
    paths.flat_map(|path| if path.is_dir() { source_files(&path) } else { vec![path] }).collect()
}

/// Returns the fields in a source file that seem to hold a URI but declare no address type, as
/// `Struct.field`.
fn find_untyped_uri_fields(source: &str) -> Vec<String> {
    let mut untyped_fields = Vec::new();
    let mut preceding_lines = String::new();
    let mut type_name = None;
    for line in source.lines() {
        if let Some(rest) = line.strip_prefix("pub struct ").or(line.strip_prefix("pub enum ")) {
            type_name =
                rest.split([' ', '<']).next().filter(|_| preceding_lines.contains("Serialize"));
        } else if line == "}" {
            type_name = None;
        }

        let line = line.trim().trim_start_matches("pub ");
        if line.starts_with("///") || line.starts_with("#[") || !line.contains([':', '{']) {
            preceding_lines += line;
            continue;
        }

        if let Some((type_name, (name, field_type))) = type_name.zip(line.split_once(": "))
            && (field_type.contains("String") || field_type.contains("PathBuf"))
            && (URI_FIELD_NAMES.contains(&name)
                || URI_DOC_PHRASES.iter().any(|it| preceding_lines.contains(it)))
            && !preceding_lines.contains("address::")
        {
            untyped_fields.push(format!("{type_name}.{name}"));
        }
        preceding_lines.clear();
    }
    untyped_fields
}

#[test]
fn every_uri_field_declares_its_role() {
    let sample =
        "#[derive(Serialize)]\npub struct New {\n    /// As `s3://bucket`.\n    pub to: String,\n}";
    assert_eq!(find_untyped_uri_fields(sample), ["New.to"]);

    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files =
        ["src/kinds", "../../api/src/spec"].map(|it| source_files(&crate_dir.join(it))).concat();
    let read = |path| fs::read_to_string(path).expect("a source file");
    let mut untyped_fields =
        Vec::from_iter(files.iter().flat_map(|path| find_untyped_uri_fields(&read(path))));
    untyped_fields.retain(|field| {
        !EXCEPTIONS.iter().any(|(fields, _)| fields.split(' ').any(|it| it == field))
    });
    assert!(
        untyped_fields.is_empty(),
        "give these a `serialize_with` of `api::spec::address`: {untyped_fields:?}"
    );
}

/// `collect_addresses` recognises the types in `api/job` by name, so it would miss a renamed type.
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
        SpecAddress::Source("aa".into()),
        SpecAddress::Read("s3://b/in".into()),
        SpecAddress::Buckets("/all".into()),
        SpecAddress::Subfolder("model".into()),
        SpecAddress::Written("s3://b/out".into()),
        SpecAddress::Text("s3://b/any".into()),
        SpecAddress::Packages { run: "r".into(), digest: "bb".into() },
    ];
    assert_eq!(address::collect_addresses(&command).expect("collected"), expected);

    let channel = api::job::Channel::new("s3://b/in".into());
    assert_eq!(address::collect_addresses(&channel).expect("collected"), expected[1..2]);
}
