//! Quantises a base model's matrices while they are read, to the same values as an import with
//! `--weights` gives. Weights that already have the format therefore do not change.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use inference::WeightFormat;
use ops::{Quantisation, QuantisedFormat};

use super::BaseModel;
use crate::error::AlgorithmError;
use crate::loading_pool::load_all;
use crate::parameters::ParamEntry;
use crate::weights::matrix_shape;

/// The rows of a *band*, which fills whole words with any number of columns.
const BAND_ROWS: usize = 2 * QuantisedFormat::BLOCK_LEN;

impl BaseModel {
    /// Returns a range of the words that hold the quantised shard of `tensor_rank`. All cores read
    /// and quantise parts of it, in the file's order.
    pub(crate) fn read_quantised(
        &self,
        entry: &ParamEntry,
        quantisation: Quantisation,
        tensor_rank: usize,
        range: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let spec = &entry.spec;
        let tensor = self.find_tensor(&spec.name)?;
        let format = match quantisation.format {
            QuantisedFormat::Int4 => WeightFormat::Q4_0,
            QuantisedFormat::Int8 => WeightFormat::Q8_0,
        };
        let encode_blocks = |values: &[f32]| {
            let result = format.encode(values);
            result.map_err(|error| AlgorithmError::weights(format!("`{}`: {error}", spec.name)))
        };

        // The shard consists of these slices, side by side.
        let [height, width] = matrix_shape(spec);
        let slices = entry.slices(tensor_rank).into_iter();
        let slices = Vec::from_iter(slices.map(|(dimension, slice)| match dimension {
            0 => (slice, 0..width),
            _ => (0..height, slice),
        }));
        let shard_width: usize = slices.iter().map(|(_, columns)| columns.len()).sum();

        let band_words = quantisation.word_count(BAND_ROWS * shard_width);
        let first_row = range.start / band_words * BAND_ROWS;
        let end_row = slices[0].0.len().min(range.end.div_ceil(band_words) * BAND_ROWS);
        let word_count = quantisation.word_count((end_row - first_row) * shard_width);
        let words = Mutex::new(vec![0.0_f32; word_count]);

        let mut first_column = 0;
        for (rows, columns) in slices {
            let rows = rows.start + first_row..rows.start + end_row;
            let parts = tensor.split_into_blocks(rows.clone(), columns.clone());
            load_all(&parts, |(part_rows, part_columns)| {
                let values = tensor.read_block(spec, part_rows.clone(), part_columns.clone())?;
                let bytes = quantisation.encode(&values, part_columns.len(), encode_blocks)?;
                let column = first_column + part_columns.start - columns.start;
                let mut words = words.lock().unwrap_or_else(PoisonError::into_inner);
                quantisation.place(
                    (bytes.as_slice(), part_columns.len()),
                    [part_rows.start - rows.start, column],
                    (words.as_mut_slice(), shard_width),
                );
                Ok::<_, AlgorithmError>(())
            })?;
            first_column += columns.len();
        }

        let mut words = words.into_inner().unwrap_or_else(PoisonError::into_inner);
        words.drain(..range.start % band_words);
        words.truncate(range.len());
        Ok(words)
    }
}
