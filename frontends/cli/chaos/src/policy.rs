//! The recovery policies that the goodput simulator compares, and their time costs.
//!
//! The times of other systems are published figures or assumptions. They were not measured here.

use std::time::Duration;

use serde::Serialize;

/// The source of the training state after a job loses some, but not all, of its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keeps {
    /// The surviving nodes hold the state in memory, so only the current step is lost.
    Memory,
    /// Every rank restarts from the last checkpoint, so all work since then is lost.
    Checkpoint,
}

/// How a job recovers, and how long each phase takes. Every phase stalls all live nodes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Policy {
    /// The name shown in tables.
    pub name: String,
    /// The time to detect a lost node.
    pub detect: Duration,
    /// The time from detection until the remaining nodes resume.
    pub shrink: Duration,
    /// The stall when nodes join.
    pub grow: Duration,
    /// The stall for a preemption with advance notice, which replaces `detect` and `shrink` and
    /// loses no work. `None` if the policy ignores preemption notices.
    pub noticed: Option<Duration>,
    /// The time to restart from a checkpoint after all nodes were lost.
    pub restart: Duration,
    /// The duration of a training step. The current step is recomputed when a node is lost.
    pub step: Duration,
    /// The training time between two checkpoints. Values below one second count as one second.
    pub checkpoint: Duration,
    /// How long saving a checkpoint pauses training.
    pub save: Duration,
    /// The source of the training state after some nodes are lost.
    pub keeps: Keeps,
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

impl Policy {
    /// Returns Cohort's policy: surviving nodes keep their process and memory, and the job shrinks
    /// immediately and grows in place. With `uses_notices`, nodes that receive a preemption notice
    /// leave between two steps.
    pub fn cohort(noticed: bool) -> Self {
        Self {
            name: if noticed { "cohort, noticed" } else { "cohort" }.into(),
            detect: seconds(1),
            shrink: seconds(4),
            grow: seconds(1),
            noticed: noticed.then_some(seconds(1)),
            restart: seconds(5),
            step: STEP,
            checkpoint: seconds(60),
            save: seconds(0),
            keeps: Keeps::Memory,
        }
    }

    /// Returns Cohort's policy with benchmarked rather than assumed times: a lost host is detected
    /// when its lease expires, and checkpoints are cheap enough to be frequent.
    pub fn cohort_measured(noticed: bool) -> Self {
        Self {
            name: if noticed { "cohort, measured, noticed" } else { "cohort, measured" }.into(),
            detect: Duration::from_millis(2_500),
            shrink: Duration::from_millis(500),
            grow: Duration::from_millis(500),
            noticed: noticed.then_some(Duration::from_millis(500)),
            checkpoint: seconds(20),
            save: Duration::from_millis(50),
            ..Self::cohort(noticed)
        }
    }

    /// Returns a policy that restarts all ranks on every change, as torchrun's elastic agent does.
    pub fn restart_all(checkpoint: Duration) -> Self {
        let minutes = checkpoint.as_secs() / 60;
        Self {
            name: format!("restart all, checkpoint every {minutes} min"),
            detect: seconds(0),
            shrink: seconds(300),
            grow: seconds(300),
            noticed: None,
            restart: seconds(300),
            step: STEP,
            checkpoint,
            save: seconds(0),
            keeps: Keeps::Checkpoint,
        }
    }

    /// Returns a policy that replaces every rank's process and fetches its state from peers. Every
    /// change costs `stall`.
    pub fn replace(name: &str, stall: Duration) -> Self {
        Self {
            name: name.into(),
            detect: seconds(0),
            shrink: stall,
            grow: stall,
            noticed: None,
            restart: stall,
            step: STEP,
            checkpoint: seconds(60),
            save: seconds(0),
            keeps: Keeps::Memory,
        }
    }
}

/// The step time of a large model.
const STEP: Duration = seconds(5);

/// Returns the policies of the comparison table: first the assumed ones, from slowest to fastest
/// recovery, then the measured ones.
pub fn classes() -> Vec<Policy> {
    vec![
        Policy::restart_all(seconds(30 * 60)),
        Policy::restart_all(seconds(5 * 60)),
        Policy::replace("replace in 90 s, lose one step", seconds(90)),
        Policy::replace("migrate in 20 s, lose one step", seconds(20)),
        Policy::cohort(false),
        Policy::cohort(true),
        Policy::cohort_measured(false),
        Policy::cohort_measured(true),
    ]
}
