use super::RandomCutForest;
use super::score::scores;
use super::tree::{Cut, NONE, PAD, Tree};
use crate::learner::Model;
use crate::random::Random;
use crate::testing::{ask, load, train};

/// Few different values, so that points repeat.
fn point(random: &mut Random) -> [f32; PAD] {
    std::array::from_fn(|at| if at < 2 { (random.below(6) << at) as f32 } else { 0.0 })
}

fn grown(points: &[[f32; PAD]], random: &mut Random) -> Tree {
    Tree::grow(points.as_flattened(), PAD, |low, high| Some(Cut::random(low, high, random)))
        .unwrap()
}

/// Checks the links, cuts and boxes below a node, and returns its points.
fn checked(tree: &Tree, at: u32, parent: u32) -> Vec<&[f32]> {
    let (node, (low, high)) = (tree.nodes[at as usize], tree.corners(at));
    assert_eq!(node.parent, parent);
    let mut points = vec![low; node.copies as usize];
    for side in (0..2).filter(|_| node.copies == 0) {
        let below = checked(tree, node.children[side], at);
        assert!(below.iter().all(|point| node.cut.side(point) == side));
        points.extend(below);
    }
    for feature in 0..PAD {
        let values = points.iter().map(|point| point[feature]);
        assert_eq!(values.clone().reduce(f32::min), Some(low[feature]));
        assert_eq!(values.reduce(f32::max), Some(high[feature]));
    }
    assert_eq!(node.span, high.iter().sum::<f32>() - low.iter().sum::<f32>());
    points
}

#[test]
fn a_tree_holds_exactly_its_sample_after_insertions_and_deletions() {
    for seed in 0..50 {
        let random = &mut Random::new(seed, "test", &[]);
        let points: Vec<_> = (0..=seed % 20).map(|_| point(random)).collect();
        let mut tree = grown(&points, random);
        let mut expected: Vec<Vec<f32>> = points.iter().map(|point| point.to_vec()).collect();
        for _ in 0..60 {
            if tree.sample.len() > 1 && random.below(2) == 0 {
                let at = random.below(tree.sample.len() as u64) as usize;
                let gone = expected.iter().position(|it| it == tree.corners(tree.sample[at]).0);
                expected.swap_remove(gone.unwrap());
                tree.delete(at);
            } else {
                expected.push(point(random).to_vec());
                tree.insert(expected.last().unwrap(), random);
            }
            let mut found = checked(&tree, tree.root, NONE);
            found.sort_by(|a, b| a.partial_cmp(b).unwrap());
            expected.sort_by(|a, b| a.partial_cmp(b).unwrap());
            assert_eq!(found, expected, "{seed}");
        }
    }
}

/// The score is defined by trees that have the point, however it got there.
#[test]
fn the_score_is_the_expected_inverse_depth_of_the_inserted_point() {
    let random = &mut Random::new(1, "test", &[]);
    let points: Vec<_> = (0..15).map(|_| point(random)).collect();
    let new = [6.5, 3.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0];
    let inverse = |tree: &Tree| {
        let leaf = tree.sample.iter().find(|leaf| tree.corners(**leaf).0 == new).copied();
        let parent = |node: &u32| Some(tree.nodes[*node as usize].parent).filter(|it| *it != NONE);
        1.0 / (std::iter::successors(leaf, parent).count() - 1) as f32
    };
    let mut trees: Vec<_> = (0..4000).map(|_| grown(&points, random)).collect();
    let score = scores(&trees, &new)[0];
    trees.iter_mut().for_each(|tree| tree.insert(&new, random));
    let inserted: f32 = trees.iter().map(inverse).sum();
    let all = [&points[..], &[new]].concat();
    let anew: f32 = (0..4000).map(|_| inverse(&grown(&all, random))).sum();
    let [inserted, anew] = [inserted, anew].map(|sum| sum / 4000.0 * 16_f32.log2());
    assert!((inserted / anew - 1.0).abs() < 0.03, "{inserted} {anew}");
    assert!((score / anew - 1.0).abs() < 0.03, "{score} {anew}");
}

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
    let trained = train(&RandomCutForest, "num_trees = 40", &channels).unwrap();
    assert_eq!((trained.metrics["test:f1"], trained.metrics["test:auc"]), (1.0, 1.0));
    let answer =
        ask(&mut *load(&RandomCutForest, &trained), "text/csv", "0.5,0.5\n3e38,-3e38").unwrap();
    let [near, far] = [0, 1].map(|at| answer["scores"][at]["score"].as_f64().unwrap());
    assert!(near < 1.5 && (far - 257_f64.log2()).abs() < 1e-3, "{near} {far}");

    let wrong = test.replace("1,9,9", "2,9,9");
    let error = train(&RandomCutForest, "", &[channels[0], ("test.csv", wrong.as_bytes())]);
    assert!(error.unwrap_err().contains("row 201 of channel `test` has the label 2"));
}

#[test]
fn frequent_anomalies_need_the_best_threshold() {
    let rows = lines((0..300).map(wave));
    let test: String = (0..50).map(|at| format!("0,{}\n", wave(at))).collect();
    let test = test + &"1,90\n".repeat(10);
    let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
    let trained = train(&RandomCutForest, "num_trees = 20", &channels).unwrap();
    assert_eq!((trained.metrics["test:f1"], trained.metrics["test:best_f1"]), (0.0, 1.0));
    let best = trained.parameters["best_threshold"].as_f64().unwrap();
    let found = scored(&mut *load(&RandomCutForest, &trained), [wave(1), 90.0].into_iter());
    assert!(found[0] < best && best < found[1], "{found:?} {best}");
}

#[test]
fn shingles_find_usual_values_in_an_unusual_order() {
    let rows = lines((0..800).map(wave));
    let trained = train(&RandomCutForest, "shingle_size = 6", &[("train.csv", rows.as_bytes())]);
    let mut model = load(&RandomCutForest, &trained.unwrap());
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
    let trained = train(&RandomCutForest, &settings, &[("train.csv", rows.as_bytes())]).unwrap();
    let (mut model, shifted) = (load(&RandomCutForest, &trained), |at| wave(at) + 50.0);
    let whole = scored(&mut *model, (0..600).map(shifted));
    assert!(whole[0] > 4.0 && whole[599] < 1.5, "{whole:?}");
    assert!(scored(&mut *model, (0..2).map(wave))[0] > 4.0);
    let mut model = load(&RandomCutForest, &trained);
    let parts = [0..1, 1..250, 250..600].map(|part| scored(&mut *model, part.map(shifted)));
    assert_eq!(parts.concat(), whole);
}
