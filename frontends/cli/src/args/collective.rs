//! The measurement flags of `cluster bench collective`.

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
