//! `cluster example` writes out an embedded example, so that it can run without a Git checkout.
//!
//! The files come from the repository's `examples/`. `frontends/cli/examples` is a symlink to that
//! folder, because `cargo package` includes only files inside the crate.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::ExitClass;
use serde::Serialize;
use serde_json::json;

use crate::args::{self, GlobalArgs};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

#[derive(Serialize)]
struct Example {
    name: &'static str,
    description: &'static str,
    /// The relative path and content of each file.
    #[serde(skip)]
    files: &'static [(&'static str, &'static [u8])],
    /// The commands that run the example from its folder.
    #[serde(skip)]
    next: &'static [&'static str],
}

/// Embeds files of the folder `$from` in `examples/`, to be written below `$to`.
macro_rules! files {
    ($($from:literal => $to:literal: [$($file:expr),+]),+) => {
        &[$($((
            concat!($to, $file),
            include_bytes!(concat!("../../examples/", $from, "/", $file)),
        )),+),+]
    };
}

/// Defines the example for a built-in algorithm. Its job is named after the algorithm, and
/// `fetch.py` downloads its data.
macro_rules! algorithm {
    ($name:literal, $data:literal, $sample:literal, $description:literal) => {
        Example {
            name: $name,
            description: $description,
            files: files!("algorithms" => "": [concat!($name, ".toml"), "fetch.py"]),
            next: &[
                concat!("uv run fetch.py ", $data),
                UP,
                concat!("cluster submit ", $name, ".toml --follow"),
                concat!("cluster predict ", $name, " --input data/", $data, "/", $sample),
            ],
        }
    };
}

