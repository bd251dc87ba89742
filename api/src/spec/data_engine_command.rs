//! What follows for a command from its data processing engine.

use std::num::NonZeroU32;

use crate::job::RankCount;
use crate::spec::command::CommandSpec;
use crate::spec::data_engine::DataEngine;
use crate::units::ByteSize;

/// The variable that tells a built-in module how many bytes of memory it may use.
const MEMORY_VARIABLE: &str = "COHORT_MEMORY";
/// The output that the SageMaker SDK adds for Spark's event log, which only the head writes.
const EVENT_LOG_FOLDER: &str = "processing/spark-events";

impl CommandSpec {
    /// Spreads a built-in module's work over `ranks` Spark nodes, each with the given memory. A
    /// single process needs no engine.
    pub fn partition_over(&mut self, ranks: NonZeroU32, memory: Option<ByteSize>) {
        if let Some(memory) = memory {
            self.resources.memory = Some(memory);
            self.environment.insert(MEMORY_VARIABLE.to_owned(), memory.0.to_string());
        }

        if ranks.get() > 1 {
            self.engine = Some(DataEngine::Spark);
            self.ranks = RankCount::Fixed(ranks);
            // Each node then fetches only the bytes of its partitions.
            self.streamed_channels.extend(self.channels.keys().cloned());
        }
    }

    /// Returns whether the engine can do without a node other than its head. It cannot if that node
    /// had input files or results of its own.
    pub fn survives_lost_nodes(&self) -> bool {
        let mut output_folders = self.processing.iter().flat_map(|paths| paths.outputs.values());
        let has_own_results = match self.processing {
            Some(_) => output_folders.any(|folder| !folder.starts_with(EVENT_LOG_FOLDER)),
            None => self.sagemaker,
        };

        self.engine.is_some() && self.sharded_channels.is_empty() && !has_own_results
    }

    /// Returns whether a new node can replace a lost one. SageMaker's environment and an isolated
    /// network both list their hosts once, at the start.
    pub fn accepts_new_nodes(&self) -> bool {
        self.survives_lost_nodes() && !self.sagemaker && !self.network_isolation
    }

    /// Returns the modules of `python/cohort` whose requirements provide the command's engine.
    pub(super) fn engine_modules(&self) -> &'static [&'static str] {
        match self.engine {
            None => &[],
            // Built-in modules read their channels as files, and need no S3 connector.
            Some(DataEngine::Spark) if self.module().is_some() => &["engines.spark"],
            Some(DataEngine::Spark) => &["engines.spark", "engines.spark.s3"],
            Some(DataEngine::Ray) => &["engines.ray"],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::command::ProcessingPaths;

    fn processing_job(output_folder: &str) -> CommandSpec {
        let outputs = [("0".to_owned(), output_folder.into())].into();
        CommandSpec {
            engine: Some(DataEngine::Spark),
            sagemaker: true,
            processing: Some(ProcessingPaths { outputs, ..ProcessingPaths::default() }),
            ..CommandSpec::new("job".parse().expect("a name"), Vec::new())
        }
    }

    #[test]
    fn a_node_with_results_of_its_own_cannot_be_dropped() {
        assert!(!processing_job("processing/train").survives_lost_nodes());
        assert!(processing_job("processing/spark-events/").survives_lost_nodes());
        assert!(!processing_job("processing/spark-events/").accepts_new_nodes());
    }
}
