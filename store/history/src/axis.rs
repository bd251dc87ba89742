//! The range of an axis, and round numbers on it.

/// How values are spread over an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Evenly.
    Linear,
    /// Evenly, and only whole numbers are labelled.
    Whole,
    /// By their logarithm.
    Logarithmic,
}

/// Values that differ by a smaller part of their size are drawn as a constant.
const RESOLUTION: f64 = 1e-12;

/// The values from one end of an axis to the other.
pub struct Axis {
    scale: Scale,
    /// The ends, as [`project`] gives them.
    low: f64,
    high: f64,
    is_empty: bool,
}

/// Linear values are quartered, so that neither a difference nor a margin overflows.
fn project(scale: Scale, value: f64) -> Option<f64> {
    let projected = if scale == Scale::Logarithmic { value.log10() } else { value / 4.0 };
    projected.is_finite().then_some(projected)
}

impl Axis {
    /// The shortest axis on which all these values are that have a place on such a scale.
    pub fn new(scale: Scale, values: impl Iterator<Item = f64>) -> Self {
        let values = values.filter_map(|value| project(scale, value));
        let none = (f64::INFINITY, f64::NEG_INFINITY);
        let (low, high) = values.fold(none, |(low, high), it| (low.min(it), high.max(it)));
        if low > high {
            return Self { scale, low: 0.0, high: 1.0, is_empty: true };
        }
        let is_constant = high - low <= (high.abs() * RESOLUTION).max(1e-305);
        let margin = match scale {
            Scale::Logarithmic if high - low <= RESOLUTION * 1e3 => 0.5,
            _ if !is_constant => 0.0,
            Scale::Linear if high.abs() > 1e-303 => high.abs() / 10.0,
            _ => 0.25,
        };
        Self { scale, low: low - margin, high: high + margin, is_empty: false }
    }

    /// A little longer, so that a round number near an end is on it.
    pub fn padded(self) -> Self {
        let margin = (self.high - self.low) / 50.0;
        Self { low: self.low - margin, high: self.high + margin, ..self }
    }

    /// From 0 to 1; `None` if the value has no place on this axis.
    pub fn position(&self, value: f64) -> Option<f64> {
        Some((project(self.scale, value)? - self.low) / (self.high - self.low))
    }

    /// Positions and labels, about `count` or fewer, in rising order.
    pub fn ticks(&self, count: usize) -> Vec<(f64, String)> {
        let count = count.max(2) as f64;
        let (low, high) = (self.low, self.high);
        let ticks = match self.scale {
            _ if self.is_empty => Vec::new(),
            Scale::Logarithmic if high - low >= 1.0 => decades(low, high, count),
            Scale::Logarithmic => {
                let quarter = |exponent| 10f64.powf(exponent).min(f64::MAX) / 4.0;
                round_numbers(quarter(low), quarter(high), count, 0.0)
            }
            Scale::Whole => round_numbers(low.max(0.0), high, count, 1.0),
            Scale::Linear => round_numbers(low, high, count, 0.0),
        };
        let place = |(value, label)| {
            let position = self.position(value).filter(|it| (-1e-6..=1.0 + 1e-6).contains(it))?;
            Some((position.clamp(0.0, 1.0), label))
        };
        ticks.into_iter().filter_map(place).collect()
    }
}

/// Multiples of 1, 2 or 5 times a power of ten. `low` and `high` are quarters.
fn round_numbers(low: f64, high: f64, count: f64, step_min: f64) -> Vec<(f64, String)> {
    let wanted = ((high - low) / count * 4.0).clamp(step_min.max(1e-307), 1e308);
    let exponent = wanted.log10().floor();
    let (factor, exponent) = match wanted / 10f64.powf(exponent) {
        ..=1.2 => (1.0, exponent),
        ..=2.5 => (2.0, exponent),
        ..=6.0 => (5.0, exponent),
        _ => (1.0, exponent + 1.0),
    };
    let step = factor * 10f64.powf(exponent);
    let (first, last) = ((low / step * 4.0 - 1e-9).ceil(), (high / step * 4.0 + 1e-9).floor());
    let size = (low.abs().max(high.abs()).log10() + 4f64.log10() + 1e-9).floor();
    let label = |value: f64| match value {
        0.0 => "0".to_owned(),
        _ if (-4.0..7.0).contains(&size) => format!("{value:.*}", (-exponent).max(0.0) as usize),
        _ => {
            let digits = (value.abs().log10() + 1e-9).floor() - exponent;
            format!("{value:.*e}", digits.clamp(0.0, 15.0) as usize)
        }
    };
    let values = (0..=(last - first) as i32).map(|index| (first + f64::from(index)) * step);
    values.filter(|value| value.is_finite()).map(|value| (value, label(value))).collect()
}

/// Powers of ten, and values between them if there are few. `low` and `high` are exponents.
fn decades(low: f64, high: f64, count: f64) -> Vec<(f64, String)> {
    let factors: &[u8] = match count / (high - low) {
        2.5.. => &[1, 2, 5],
        1.5.. => &[1, 3],
        _ => &[1],
    };
    let stride = ((high - low) / count).ceil().max(1.0) as i32;
    let is_plain = low >= -4.0 && high < 7.0;
    let exponents = (low.floor() as i32..=high.ceil() as i32).filter(|it| it % stride == 0);
    let tick = |exponent: i32, factor: &u8| {
        let text = format!("{factor}e{exponent}");
        let value = text.parse().unwrap_or(f64::NAN);
        (value, if is_plain { value.to_string() } else { text })
    };
    exponents.flat_map(|exponent| factors.iter().map(move |it| tick(exponent, it))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_round_numbers() {
        for (scale, low, high, expected) in [
            (Scale::Linear, 0.03, 2.3, "0.5 1.0 1.5 2.0"),
            (Scale::Linear, -1e-7, 1e-7, "-1.0e-7 -5e-8 0 5e-8 1.0e-7"),
            (Scale::Linear, 3.0, 3.0, "2.7 2.8 2.9 3.0 3.1 3.2 3.3"),
            (Scale::Whole, 0.0, 0.0, "0 1"),
            (Scale::Whole, 1.0, 1000.0, "200 400 600 800 1000"),
            (Scale::Logarithmic, 0.001, 10.0, "0.001 0.01 0.1 1 10"),
            (Scale::Logarithmic, 1e-30, 1e20, "1e-30 1e-20 1e-10 1e0 1e10 1e20"),
            (Scale::Logarithmic, 2.0, 6.0, "2 3 4 5 6"),
        ] {
            let ticks = Axis::new(scale, [low, high].into_iter()).ticks(5);
            let labels: Vec<_> = ticks.into_iter().map(|(_, label)| label).collect();
            assert_eq!(labels.join(" "), expected);
        }
    }
}
