use serde_json::json;

use super::calendar::Frequency;
use super::likelihood::{Likelihood, OUTPUT_COUNT, Scaling};
use super::network::{ActivationTape, LstmNetwork};
use super::series::{IgnoredFields, TimeSeries, parse_json_object};
use crate::random::SeededRng;

/// Each case is a likelihood, its scaling and a target value.
const LIKELIHOODS: [(Likelihood, Scaling, f32); 5] = [
    (Likelihood::StudentT, Scaling { centre: 5.0, scale: 2.0 }, 8.0),
    (Likelihood::Gaussian, Scaling { centre: 5.0, scale: 2.0 }, 3.0),
    (Likelihood::NegativeBinomial, Scaling { centre: 9.0, scale: 4.0 }, 7.0),
    (Likelihood::Beta, Scaling { centre: 0.3, scale: 0.1 }, 0.4),
    (Likelihood::DeterministicL1, Scaling { centre: 5.0, scale: 2.0 }, 8.0),
];

/// Compares a gradient with central differences.
fn check_gradient(values: &[f32], gradient: &[f32], loss: impl Fn(&[f32]) -> f64) {
    for (index, analytic) in gradient.iter().enumerate() {
        let [low, high] = [-0.01, 0.01].map(|delta| {
            let mut values = values.to_vec();
            values[index] += delta;
            loss(&values)
        });
        let numerical = ((high - low) / 0.02) as f32;
        assert!(
            (numerical - analytic).abs() < 2e-4 + 2e-3 * numerical.abs(),
            "{index}: {numerical} {analytic}"
        );
    }
}

#[test]
fn the_gradient_of_the_network_matches_finite_differences() {
    // 4 features, 9 cells and 2 layers.
    let network = LstmNetwork::new(4, 9, 2);
    let rows = 3;
    let time_steps = 5;
    let embedding_features = 2;
    // The first two features of each row are learned, as embeddings are.
    let mut weights = vec![0.3; network.weight_count() + rows * embedding_features];
    network.initialize(&mut weights, &mut SeededRng::new(0, "test", &[]));
    weights.iter_mut().for_each(|weight| *weight *= 2.0);

    let forward = |weights: &[f32]| {
        let packed_weights = network.pack(weights);
        let mut tape = ActivationTape::new(&network, rows, time_steps);
        let rng = &mut SeededRng::new(1, "test", &[]);
        let mut loss = 0.0;
        tape.sample_dropout(0.3, rng);
        for time in 0..time_steps {
            for (row, embedding) in
                weights[network.weight_count()..].chunks(embedding_features).enumerate()
            {
                tape.features_mut(time, row).fill_with(|| rng.normal() as f32);
                tape.features_mut(time, row)[..embedding_features].copy_from_slice(embedding);
            }
            tape.forward(&packed_weights, time);
            let (likelihood, scaling, value) = LIKELIHOODS[0];
            (0..rows).for_each(|row| {
                loss += likelihood.loss(tape.outputs_mut(time, row), scaling, value)
            });
        }
        (loss, tape)
    };

    let mut gradient = vec![0.0; network.weight_count()];
    let feature_gradient = forward(&weights).1.backward(
        &network.pack_transposed(&weights),
        embedding_features,
        &mut gradient,
    );
    assert!(gradient.iter().filter(|it| it.abs() > 0.005).count() > gradient.len() / 2);
    check_gradient(&weights, &[gradient, feature_gradient].concat(), |weights| forward(weights).0);
}

#[test]
fn likelihood_gradients_and_samples_match_the_loss() {
    let outputs = [0.4, -0.3, 0.8];
    for (likelihood, scaling, value) in LIKELIHOODS {
        let loss = |outputs: &[f32], value| likelihood.loss(&mut outputs.to_vec(), scaling, value);
        let mut gradient: [f32; OUTPUT_COUNT] = outputs;
        likelihood.loss(&mut gradient, scaling, value);
        check_gradient(&outputs, &gradient, |outputs| loss(outputs, value));

        // Integrate the density from `first` in increments of `step`. `unit` undoes the scaling.
        let (first, step, unit) = match likelihood {
            Likelihood::DeterministicL1 => continue,
            Likelihood::NegativeBinomial => (0.0, 1.0, 1.0),
            Likelihood::Beta => (0.001, 0.002, 1.0),
            _ => (-40.0, 0.02, scaling.scale),
        };
        let rng = &mut SeededRng::new(0, "test", &[]);
        let samples: Vec<f32> =
            (0..20_000).map(|_| likelihood.sample(&outputs, scaling, rng)).collect();

        let mut expected_cdf = 0.0;
        for index in
            (0..5000_u16).take_while(|index| likelihood != Likelihood::Beta || *index < 500)
        {
            let value = first + f32::from(index) * step;
            expected_cdf += (-loss(&outputs, value)).exp() * f64::from(step) / unit;
            if step == 1.0 && index < 40 || index % 50 == 0 {
                let empirical_cdf =
                    samples.iter().filter(|it| **it < value + step / 2.0).count() as f64 / 20_000.0;
                assert!(
                    (empirical_cdf - expected_cdf).abs() < 0.01,
                    "{likelihood:?} {value}: {empirical_cdf} {expected_cdf}"
                );
            }
        }
        assert!((expected_cdf - 1.0).abs() < 0.001, "{likelihood:?} {expected_cdf}");
    }
}

#[test]
fn frequency_determines_the_season_and_series_length_limits_the_lags() {
    for (text, season, lag) in
        [("H", 24, 168), ("5min", 288, 2016), ("D", 7, 364), ("W", 52, 104), ("3M", 4, 12)]
    {
        let frequency = Frequency::parse(text).unwrap();
        assert_eq!(frequency.season_length(), season, "{text}");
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
fn common_record_formats_parse_and_corrupt_input_never_panics() {
    let parse = |text: &[u8]| {
        parse_json_object(text)
            .and_then(|record| TimeSeries::parse(&record, IgnoredFields::default()))
    };
    let text = br#"{"start":"2020-03-01","target":[1,NaN,"NaN",null,"2.5"],"cat":3,"dynamic_feat":[[1,2,3,4,5]]}"#;
    let series = parse(text).unwrap();
    assert_eq!(
        (series.observed_values().collect::<Vec<_>>(), &series.cat[..]),
        (vec![1.0, 2.5], &[3][..])
    );

    for start in ["2020-03-01 00:00:00", "2020-03-01T00:00:00.000Z", "2020-03-01 00:00", "2020-03"]
    {
        assert_eq!(
            parse(json!({"start": start, "target": []}).to_string().as_bytes()).unwrap().start,
            series.start
        );
    }

    let rng = &mut SeededRng::new(0, "test", &[]);
    for _ in 0..3000 {
        let mut text = text.to_vec();
        let [to, from] = [0, 1].map(|_| rng.below(text.len() as u64) as usize);
        text[to] = text[from];
        assert!(
            parse(&text)
                .ok()
                .is_none_or(|series| series.rows.len() >= series.length * series.width)
        );
    }
}
