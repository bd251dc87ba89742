//! Checks that the documentation matches the binary and has no broken links.

use std::path::{Path, PathBuf};

use crate::common::{cluster_binary, repo_path, run};

#[test]
fn the_algorithm_reference_matches_the_schemas() {
    let generated_page =
        run(cluster_binary().args(["algorithms", "--markdown"])).expect_code(0).stdout + "\n";
    let path = repo_path("docs/reference/algorithms.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &generated_page).expect("written");
    }

    let committed_page = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        committed_page, generated_page,
        "run the tests with UPDATE_DOCS=1 and read the diff"
    );
}

#[test]
fn every_example_is_valid() {
    for example in ["digits", "rust-lm", "fashion-mnist"] {
        let text = std::fs::read_to_string(repo_path(&format!("examples/{example}/job.toml")));
        let folder = repo_path(&format!("examples/{example}"));
        let mut spec = api::JobSpec::parse(&text.expect("there"), example, &folder, &[])
            .unwrap_or_else(|e| panic!("{example}: {e}"));
        let schema = algorithms::find_algorithm(&spec.algorithm).expect("known").schema();
        spec.resolve(&schema).unwrap_or_else(|e| panic!("{example}: {e}"));
    }
}

/// Lists the files with one of these extensions, relative to the repository root. Skips hidden
/// folders, build output and the fixtures of earlier releases.
pub fn list_repo_files(extensions: &[&str]) -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::new()];
    let mut paths = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(repo_path("").join(&folder)).expect("a folder") {
            let entry = entry.expect("an entry");
            let path = folder.join(entry.file_name());
            if entry.file_type().expect("a type").is_dir() {
                let is_excluded = entry.file_name().to_string_lossy().starts_with('.')
                    || ["CACHEDIR.TAG", "pyvenv.cfg"]
                        .iter()
                        .any(|marker| entry.path().join(marker).exists())
                    || ["target", "tests/releases"].iter().any(|name| path == Path::new(name));
                folders.extend((!is_excluded).then_some(path));
            } else if extensions
                .iter()
                .any(|extension| path.extension() == Some(extension.as_ref()))
            {
                paths.push(path);
            }
        }
    }
    paths
}

pub fn read_repo_file(path: impl AsRef<Path>) -> String {
    let path = repo_path("").join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Returns the lines of a page that are outside code blocks.
fn prose_lines(page: &str) -> impl Iterator<Item = &str> {
    let mut in_code_block = false;
    page.lines().filter(move |line| {
        let is_code_fence = line.trim_start().starts_with("```");
        in_code_block ^= is_code_fence;
        !in_code_block && !is_code_fence
    })
}

/// Returns the anchors that GitHub generates for a page's headings.
fn heading_anchors(page: &str) -> Vec<String> {
    let to_anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    };
    prose_lines(page).filter(|line| line.starts_with('#')).map(to_anchor).collect()
}

/// Returns the targets of a page's relative links.
fn relative_links(page: &str) -> Vec<&str> {
    let link_starts = prose_lines(page).flat_map(|line| line.split("](").skip(1));
    let targets = link_starts.filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains(':')).collect()
}

/// Returns whether a link on `source_page` points to an existing file and, if it has an anchor, an
/// existing heading.
fn link_resolves(source_page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target =
        if file.is_empty() { source_page.to_owned() } else { source_page.with_file_name(file) };
    repo_path("").join(&target).exists()
        && (anchor.is_empty()
            || heading_anchors(&read_repo_file(&target))
                .iter()
                .any(|candidate| candidate == anchor))
}

#[test]
fn broken_links_are_recognised() {
    let page = "# The `[run]` key, v1.2\n[a](a.md#b) [c](https://c)\n```\n# [d](e)\n```\n[f](#g)";
    assert_eq!(heading_anchors(page), ["the-run-key-v12"]);
    assert_eq!(relative_links(page), ["a.md#b", "#g"]);
    let source_page = Path::new("docs/benchmarks.md");
    assert!(
        link_resolves(source_page, "#benchmarks")
            && link_resolves(source_page, "../README.md#cohort")
    );
    assert!(
        !link_resolves(source_page, "README.md")
            && !link_resolves(source_page, "../README.md#none")
    );
}

