//! Compares the tables with SageMaker's service model, and generates their reference page.
//! `tests/cluster/sagemaker/members.py` compares the other services' tables with botocore.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::SAGEMAKER;
use super::table::{self, Entry, SERVICES, Table, reason_text};
use crate::model::{self, ShapeLayout};

fn classified_members(entry: &Entry) -> Vec<&str> {
    let with_text = [
        &entry.nested,
        &entry.maps,
        &entry.harmless,
        &entry.reported,
        &entry.protections,
        &entry.refused,
    ];
    let names = with_text.into_iter().flat_map(BTreeMap::keys).chain(&entry.applied);
    let mut names: Vec<&str> = names.map(String::as_str).collect();
    names.sort_unstable();
    names
}

/// Returns the structure in a member's shape, and whether a map holds it.
fn structure_in(shape: &'static str) -> Option<(&'static str, bool)> {
    match model::shape_layout(shape) {
        ShapeLayout::Structure(_) => Some((shape, false)),
        ShapeLayout::List(element) => structure_in(element),
        ShapeLayout::Map(value) => structure_in(value).map(|(structure, _)| (structure, true)),
        _ => None,
    }
}

#[test]
fn every_member_of_every_offered_operation_has_exactly_one_class() {
    let table = SERVICES[0].table();
    let offered: BTreeSet<&str> = crate::available_operations().collect();
    assert_eq!(BTreeSet::from_iter(table.operations.keys().map(String::as_str)), offered);

    let with_shape = |(name, entry): (&'static String, &'static Entry)| {
        Some((name.as_str(), entry, model::input_shape_name(name)?))
    };
    let mut pending: Vec<_> = table.operations.iter().filter_map(with_shape).collect();
    let mut visited = BTreeSet::new();
    while let Some((name, entry, shape)) = pending.pop() {
        let ShapeLayout::Structure(members) = model::shape_layout(shape) else { panic!("{shape}") };
        if !visited.insert((name, shape)) {
            continue;
        }

        let expected: Vec<&str> = members.iter().map(|(member, _)| *member).collect();
        assert_eq!(classified_members(entry), expected, "the members of {name} in sagemaker.toml");

        for (member, member_shape) in members {
            let Some((structure, is_map)) = structure_in(member_shape) else { continue };
            assert!(!entry.applied.contains(member), "classify the members of {name}.{member}");

            let (links, other_links) =
                if is_map { (&entry.maps, &entry.nested) } else { (&entry.nested, &entry.maps) };
            assert!(!other_links.contains_key(member), "{name}.{member}: `nested` or `maps`?");
            pending.extend(links.get(member).map(|it| (&**it, &table.structures[it], structure)));
        }
    }
}

#[test]
fn the_tables_have_no_stale_or_dangling_entries() {
    for service in &SERVICES {
        let table = service.table();
        let mut linked = BTreeSet::new();
        for (name, entry) in table.operations.iter().chain(&table.structures) {
            linked.extend(entry.nested.values().chain(entry.maps.values()));

            let unapplied = [&entry.reported, &entry.protections, &entry.refused];
            for member in entry.unless.keys().chain(entry.headers.keys()) {
                assert!(unapplied.iter().any(|it| it.contains_key(member)), "{name}.{member}");
            }
            for reason in unapplied.into_iter().chain([&entry.harmless]).flat_map(|it| it.values())
            {
                assert!(!reason_text(reason).starts_with('@'), "{name}: {reason} is not defined");
            }
            for kind in &entry.records {
                assert!(coordinator_core::kinds::by_name(kind).is_some(), "{name}: {kind}");
            }
        }
        assert_eq!(linked, table.structures.keys().collect(), "structures of {}", service.name);
    }
}

/// Returns the names of a request's reported members. Protections end with `!`.
fn reported_names(operation: &str, request: &Value) -> Vec<String> {
    let findings = table::classify(SAGEMAKER, operation, request);
    let mark = |is_protection| if is_protection { "!" } else { "" };
    findings.reported.iter().map(|it| format!("{}{}", it.name, mark(it.protection))).collect()
}

