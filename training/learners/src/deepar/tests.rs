use serde_json::json;

use super::calendar::Frequency;
use super::likelihood::{Likelihood, OUTPUTS, Scaling};
use super::network::{Network, Tape};
use super::series::{Ignored, Series, object};
use crate::random::Random;

const LIKELIHOODS: [(Likelihood, Scaling, f32); 5] = [
    (Likelihood::StudentT, Scaling { centre: 5.0, scale: 2.0 }, 8.0),
    (Likelihood::Gaussian, Scaling { centre: 5.0, scale: 2.0 }, 3.0),
    (Likelihood::NegativeBinomial, Scaling { centre: 9.0, scale: 4.0 }, 7.0),
    (Likelihood::Beta, Scaling { centre: 0.3, scale: 0.1 }, 0.4),
    (Likelihood::DeterministicL1, Scaling { centre: 5.0, scale: 2.0 }, 8.0),
];

/// Compares a gradient with central differences.
fn check_gradient(values: &[f32], gradient: &[f32], loss: impl Fn(&[f32]) -> f64) {
    for (at, expected) in gradient.iter().enumerate() {
        let [low, high] = [-0.01, 0.01].map(|change| {
            let mut values = values.to_vec();
            values[at] += change;
            loss(&values)
        });
        let found = ((high - low) / 0.02) as f32;
        assert!((found - expected).abs() < 2e-4 + 2e-3 * found.abs(), "{at}: {found} {expected}");
    }
}

#[test]
fn the_gradient_of_the_network_matches_finite_differences() {
    let (network, (rows, times, learned)) = (Network::new(4, 9, 2), (3, 5, 2));
    // The first two features of each row are learned, as embeddings are.
    let mut weights = vec![0.3; network.weights() + rows * learned];
    network.initialize(&mut weights, &mut Random::new(0, "test", &[]));
    weights.iter_mut().for_each(|weight| *weight *= 2.0);
    let run = |weights: &[f32]| {
        let (factors, mut tape) = (network.pack(weights), Tape::new(&network, rows, times));
        let (random, mut loss) = (&mut Random::new(1, "test", &[]), 0.0);
        tape.drop_out(0.3, random);
        for time in 0..times {
            for (row, own) in weights[network.weights()..].chunks(learned).enumerate() {
                tape.features(time, row).fill_with(|| random.normal() as f32);
                tape.features(time, row)[..learned].copy_from_slice(own);
            }
            tape.forward(&factors, time);
            let (likelihood, scaling, value) = LIKELIHOODS[0];
            (0..rows)
                .for_each(|row| loss += likelihood.loss(tape.outputs(time, row), scaling, value));
        }
        (loss, tape)
    };
    let mut gradient = vec![0.0; network.weights()];
    let by_features =
        run(&weights).1.backward(&network.pack_transposed(&weights), learned, &mut gradient);
    assert!(gradient.iter().filter(|it| it.abs() > 0.005).count() > gradient.len() / 2);
    check_gradient(&weights, &[gradient, by_features].concat(), |weights| run(weights).0);
}

#[test]
fn each_likelihood_has_the_gradient_of_its_loss_and_draws_from_its_density() {
    let outputs = [0.4, -0.3, 0.8];
    for (likelihood, scaling, value) in LIKELIHOODS {
        let loss = |outputs: &[f32], value| likelihood.loss(&mut outputs.to_vec(), scaling, value);
        let mut gradient: [f32; OUTPUTS] = outputs;
        likelihood.loss(&mut gradient, scaling, value);
        check_gradient(&outputs, &gradient, |outputs| loss(outputs, value));
        let (first, step, unit) = match likelihood {
            Likelihood::DeterministicL1 => continue,
            Likelihood::NegativeBinomial => (0.0, 1.0, 1.0),
            Likelihood::Beta => (0.001, 0.002, 1.0),
            _ => (-40.0, 0.02, scaling.scale),
        };
        let random = &mut Random::new(0, "test", &[]);
        let samples: Vec<f32> =
            (0..20_000).map(|_| likelihood.sample(&outputs, scaling, random)).collect();
        let mut below = 0.0;
        for at in (0..5000_u16).take_while(|at| likelihood != Likelihood::Beta || *at < 500) {
            let value = first + f32::from(at) * step;
            below += (-loss(&outputs, value)).exp() * f64::from(step) / unit;
            if step == 1.0 && at < 40 || at % 50 == 0 {
                let drawn =
                    samples.iter().filter(|it| **it < value + step / 2.0).count() as f64 / 20_000.0;
                assert!((drawn - below).abs() < 0.01, "{likelihood:?} {value}: {drawn} {below}");
            }
        }
        assert!((below - 1.0).abs() < 0.001, "{likelihood:?} {below}");
    }
}

#[test]
fn a_frequency_gives_its_seasons_as_far_as_the_series_show_them() {
    for (text, season, lag) in
        [("H", 24, 168), ("5min", 288, 2016), ("D", 7, 364), ("W", 52, 104), ("3M", 4, 12)]
    {
        let frequency = Frequency::parse(text).unwrap();
        assert_eq!(frequency.season(), season, "{text}");
        assert!(
            frequency.lags(5000).contains(&lag) && !frequency.lags(lag).contains(&lag),
            "{text}"
        );
    }
    for text in ["", "5", "0H", "fortnight", "99999999999D", "-1H"] {
        assert!(Frequency::parse(text).unwrap_err().contains("such as `5min`"));
    }
}

#[test]
fn records_are_read_in_their_usual_spellings_and_damage_never_panics() {
    let parse =
        |text: &[u8]| object(text).and_then(|record| Series::parse(&record, Ignored::default()));
    let text = br#"{"start":"2020-03-01","target":[1,NaN,"NaN",null,"2.5"],"cat":3,"dynamic_feat":[[1,2,3,4,5]]}"#;
    let series = parse(text).unwrap();
    assert_eq!(
        (series.observed().collect::<Vec<_>>(), &series.cat[..]),
        (vec![1.0, 2.5], &[3][..])
    );
    for start in ["2020-03-01 00:00:00", "2020-03-01T00:00:00.000Z", "2020-03-01 00:00", "2020-03"]
    {
        assert_eq!(
            parse(json!({"start": start, "target": []}).to_string().as_bytes()).unwrap().start,
            series.start
        );
    }
    let random = &mut Random::new(0, "test", &[]);
    for _ in 0..3000 {
        let mut text = text.to_vec();
        let [to, from] = [0, 1].map(|_| random.below(text.len() as u64) as usize);
        text[to] = text[from];
        assert!(
            parse(&text)
                .ok()
                .is_none_or(|series| series.rows.len() >= series.length * series.width)
        );
    }
}
