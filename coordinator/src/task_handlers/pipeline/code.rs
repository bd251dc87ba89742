//! Determines which source files and Python packages a pipeline step depends on, for its cache key.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::LazyLock;

use api::spec::command::{ACTIVE_ENVIRONMENT_VARIABLES, SourceId};
use regex::Regex;
use serde_json::Value;
use store::{FileTree, Store, StoreError, TreeEntry};

use super::MAX_FILE_BYTES;

/// Larger files are not searched for paths and URIs.
const MAX_TEXT_FILE_BYTES: u64 = 1 << 20;
/// The extensions of scripts and config files. Only these and files without an extension are
/// searched.
const TEXT_EXTENSIONS: [&str; 19] = [
    "R", "bash", "cfg", "conf", "env", "ini", "ipynb", "jl", "js", "json", "pl", "py", "r", "rb",
    "sh", "sql", "toml", "yaml", "yml",
];
const MAX_TEXT_FILES: usize = 500;

/// An index of an uploaded source folder's files, by path.
#[derive(Default)]
pub(super) struct SourceIndex {
    /// Each file's hash, or a symlink's target.
    digests: BTreeMap<String, String>,
    /// The store keys of the Python files.
    python_files: BTreeMap<String, String>,
    /// The store keys of all scripts and config files.
    text_files: BTreeMap<String, String>,
    /// File contents by store key.
    content_cache: RefCell<BTreeMap<String, Rc<str>>>,
}

/// Selects the files in a source folder that count as a step's code.
pub(super) struct CodeFilter {
    /// The paths to include, or `None` for everything except `excluded`.
    pub(super) included: Option<Vec<String>>,
    /// Paths that are not code, unless the step names them.
    pub(super) excluded: Vec<String>,
}

impl CodeFilter {
    /// `included` is the step's own `code` list. Paths mentioned in the step's action are always
    /// included.
    pub(super) fn new(
        included: Option<&Vec<String>>,
        non_code_paths: &[String],
        action: &Value,
    ) -> Self {
        // `false`: the search starts outside any field that holds paths.
        let mentioned_paths = paths_in(action, false);
        let is_mentioned =
            |prefix: &&String| mentioned_paths.iter().any(|it| Path::new(it).starts_with(prefix));
        let excluded = non_code_paths.iter().filter(|it| !is_mentioned(it)).cloned().collect();
        Self {
            included: included.map(|included| [included.clone(), mentioned_paths].concat()),
            excluded,
        }
    }

    pub(super) fn includes(&self, path: &str) -> bool {
        match &self.included {
            Some(included) => is_under_any(path, included),
            None => !is_under_any(path, &self.excluded),
        }
    }

    /// Returns whether a file is excluded only because the step's `code` list omits it.
    pub(super) fn is_omitted_from_list(&self, path: &str) -> bool {
        !self.includes(path) && !is_under_any(path, &self.excluded)
    }
}

fn is_under_any(path: &str, prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| Path::new(path).starts_with(prefix))
}

impl SourceIndex {
    pub(super) async fn read(store: &Store, source: &SourceId) -> Result<Self, StoreError> {
        let tree = FileTree::load_source(store, source).await?;
        let mut index = Self::default();

        // Follow symlinks, since a step's code can link to files that it does not name.
        let resolved_tree = tree.dereference_links().0;
        for (path, entry) in tree.entries.iter().chain(&resolved_tree.entries) {
            let digest = match entry {
                TreeEntry::File(file) => {
                    let is_python_file = path.ends_with(".py") && file.bytes > 0;
                    index
                        .python_files
                        .extend(is_python_file.then(|| (path.clone(), file.key.clone())));

                    let extension = Path::new(path).extension();
                    if (1..=MAX_TEXT_FILE_BYTES).contains(&file.bytes)
                        && extension.is_none_or(|extension| {
                            TEXT_EXTENSIONS.iter().any(|it| extension == *it)
                        })
                    {
                        index.text_files.insert(path.clone(), file.key.clone());
                    }
                    // The digest includes the executable bit.
                    format!("{} {}", file.hash(), file.mode & 0o100)
                }
                TreeEntry::Link { target } => target.clone(),
                TreeEntry::Folder => {
                    // Index only empty folders. `0` follows `/` in ASCII, so this range covers all
                    // paths below the folder.
                    let children = tree.entries.range(format!("{path}/")..format!("{path}0"));
                    if children.count() > 0 {
                        continue;
                    }
                    String::new()
                }
            };
            index.digests.insert(path.clone(), digest);
        }

        Ok(index)
    }

    /// Returns the selected paths with their digests. For a symlink that leaves the folder, the
    /// digest is its target.
    pub(super) fn selected_digests(&self, filter: &CodeFilter) -> Vec<(&String, &String)> {
        self.digests.iter().filter(|(path, _)| filter.includes(path)).collect()
    }

