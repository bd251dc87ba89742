//! In-memory storage for a dataset's pixels. Values are stored as bytes while all are integers from
//! 0 to 255, and are widened to f32 once one is not.

use std::ops::Range;

use crate::images::geometry::to_planar;

/// Pixel values in `[sample, channel, row, column]` order.
#[derive(Debug)]
pub(crate) enum PixelBuffer {
    /// All values are integers from 0 to 255.
    Bytes(Vec<u8>),
    /// At least one value does not fit in a byte.
    Floats(Vec<f32>),
}

impl Default for PixelBuffer {
    fn default() -> Self {
        Self::Bytes(Vec::new())
    }
}

impl PixelBuffer {
    /// Returns the number of values.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Bytes(values) => values.len(),
            Self::Floats(values) => values.len(),
        }
    }

    /// Returns the memory that the values occupy.
    pub(crate) fn size_bytes(&self) -> u64 {
        let bytes_per_value = match self {
            Self::Bytes(_) => 1,
            Self::Floats(_) => 4,
        };
        self.len() as u64 * bytes_per_value
    }

    /// Appends one sample.
    pub(crate) fn extend(&mut self, sample: &[f32]) {
        if let Self::Bytes(values) = self {
            let old_length = values.len();
            values.extend(sample.iter().map(|value| round_to_byte(*value)));

            // Unlike `all`, `fold` is vectorised.
            let pairs = values[old_length..].iter().zip(sample);
            if pairs.fold(true, |is_exact, (byte, value)| is_exact & (f32::from(*byte) == *value)) {
                return;
            }
            values.truncate(old_length);
            *self = Self::Floats(values.iter().map(|&v| f32::from(v)).collect());
        }

        if let Self::Floats(values) = self {
            values.extend_from_slice(sample);
        }
    }

    /// Appends one sample of bytes.
    pub(crate) fn extend_bytes(&mut self, sample: &[u8]) {
        match self {
            Self::Bytes(values) => values.extend_from_slice(sample),
            Self::Floats(values) => values.extend(sample.iter().map(|&v| f32::from(v))),
        }
    }

    /// Appends all values of another buffer.
    pub(crate) fn append(&mut self, other: Self) {
        match other {
            Self::Bytes(values) => self.extend_bytes(&values),
            Self::Floats(values) => self.extend(&values),
        }
    }

    /// Copies the values in `range`.
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        match self {
            Self::Bytes(values) => Self::Bytes(values[range].to_vec()),
            Self::Floats(values) => Self::Floats(values[range].to_vec()),
        }
    }

    /// Converts a single sample from channels-last to channels-first.
    pub(crate) fn into_planar(self, channels: usize) -> Self {
        match self {
            _ if channels == 1 => self,
            Self::Bytes(values) => Self::Bytes(to_planar(&values, channels)),
            Self::Floats(values) => Self::Floats(to_planar(&values, channels)),
        }
    }

    /// Returns the positions whose value is the same in every sample.
    pub(crate) fn constant_positions(&self, sample_size: usize) -> Vec<usize> {
        fn normalise<T: PartialEq>(values: &[T], sample_size: usize) -> Vec<usize> {
            let mut samples = values.chunks_exact(sample_size);
            let Some(first) = samples.next() else { return Vec::new() };

            let mut candidates: Vec<usize> = (0..sample_size).collect();
            for sample in samples {
                candidates.retain(|&index| sample[index] == first[index]);
                if candidates.is_empty() {
                    break;
                }
            }
            candidates
        }

        match self {
            Self::Bytes(values) => normalise(values, sample_size),
            Self::Floats(values) => normalise(values, sample_size),
        }
    }

    /// Appends `(value - mean) / std` to `out` for each value in `range`.
    pub(crate) fn append_normalised(
        &self,
        range: Range<usize>,
        mean: f32,
        std: f32,
        out: &mut Vec<f32>,
    ) {
        #[inline(always)]
        fn normalise<T: Copy + Into<f32>>(values: &[T], mean: f32, std: f32, out: &mut Vec<f32>) {
            out.extend(values.iter().map(move |value| ((*value).into() - mean) / std));
        }

        match self {
            Self::Bytes(values) => ops::vectorized!(normalise(&values[range], mean, std, out)),
            Self::Floats(values) => normalise(&values[range], mean, std, out),
        }
    }

    /// Returns all values multiplied by `factor`.
    pub(crate) fn to_scaled_f32(&self, factor: f32) -> Vec<f32> {
        match self {
            Self::Bytes(values) => values.iter().map(|&v| f32::from(v) * factor).collect(),
            Self::Floats(values) => values.iter().map(|v| v * factor).collect(),
        }
    }

    /// Returns the mean and standard deviation of the samples in `rows`, summed in that order. A
    /// deviation of 0 is returned as 1, so that constant data stays finite after normalisation.
    pub(crate) fn mean_and_std(&self, rows: &[u32], sample_size: usize) -> (f32, f32) {
        let count = (rows.len() * sample_size) as f64;
        let sample_range = |row: u32| row as usize * sample_size..(row as usize + 1) * sample_size;
        let (mean, variance) = match self {
            // Integer sums are exact: 2^33 values of at most 255^2 stay below 2^64.
            Self::Bytes(values) => {
                let mut sum = 0u64;
                let mut sum_of_squares = 0u64;
                // 32 bits hold the sums of 2^16 values, and are faster to add.
                for chunk in rows.iter().flat_map(|&row| values[sample_range(row)].chunks(1 << 16))
                {
                    let values = chunk.iter().map(|value| u32::from(*value));
                    sum += u64::from(values.clone().sum::<u32>());
                    sum_of_squares += u64::from(values.map(|value| value * value).sum::<u32>());
                }
                let mean = sum as f64 / count;
                (mean, sum_of_squares as f64 / count - mean * mean)
            }
            // Two passes: the difference of squares would cancel where mean ≫ deviation.
            Self::Floats(values) => {
                let selected_values = || rows.iter().flat_map(|&row| &values[sample_range(row)]);
                let mean = selected_values().map(|v| f64::from(*v)).sum::<f64>() / count;
                let variance =
                    selected_values().map(|v| (f64::from(*v) - mean).powi(2)).sum::<f64>() / count;
                (mean, variance)
            }
        };

        let std = variance.max(0.0).sqrt() as f32;
        (mean as f32, if std > 0.0 && std.is_finite() { std } else { 1.0 })
    }

    /// Returns the mean of the values at `positions`, over all samples.
    pub(crate) fn mean_at_positions(&self, sample_size: usize, positions: &[usize]) -> f32 {
        let value_at = |offset: usize| match self {
            Self::Bytes(values) => f64::from(values[offset]),
            Self::Floats(values) => f64::from(values[offset]),
        };

        let samples = self.len() / sample_size;
        let offsets = (0..samples)
            .flat_map(|s| positions.iter().map(move |position| s * sample_size + position));
        let (count, sum) =
            offsets.fold((0u64, 0.0), |(count, sum), offset| (count + 1, sum + value_at(offset)));
        (sum / count.max(1) as f64) as f32
    }

    /// Returns the largest value, or 0 if the buffer is empty.
    pub(crate) fn maximum(&self) -> f32 {
        match self {
            Self::Bytes(values) => values.iter().copied().max().map_or(0.0, f32::from),
            Self::Floats(values) => values.iter().copied().fold(0.0, f32::max),
        }
    }

    /// Feeds the values into a hash.
    pub(crate) fn hash(&self, hasher: &mut blake3::Hasher) {
        match self {
            Self::Bytes(values) => {
                hasher.update(b"u8").update(values);
            }
            Self::Floats(values) => {
                hasher.update(b"f32");
                for value in values {
                    hasher.update(&value.to_le_bytes());
                }
            }
        }
    }
}

