//! The packages that scripts ask for, and the libraries that they expect in AWS's images.

use std::fs;

use crate::common::{ask_json, command, http, repository, run, scratch, up_with_slots};
use crate::sagemaker::{client, python};

const PROJECT: &str = "[project]\nname = 'mine'\nversion = '1'";
const TRAIN: &str = "import mine, os, six
open(os.environ['CLUSTER_MODEL_DIR'] + '/weights', 'w')
os.system('mkdir $CLUSTER_MODEL_DIR/code && cp inference.py $CLUSTER_MODEL_DIR/code')
print('found', mine.WORD, six.__version__)";
const INFERENCE: &str = "import mine, six
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return f'{mine.WORD} {six.__version__}', 'text/plain'";

#[test]
fn a_model_keeps_what_its_requirements_include() {
    let Some(_) = python("COHORT_MOTO_SERVER") else { return };
    let scratch = scratch();
    let (dir, folder) = (scratch.join("c"), scratch.join("my project"));
    let _up = up_with_slots(&dir, 2, &[]);
    let write = |name: &str, content: &[u8]| {
        let path = folder.join(name);
        fs::create_dir_all(path.with_file_name("")).expect("made");
        fs::write(path, content).expect("written");
    };
    let list = "\u{FEFF}-r ../base.txt\r\n--prefer-binary --pre\r\n./lib # mine\r\n";
    write("lists/all.txt", &list.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    write("base.txt", b"six\n-c \\\n pins.txt");
    write("pins.txt", b"six==1.16.0");
    write("lib/pyproject.toml", PROJECT.as_bytes());
    write("inference.py", INFERENCE.as_bytes());
    for word in ["old", "new"] {
        write("lib/mine/__init__.py", format!("WORD = '{word}'").as_bytes());
        let options = ["run", "--name", word, "--requirements", "lists/all.txt", "--"];
        let args = [&options[..], &["python", "-c", TRAIN]].concat();
        let ran = run(command(&dir, &args).current_dir(&folder)).expect_code(0);
        assert!(ran.stdout.contains(&format!("found {word} 1.16.0")), "{ran:?}");
    }
    fs::remove_dir_all(&folder).expect("deleted");
    let served = ask_json(&dir, &["deploy", "old"]).expect_code(0).last_json();
    let url = served["url"].as_str().expect("an address").trim_start_matches("http://");
    let (address, _) = url.split_once('/').expect("a path");
    let answer = http(address, "POST /endpoints/old/invocations", "", b"1");
    assert_eq!(answer, (200, "old 1.16.0".into()));
}

#[test]
fn a_script_finds_its_package_and_the_libraries_of_its_image() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 3, &[]);
    let script = repository("tests/cluster/sagemaker/libraries.py");
    client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}