#[test]
fn only_effective_values_are_reported() {
    let quiet = json!({
        "KmsKeyId": "", "VpcConfig": { "Subnets": [], "SecurityGroupIds": [] }, "Later": false,
        "ProductionVariants": [{
            "EnableSSMAccess": false,
            "RoutingConfig": { "RoutingStrategy": "LEAST_OUTSTANDING_REQUESTS" },
            "ServerlessConfig": { "Get": "Parameters.Config" },
        }],
    });
    assert_eq!(reported_names("CreateEndpointConfig", &quiet), [""; 0]);

    let loud = json!({
        "KmsKeyId": "k", "Later": 0, "LaterKmsKey": "k",
        "ProductionVariants": [{}, { "RoutingConfig": { "RoutingStrategy": "RANDOM" }, "A\nB": 1 }],
    });
    let expected = [
        "KmsKeyId!",
        "Later",
        "LaterKmsKey!",
        "ProductionVariants[1].A B",
        "ProductionVariants[1].RoutingConfig.RoutingStrategy",
    ];
    assert_eq!(reported_names("CreateEndpointConfig", &loud), expected);
}

/// The operations that have a member, keyed by the member's class, name and reason.
type PageRows = BTreeMap<(&'static str, String, String), BTreeSet<&'static str>>;

/// Adds the reported and refused members below `entry`. Each is named with its parent only, so that
/// the operations that share a structure share its rows.
fn collect_rows(
    table: &'static Table,
    operation: &'static str,
    ancestors: &mut Vec<&'static str>,
    entry: &'static Entry,
    rows: &mut PageRows,
) {
    let classes = [
        ("protection", &entry.protections),
        ("refused", &entry.refused),
        ("reported", &entry.reported),
    ];
    for (class, members) in classes {
        for (member, reason) in members {
            let parent = ancestors.last().filter(|_| class != "protection");
            let mut name = match parent {
                Some(parent) => format!("`{parent}.{member}`"),
                None => format!("`{member}`"),
            };
            if let Some(defaults) = entry.unless.get(member) {
                let defaults = defaults.iter().map(|it| it.to_string().replace('"', ""));
                name += &format!(", unless `{}`", Vec::from_iter(defaults).join("` or `"));
            }
            rows.entry((class, name, reason_text(reason).to_owned()))
                .or_default()
                .insert(operation);
        }
    }

    for (member, structure) in entry.nested.iter().chain(&entry.maps) {
        // A search expression contains itself.
        if !ancestors.contains(&member.as_str()) {
            ancestors.push(member);
            collect_rows(table, operation, ancestors, &table.structures[structure], rows);
            ancestors.pop();
        }
    }
}

fn format_service(name: &str, table: &'static Table) -> String {
    let mut rows = PageRows::new();
    for (operation, entry) in &table.operations {
        collect_rows(table, operation, &mut Vec::new(), entry, &mut rows);
    }
    if rows.is_empty() {
        return String::new();
    }

    // Members that differ only in their names share a line.
    let mut lines: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for ((class, member, reason), operations) in rows {
        lines.entry((class, operations, reason)).or_default().push(member);
    }

    let mut text =
        format!("\n## {name}\n\n| member | class | why | operations |\n|---|---|---|---|\n");
    for ((class, operations, reason), members) in lines {
        let operations = Vec::from_iter(operations).join(", ");
        text += &format!("| {} | {class} | {reason} | {operations} |\n", members.join(", "));
    }
    text
}

/// Run with `UPDATE_GOLDEN=1` to regenerate the page.
#[test]
fn the_documentation_lists_the_reported_and_refused_members() {
    const MARKER: &str = "<!-- members -->\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/ignored-settings.md");
    let text = std::fs::read_to_string(path).expect("readable");
    let (intro, actual) = text.split_once(MARKER).expect("a mark");

    let expected: String = SERVICES.iter().map(|it| format_service(it.name, it.table())).collect();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, format!("{intro}{MARKER}{expected}")).expect("written");
    } else {
        assert_eq!(actual, expected, "run this test with UPDATE_GOLDEN=1");
    }
}
