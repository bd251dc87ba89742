//! Tests the packages that scripts require, and the libraries that they expect in AWS's images.

use std::fs;

use crate::common::{
    build_cli_command, cluster_up_with_slots, invoke_cli_json, new_scratch_dir, repo_path, run,
    send_http_request,
};
use crate::sagemaker::{find_python, run_client_script};

const PYPROJECT_TOML: &str = "[project]\nname = 'mine'\nversion = '1'";
const TRAIN_SCRIPT: &str = "import mine, os, six
open(os.environ['CLUSTER_MODEL_DIR'] + '/weights', 'w')
os.system('mkdir $CLUSTER_MODEL_DIR/code && cp inference.py $CLUSTER_MODEL_DIR/code')
print('found', mine.WORD, six.__version__)";
const INFERENCE_SCRIPT: &str = "import mine, six
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return f'{mine.WORD} {six.__version__}', 'text/plain'";

#[test]
fn a_model_bundles_the_files_that_its_requirements_reference() {
    let Some(_) = find_python("COHORT_MOTO_SERVER") else { return };
    let scratch = new_scratch_dir();
    let dir = scratch.join("c");
    let folder = scratch.join("my project");
    let _cluster = cluster_up_with_slots(&dir, 2, &[]);

    let write = |name: &str, content: &[u8]| {
        let path = folder.join(name);
        fs::create_dir_all(path.with_file_name("")).expect("made");
        fs::write(path, content).expect("written");
    };
    let requirements = "\u{FEFF}-r ../base.txt\r\n--prefer-binary --pre\r\n./lib # mine\r\n";
    write(
        "lists/all.txt",
        &requirements.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    );
    write("base.txt", b"six\n-c \\\n pins.txt");
    write("pins.txt", b"six==1.16.0");
    write("lib/pyproject.toml", PYPROJECT_TOML.as_bytes());
    write("inference.py", INFERENCE_SCRIPT.as_bytes());

    for word in ["old", "new"] {
        write("lib/mine/__init__.py", format!("WORD = '{word}'").as_bytes());
        let options = ["run", "--name", word, "--requirements", "lists/all.txt", "--"];
        let args = [&options[..], &["python", "-c", TRAIN_SCRIPT]].concat();
        let output = run(build_cli_command(&dir, &args).current_dir(&folder)).expect_code(0);
        assert!(output.stdout.contains(&format!("found {word} 1.16.0")), "{output:?}");
    }

    fs::remove_dir_all(&folder).expect("deleted");
    let endpoint = invoke_cli_json(&dir, &["deploy", "old"]).expect_code(0).last_json();
    let url = endpoint["url"].as_str().expect("an address").trim_start_matches("http://");
    let (address, _) = url.split_once('/').expect("a path");
    let response = send_http_request(address, "POST /endpoints/old/invocations", "", b"1");
    assert_eq!(response, (200, "old 1.16.0".into()));
}

#[test]
fn a_script_finds_its_package_and_the_libraries_of_its_image() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 3, &[]);
    let script = repo_path("tests/cluster/sagemaker/libraries.py");
    run_client_script(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}