/// Converts a value from 0 to 255, and returns an arbitrary byte for any other. Adding 2^23 moves the
/// integer into the lowest bits. Unlike `as u8`, this is vectorised.
fn round_to_byte(value: f32) -> u8 {
    (value + 8_388_608.0).to_bits() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_widen_at_the_first_fraction_and_keep_their_values() {
        let mut buffer = PixelBuffer::default();
        buffer.extend(&[0.0, 255.0]);
        assert_eq!(buffer.size_bytes(), 2);

        buffer.extend(&[0.5, -1.0]);
        assert_eq!(buffer.size_bytes(), 16);

        let mut out = Vec::new();
        buffer.append_normalised(0..4, 0.0, 1.0, &mut out);
        assert_eq!(out, [0.0, 255.0, 0.5, -1.0]);
    }

    #[test]
    fn only_integers_from_0_to_255_stay_bytes() {
        let stored_bytes = |value: f32| {
            let mut buffer = PixelBuffer::default();
            buffer.extend(&[value]);
            assert_eq!(buffer.to_scaled_f32(1.0), [value]);
            buffer.size_bytes()
        };
        assert!((0..=255u8).all(|value| stored_bytes(value.into()) == 1));
        assert_eq!([-1.0, 256.0, 254.5, 1e-9, 8_388_608.0, 1e30].map(stored_bytes), [4; 6]);
    }

    #[test]
    fn mean_and_std_agree_for_bytes_and_floats() {
        let mut bytes = PixelBuffer::default();
        let mut floats = PixelBuffer::default();
        let values: Vec<f32> = (0..24).map(|i| (i * 37 % 101) as f32).collect();
        bytes.extend(&values);
        floats.extend(&[0.5, 0.5, 0.5, 0.5]);
        floats.extend(&values);

        let (mean, std) = bytes.mean_and_std(&[0, 1, 5], 4);
        assert_eq!(floats.mean_and_std(&[1, 2, 6], 4), (mean, std));
        assert_eq!(bytes.mean_and_std(&[0], 1), (0.0, 1.0));
    }
}
