//! Tests Python version selection, the built-in package lists, and installing from a local folder
//! instead of the package index.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, cluster_binary, json_lines, new_scratch_dir,
    repo_path, run,
};

/// Returns `PATH`, extended with the folder of the tests' uv binary.
pub fn path_with_uv() -> OsString {
    let uv = std::env::var_os("UV").and_then(|uv| Some(Path::new(&uv).parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::join_paths(std::env::split_paths(&path).chain(uv)).expect("a path")
}

/// A cluster with an empty cache, whose worker installs from a local package folder.
struct TestCluster {
    folder: PathBuf,
    _cluster_process: RunningProcess,
}

impl TestCluster {
    fn start(folder: &Path, path: OsString) -> Self {
        for name in ["packages", "work"] {
            fs::create_dir_all(folder.join(name)).expect("created");
        }
        let config = folder.join("cluster.toml");
        let text = format!("[worker]\npackages = '{}'\n", folder.join("packages").display());
        fs::write(&config, text).expect("written");

        let mut up_command =
            build_cli_command(&folder.join("c"), &["--json", "up", "--port", "0", "--slots", "3"]);
        up_command.arg("--config").arg(config).env("PATH", path).env("BUILT", folder.join("built"));
        let mut cluster_process =
            RunningProcess::start(up_command.env("XDG_CACHE_HOME", folder.join("cache")));
        cluster_process.wait_for("up", |event| event["event"] == "up");
        Self { folder: folder.to_owned(), _cluster_process: cluster_process }
    }

    /// Adds a package to the folder. `package_spec` is `NAME VERSION TAG`, where `TAG` is a wheel
    /// tag or `source`.
    fn add_package(&self, package_spec: &str) {
        let mut python = Command::new("python3");
        python.arg(repo_path("tests/cluster/pythons.py")).arg(self.folder.join("packages"));
        run(python.args(package_spec.split(' '))).expect_code(0);
    }

    fn run_cli(&self, args: &[&str]) -> CommandOutput {
        run(build_cli_command(&self.folder.join("c"), args).current_dir(self.folder.join("work")))
    }

    fn run_python(&self, options: &[&str], requirements: &str, code: &str) -> CommandOutput {
        fs::write(self.folder.join("work/requirements.txt"), requirements).expect("written");
        let python_args = ["--requirements", "requirements.txt", "--", "python", "-c", code];
        self.run_cli(&[&["run"], options, &python_args].concat())
    }

    /// Returns whether a package was built from source since the last call.
    fn take_build_marker(&self) -> bool {
        fs::remove_file(self.folder.join("built")).is_ok()
    }
}

/// Creates a folder for `PATH` with uv and the default Python, but no other Python and no compiler.
fn create_minimal_bin_dir(folder: &Path) -> PathBuf {
    let bin = folder.join("bin");
    fs::create_dir_all(&bin).expect("created");

    let link_script = "import os, shutil, sys\n\
        os.symlink(os.path.realpath(sys.executable), 'python3')\n\
        for name in sys.argv[1:]: shutil.which(name) and os.symlink(shutil.which(name), name)";
    let mut python = Command::new("python3");
    python.args(["-c", link_script, "uv", "sh", "true", "false"]).env("PATH", path_with_uv());
    run(python.current_dir(&bin)).expect_code(0);
    bin
}

#[test]
fn a_package_is_only_compiled_as_the_last_resort() {
    let folder = new_scratch_dir();
    let bin = create_minimal_bin_dir(&folder);
    let test_cluster = TestCluster::start(&folder, bin.clone().into());
    for name in ["c1", "c2", "optional"] {
        // No test host has Python 3.15.
        test_cluster.add_package(&format!("{name} 1 cp315-none-any"));
        test_cluster.add_package(&format!("{name} 1 source"));
    }
    test_cluster.add_package("plain 1 source");

    let assert_install_fails = |options: &[&str], requirements: &str, expected_message: &str| {
        let output = test_cluster.run_python(options, requirements, "pass").expect_code(1);
        assert!(
            output.stderr.contains(expected_message) && !test_cluster.take_build_marker(),
            "{output:?}"
        );
        output.stderr
    };

    let log =
        assert_install_fails(&[], "c1\n", "and this host has no compiler: install Python 3.15");
    assert!(!log.contains("Traceback"), "{log}");
    let optional_run = test_cluster.run_python(&[], "optional\n", "import optional").expect_code(0);
    assert!(
        optional_run.stderr.contains("without a compiler") && test_cluster.take_build_marker(),
        "{optional_run:?}"
    );

    fs::copy(bin.join("true"), bin.join("cc")).expect("copied");
    let expected_message = "install Python 3.15, or set COHORT_COMPILE_PACKAGES=1 to compile";
    assert_install_fails(&["--env", "COHORT_COMPILE_PACKAGES=0"], "c1==1\n", expected_message);
    assert_install_fails(
        &["--env", "CC=false"],
        "c2\n",
        "and compilation failed: install Python 3.15",
    );
    let compiled_run = test_cluster.run_python(&[], "c1>0\n", "import c1").expect_code(0);
    assert!(
        compiled_run.stderr.contains("no wheel of c1==1") && test_cluster.take_build_marker(),
        "{compiled_run:?}"
    );

    let bytecode_check =
        "import importlib.util as it, os; print(os.path.exists(it.find_spec('plain').cached))";
    let pure_python_run =
        test_cluster.run_python(&["--env", "PYTHONPYCACHEPREFIX="], "plain\n", bytecode_check);
    assert!(
        pure_python_run.stderr.contains("no wheel of plain==1") && test_cluster.take_build_marker(),
        "{pure_python_run:?}"
    );
    assert_eq!(pure_python_run.expect_code(0).stdout, "True");

    let newer_python_run = test_cluster
        .run_python(&[], "# requires-python = \">=3.40\"\nplain\n", "pass")
        .expect_code(1);
    assert!(newer_python_run.stderr.contains("install Python 3.40"), "{newer_python_run:?}");

    fs::create_dir(folder.join("work/sub")).expect("created");
    let project = "[project]\nname = 'a'\nversion = '1'\nrequires-python = '>=3.40'\ndependencies = ['plain']";
    fs::write(folder.join("work/sub/pyproject.toml"), project).expect("written");
    let line = "run --requirements sub/pyproject.toml -- python -m plain";
    let pyproject_run = test_cluster.run_cli(&Vec::from_iter(line.split(' '))).expect_code(1);
    assert!(pyproject_run.stderr.contains("install Python 3.40"), "{pyproject_run:?}");

    test_cluster.add_package("newer 1 cp315-none-any");
    assert_install_fails(&[], "newer\n", "has packages for Python 3.15, but this host has");

    // `six` is on the package index, but not in the local folder.
    let missing_package_run = test_cluster.run_python(&[], "six\n", "pass").expect_code(1);
    assert!(
        missing_package_run.stderr.contains("this worker installs only from"),
        "{missing_package_run:?}"
    );
}

#[test]
fn a_model_is_served_with_the_library_version_that_pickled_it() {
    let folder = new_scratch_dir();
    let test_cluster = TestCluster::start(&folder, path_with_uv());
    for version in ["1.5.2", "1.7.0"] {
        test_cluster.add_package(&format!("scikit_learn {version} py3-none-any"));
    }

    let inference_script = "import sklearn\n\
        def model_fn(folder): return sklearn.VERSION\n\
        def transform_fn(model, body, kind, accept): return model, 'text/plain'\n";
    let deploy_and_predict = |pickle_versions: &str| {
        let model = folder.join("work").join(pickle_versions);
        fs::create_dir_all(model.join("code")).expect("created");
        for version in pickle_versions.split('-') {
            let pickle = [&b"\x80\x04\x8c\x10_sklearn_version\x94\x8c\x05"[..], version.as_bytes()];
            fs::write(model.join(format!("{version}.pkl")), pickle.concat()).expect("written");
        }
        fs::write(model.join("requirements.txt"), "scikit-learn\n").expect("written");
        fs::write(model.join("code/inference.py"), inference_script).expect("written");

        let name = format!("m{}", pickle_versions.replace('.', "-"));
        test_cluster
            .run_cli(&["deploy", &format!("./{pickle_versions}"), "--name", &name])
            .expect_code(0);
        fs::write(folder.join("work/row.csv"), "1").expect("written");
        let response =
            test_cluster.run_cli(&["predict", &name, "--input", "row.csv"]).expect_code(0).stdout;
        (response, test_cluster.run_cli(&["logs", &name]).expect_code(0).stdout)
    };

    assert_eq!(deploy_and_predict("1.5.2").0, "1.5.2");
    let (runtime_version, log) = deploy_and_predict("1.6.1");
    assert_eq!(runtime_version, "1.7.0");
    assert!(log.contains("pickled with scikit-learn 1.6.1, but runs with 1.7.0"), "{log}");
    let (runtime_version, log) = deploy_and_predict("1.5.2-1.7.0");
    assert!(
        runtime_version == "1.7.0" && log.contains("scikit-learn 1.5.2 and 1.7.0"),
        "{runtime_version}: {log}"
    );
}

#[test]
fn cluster_packages_downloads_uv_and_the_requirements() {
    let folder = new_scratch_dir();
    fs::write(folder.join("mine.txt"), "six==1.16.0\n").expect("written");
    let mut packages_command = cluster_binary();
    packages_command.args(["packages", "packages", "--only", "none", "--requirements", "mine.txt"]);
    run(packages_command.current_dir(&*folder).env("PATH", path_with_uv())).expect_code(0);

    let test_cluster = TestCluster::start(&folder, std::env::var_os("PATH").unwrap_or_default());
    let output =
        test_cluster.run_python(&[], "six\n", "import six; print(six.__version__)").expect_code(0);
    assert_eq!(output.stdout, "1.16.0");

    let error_output =
        run(cluster_binary().args(["packages", "x", "--only", "monitors"])).expect_code(2);
    assert!(error_output.stderr.contains("unknown list `monitors`"), "{error_output:?}");
}

#[test]
fn every_package_list_has_wheels_for_its_supported_python_versions() {
    // Resolve one Python version at a time. Resolving is CPU-bound, so parallel commands could
    // exceed their timeout.
    let resolve = |python_minor_version: u32| {
        let mut dry_run = cluster_binary();
        dry_run.args(["--json", "packages", "unused", "--dry-run"]).env("PATH", path_with_uv());
        dry_run
            .arg(format!("--python=3.{python_minor_version}"))
            .arg("--image=pytorch-training:2.1.0");
        dry_run.arg("--image=huggingface-pytorch-training:2.1.0-transformers4.36.0");
        dry_run.args((python_minor_version < 14).then_some("--image=tensorflow-training:2.14.1"));
        RunningProcess::start(&mut dry_run).finish().expect_code(0).stdout
    };

    let output = [10, 11, 12, 13, 14].map(resolve).join("\n");
    let reports: Vec<Value> = json_lines(&output);
    assert!(reports.len() > 80, "{output}");

    for report in reports {
        let list = report["list"].as_str().expect("a name");
        let python = &report["python"];
        let is_label_studio_list = ["labeling/editor", "labeling/learning"].contains(&list);
        assert!(
            report["skipped"].is_null() || list.starts_with("labeling/") && python == "3.14",
            "{report}"
        );
        // The only packages without wheels are the AWS toolkits, whose C code is omitted, and some
        // pure-Python dependencies of Label Studio.
        let mut sources = report["sources"].as_array().expect("a list").iter();
        let is_toolkit = |it: &Value| it.as_str().is_some_and(|it| it.starts_with("sagemaker-"));
        assert!(is_label_studio_list || sources.all(is_toolkit), "{report}");
    }
}
