//! The choice of Python, the lists of packages, and the folder that replaces the package index.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::common::{Finished, Running, cluster, command, json_lines, repository, run, scratch};

/// `PATH` with the uv of the tests.
pub fn path_with_uv() -> OsString {
    let uv = std::env::var_os("UV").and_then(|uv| Some(Path::new(&uv).parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::join_paths(std::env::split_paths(&path).chain(uv)).expect("a path")
}

/// A cluster with an empty cache, whose worker has a folder of packages.
struct Host {
    folder: PathBuf,
    _up: Running,
}

impl Host {
    fn start(folder: &Path, path: OsString) -> Self {
        for name in ["packages", "work"] {
            fs::create_dir_all(folder.join(name)).expect("created");
        }
        let config = folder.join("cluster.toml");
        let text = format!("[worker]\npackages = '{}'\n", folder.join("packages").display());
        fs::write(&config, text).expect("written");
        let mut up = command(&folder.join("c"), &["--json", "up", "--port", "0", "--slots", "3"]);
        up.arg("--config").arg(config).env("PATH", path).env("BUILT", folder.join("built"));
        let mut up = Running::start(up.env("XDG_CACHE_HOME", folder.join("cache")));
        up.wait_for("up", |event| event["event"] == "up");
        Self { folder: folder.to_owned(), _up: up }
    }

    /// `words`: its name, its version and its tag.
    fn add_package(&self, words: &str) {
        let mut python = Command::new("python3");
        python.arg(repository("tests/cluster/pythons.py")).arg(self.folder.join("packages"));
        run(python.args(words.split(' '))).expect_code(0);
    }

    fn ask(&self, words: &[&str]) -> Finished {
        run(command(&self.folder.join("c"), words).current_dir(self.folder.join("work")))
    }

    fn python(&self, options: &[&str], list: &str, code: &str) -> Finished {
        fs::write(self.folder.join("work/requirements.txt"), list).expect("written");
        let rest = ["--requirements", "requirements.txt", "--", "python", "-c", code];
        self.ask(&[&["run"], options, &rest].concat())
    }

    /// Whether a package was built from its source since the last call.
    fn has_built(&self) -> bool {
        fs::remove_file(self.folder.join("built")).is_ok()
    }
}

/// A folder for `PATH` with uv and the usual Python, but no other one and no compiler.
fn bare_path(folder: &Path) -> PathBuf {
    let bin = folder.join("bin");
    fs::create_dir_all(&bin).expect("created");
    let link = "import os, shutil, sys\n\
        os.symlink(os.path.realpath(sys.executable), 'python3')\n\
        for name in sys.argv[1:]: shutil.which(name) and os.symlink(shutil.which(name), name)";
    let mut python = Command::new("python3");
    python.args(["-c", link, "uv", "sh", "true", "false"]).env("PATH", path_with_uv());
    run(python.current_dir(&bin)).expect_code(0);
    bin
}

#[test]
fn a_package_is_only_compiled_as_the_last_resort() {
    let folder = scratch();
    let bin = bare_path(&folder);
    let host = Host::start(&folder, bin.clone().into());
    for name in ["c1", "c2", "optional"] {
        // No host of the tests has this Python.
        host.add_package(&format!("{name} 1 cp315-none-any"));
        host.add_package(&format!("{name} 1 source"));
    }
    host.add_package("plain 1 source");
    let refused = |options: &[&str], list: &str, line: &str| {
        let ended = host.python(options, list, "pass").expect_code(1);
        assert!(ended.stderr.contains(line) && !host.has_built(), "{ended:?}");
        ended.stderr
    };
    let log = refused(&[], "c1\n", "and this host has no compiler: install Python 3.15");
    assert!(!log.contains("Traceback"), "{log}");
    let optional = host.python(&[], "optional\n", "import optional").expect_code(0);
    assert!(optional.stderr.contains("without a compiler") && host.has_built(), "{optional:?}");

    fs::copy(bin.join("true"), bin.join("cc")).expect("copied");
    let line = "install Python 3.15, or set COHORT_COMPILE_PACKAGES=1 to compile";
    refused(&["--env", "COHORT_COMPILE_PACKAGES=0"], "c1==1\n", line);
    refused(&["--env", "CC=false"], "c2\n", "and compiling has failed: install Python 3.15");
    let compiled = host.python(&[], "c1>0\n", "import c1").expect_code(0);
    assert!(compiled.stderr.contains("no wheel of c1==1") && host.has_built(), "{compiled:?}");

    let is_compiled =
        "import importlib.util as it, os; print(os.path.exists(it.find_spec('plain').cached))";
    let plain = host.python(&["--env", "PYTHONPYCACHEPREFIX="], "plain\n", is_compiled);
    assert!(plain.stderr.contains("no wheel of plain==1") && host.has_built(), "{plain:?}");
    assert_eq!(plain.expect_code(0).stdout, "True");

    let later = host.python(&[], "# requires-python = \">=3.40\"\nplain\n", "pass").expect_code(1);
    assert!(later.stderr.contains("install Python 3.40"), "{later:?}");
    fs::create_dir(folder.join("work/sub")).expect("created");
    let project = "[project]\nname = 'a'\nversion = '1'\nrequires-python = '>=3.40'\ndependencies = ['plain']";
    fs::write(folder.join("work/sub/pyproject.toml"), project).expect("written");
    let line = "run --requirements sub/pyproject.toml -- python -m plain";
    let ignored = host.ask(&Vec::from_iter(line.split(' '))).expect_code(0);
    assert!(ignored.stderr.contains("warning: the project is for Python 3.40"), "{ignored:?}");
    host.add_package("newer 1 cp315-none-any");
    refused(&[], "newer\n", "has its packages for Python 3.15, but this host has");
    // The index has it.
    let missing = host.python(&[], "six\n", "pass").expect_code(1);
    assert!(missing.stderr.contains("this worker installs only from"), "{missing:?}");
}

#[test]
fn a_model_gets_the_library_that_has_pickled_it() {
    let folder = scratch();
    let host = Host::start(&folder, path_with_uv());
    for version in ["1.5.2", "1.7.0"] {
        host.add_package(&format!("scikit_learn {version} py3-none-any"));
    }
    let serve = "import sklearn\n\
        def model_fn(folder): return sklearn.VERSION\n\
        def transform_fn(model, body, kind, accept): return model, 'text/plain'\n";
    let answer = |pickled: &str| {
        let model = folder.join("work").join(pickled);
        fs::create_dir_all(model.join("code")).expect("created");
        for version in pickled.split('-') {
            let pickle = [&b"\x80\x04\x8c\x10_sklearn_version\x94\x8c\x05"[..], version.as_bytes()];
            fs::write(model.join(format!("{version}.pkl")), pickle.concat()).expect("written");
        }
        fs::write(model.join("requirements.txt"), "scikit-learn\n").expect("written");
        fs::write(model.join("code/inference.py"), serve).expect("written");
        let name = format!("m{}", pickled.replace('.', "-"));
        host.ask(&["deploy", &format!("./{pickled}"), "--name", &name]).expect_code(0);
        fs::write(folder.join("work/row.csv"), "1").expect("written");
        let answer = host.ask(&["predict", &name, "--input", "row.csv"]).expect_code(0).stdout;
        (answer, host.ask(&["logs", &name]).expect_code(0).stdout)
    };
    assert_eq!(answer("1.5.2").0, "1.5.2");
    let (used, log) = answer("1.6.1");
    assert_eq!(used, "1.7.0");
    assert!(log.contains("pickled with scikit-learn 1.6.1, but runs with 1.7.0"), "{log}");
    let (used, log) = answer("1.5.2-1.7.0");
    assert!(used == "1.7.0" && log.contains("scikit-learn 1.5.2 and 1.7.0"), "{used}: {log}");
}

#[test]
fn a_filled_folder_has_uv_and_the_packages_of_a_list() {
    let folder = scratch();
    fs::write(folder.join("mine.txt"), "six==1.16.0\n").expect("written");
    let mut fill = cluster();
    fill.args(["packages", "packages", "--only", "none", "--requirements", "mine.txt"]);
    run(fill.current_dir(&*folder).env("PATH", path_with_uv())).expect_code(0);
    let host = Host::start(&folder, std::env::var_os("PATH").unwrap_or_default());
    let printed = host.python(&[], "six\n", "import six; print(six.__version__)").expect_code(0);
    assert_eq!(printed.stdout, "1.16.0");

    let wrong = run(cluster().args(["packages", "x", "--only", "monitors"])).expect_code(2);
    assert!(wrong.stderr.contains("unknown list `monitors`"), "{wrong:?}");
}

#[test]
fn every_list_has_wheels_for_every_python_that_it_names() {
    // The checks run in turn: resolving is CPU-bound, and the time limit is meant for one command.
    let resolve = |minor: u32| {
        let mut check = cluster();
        check.args(["--json", "packages", "unused", "--dry-run"]).env("PATH", path_with_uv());
        check.arg(format!("--python=3.{minor}")).arg("--image=pytorch-training:2.1.0");
        check.arg("--image=huggingface-pytorch-training:2.1.0-transformers4.36.0");
        check.args((minor < 14).then_some("--image=tensorflow-training:2.14.1"));
        Running::start(&mut check).finish().expect_code(0).stdout
    };
    let printed = [10, 11, 12, 13, 14].map(resolve).join("\n");
    let all: Vec<Value> = json_lines(&printed);
    assert!(all.len() > 80, "{printed}");
    for one in all {
        let (list, python) = (one["list"].as_str().expect("a name"), &one["python"]);
        let is_editor = ["labeling/editor", "labeling/learning"].contains(&list);
        assert!(
            one["skipped"].is_null() || list.starts_with("labeling/") && python == "3.14",
            "{one}"
        );
        // Only the toolkits of AWS, whose C code is left out, and some pure Python of Label Studio have no wheels.
        let mut sources = one["sources"].as_array().expect("a list").iter();
        let is_toolkit = |it: &Value| it.as_str().is_some_and(|it| it.starts_with("sagemaker-"));
        assert!(is_editor || sources.all(is_toolkit), "{one}");
    }
}
