//! Tests that both spot trace formats are parsed, that errors report their line, and that the
//! generated samples match the statistics of the published traces.

use chaos::{NodeCountChange, Trace, generate_samples};

/// The default seed of `cluster chaos sample`.
const SEED: u64 = 1;

fn node_counts(trace: &Trace) -> Vec<(u64, u32)> {
    trace.changes().iter().map(|&NodeCountChange { at_ms, nodes }| (at_ms, nodes)).collect()
}

fn parse_error(text: &str) -> String {
    Trace::parse(text).expect_err(text).to_string()
}

#[test]
fn parses_skypilot_trace() {
    let text = r#"{"metadata": {"gap_seconds": 300, "zone": "a"}, "data": [0, 0, 3, 3, 16, 2]}"#;
    let trace = Trace::parse(text).expect("a trace");
    assert_eq!(node_counts(&trace), [(0, 0), (600_000, 3), (1_200_000, 16), (1_500_000, 2)]);
    assert_eq!(trace.end_ms(), 1_800_000);
}

#[test]
fn per_zone_counts_are_summed() {
    let text = "{\"metadata\": {\"gap_seconds\": 60},\n \"data\": [[0, 1, 1], [1, 1, 0]]}";
    assert_eq!(
        node_counts(&Trace::parse(text).expect("a trace")),
        [(0, 1), (60_000, 2), (120_000, 1)]
    );
}

#[test]
fn parses_parcae_trace() {
    let text = "# a comment\n\
        [0, \"add\", {\"nodes\": [\"a\", \"b\"], \"duration\": 60000, \"strategy\": [2, 1]}]\n\
        [60000, \"no-op\", {\"nodes\": [], \"duration\": 60000}]\n\
        [120000, \"remove\", {\"nodes\": [\"a\"], \"duration\": 60000}]\n\
        [180000, \"migration\", {\"nodes\": [], \"duration\": 30000}]\n";

    let trace = Trace::parse(text).expect("a trace");
    assert_eq!(node_counts(&trace), [(0, 2), (120_000, 1)]);
    assert_eq!(trace.end_ms(), 210_000);
}

#[test]
fn parser_skips_bom_and_comments_and_rounds_gaps() {
    let text = "\u{feff}  # a comment\n{\"metadata\": {\"gap_seconds\": 0.29},\n \
                # another\n\"data\": [1, 2]}\n";
    let trace = Trace::parse(text).expect("a trace");
    assert_eq!(node_counts(&trace), [(0, 1), (290, 2)]);

    let text = "\t# a comment\n[0, \"add\", {\"nodes\": [\"a\"], \"duration\": 5}]\n";
    assert_eq!(node_counts(&Trace::parse(text).expect("a trace")), [(0, 1)]);
}

