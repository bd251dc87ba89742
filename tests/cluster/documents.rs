//! The documentation must match the binary.

use std::path::{Path, PathBuf};

use crate::common::{cluster, repository, run};

#[test]
fn the_page_of_algorithms_is_made_from_their_schemas() {
    let printed = run(cluster().args(["algorithms", "--markdown"])).expect_code(0).stdout + "\n";
    let path = repository("docs/reference/algorithms.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &printed).expect("written");
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(kept, printed, "run the tests with UPDATE_DOCS=1 and read the diff");
}

#[test]
fn every_command_is_in_the_page_of_commands() {
    let help = run(cluster().arg("--help")).expect_code(0).stdout;
    let page = std::fs::read_to_string(repository("docs/reference/commands.md")).expect("there");
    let commands = help.split("Commands:").nth(1).expect("a list").split("Options:").next();
    let mut seen = 0;
    for line in commands.expect("a list").lines() {
        let Some(name) = line.strip_prefix("  ").and_then(|l| l.split_whitespace().next()) else {
            continue;
        };
        if line.starts_with("   ") || name == "help" {
            continue;
        }
        seen += 1;
        assert!(page.contains(&format!("cluster {name}")), "the page lacks `{name}`");
    }
    assert!(seen > 15, "{seen} commands in: {help}");
}

#[test]
fn every_example_is_valid() {
    for example in ["digits", "rust-lm", "fashion-mnist"] {
        let text = std::fs::read_to_string(repository(&format!("examples/{example}/job.toml")));
        let folder = repository(&format!("examples/{example}"));
        let mut spec = api::JobSpec::parse(&text.expect("there"), example, &folder, &[])
            .unwrap_or_else(|e| panic!("{example}: {e}"));
        let schema = algorithms::algorithm(&spec.algorithm).expect("known").schema();
        spec.resolve(&schema).unwrap_or_else(|e| panic!("{example}: {e}"));
    }
}

/// The files with one of these extensions, relative to the repository. Hidden folders, build output and
/// the files of earlier releases are left out.
pub fn files(extensions: &[&str]) -> Vec<PathBuf> {
    let (mut folders, mut found) = (vec![PathBuf::new()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(repository("").join(&folder)).expect("a folder") {
            let entry = entry.expect("an entry");
            let path = folder.join(entry.file_name());
            if entry.file_type().expect("a type").is_dir() {
                let is_foreign = entry.file_name().to_string_lossy().starts_with('.')
                    || ["CACHEDIR.TAG", "pyvenv.cfg"].iter().any(|m| entry.path().join(m).exists())
                    || ["target", "tests/releases"].iter().any(|name| path == Path::new(name));
                folders.extend((!is_foreign).then_some(path));
            } else if extensions.iter().any(|wanted| path.extension() == Some(wanted.as_ref())) {
                found.push(path);
            }
        }
    }
    found
}

pub fn read(path: impl AsRef<Path>) -> String {
    let path = repository("").join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The lines of a page outside its code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// The anchors that GitHub gives the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    };
    prose(page).filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// The targets of a page's relative links.
fn links(page: &str) -> Vec<&str> {
    let starts = prose(page).flat_map(|line| line.split("](").skip(1));
    let targets = starts.filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains(':')).collect()
}

/// Whether a link on the page `from` leads to a file, and to a heading if it names one.
fn leads_somewhere(from: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    repository("").join(&target).exists()
        && (anchor.is_empty() || anchors(&read(&target)).iter().any(|found| found == anchor))
}

#[test]
fn broken_links_are_recognised() {
    let page = "# The `[run]` key, v1.2\n[a](a.md#b) [c](https://c)\n```\n# [d](e)\n```\n[f](#g)";
    assert_eq!(anchors(page), ["the-run-key-v12"]);
    assert_eq!(links(page), ["a.md#b", "#g"]);
    let from = Path::new("docs/benchmarks.md");
    assert!(leads_somewhere(from, "#benchmarks") && leads_somewhere(from, "../README.md#cohort"));
    assert!(!leads_somewhere(from, "README.md") && !leads_somewhere(from, "../README.md#none"));
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let (mut seen, mut broken) = (0, Vec::new());
    for path in files(&["md"]) {
        for link in links(&read(&path)) {
            seen += 1;
            if !leads_somewhere(&path, link) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
    assert!(seen > 100, "only {seen} links");
}

#[test]
fn every_page_that_a_source_names_exists() {
    let is_part_of_path = |c: char| c.is_ascii_alphanumeric() || "/-_.#".contains(c);
    let (mut seen, mut broken) = (0, Vec::new());
    for path in files(&["rs", "py", "sh", "toml", "yaml", "md"]) {
        for word in read(&path).split(|c| !is_part_of_path(c)) {
            let name = word.trim_start_matches(['.', '/']).trim_end_matches('.');
            if name.starts_with("docs/") && name.contains(".md") {
                seen += 1;
                if !leads_somewhere(Path::new("README.md"), name) {
                    broken.push(format!("{}: {name}", path.display()));
                }
            }
        }
    }
    assert!(broken.is_empty(), "pages that do not exist: {broken:#?}");
    assert!(seen > 10, "only {seen} names of pages");
}

#[test]
fn the_index_links_to_every_page() {
    let index = Path::new("docs/index.md");
    // One page lists the guides of the algorithms.
    let lists = [index, Path::new("docs/guides/algorithms.md")];
    for page in files(&["md"]).iter().filter(|page| page.starts_with("docs") && *page != index) {
        let list = lists[usize::from(page.starts_with("docs/guides/algorithms"))];
        let is_linked = links(&read(list)).iter().any(|link| list.with_file_name(link) == *page);
        assert!(is_linked, "{} lacks a link to {}", list.display(), page.display());
    }
}

#[test]
fn the_readme_has_few_links_and_one_leads_to_the_index() {
    let readme = read("README.md");
    let count = readme.matches("](").count();
    assert!(count <= 15, "README.md has {count} links: move some to docs/index.md");
    assert!(links(&readme).contains(&"docs/index.md"));
}

#[test]
fn only_the_guide_on_upgrades_names_the_commits_of_releases() {
    let releases = std::fs::read_dir(repository("tests/releases")).expect("a folder");
    let commits: Vec<String> = releases
        .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
        .filter_map(|name| name.strip_suffix(".tar.gz").map(String::from))
        .collect();
    assert!(commits.len() >= 3, "only {commits:?}");
    for page in files(&["md"]) {
        let is_manual = page.starts_with("docs") || page == Path::new("README.md");
        if is_manual && !page.ends_with("upgrade.md") {
            let text = read(&page);
            let named = commits.iter().find(|commit| text.contains(commit.as_str()));
            assert_eq!(named, None, "{}: link to docs/guides/upgrade.md instead", page.display());
        }
    }
}

#[test]
fn the_page_of_job_files_has_every_key() {
    // The job of the guide, with the keys that are not written while they have no value.
    let guide = read("docs/guides/training.md");
    let text = guide.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let optional = [
        "model.from=base",
        "batch.microbatch=8",
        "resources.precision=bf16",
        "resources.memory=1GiB",
        "queue.gpu_kind=H200",
        "queue.host_labels.zone=a",
        "parallel.plan=auto",
        "parallel.data=2",
        "checkpoint.keep_best={ metric = 'train:loss', mode = 'min' }",
        "stop.max_steps=1",
        "stop.max_time=1h",
        "stop.max_wait=1h",
    ];
    let (text, optional) = (text.expect("a job file"), optional.map(String::from));
    let spec = api::JobSpec::parse(text, "the guide", Path::new("/"), &optional).expect("valid");
    let spec = serde_json::to_value(spec).expect("JSON");

    let page = read("docs/reference/job-file.md");
    let section = |heading: &str| page.split("\n## ").find(|text| text.starts_with(heading));
    let has = |section: &str, key: &str| section.contains(&format!("\n| `{key}` |"));
    for (name, value) in spec.as_object().expect("a table") {
        let Some(section) = section(&format!("`[{name}]`")) else {
            assert!(has(section("Top level").expect("there"), name), "the page lacks `{name}`");
            continue;
        };
        let table = if name == "channels" { &value["train"] } else { value };
        for key in table.as_object().expect("a table").keys() {
            assert!(has(section, key), "the page lacks `{name}.{key}`");
        }
    }
}
