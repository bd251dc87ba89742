//! `cluster launch`: starts a cluster with Slurm, ssh or Kubernetes. It uses the files in `examples/launch`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::config::ClusterConfig;
use api::spec::buckets::is_object;
use regex::Regex;
use sha2::{Digest, Sha256};

use crate::args::{Global, Launch, LaunchPlace};
use crate::certificates::{Authority, ensure_token, make_private_folder, write_private};
use crate::context::DIR_DEFAULT;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::processes::own_program;

const SLURM: &str = include_str!("../../examples/launch/slurm.sh");
const SSH: &str = include_str!("../../examples/launch/ssh.sh");
const K8S: &str = include_str!("../../examples/launch/k8s.yaml");
/// SHA-256 of the scripts that earlier releases wrote.
const RELEASED: [&str; 3] = [
    "965d586d2dde52658a09bd6b6eb10c0f035b323984ba319d6ea0ccf450be04fa",
    "8f0c0f712be853e16929334d68155d4a47d80c4c6263aeab9254bd315ab4ad2d",
    "efed664dcbe78704c362be6521e20d30710f5fae3e3efa58c648d823f0154583",
];
/// Forwards a port of this machine to the cluster.
const K8S_CLIENT: &str = "kubectl port-forward service/cohort 7070 7080";

/// Writes the file and, with `--apply`, carries it out.
pub fn launch(global: &Global, args: &Launch) -> Result<()> {
    if let LaunchPlace::Ssh { store, .. } | LaunchPlace::K8s { store, .. } = &args.place {
        // Pods share no folder.
        let is_shared =
            matches!(args.place, LaunchPlace::Ssh { .. }) && store.starts_with("file:///");
        if !(is_shared || is_object(store)) || store.contains(char::is_control) {
            return Err(CliError::usage(format!(
                "--store {store}: expected an address such as s3://bucket/cohort"
            )));
        }
    }
    let (name, (text, client)) = match &args.place {
        LaunchPlace::Slurm { .. } => ("slurm.sh", (SLURM.to_owned(), None)),
        LaunchPlace::Ssh { .. } => ("ssh.sh", (SSH.to_owned(), None)),
        place @ LaunchPlace::K8s { .. } => ("k8s.yaml", manifests(place)?),
    };
    let file = args.output.clone().unwrap_or_else(|| name.into());
    let command = command(&args.place, &file);
    write(&file, &text)?;
    if let Some((path, client)) = client {
        write_private(&path, client.as_bytes())?;
    }
    if args.apply {
        return apply(&command);
    }
    let document = serde_json::json!({ "file": file, "command": command });
    let text = format!("wrote {}; now run: {}", file.display(), quoted(&command)?);
    output::result(global, &document, &text);
    Ok(())
}

/// Refuses to overwrite a file that the user may have changed.
fn write(file: &Path, text: &str) -> Result<()> {
    let is_released = |found: &str| RELEASED.contains(&&*api::hex(Sha256::digest(found)));
    if fs::read_to_string(file).is_ok_and(|found| found != text && !is_released(&found)) {
        let error = format!("`{}` exists and is different", file.display());
        return Err(CliError::usage(error).with_hint("delete it, or choose another with --output"));
    }
    // The manifests contain the cluster's token.
    write_private(file, text.as_bytes())?;
    let executable = fs::Permissions::from_mode(0o700);
    match text.starts_with("#!") {
        true => fs::set_permissions(file, executable).or_usage(file.display().to_string()),
        false => Ok(()),
    }
}

/// The command that runs the file.
fn command(place: &LaunchPlace, file: &Path) -> Vec<String> {
    let file = Path::new(".").join(file).to_string_lossy().into_owned();
    match place {
        LaunchPlace::Slurm { nodes, option, command } => {
            let sbatch = ["sbatch".to_owned(), format!("--nodes={nodes}")];
            sbatch.into_iter().chain(option.clone()).chain([file]).chain(command.clone()).collect()
        }
        LaunchPlace::Ssh { store, hosts } => {
            [file, store.clone()].into_iter().chain(hosts.clone()).collect()
        }
        LaunchPlace::K8s { .. } => ["kubectl", "apply", "-f", &file].map(str::to_owned).to_vec(),
    }
}

/// A command as it is typed in a shell.
fn quoted(command: &[String]) -> Result<String> {
    shlex::try_join(command.iter().map(String::as_str)).or_usage("cannot show the command")
}

fn apply(command: &[String]) -> Result<()> {
    let (program, arguments) = (&command[0], &command[1..]);
    // The scripts call `cluster`, which the user may have started by its path.
    let (path, own) = (std::env::var_os("PATH").unwrap_or_default(), own_program()?);
    let folders = std::env::split_paths(&path).chain(own.parent().map(Path::to_owned));
    let path = std::env::join_paths(folders).unwrap_or(path.clone());
    let status = Command::new(program).args(arguments).env("PATH", path).status();
    let status = status.or_usage(program.clone())?;
    match status.success() {
        true => Ok(()),
        false => Err(CliError::usage(format!("`{}` failed: {status}", quoted(command)?))),
    }
}

/// The manifests with new certificates, or with those that an earlier call has created. Also the settings of this
/// machine, and their path.
fn manifests(place: &LaunchPlace) -> Result<(String, Option<(PathBuf, String)>)> {
    let LaunchPlace::K8s { store, image, workers, gpus } = place else {
        return Ok((K8S.to_owned(), None));
    };
    let folder = std::path::absolute(Path::new(DIR_DEFAULT).join("k8s"));
    let folder = folder.or_usage("cannot find the current folder")?;
    make_private_folder(&folder)?;
    let tls = Authority::open(&folder)?.issue("host", &["127.0.0.1".to_owned()])?;
    let token_file = folder.join("token");
    ensure_token(&token_file)?;
    let mut client = ClusterConfig { tls: tls.clone(), ..ClusterConfig::default() };
    client.cluster.id = "k8s".into();
    client.cluster.token_file = token_file.clone();
    client.store.uri.clone_from(store);
    let client = toml::to_string(&client).or_internal("cannot write the settings")?;
    let client = format!("# Needs `{K8S_CLIENT}`.\n{client}");
    let read = |path: &PathBuf| {
        let text = fs::read_to_string(path).or_usage(path.display().to_string())?;
        // A JSON string is also a valid string of YAML and TOML.
        serde_json::to_string(text.trim_end()).or_internal("cannot write a certificate")
    };
    let values = [
        ("$TOKEN", read(&token_file)?),
        ("$CA", read(&tls.ca)?),
        ("$CERTIFICATE", read(&tls.certificate)?),
        ("$KEY", read(&tls.key)?),
        ("$STORE", serde_json::json!(store).to_string()),
        ("$IMAGE", serde_json::json!(image).to_string()),
        ("$WORKERS", workers.to_string()),
        ("$GPUS", gpus.to_string()),
    ];
    // In one pass: a value may contain the name of another one.
    let variable = Regex::new(r"\$[A-Z]+").or_internal("cannot read the manifests")?;
    let text = variable.replace_all(K8S, |found: &regex::Captures<'_>| {
        let value = values.iter().find(|(name, _)| *name == &found[0]);
        value.map_or_else(|| found[0].to_owned(), |(_, value)| value.clone())
    });
    Ok((text.into_owned(), Some((folder.join("cluster.toml"), client))))
}
