//! Tests that both spot trace formats are parsed, that errors report their line, and that the
//! generated samples match the statistics of the published traces.

use chaos::{Change, Trace, samples};

/// The default seed of `cluster chaos sample`.
const SEED: u64 = 1;

fn counts(trace: &Trace) -> Vec<(u64, u32)> {
    trace.changes().iter().map(|&Change { at_ms, nodes }| (at_ms, nodes)).collect()
}

fn refused(text: &str) -> String {
    Trace::parse(text).expect_err(text).to_string()
}

#[test]
fn probes_of_availability_become_changes() {
    let text = r#"{"metadata": {"gap_seconds": 300, "zone": "a"}, "data": [0, 0, 3, 3, 16, 2]}"#;
    let trace = Trace::parse(text).expect("a trace");
    assert_eq!(counts(&trace), [(0, 0), (600_000, 3), (1_200_000, 16), (1_500_000, 2)]);
    assert_eq!(trace.end_ms(), 1_800_000);
}

#[test]
fn one_list_for_each_zone_or_node_is_added_up() {
    let text = "{\"metadata\": {\"gap_seconds\": 60},\n \"data\": [[0, 1, 1], [1, 1, 0]]}";
    assert_eq!(counts(&Trace::parse(text).expect("a trace")), [(0, 1), (60_000, 2), (120_000, 1)]);
}

#[test]
fn nodes_that_come_and_go_by_name_become_changes() {
    let text = "# a comment\n\
        [0, \"add\", {\"nodes\": [\"a\", \"b\"], \"duration\": 60000, \"strategy\": [2, 1]}]\n\
        [60000, \"no-op\", {\"nodes\": [], \"duration\": 60000}]\n\
        [120000, \"remove\", {\"nodes\": [\"a\"], \"duration\": 60000}]\n\
        [180000, \"migration\", {\"nodes\": [], \"duration\": 30000}]\n";

    let trace = Trace::parse(text).expect("a trace");
    assert_eq!(counts(&trace), [(0, 2), (120_000, 1)]);
    assert_eq!(trace.end_ms(), 210_000);
}

#[test]
fn marks_and_indented_comments_are_passed_over_and_gaps_are_rounded() {
    let text = "\u{feff}  # a comment\n{\"metadata\": {\"gap_seconds\": 0.29},\n \
                # another\n\"data\": [1, 2]}\n";
    let trace = Trace::parse(text).expect("a trace");
    assert_eq!(counts(&trace), [(0, 1), (290, 2)]);

    let text = "\t# a comment\n[0, \"add\", {\"nodes\": [\"a\"], \"duration\": 5}]\n";
    assert_eq!(counts(&Trace::parse(text).expect("a trace")), [(0, 1)]);
}

#[test]
fn a_mistake_is_named_with_its_line_and_what_was_expected() {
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
        let error = refused(text);
        assert!(error.contains(expected), "{text}: {error}");
        assert!(error.starts_with("line "), "{text}: {error}");
        assert!(!error.contains('\n'), "{text}: {error}");
    }
}

#[test]
fn fewer_nodes_keep_the_shape_and_the_last_one() {
    let text = r#"{"metadata": {"gap_seconds": 60}, "data": [0, 32, 16, 1, 2]}"#;
    let scaled = Trace::parse(text).expect("a trace").scaled_to(4);
    assert_eq!(counts(&scaled), [(0, 0), (60_000, 4), (120_000, 2), (180_000, 1)]);
    assert_eq!(scaled.scaled_to(8), scaled, "only ever down");
}

/// The published SkyPilot traces have 0.31 to 0.50 drops per hour, a mean of 6.8 to 8.8 out of 16
/// nodes, and no nodes for 37 to 56 % of the time. The four Parcae traces shrink 9, 6, 8 and 3
/// times, and grow 7, 4, 12 and 0 times.
#[test]
fn samples_have_the_statistics_of_their_models() {
    for seed in [SEED, 2, 3] {
        let samples = samples(seed);
        let of = |index: usize| samples[index].trace().expect("a trace").statistics();

        let sky = of(0);
        let rate = sky.drops as f64 / sky.hours;
        assert!((0.28..0.55).contains(&rate), "seed {seed}: {rate} drops an hour");
        assert!((5.5..9.5).contains(&sky.mean), "seed {seed}: {sky:?}");
        assert!((0.35..0.62).contains(&sky.zero), "seed {seed}: {sky:?}");
        assert_eq!(sky.peak, 16);

        let hours = [1, 2, 3, 4].map(of);
        assert_eq!(hours.map(|hour| hour.drops), [9, 6, 8, 3], "seed {seed}");
        assert_eq!(hours.map(|hour| hour.grows), [7, 4, 12, 0], "seed {seed}");
        assert_eq!(hours.map(|hour| hour.lost), [19, 11, 18, 4], "seed {seed}");
        let [hh, hl, lh, ll] = hours.map(|hour| hour.mean);
        assert!(hh.min(hl) > 20.0 && lh.max(ll) < 21.0, "seed {seed}: {hh} {hl} {lh} {ll}");
    }
}
