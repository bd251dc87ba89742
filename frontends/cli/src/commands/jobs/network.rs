//! Tells the user when the network limits a job's speed, and which settings would help.

use api::JobSpec;
use api::job::GradientPrecision;
use api::records::Goodput;

/// The network is the bottleneck if the ranks wait for it in this share of their steps' time.
const BOTTLENECK_SHARE: f64 = 0.2;
/// The first steps are slow for other reasons, such as new connections.
const MIN_STEPS: u64 = 5;

/// Returns the advice for a job that the network slows down.
pub(super) fn bottleneck_advice(spec: &JobSpec, goodput: &Goodput) -> Option<String> {
    let step_ms = goodput.useful_ms.saturating_add(goodput.communication_ms);
    let share = goodput.network_ms as f64 / step_ms.max(1) as f64;
    if goodput.steps < MIN_STEPS || share < BOTTLENECK_SHARE {
        return None;
    }

    let parallel = &spec.parallel;
    let remedies = [
        (
            parallel.tensor.get() > 1,
            "replace parallel.tensor by parallel.pipeline, unless each tensor group is on one host",
        ),
        (
            parallel.zero > 0 && parallel.shard_group.is_none(),
            "set parallel.shard_group to the number of ranks on a host, if the state then fits",
        ),
        (
            parallel.gradient_precision == GradientPrecision::F32,
            "set parallel.gradient_precision = \"bf16\", which halves the gradients' traffic",
        ),
        (true, "raise batch.global, so that each exchange follows more computation"),
        (true, "run on fewer hosts, or on a faster network"),
    ];
    let remedies: Vec<&str> =
        remedies.into_iter().filter_map(|(applies, remedy)| applies.then_some(remedy)).collect();

    Some(format!(
        "The network is the bottleneck: the ranks wait for it in {:.0} % of their steps' time. In a \
         new job, you can:\n  - {}",
        share * 100.0,
        remedies.join("\n  - ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(parallel: &str, steps: u64, network_ms: u64) -> Option<String> {
        let job = format!("name = \"a\"\nalgorithm = \"transformer\"\n[parallel]\n{parallel}");
        let spec: JobSpec = toml::from_str(&job).expect("a valid job");
        let goodput = Goodput {
            steps,
            useful_ms: 500,
            communication_ms: 500,
            network_ms,
            ..Goodput::default()
        };
        bottleneck_advice(&spec, &goodput)
    }

    #[test]
    fn waiting_for_a_slow_rank_or_for_the_first_steps_is_not_blamed_on_the_network() {
        assert_eq!(advice("", 100, 50), None);
        assert_eq!(advice("", 2, 500), None);
    }

    #[test]
    fn only_settings_that_the_job_lacks_are_advised() {
        let plain = advice("", 100, 450).expect("advice");
        assert!(plain.contains("45 %") && plain.contains("gradient_precision"), "{plain}");
        assert!(!plain.contains("shard_group"), "{plain}");

        let sharded = advice("zero = 3\ngradient_precision = \"bf16\"", 100, 450).expect("advice");
        assert!(sharded.contains("shard_group") && !sharded.contains("precision"), "{sharded}");
    }
}
