//! `cluster chaos sample` writes synthetic spot availability traces.

use crate::args::{ChaosSampleArgs, GlobalArgs};
use crate::error::{CliError, Result};
use crate::output;

/// Generates the sample traces for a seed, writes them, and prints their statistics.
pub fn write_samples(global: &GlobalArgs, args: &ChaosSampleArgs) -> Result<()> {
    let write_error = |path: &std::path::Path, error| {
        CliError::usage(format!("cannot write `{}`: {error}", path.display()))
    };
    std::fs::create_dir_all(&args.output).map_err(|e| write_error(&args.output, e))?;

    let mut rows = Vec::new();
    for sample in chaos::generate_samples(args.seed) {
        let path = args.output.join(sample.file_name);
        std::fs::write(&path, &sample.text).map_err(|e| write_error(&path, e))?;

        let trace = sample.parse_trace().map_err(|e| CliError::internal(e.to_string()))?;
        let stats = trace.statistics();
        if global.json {
            output::print_json(&serde_json::json!({ "file": path, "statistics": stats }));
        }
        rows.push(vec![
            path.display().to_string(),
            format!("{:.0} h", stats.hours),
            format!("{:.1} of {}", stats.mean_nodes, stats.peak_nodes),
            format!("{:.2}", stats.shrink_events as f64 / stats.hours),
            format!("{:.0} %", stats.outage_fraction * 100.0),
        ]);
    }

    if !global.json {
        let header = ["file", "length", "mean nodes", "drops per hour", "without nodes"];
        output::print_table(&header, rows, "no samples");
    }
    Ok(())
}