// The `rust-lm` example is left out, because it needs a checkout: it trains on the sources of the
// crates in the repository's Cargo.lock.
const EXAMPLES: &[Example] = &[
    Example {
        name: "gpt",
        description: "train a small GPT with data and pipeline parallelism; includes the text",
        files: files!("gpt" => "": ["README.md", "job.toml", "shakespeare.txt.gz"]),
        next: &["cluster submit --local job.toml"],
    },
    Example {
        name: "table",
        description: "from a CSV file to a monitored endpoint in one command; needs Python",
        files: files!("table" => "": ["README.md"], "churn" => "": ["customers.csv.gz"]),
        next: &["cluster train customers.csv.gz --target Churn --time 30s --deploy"],
    },
    Example {
        name: "digits",
        description: "classify handwritten digits; includes the data and trains in seconds",
        files: files!("digits" => "": [
            "README.md", "job.toml", "train.csv.gz", "validation.csv.gz", "sample.json", "prepare.py"
        ]),
        next: &[
            UP,
            "cluster submit job.toml --follow",
            "cluster deploy digits",
            "cluster predict digits --input sample.json",
        ],
    },
    Example {
        name: "chat",
        description: "fine-tune a small language model with LoRA, deploy it and talk to it; downloads 270 MB",
        files: files!("chat" => "": ["README.md", "job.toml", "train.jsonl", "questions.txt", "run.sh"]),
        next: &["bash run.sh"],
    },
    Example {
        name: "churn",
        description: "a pipeline: prepare data, tune XGBoost, register, approve, deploy, monitor and score; needs Python",
        files: files!("churn" => "": [
            "README.md", "pipeline.toml", "customers.csv.gz", "customer.csv", "prepare.py", "train.py",
            "requirements.txt", "traffic.py", "exports/README.md"
        ]),
        next: &[UP, "cluster pipeline run pipeline.toml"],
    },
    Example {
        name: "flow",
        description: "prepare a table, train on it, and serve the model with the flow as preprocessing; needs Python",
        files: files!("flow" => "": ["flow.toml", "job.toml"], "churn" => "": ["customers.csv.gz", "customer.csv"]),
        next: &[
            UP,
            "cluster flow run flow.toml --output tables",
            "cluster submit job.toml --follow",
            "cluster combine customers leaving --name churn-raw",
            "cluster deploy churn-raw",
            "cluster predict churn-raw --input customer.csv",
        ],
    },
    Example {
        name: "fashion-mnist",
        description: "classify images of clothing; needs the Debian package dataset-fashion-mnist",
        files: files!("fashion-mnist" => "": ["README.md", "job.toml"]),
        next: &["sudo apt-get install dataset-fashion-mnist", "cluster submit --local job.toml"],
    },
    algorithm!("lda", "review-words", "sample.csv", "find topics in reviews; needs uv"),
    algorithm!("ntm", "review-words", "sample.csv", "find topics with a neural network; needs uv"),
    algorithm!("ipinsights", "networks", "sample.csv", "score IP addresses; needs uv and npm"),
    algorithm!("object2vec", "movie-pairs", "sample.jsonl", "rate films; needs uv"),
    algorithm!("seq2seq", "sounds", "sample.jsonl", "pronounce words; needs uv"),
    algorithm!("semantic-segmentation", "nuclei", "validation/0.png", "find cells; needs uv"),
    Example {
        name: "pytorch",
        description: "your own script on two ranks, in four ways; needs PyTorch",
        files: files!("pytorch" => "": ["train.py", "in_place.py", "with_trainer.py", "sharded.py"]),
        next: &[
            "cluster run --local --ranks 2 -- python3 train.py",
            "cluster run --local --ranks 1..2 -- python3 in_place.py",
            "cluster run --local --ranks 2 --recover -- python3 with_trainer.py",
            "cluster run --local --ranks 2 -- python3 sharded.py",
        ],
    },
    Example {
        name: "burn",
        description: "train and serve your own Burn model, as a Rust crate; needs Cargo",
        // The manifest has another name here, because `cargo package` skips nested crates.
        files: &[
            (MANIFEST, include_bytes!("../../examples/burn/Cargo.toml.in")),
            ("src/main.rs", include_bytes!("../../examples/burn/src/main.rs")),
            ("README.md", include_bytes!("../../examples/burn/README.md")),
            ("sample.json", include_bytes!("../../examples/burn/sample.json")),
            (".gitignore", b"/target\n/.cohort\n/checkpoints\n/model\n"),
        ],
        next: &[
            "cargo build --release",
            UP,
            "cluster run --name my-model --ranks 1..2 -- target/release/my-model",
            "cluster deploy my-model",
            "cluster predict my-model --input sample.json",
        ],
    },
    Example {
        name: "sklearn",
        description: "train and serve a scikit-learn script written for SageMaker; needs Python",
        files: files!("sklearn" => "": ["train.py", "iris.csv", "requirements.txt"]),
        next: &[
            UP,
            "cluster run --name iris --sagemaker --data train=iris.csv --requirements requirements.txt \
             -- python train.py --max-depth 3",
            "cluster deploy iris",
        ],
    },
    Example {
        name: "sagemaker",
        description: "train and serve through the SageMaker API; needs boto3 or the SageMaker SDK",
        // The scripts look for `../sklearn`.
        files: files!(
            "sagemaker" => "scripts/": ["boto.py", "sdk.py", "v3.py"],
            "sklearn" => "sklearn/": ["train.py", "iris.csv", "requirements.txt"]
        ),
        next: &[UP, "eval \"$(cluster env)\"", "python3 scripts/boto.py"],
    },
    Example {
        name: "operations",
        description: "for operators: systemd units, a Helm chart, alert rules, a dashboard and a file of users and projects",
        files: files!(
            "launch" => "": [
                "systemd/cohort@.service", "systemd/cohort-audit.service",
                "helm/Chart.yaml", "helm/values.yaml", "helm/values.schema.json", "helm/templates/cluster.yaml"
            ],
            "monitoring" => "monitoring/": ["prometheus.yml", "alerts.yml", "dashboard.json"],
            "team" => "": ["team.toml"]
        ),
        next: &[UP, "cluster team apply team.toml --dry-run"],
    },
];

