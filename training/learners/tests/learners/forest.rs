//! Random cut forests.

use learners::Model;

use crate::{ask, load, train};

const FOREST: &str = "randomcutforest";

fn lines(values: impl Iterator<Item = f32>) -> String {
    values.map(|value| format!("{value}\n")).collect()
}

fn scored(model: &mut dyn Model, values: impl Iterator<Item = f32>) -> Vec<f64> {
    let answer = ask(model, "text/csv", &lines(values)).unwrap();
    answer["scores"].as_array().unwrap().iter().map(|it| it["score"].as_f64().unwrap()).collect()
}

fn wave(at: u16) -> f32 {
    (f32::from(at) * 0.5).sin()
}

#[test]
fn far_rows_score_high_and_are_measured() {
    let row = |at: u16| format!("{},{}\n", wave(at), wave(3 * at + 1));
    let rows: String = (0..600).map(row).collect();
    let test: String = (0..200).map(|at| format!("0,{}", row(at))).collect::<String>() + "1,9,9\n";
    let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
    let trained = train(FOREST, "num_trees = 40", &channels).unwrap();
    assert_eq!((trained.metrics["test:f1"], trained.metrics["test:auc"]), (1.0, 1.0));
    let answer = ask(&mut *load(FOREST, &trained), "text/csv", "0.5,0.5\n3e38,-3e38").unwrap();
    let [near, far] = [0, 1].map(|at| answer["scores"][at]["score"].as_f64().unwrap());
    assert!(near < 1.5 && (far - 257_f64.log2()).abs() < 1e-3, "{near} {far}");

    let wrong = test.replace("1,9,9", "2,9,9");
    let error = train(FOREST, "", &[channels[0], ("test.csv", wrong.as_bytes())]);
    assert!(error.unwrap_err().contains("row 201 of channel `test` has the label 2"));
}

#[test]
fn frequent_anomalies_need_the_best_threshold() {
    let rows = lines((0..300).map(wave));
    let test: String = (0..50).map(|at| format!("0,{}\n", wave(at))).collect();
    let test = test + &"1,90\n".repeat(10);
    let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
    let trained = train(FOREST, "num_trees = 20", &channels).unwrap();
    assert_eq!((trained.metrics["test:f1"], trained.metrics["test:best_f1"]), (0.0, 1.0));
    let best = trained.parameters["best_threshold"].as_f64().unwrap();
    let found = scored(&mut *load(FOREST, &trained), [wave(1), 90.0].into_iter());
    assert!(found[0] < best && best < found[1], "{found:?} {best}");
}

#[test]
fn shingles_find_usual_values_in_an_unusual_order() {
    let rows = lines((0..800).map(wave));
    let trained = train(FOREST, "shingle_size = 6", &[("train.csv", rows.as_bytes())]);
    let mut model = load(FOREST, &trained.unwrap());
    let found = scored(&mut *model, (0..60).map(|at| if at == 41 { -wave(at) } else { wave(at) }));
    assert_eq!(found.len(), 60);
    assert!(
        found.iter().enumerate().all(|(at, it)| (41..47).contains(&at) == (*it > 1.3)),
        "{found:?}"
    );
    assert!(
        ask(&mut *model, "text/csv", "1\n2").unwrap_err().contains("2 rows, expected at least 6")
    );
}

#[test]
fn a_stream_gets_used_to_a_new_level_and_forgets_the_old_one() {
    let (rows, settings) = (lines((0..300).map(wave)), "num_trees = 20\nnum_samples_per_tree = 32");
    let settings = format!("{settings}\nshingle_size = 2\nstream_window = 64");
    let trained = train(FOREST, &settings, &[("train.csv", rows.as_bytes())]).unwrap();
    let (mut model, shifted) = (load(FOREST, &trained), |at| wave(at) + 50.0);
    let whole = scored(&mut *model, (0..600).map(shifted));
    assert!(whole[0] > 4.0 && whole[599] < 1.5, "{whole:?}");
    assert!(scored(&mut *model, (0..2).map(wave))[0] > 4.0);
    let mut model = load(FOREST, &trained);
    let parts = [0..1, 1..250, 250..600].map(|part| scored(&mut *model, part.map(shifted)));
    assert_eq!(parts.concat(), whole);
}
