//! `cluster bench archive` fills a stopped cluster's archive with a long history, for
//! `benches/speed/history.py`.

use coordinator::Coordinator;

use crate::args::GlobalArgs;
use crate::context::load_config;
use crate::error::{CliError, Result};

/// Archives the records from standard input. Each is a JSON object with `kind`, `id` and `record`.
pub async fn run(global: &GlobalArgs) -> Result<()> {
    let mut config = load_config(global)?;
    config.cluster.dir = global.dir.clone().ok_or_else(|| CliError::usage("`--dir` is missing"))?;
    let lines = std::io::BufReader::new(std::io::stdin());
    let count = Coordinator::fill_archive(&config, lines).await.map_err(CliError::usage)?;
    tracing::info!("archived {count} records");
    Ok(())
}
