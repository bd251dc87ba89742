//! `cluster env` prints the environment variables that point AWS and MLflow clients at the cluster.

use std::path::{Path, PathBuf};

use api::ExitClass;
use api::records::{DEFAULT_PROJECT, place, project_name};
use api::spec::buckets::is_object;
use python::{SDK_ADMIN_FILE, SDK_ADMIN_VARIABLE, sdk_settings};
use sagemaker::{jumpstart, variables, variables_of};
use store::buckets::default_uri;
use store::{Credential, Identity};

use crate::args::{Env, Global};
use crate::certificates::{make_private_folder, write_private};
use crate::context::{Access, cluster_dir};
use crate::error::{CliError, Context, Result};
use crate::{http, output};

const S3_VARIABLE: &str = "AWS_ENDPOINT_URL_S3";

/// Where Debian, Red Hat and SUSE keep the public certificate authorities.
const SYSTEM_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Writes the SageMaker SDK's support files, and prints `export` lines for a shell.
pub async fn env(global: &Global, args: &Env) -> Result<()> {
    let (access, mut store) = Access::find(global)?;
    let (client, credential) = (access.connect().await?, access.credential()?);
    let url = http::url_for_programs(&access, &client).await?.ok_or_else(|| {
        CliError::usage("no coordinator serves HTTP: see http.listen in cluster.toml")
    })?;
    output::keep_private();

    let mut project = project_name(&access.project).to_owned();
    if credential.is_some() {
        if args.user.is_some() {
            return Err(CliError::usage("--user has no effect with a key, which names its user"));
        }
        let rights = client.whoami().await?;
        project = rights.project().to_owned();
        store.uri = rights.store_uri;
    } else if project != DEFAULT_PROJECT || client.whoami().await.is_ok_and(|it| it.are_roles_on) {
        let text = "with roles or projects, the clients of AWS and MLflow need a key, not the cluster's token";
        let hint =
            "COHORT_KEY=$(cluster key create --user NAME) cluster env, or first `cluster login`";
        return Err(CliError::new(ExitClass::Denied, text).with_hint(hint));
    }

    let user = args.user.clone().or_else(|| std::env::var("USER").ok());
    let user = user.as_deref().unwrap_or("user");

    let dir = cluster_dir(global);
    let mut settings = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    make_private_folder(&settings)?;
    // Each project has its own folder, so that two shells can work in different projects.
    if project != DEFAULT_PROJECT {
        settings.push(format!("project-{project}"));
        make_private_folder(&settings)?;
    }
    let settings = settings.join("sagemaker.yaml");

    let identity = Identity { user: user.to_owned(), task: None, worker: String::new() };
    let mut for_mlflow = identity.variables(&access.token()?, &url).to_vec();
    if let Some(credential) = &credential {
        for_mlflow.retain(|(name, _)| *name != Identity::TOKEN_VARIABLE);
        for_mlflow.push((Identity::TOKEN_VARIABLE, credential.text().reveal().to_owned()));
    }

    let former = |name| std::env::var(name).unwrap_or_default();
    if !["", url.as_str()].contains(&former(Identity::URI_VARIABLE).as_str())
        && !former(Identity::TOKEN_VARIABLE).starts_with(Identity::PREFIX)
        && Credential::parse(&former(Identity::TOKEN_VARIABLE)).is_none()
    {
        // Do not print the old URI, which can contain a password.
        eprintln!(
            "warning: this replaces your MLFLOW_TRACKING_URI, so MLflow logs to the cluster; to keep your server, set \
             it again, and set or unset MLFLOW_TRACKING_TOKEN"
        );
    }

    let mut variables = match &credential {
        Some(credential) => variables_of(credential, &url),
        None => variables(&store, &access.token()?, user, &url),
    };
    // Override the user's S3 endpoint, or clients would send the cluster's key to that server.
    let is_direct = credential.is_none() && sagemaker::is_direct(&store);
    if !is_direct && !former(S3_VARIABLE).is_empty() {
        variables.push((S3_VARIABLE, url.clone()));
    }

    if url.starts_with("https:") {
        http::check(&access, &url).await?;
        let bundle = settings.with_file_name("ca-bundle.pem");
        write_private(&bundle, authorities(&access.tls.ca)?.as_bytes())?;
        let bundle = bundle.to_string_lossy().into_owned();
        for_mlflow.push(("MLFLOW_TRACKING_SERVER_CERT_PATH", bundle.clone()));
        variables.push(("AWS_CA_BUNDLE", bundle));
    }

    // On real S3, the SDK's default bucket `cohort` may belong to someone else.
    let names_place = credential.is_some() || (store.uri.starts_with("s3://") && !is_direct);
    let files = names_place.then(|| default_uri(&store.uri, &place(&project, "")));
    write_private(&settings, sdk_settings(files.as_deref()).as_bytes())?;

    // Python imports `sitecustomize.py` at startup.
    let python = settings.with_file_name("python");
    make_private_folder(&python)?;
    write_private(&python.join("sitecustomize.py"), python::script("sdk.py").as_bytes())?;
    let former = std::env::var("PYTHONPATH").ok();
    let former = former.iter().flat_map(|paths| paths.split(':')).map(Path::new);
    let paths = former.filter(|path| *path != python && !path.as_os_str().is_empty());
    let paths = std::env::join_paths([&*python].into_iter().chain(paths));
    let paths = paths.or_usage("PYTHONPATH")?;

    // Notebooks replace the SDK's user config with their own, so also set the admin config if there
    // is none.
    let has_admin_file = match std::env::var_os(SDK_ADMIN_VARIABLE) {
        Some(file) => !Path::new(&file).ends_with("sagemaker.yaml"),
        None => Path::new(SDK_ADMIN_FILE).exists(),
    };
    if !has_admin_file {
        variables.push((SDK_ADMIN_VARIABLE, settings.to_string_lossy().into_owned()));
    }
    variables.extend([
        ("SAGEMAKER_USER_CONFIG_OVERRIDE", settings.to_string_lossy().into_owned()),
        ("PYTHONPATH", paths.to_string_lossy().into_owned()),
    ]);

    // Stop using a JumpStart folder from an earlier release, which lacks the catalogue. Keep a
    // folder that the user chose.
    let folder = std::env::var(jumpstart::FOLDER_VARIABLES[0]).unwrap_or_default();
    let is_ours =
        !folder.is_empty() && Path::new(&folder).with_file_name("sagemaker.yaml").exists();
    if is_ours || (folder.is_empty() && !is_object(&store.uri)) {
        variables.extend(jumpstart::FOLDER_VARIABLES.map(|name| (name, String::new())));
        variables.push((jumpstart::BUCKET_VARIABLE.0, jumpstart::BUCKET_VARIABLE.1.into()));
    }

    if args.docker {
        let bin = settings.with_file_name("bin");
        variables.extend(super::build::docker::install(global, &access, &bin)?);
    }
    variables.extend(for_mlflow);

    if global.json {
        output::json(&variables.iter().cloned().collect::<std::collections::BTreeMap<_, _>>());
        return Ok(());
    }
    export(variables)
}

fn export(variables: Vec<(&str, String)>) -> Result<()> {
    for (name, value) in variables {
        let value = shlex::try_quote(&value).or_usage(name)?.into_owned();
        output::line(&format!("export {name}={value}"));
    }
    Ok(())
}

/// Returns a PEM bundle with the cluster's certificate authority and the authorities that clients
/// already trust, which they still need for S3.
fn authorities(ca: &Path) -> Result<String> {
    let own = std::fs::read_to_string(ca).or_usage(format!("cannot read `{}`", ca.display()))?;
    let given = std::env::var_os("AWS_CA_BUNDLE").map(PathBuf::from);
    let mut files = given.into_iter().chain(SYSTEM_BUNDLES.map(PathBuf::from));
    let others = files.find_map(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    Ok(if others.contains(&own) { others } else { format!("{own}\n{others}") })
}