#[test]
fn every_relative_link_resolves() {
    let mut checked_count = 0;
    let mut broken_links = Vec::new();
    for path in list_repo_files(&["md"]) {
        for link in relative_links(&read_repo_file(&path)) {
            checked_count += 1;
            if !link_resolves(&path, link) {
                broken_links.push(format!("{}: {link}", path.display()));
            }
        }
    }

    assert!(broken_links.is_empty(), "broken links: {broken_links:#?}");
    assert!(checked_count > 100, "only {checked_count} links");
}

#[test]
fn every_page_mentioned_in_source_files_exists() {
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || "/-_.#".contains(c);
    let mut checked_count = 0;
    let mut broken_links = Vec::new();
    for path in list_repo_files(&["rs", "py", "sh", "toml", "yaml", "md"]) {
        for word in read_repo_file(&path).split(|c| !is_path_char(c)) {
            let name = word.trim_start_matches(['.', '/']).trim_end_matches('.');
            if name.starts_with("docs/") && name.contains(".md") {
                checked_count += 1;
                if !link_resolves(Path::new("README.md"), name) {
                    broken_links.push(format!("{}: {name}", path.display()));
                }
            }
        }
    }

    assert!(broken_links.is_empty(), "pages that do not exist: {broken_links:#?}");
    assert!(checked_count > 10, "only {checked_count} names of pages");
}

#[test]
fn the_index_links_to_every_page() {
    let index = Path::new("docs/index.md");
    // The algorithm guides have their own index page.
    let index_pages = [index, Path::new("docs/guides/algorithms.md")];
    for page in
        list_repo_files(&["md"]).iter().filter(|page| page.starts_with("docs") && *page != index)
    {
        let index_page = index_pages[usize::from(page.starts_with("docs/guides/algorithms"))];
        let is_linked = relative_links(&read_repo_file(index_page))
            .iter()
            .any(|link| index_page.with_file_name(link) == *page);
        assert!(is_linked, "{} lacks a link to {}", index_page.display(), page.display());
    }
}

#[test]
fn the_readme_has_few_links_and_one_leads_to_the_index() {
    let readme = read_repo_file("README.md");
    let count = readme.matches("](").count();
    assert!(count <= 15, "README.md has {count} links: move some to docs/index.md");
    assert!(relative_links(&readme).contains(&"docs/index.md"));
}

#[test]
fn only_the_upgrade_guide_mentions_release_commits() {
    let releases = std::fs::read_dir(repo_path("tests/releases")).expect("a folder");
    let commits: Vec<String> = releases
        .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
        .filter_map(|name| name.strip_suffix(".tar.gz").map(String::from))
        .collect();
    assert!(commits.len() >= 3, "only {commits:?}");

    for page in list_repo_files(&["md"]) {
        let is_user_doc = page.starts_with("docs") || page == Path::new("README.md");
        if is_user_doc && !page.ends_with("upgrade.md") {
            let text = read_repo_file(&page);
            let mentioned_commit = commits.iter().find(|commit| text.contains(commit.as_str()));
            assert_eq!(
                mentioned_commit,
                None,
                "{}: link to docs/guides/upgrade.md instead",
                page.display()
            );
        }
    }
}

#[test]
fn the_job_file_reference_lists_every_key() {
    // Start from the guide's example job. Set the optional keys too, because serialization omits
    // unset keys.
    let guide = read_repo_file("docs/guides/training.md");
    let text = guide.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let optional_keys = [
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
    let text = text.expect("a job file");
    let optional_keys = optional_keys.map(String::from);
    let spec =
        api::JobSpec::parse(text, "the guide", Path::new("/"), &optional_keys).expect("valid");
    let spec = serde_json::to_value(spec).expect("JSON");

    let page = read_repo_file("docs/reference/job-file.md");
    let find_section = |heading: &str| page.split("\n## ").find(|text| text.starts_with(heading));
    let documents_key = |section: &str, key: &str| section.contains(&format!("\n| `{key}` |"));

    for (name, value) in spec.as_object().expect("a table") {
        let Some(section) = find_section(&format!("`[{name}]`")) else {
            assert!(
                documents_key(find_section("Top level").expect("there"), name),
                "the page lacks `{name}`"
            );
            continue;
        };
        let table = if name == "channels" { &value["train"] } else { value };
        for key in table.as_object().expect("a table").keys() {
            assert!(documents_key(section, key), "the page lacks `{name}.{key}`");
        }
    }
}