    /// Returns the paths at which two folders differ.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let paths = self.digests.keys().chain(other.digests.keys());
        paths
            .filter(|it| self.digests.get(*it) != other.digests.get(*it))
            .map(String::as_str)
            .collect()
    }

    /// Extends the filter with the local modules that its Python files import, transitively.
    pub(super) async fn add_imports(
        &self,
        store: &Store,
        filter: &mut CodeFilter,
    ) -> Result<(), StoreError> {
        let Some(included) = &mut filter.included else { return Ok(()) };
        let mut unvisited = Vec::from_iter(&self.python_files);
        while let Some(position) =
            unvisited.iter().position(|(path, _)| is_under_any(path, included))
        {
            let (path, key) = unvisited.swap_remove(position);
            self.add_modules(path, &self.read_text(store, key).await?, included);
        }
        Ok(())
    }

    /// Returns the path and content of each script or config file reachable from a step's entry
    /// points, through imports or file names.
    pub(super) async fn reachable_text_files(
        &self,
        store: &Store,
        entry_points: CodeFilter,
    ) -> Result<Vec<(&str, Rc<str>)>, StoreError> {
        let mut reachable_paths = entry_points.included.unwrap_or_default();
        let mut files = Vec::new();
        let mut unvisited = Vec::from_iter(&self.text_files);
        while files.len() < MAX_TEXT_FILES
            && let Some(position) =
                unvisited.iter().position(|(path, _)| is_under_any(path, &reachable_paths))
        {
            let (path, key) = unvisited.swap_remove(position);
            let text = self.read_text(store, key).await?;
            if text.contains('\0') {
                continue;
            }

            self.add_modules(path, &text, &mut reachable_paths);
            // Match on the file name alone, since its folder may appear elsewhere in the text.
            let words = text.split(|it: char| !it.is_alphanumeric() && !"._-".contains(it));
            let words = BTreeSet::from_iter(words.filter(|word| word.contains('.')));
            let is_mentioned =
                |other: &&String| other.rsplit('/').next().is_some_and(|it| words.contains(it));
            reachable_paths
                .extend(unvisited.iter().map(|(other, _)| *other).filter(is_mentioned).cloned());
            files.push((path.as_str(), text));
        }
        Ok(files)
    }

    async fn read_text(&self, store: &Store, key: &str) -> Result<Rc<str>, StoreError> {
        if let Some(text) = self.content_cache.borrow().get(key) {
            return Ok(Rc::clone(text));
        }

        let text: Rc<str> =
            String::from_utf8_lossy(&store.get_bounded(key, MAX_FILE_BYTES).await?).into();
        self.content_cache.borrow_mut().insert(key.to_owned(), Rc::clone(&text));
        Ok(text)
    }

    /// Adds the local modules that the script at `path` imports.
    fn add_modules(&self, path: &str, script: &str, included: &mut Vec<String>) {
        for module in imported_modules(script) {
            // Match the module name in every folder, since any of them may be on Python's search
            // path.
            for candidate in self.python_files.keys() {
                let is_imported = match module {
                    "" => Path::new(path)
                        .parent()
                        .is_some_and(|it| Path::new(candidate).starts_with(it)),
                    name => candidate.trim_end_matches(".py").split('/').any(|part| part == name),
                };
                if is_imported && !is_under_any(candidate, included) {
                    included.push(candidate.clone());
                }
            }
        }
    }
}

/// Returns the top-level names of the modules that a script imports. The name is empty for
/// `from . import a`.
fn imported_modules(script: &str) -> BTreeSet<&str> {
    static IMPORT: LazyLock<Regex> = LazyLock::new(|| {
        let import =
            r"(?m)(?:^|[;:])[ \t]*(?:from[ \t]+([\w.]+)[ \t]+import\b|import[ \t]+([^;#\n]+))";
        Regex::new(import).expect("a valid expression")
    });

    let lists =
        IMPORT.captures_iter(script).filter_map(|it| Some(it.get(1).or(it.get(2))?.as_str()));
    let names =
        lists.flat_map(|list| list.split(',')).filter_map(|it| it.split_whitespace().next());
    names.filter_map(|name| name.trim_start_matches('.').split('.').next()).collect()
}

/// Returns the words in a resolved action that may be source paths, as in `--config=a.yaml`,
/// `sh -c './a.sh; ./b.sh'` or `python -m lib.train`.
fn paths_in(value: &Value, is_in_path_field: bool) -> Vec<String> {
    const PATH_FIELDS: [&str; 5] = ["argv", "environment", "image", "python", "space"];
    match value {
        Value::String(text) if is_in_path_field => {
            let words = text.split(|it: char| it.is_whitespace() || "=,:;&|<>()'\"".contains(it));
            let words = words.chain([text.as_str()]).map(|word| word.trim_start_matches("./"));
            let candidate_paths = |word: &str| {
                // A glob pattern selects its whole folder.
                let glob_folder = word.find(['*', '?']).map(|position| {
                    word[..position].rsplit_once('/').map_or("", |(folder, _)| folder)
                });
                let module = word.replace('.', "/");
                let package =
                    module.split('/').next().filter(|_| !word.contains('/')).unwrap_or_default();
                [glob_folder.unwrap_or(word).to_owned(), format!("{module}.py"), package.to_owned()]
            };
            words.flat_map(candidate_paths).filter(|word| !word.is_empty()).collect()
        }
        Value::Array(items) => items.iter().flat_map(|it| paths_in(it, is_in_path_field)).collect(),
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(name, it)| {
                paths_in(it, is_in_path_field || PATH_FIELDS.contains(&name.as_str()))
            })
            .collect(),
        _ => Vec::new(),
    }
}

/// Returns the packages, with versions, in the shell's active Python environment.
pub(super) fn installed_packages(shell_variables: &BTreeMap<String, String>) -> BTreeSet<String> {
    let list_dir = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten();
    let active_environments =
        ACTIVE_ENVIRONMENT_VARIABLES.iter().filter_map(|name| shell_variables.get(*name));
    let python_dirs =
        active_environments.flat_map(|folder| list_dir(&Path::new(folder).join("lib")));
    let entries = python_dirs.flat_map(|python| list_dir(&python.path().join("site-packages")));
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    // Each package has a `.dist-info` or `.egg-info` entry, whose name includes its version.
    names.filter(|name| name.ends_with("-info")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_are_found_in_all_forms() {
        let script = "import a.b as c, d  # e\nfrom f.g import (\n    h,\n)\ntry: import i; from .j import k\n\
            def l():\n    from . import m\nprint('important n')";
        assert_eq!(Vec::from_iter(imported_modules(script)), ["", "a", "d", "f", "i", "j"]);
    }
}
