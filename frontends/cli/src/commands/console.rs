//! `cluster console` opens the web console in a browser.

use std::process::{Command, Stdio};

use clap::Args;
use serde_json::json;

use crate::args::Global;
use crate::certificates::{make_private_folder, write_private};
use crate::context::{Access, cluster_dir};
use crate::error::{CliError, Context, Result};
use crate::{http, output};

/// Arguments of `cluster console`.
#[derive(Debug, Args)]
pub struct Console {
    /// Only print the sign-in link, for a browser on another machine.
    #[arg(long)]
    print: bool,
}

pub async fn open(global: &Global, args: &Console) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    let url = http::url(&access, &client).await?;
    let url = url.ok_or_else(|| {
        CliError::usage(format!("{}: see http.listen in cluster.toml", http::NO_HTTP))
    })?;

    let link = format!(
        "{url}{}",
        ::console::sign_in_path(&access.token()?, client.caller(), api::now_ms())
    );

    output::keep_private();
    let is_opened = !args.print
        && !global.json
        && browse(global, "console.html", ::console::forwarding_page(&link).as_bytes())?;

    let minutes = ::console::LINK_MINUTES;
    let text = match is_opened {
        true => format!(
            "opening the console; if no browser shows it, open this link within {minutes} minutes:\n{link}"
        ),
        false => {
            format!("open this link within {minutes} minutes to sign in to the console:\n{link}")
        }
    };
    output::result(global, &json!({ "url": format!("{url}/"), "link": link }), &text);
    Ok(())
}

/// Opens `page` in a browser, and returns whether one was started. The page is passed in a private
/// file, because all users can read a process's arguments.
pub(super) fn browse(global: &Global, name: &str, page: &[u8]) -> Result<bool> {
    let has = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = || has("DISPLAY").or_else(|| has("WAYLAND_DISPLAY")).map(|_| "xdg-open".into());
    let Some(program) = has("BROWSER").or_else(desktop) else { return Ok(false) };

    let dir = cluster_dir(global);
    let dir = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    make_private_folder(&dir)?;
    let file = dir.join(name);
    write_private(&file, page)?;

    let mut browser = Command::new(program);
    browser.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(browser.spawn().is_ok())
}
