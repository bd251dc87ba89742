//! `cluster console` opens the web console in a browser.

use std::process::{Command, Stdio};

use clap::Args;
use serde_json::json;

use crate::args::GlobalArgs;
use crate::certificates::{create_private_folder, write_private};
use crate::context::{ClusterAccess, cluster_dir};
use crate::error::{CliError, ErrorContext, Result};
use crate::{http, output};

/// Arguments of `cluster console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// Only print the sign-in link, for a browser on another machine.
    #[arg(long)]
    print: bool,
}

pub async fn open(global: &GlobalArgs, args: &ConsoleArgs) -> Result<()> {
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let url = http::base_url(&access, &client).await?;
    let url = url.ok_or_else(|| {
        CliError::usage(format!("{}: see http.listen in cluster.toml", http::NO_HTTP_MESSAGE))
    })?;

    let link = format!(
        "{url}{}",
        ::console::sign_in_path(&access.token()?, client.caller(), api::now_ms())
    );

    output::make_stdout_private()?;
    let browser_started = !args.print
        && !global.json
        && open_in_browser(global, "console.html", ::console::forwarding_page(&link).as_bytes())?;

    let minutes = ::console::LINK_MINUTES;
    let message = match browser_started {
        true => format!(
            "opening the console; if no browser opens, open this link within {minutes} minutes:\n{link}"
        ),
        false => {
            format!("open this link within {minutes} minutes to sign in to the console:\n{link}")
        }
    };
    output::print_result(global, &json!({ "url": format!("{url}/"), "link": link }), &message);
    Ok(())
}

/// Opens the HTML `page` in a browser, and returns whether a browser was started. The page can hold
/// a sign-in link. It is passed in a private file, because all users can read a process's
/// arguments.
pub(super) fn open_in_browser(global: &GlobalArgs, file_name: &str, page: &[u8]) -> Result<bool> {
    let non_empty_env = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop_opener = || {
        non_empty_env("DISPLAY")
            .or_else(|| non_empty_env("WAYLAND_DISPLAY"))
            .map(|_| "xdg-open".into())
    };
    let Some(program) = non_empty_env("BROWSER").or_else(desktop_opener) else { return Ok(false) };

    let dir = cluster_dir(global);
    let dir = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    create_private_folder(&dir)?;
    let file = dir.join(file_name);
    write_private(&file, page)?;

    let mut browser = Command::new(program);
    browser.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(browser.spawn().is_ok())
}