/// The command that starts a cluster, as shown in an example's instructions.
const UP: &str = "cluster up    # unless a cluster is already running; it keeps running, so use a second terminal in this folder";

/// The file in which [`GIT_URL_PLACEHOLDER`] is replaced.
const MANIFEST: &str = "Cargo.toml";
const GIT_URL_PLACEHOLDER: &str = "\"COHORT_GIT_URL\"";

/// Writes the example, or lists all of them.
pub fn example(global: &GlobalArgs, args: &args::ExampleArgs) -> Result<()> {
    let Some(name) = &args.name else {
        let format_row = |example: &Example| vec![example.name.into(), example.description.into()];
        output::print_list(global, EXAMPLES, &["name", "description"], format_row, "");
        return Ok(());
    };

    let example = EXAMPLES.iter().find(|example| example.name == name).ok_or_else(|| {
        let names: Vec<_> = EXAMPLES.iter().map(|example| example.name).collect();
        CliError::usage(format!("unknown example `{name}`; expected one of {}", names.join(", ")))
    })?;
    let folder = args.output.as_deref().unwrap_or(Path::new(name));
    write_example(example, folder, args.git.as_deref())?;

    let folder = folder.to_string_lossy();
    let files: Vec<_> = example.files.iter().map(|(path, _)| path).collect();
    let document = json!({ "name": name, "folder": folder, "files": files, "next": example.next });
    let message = format!(
        "wrote {} to {folder}. To run the example:\n\n  cd {}\n  {}",
        output::format_count(files.len(), "file"),
        shlex::try_quote(&folder).unwrap_or_else(|_| folder.clone()),
        example.next.join("\n  "),
    );
    output::print_result(global, &document, &message);
    Ok(())
}

/// Writes the example's files, or nothing if any of them already exists.
fn write_example(example: &Example, folder: &Path, git_url: Option<&str>) -> Result<()> {
    let files = || example.files.iter().map(|(path, bytes)| (folder.join(path), bytes));
    if let Some((path, _)) = files().find(|(path, _)| path.symlink_metadata().is_ok()) {
        let message = format!("`{}` already exists", path.display());
        return Err(CliError::new(ExitClass::Conflict, message)
            .with_hint("choose another folder with --output"));
    }
    if folder.is_file() {
        return Err(CliError::usage(format!("`{}` is a file, not a folder", folder.display()))
            .with_hint("choose another folder with --output"));
    }

    for (path, bytes) in files() {
        let manifest = path.ends_with(MANIFEST).then(|| insert_git_url(bytes, git_url));
        let bytes: &[u8] = manifest.as_ref().map_or(*bytes, String::as_bytes);
        fs::create_dir_all(path.parent().unwrap_or(folder))
            .and_then(|()| File::create_new(&path)?.write_all(bytes))
            .or_usage(format!("cannot write `{}`", path.display()))?;
    }
    Ok(())
}

/// Points a manifest at Cohort's repository, because `cohort-burn` is not on crates.io.
fn insert_git_url(manifest: &[u8], git_url: Option<&str>) -> String {
    let manifest = String::from_utf8_lossy(manifest);
    let Some(url) = git_url.map(str::to_owned).or_else(build_checkout_url) else {
        eprintln!(
            "note: replace {GIT_URL_PLACEHOLDER} in {MANIFEST} with the URL of Cohort's git repository"
        );
        return manifest.into_owned();
    };
    manifest.replace(GIT_URL_PLACEHOLDER, &json!(url).to_string())
}

/// Returns the URL of the checkout that this program was built from, if it is on this machine.
fn build_checkout_url() -> Option<String> {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).parent()?.parent()?;
    let owner = checkout.join(".git").metadata().ok()?.uid();
    // Another user could have put any code at that path.
    let is_trusted = owner == 0 || owner == nix::unistd::geteuid().as_raw();
    is_trusted.then(|| format!("file://{}", checkout.display()))
}
