//! Computes a chart axis's range and its tick marks.

/// How values are spread over an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AxisScale {
    /// A linear scale.
    Linear,
    /// A linear scale with ticks only at integers.
    Integer,
    /// A base-10 logarithmic scale.
    Logarithmic,
}

/// Values whose relative difference is below this are drawn as a constant.
const RESOLUTION: f64 = 1e-12;

/// The range and scale of a chart axis.
pub struct Axis {
    scale: AxisScale,
    /// The ends, as [`project`] gives them.
    low: f64,
    high: f64,
    is_empty: bool,
}

/// Maps a value onto the scale. Linear values are divided by 4, so that differences and margins
/// cannot overflow.
fn project(scale: AxisScale, value: f64) -> Option<f64> {
    let projected = if scale == AxisScale::Logarithmic { value.log10() } else { value / 4.0 };
    projected.is_finite().then_some(projected)
}

impl Axis {
    /// Creates the shortest axis that covers the values, ignoring any that the scale cannot show.
    pub fn new(scale: AxisScale, values: impl Iterator<Item = f64>) -> Self {
        let values = values.filter_map(|value| project(scale, value));
        let empty_range = (f64::INFINITY, f64::NEG_INFINITY);
        let (low, high) = values.fold(empty_range, |(low, high), it| (low.min(it), high.max(it)));
        if low > high {
            return Self { scale, low: 0.0, high: 1.0, is_empty: true };
        }

        let is_constant = high - low <= (high.abs() * RESOLUTION).max(1e-305);
        // Widen a constant range: by half a decade, by 10 %, or by one unit (0.25 after
        // projection).
        let margin = match scale {
            AxisScale::Logarithmic if high - low <= RESOLUTION * 1e3 => 0.5,
            _ if !is_constant => 0.0,
            AxisScale::Linear if high.abs() > 1e-303 => high.abs() / 10.0,
            _ => 0.25,
        };
        Self { scale, low: low - margin, high: high + margin, is_empty: false }
    }

    /// Extends the axis slightly, so that a tick near either end is included.
    pub fn with_padding(self) -> Self {
        let margin = (self.high - self.low) / 50.0;
        Self { low: self.low - margin, high: self.high + margin, ..self }
    }

    /// Returns a value's position from 0 to 1, or `None` if the scale cannot show it.
    pub fn position(&self, value: f64) -> Option<f64> {
        Some((project(self.scale, value)? - self.low) / (self.high - self.low))
    }

    /// Returns up to about `count` tick positions and labels, in ascending order.
    pub fn ticks(&self, count: usize) -> Vec<(f64, String)> {
        let count = count.max(2) as f64;
        let low = self.low;
        let high = self.high;
        let ticks = match self.scale {
            _ if self.is_empty => Vec::new(),
            AxisScale::Logarithmic if high - low >= 1.0 => logarithmic_ticks(low, high, count),
            AxisScale::Logarithmic => {
                let to_linear_scale = |exponent| 10f64.powf(exponent).min(f64::MAX) / 4.0;
                linear_ticks(to_linear_scale(low), to_linear_scale(high), count, 0.0)
            }
            AxisScale::Integer => linear_ticks(low.max(0.0), high, count, 1.0),
            AxisScale::Linear => linear_ticks(low, high, count, 0.0),
        };

        let position_tick = |(value, label)| {
            let position = self.position(value).filter(|it| (-1e-6..=1.0 + 1e-6).contains(it))?;
            Some((position.clamp(0.0, 1.0), label))
        };
        ticks.into_iter().filter_map(position_tick).collect()
    }
}

/// Returns ticks at multiples of 1, 2 or 5 times a power of ten. `low` and `high` have been divided
/// by 4, as in `project`.
fn linear_ticks(low: f64, high: f64, count: f64, min_step: f64) -> Vec<(f64, String)> {
    let target_step = ((high - low) / count * 4.0).clamp(min_step.max(1e-307), 1e308);
    let exponent = target_step.log10().floor();
    let (factor, exponent) = match target_step / 10f64.powf(exponent) {
        ..=1.2 => (1.0, exponent),
        ..=2.5 => (2.0, exponent),
        ..=6.0 => (5.0, exponent),
        _ => (1.0, exponent + 1.0),
    };
    let step = factor * 10f64.powf(exponent);
    let first = (low / step * 4.0 - 1e-9).ceil();
    let last = (high / step * 4.0 + 1e-9).floor();

    let magnitude = (low.abs().max(high.abs()).log10() + 4f64.log10() + 1e-9).floor();
    let label = |value: f64| match value {
        0.0 => "0".to_owned(),
        _ if (-4.0..7.0).contains(&magnitude) => {
            format!("{value:.*}", (-exponent).max(0.0) as usize)
        }
        _ => {
            let digits = (value.abs().log10() + 1e-9).floor() - exponent;
            format!("{value:.*e}", digits.clamp(0.0, 15.0) as usize)
        }
    };

    let values = (0..=(last - first) as i32).map(|index| (first + f64::from(index)) * step);
    values.filter(|value| value.is_finite()).map(|value| (value, label(value))).collect()
}

/// Returns ticks at powers of ten, and between them if there are few. `low` and `high` are
/// exponents.
fn logarithmic_ticks(low: f64, high: f64, count: f64) -> Vec<(f64, String)> {
    // Choose by the number of ticks available per decade.
    let factors: &[u8] = match count / (high - low) {
        2.5.. => &[1, 2, 5],
        1.5.. => &[1, 3],
        _ => &[1],
    };
    let stride = ((high - low) / count).ceil().max(1.0) as i32;
    let uses_plain_notation = low >= -4.0 && high < 7.0;
    let exponents = (low.floor() as i32..=high.ceil() as i32).filter(|it| it % stride == 0);

    let tick = |exponent: i32, factor: &u8| {
        let text = format!("{factor}e{exponent}");
        let value = text.parse().unwrap_or(f64::NAN);
        (value, if uses_plain_notation { value.to_string() } else { text })
    };
    exponents.flat_map(|exponent| factors.iter().map(move |it| tick(exponent, it))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_round_numbers() {
        for (scale, low, high, expected) in [
            (AxisScale::Linear, 0.03, 2.3, "0.5 1.0 1.5 2.0"),
            (AxisScale::Linear, -1e-7, 1e-7, "-1.0e-7 -5e-8 0 5e-8 1.0e-7"),
            (AxisScale::Linear, 3.0, 3.0, "2.7 2.8 2.9 3.0 3.1 3.2 3.3"),
            (AxisScale::Integer, 0.0, 0.0, "0 1"),
            (AxisScale::Integer, 1.0, 1000.0, "200 400 600 800 1000"),
            (AxisScale::Logarithmic, 0.001, 10.0, "0.001 0.01 0.1 1 10"),
            (AxisScale::Logarithmic, 1e-30, 1e20, "1e-30 1e-20 1e-10 1e0 1e10 1e20"),
            (AxisScale::Logarithmic, 2.0, 6.0, "2 3 4 5 6"),
        ] {
            let ticks = Axis::new(scale, [low, high].into_iter()).ticks(5);
            let labels: Vec<_> = ticks.into_iter().map(|(_, label)| label).collect();
            assert_eq!(labels.join(" "), expected);
        }
    }
}
