//! The recovery policies that the simulator compares, and their time costs. Policies are compared
//! by *goodput*: the fraction of the available node time that produces useful work.
//!
//! The times of other systems are published figures or assumptions. They were not measured here.

use std::time::Duration;

use serde::Serialize;

/// The source of the training state after a job loses some, but not all, of its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum StateSource {
    /// The surviving nodes hold the state in memory, so only the current step is lost.
    Memory,
    /// Every rank restarts from the last checkpoint, so all work since then is lost.
    Checkpoint,
}

/// How a job recovers, and how long each phase takes. Every phase stalls all live nodes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecoveryPolicy {
    /// The name shown in tables.
    pub name: String,
    /// The time to detect a lost node.
    #[serde(rename = "detect")]
    pub detection_time: Duration,
    /// The time from detection until the remaining nodes resume.
    #[serde(rename = "shrink")]
    pub shrink_time: Duration,
    /// The stall when nodes join.
    #[serde(rename = "grow")]
    pub grow_time: Duration,
    /// The stall for a preemption with advance notice, which replaces `detection_time` and
    /// `shrink_time` and loses no work. `None` if the policy ignores preemption notices.
    #[serde(rename = "noticed")]
    pub stall_with_notice: Option<Duration>,
    /// The time to restart from a checkpoint after all nodes were lost.
    #[serde(rename = "restart")]
    pub restart_time: Duration,
    /// The duration of a training step. The current step is recomputed when a node is lost.
    #[serde(rename = "step")]
    pub step_time: Duration,
    /// The training time between two checkpoints. Values below one second count as one second.
    #[serde(rename = "checkpoint")]
    pub checkpoint_interval: Duration,
    /// How long saving a checkpoint pauses training.
    #[serde(rename = "save")]
    pub save_time: Duration,
    /// The source of the training state after some nodes are lost.
    #[serde(rename = "keeps")]
    pub state_source: StateSource,
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

impl RecoveryPolicy {
    /// Returns Cohort's policy: surviving nodes keep their process and memory, and the job shrinks
    /// immediately and grows in place. With `uses_notices`, nodes that receive a preemption notice
    /// leave between two steps.
    pub fn cohort(uses_notices: bool) -> Self {
        Self {
            name: if uses_notices { "cohort, noticed" } else { "cohort" }.into(),
            detection_time: seconds(1),
            shrink_time: seconds(4),
            grow_time: seconds(1),
            stall_with_notice: uses_notices.then_some(seconds(1)),
            restart_time: seconds(5),
            step_time: STEP_TIME,
            checkpoint_interval: seconds(60),
            save_time: seconds(0),
            state_source: StateSource::Memory,
        }
    }

    /// Returns Cohort's policy with benchmarked rather than assumed times: a lost host is detected
    /// when its lease expires, and checkpoints are cheap enough to be frequent.
    pub fn cohort_measured(uses_notices: bool) -> Self {
        Self {
            name: if uses_notices { "cohort, measured, noticed" } else { "cohort, measured" }
                .into(),
            detection_time: Duration::from_millis(2_500),
            shrink_time: Duration::from_millis(500),
            grow_time: Duration::from_millis(500),
            stall_with_notice: uses_notices.then_some(Duration::from_millis(500)),
            checkpoint_interval: seconds(20),
            save_time: Duration::from_millis(50),
            ..Self::cohort(uses_notices)
        }
    }

    /// Returns a policy that restarts all ranks on every change, as torchrun's elastic agent does.
    pub fn restart_all(checkpoint_interval: Duration) -> Self {
        let minutes = checkpoint_interval.as_secs() / 60;
        Self {
            name: format!("restart all, checkpoint every {minutes} min"),
            detection_time: seconds(0),
            shrink_time: seconds(300),
            grow_time: seconds(300),
            stall_with_notice: None,
            restart_time: seconds(300),
            step_time: STEP_TIME,
            checkpoint_interval,
            save_time: seconds(0),
            state_source: StateSource::Checkpoint,
        }
    }

    /// Returns a policy that replaces every rank's process and fetches its state from peers. Every
    /// change costs `stall`.
    pub fn replace_processes(name: &str, stall: Duration) -> Self {
        Self {
            name: name.into(),
            detection_time: seconds(0),
            shrink_time: stall,
            grow_time: stall,
            stall_with_notice: None,
            restart_time: stall,
            step_time: STEP_TIME,
            checkpoint_interval: seconds(60),
            save_time: seconds(0),
            state_source: StateSource::Memory,
        }
    }
}

/// The step time of a large model.
const STEP_TIME: Duration = seconds(5);

/// Returns the policies to compare: first those with assumed times, from slowest to fastest
/// recovery, and then those with measured times.
pub fn reference_policies() -> Vec<RecoveryPolicy> {
    vec![
        RecoveryPolicy::restart_all(seconds(30 * 60)),
        RecoveryPolicy::restart_all(seconds(5 * 60)),
        RecoveryPolicy::replace_processes("replace in 90 s, lose one step", seconds(90)),
        RecoveryPolicy::replace_processes("migrate in 20 s, lose one step", seconds(20)),
        // The argument is whether the policy uses preemption notices.
        RecoveryPolicy::cohort(false),
        RecoveryPolicy::cohort(true),
        RecoveryPolicy::cohort_measured(false),
        RecoveryPolicy::cohort_measured(true),
    ]
}