#[test]
fn parse_errors_report_line_and_expected_value() {
    for (text, expected) in [
        ("", "line 1: found nothing, expected a trace"),
        ("\n\nhello", "line 3: found `h`, expected `{` of a SkyPilot trace"),
        (
            "{\"metadata\": {\"gap_seconds\": 300},\n\"data\": [1, -2]}",
            "line 2: column 14: invalid",
        ),
        (
            "{\"metadata\": {\"gap_seconds\": 300},\n\"data\": [1, 2.5]}",
            "expected a number of nodes",
        ),
        ("{\"metadata\": {\"gap_seconds\": 0}, \"data\": [1]}", "a gap of 0.001 to 86400 seconds"),
        ("{\"metadata\": {}, \"data\": [1]}", "missing field `gap_seconds`"),
        ("{\"metadata\": {\"gap_seconds\": 300}}", "missing field `data`"),
        ("{\"metadata\": {\"gap_seconds\": 300}, \"data\": []}", "expected at least one probe"),
        ("{\"metadata\": {\"gap_seconds\": 300}, \"data\": [1, [2]]}", "mixes numbers and lists"),
        ("{\"metadata\": {\"gap_seconds\": 300}, \"data\": [[1], 2]}", "mixes numbers and lists"),
        (
            "{\"metadata\": {\"gap_seconds\": 300}, \"data\": [[1], [2, 3]]}",
            "list 2 of `data` has 2 probes, expected 1",
        ),
        ("{\"metadata\": {\"gap_seconds\": 300}, \"data\": [5000000]}", "at most 1000000 nodes"),
        ("{\"metadata\": {\"gap_seconds\": 300}, \"data\": [1", "line 1: column"),
        ("[0, \"add\", {\"nodes\": [\"a\"]}]", "missing field `duration`"),
        (
            "[0, \"add\", {\"nodes\": [\"a\"], \"duration\": 5}]\n[9, \"explode\", {}]",
            "line 2: column 13: unknown variant `explode`",
        ),
        ("[0, \"remove\", {\"nodes\": [\"a\"], \"duration\": 5}]", "removed, but was not added"),
        ("[0, \"add\", {\"nodes\": [\"a\", \"a\"], \"duration\": 5}]", "added twice"),
        ("[0, \"no-op\", {\"nodes\": [\"a\"], \"duration\": 5}]", "event that changes no node"),
        ("[0, \"no-op\", {\"nodes\": [], \"duration\": 0}]", "duration 0, expected 1 ms"),
        (
            "[5, \"no-op\", {\"nodes\": [], \"duration\": 5}]\n\
             [5, \"no-op\", {\"nodes\": [], \"duration\": 5}]",
            "line 2: 5 ms, expected more than the 5 ms",
        ),
    ] {
        let error = parse_error(text);
        assert!(error.contains(expected), "{text}: {error}");
        assert!(error.starts_with("line "), "{text}: {error}");
        assert!(!error.contains('\n'), "{text}: {error}");
    }
}

#[test]
fn scaling_down_preserves_shape_and_nonzero_counts() {
    let text = r#"{"metadata": {"gap_seconds": 60}, "data": [0, 32, 16, 1, 2]}"#;
    let scaled_trace = Trace::parse(text).expect("a trace").scaled_to(4);
    assert_eq!(node_counts(&scaled_trace), [(0, 0), (60_000, 4), (120_000, 2), (180_000, 1)]);
    assert_eq!(scaled_trace.scaled_to(8), scaled_trace, "only ever down");
}

/// The published SkyPilot traces have 0.31 to 0.50 drops per hour, a mean of 6.8 to 8.8 out of 16
/// nodes, and no nodes for 37 to 56 % of the time. The four Parcae traces shrink 9, 6, 8 and 3
/// times, and grow 7, 4, 12 and 0 times.
#[test]
fn samples_match_published_statistics() {
    for seed in [SEED, 2, 3] {
        let samples = generate_samples(seed);
        let statistics_at =
            |index: usize| samples[index].parse_trace().expect("a trace").statistics();

        let skypilot_stats = statistics_at(0);
        let drops_per_hour = skypilot_stats.shrink_events as f64 / skypilot_stats.hours;
        assert!(
            (0.28..0.55).contains(&drops_per_hour),
            "seed {seed}: {drops_per_hour} drops an hour"
        );
        assert!((5.5..9.5).contains(&skypilot_stats.mean_nodes), "seed {seed}: {skypilot_stats:?}");
        assert!(
            (0.35..0.62).contains(&skypilot_stats.outage_fraction),
            "seed {seed}: {skypilot_stats:?}"
        );
        assert_eq!(skypilot_stats.peak_nodes, 16);

        let parcae_stats = [1, 2, 3, 4].map(statistics_at);
        assert_eq!(parcae_stats.map(|stats| stats.shrink_events), [9, 6, 8, 3], "seed {seed}");
        assert_eq!(parcae_stats.map(|stats| stats.growth_events), [7, 4, 12, 0], "seed {seed}");
        assert_eq!(parcae_stats.map(|stats| stats.nodes_lost), [19, 11, 18, 4], "seed {seed}");
        // In these names, the first letter means high or low availability, and the second a high or
        // low preemption rate.
        let [hh, hl, lh, ll] = parcae_stats.map(|stats| stats.mean_nodes);
        assert!(hh.min(hl) > 20.0 && lh.max(ll) < 21.0, "seed {seed}: {hh} {hl} {lh} {ll}");
    }
}
