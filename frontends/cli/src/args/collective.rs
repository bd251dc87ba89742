//! The measurement flags of `cluster bench collective`, and its *retired* flags: those of an
//! earlier release, which are still accepted but have no effect.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use collective::ElementType;

/// Flags that control how the benchmark calls each collective operation.
#[derive(Debug, Args)]
pub struct MeasurementFlags {
    /// Split the ranks among this many simulated hosts: shared memory within a host, TCP between
    /// hosts. Needs --transport auto.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub hosts: Option<u32>,
    /// Type of the elements.
    #[arg(long, default_value = "f32", value_parser = element_type_parser())]
    pub dtype: ElementType,
    /// Synchronization between two measured calls.
    #[arg(long = "loop", value_enum, default_value = "plain", value_name = "LOOP")]
    pub pacing: Pacing,
    /// Number of measured calls per case [default: as many as fit into half a second].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub iterations: Option<u32>,
    /// Number of calls before the measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub warmup: u32,
}

fn element_type_parser() -> impl TypedValueParser<Value = ElementType> {
    PossibleValuesParser::new(ElementType::ALL.map(ElementType::name)).try_map(|name| {
        ElementType::ALL.into_iter().find(|dtype| dtype.name() == name).ok_or("unknown type")
    })
}

/// How ranks synchronize between two measured calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Pacing {
    /// A barrier, which is not measured.
    Barrier,
    /// No synchronization.
    Plain,
}

/// Flags of an earlier release. They are accepted, so that scripts keep working.
#[derive(Debug, Args)]
pub struct RetiredFlags {
    /// No effect: sums always use the deterministic order.
    #[arg(long, hide = true, value_parser = ["deterministic", "fast"])]
    reduction: Option<String>,
    /// No effect: plain memory copies and sockets are no longer measured.
    #[arg(long, hide = true)]
    floor: bool,
    /// No effect: there are no fast sums to compare with.
    #[arg(long, hide = true)]
    cost: bool,
    /// No effect: the algorithm is chosen automatically, and no table is written.
    #[arg(long, hide = true, value_name = "FILE")]
    tune: Option<PathBuf>,
    /// No effect: the algorithm is chosen automatically.
    #[arg(long, hide = true, value_name = "FILE")]
    algorithms: Option<PathBuf>,
}

impl RetiredFlags {
    /// Returns each retired flag that the user passed, with the reason why it has no effect.
    pub fn passed_flags(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        use api::retired::{AUTOMATIC_ALGORITHM, FIXED_REDUCTION_ORDER};

        let flags = [
            (self.reduction.is_some(), "--reduction", FIXED_REDUCTION_ORDER),
            (self.floor, "--floor", "plain memory copies and sockets are no longer measured"),
            (self.cost, "--cost", "there are no fast sums to compare with"),
            (
                self.tune.is_some(),
                "--tune",
                "the algorithm is chosen automatically, so no table is written",
            ),
            (self.algorithms.is_some(), "--algorithms", AUTOMATIC_ALGORITHM),
        ];

        flags.into_iter().filter_map(|(is_set, flag, reason)| is_set.then_some((flag, reason)))
    }
}
