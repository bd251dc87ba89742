//! The confusion matrix of a trained classifier.

use api_job::picture::Picture;
use burn::tensor::Tensor;
use data::DataError;
use learners::Confusion;
use ops::{Flat, Mode, tensor_into_vec};

use super::settings::Parameters;
use crate::algorithm::Problem;
use crate::parameters::Table;

const IMAGES_MAX: u64 = 2000;
/// A network that is too large for so many images gets no picture.
const IMAGES_MIN: u64 = 100;
/// Bounds the product of images, pixels and weights: one rank computes this on the processor, while the others wait.
const WORK_MAX: u64 = 1 << 41;
const BATCH: usize = 64;

impl Problem {
    /// The pictures of the trained model; only a classifier of images has one. `read` gives a whole parameter by its
    /// place in the table.
    ///
    /// # Errors
    /// Those of `read`, and if the validation data cannot be read.
    pub fn pictures<E: From<DataError>>(
        &self,
        mut read: impl FnMut(usize) -> Result<Vec<f32>, E>,
    ) -> Result<Vec<Picture>, E> {
        let (Ok(Parameters { geometry, .. }), Some(data)) =
            (Parameters::read(&self.descriptor), &self.validation)
        else {
            return Ok(Vec::new());
        };
        let table = Table::of(&self.model);
        let affordable = WORK_MAX / (geometry.height * geometry.width) as u64 / table.len as u64;
        if affordable < IMAGES_MIN {
            return Ok(Vec::new());
        }
        let tensor = |entry: usize| Ok(table.entries[entry].tensor(Flat::from(read(entry)?)));
        let tensors: Vec<Tensor<1>> =
            (0..table.entries.len()).map(tensor).collect::<Result<_, E>>()?;
        let (params, count) =
            (table.by_block(&tensors), data.len().min(IMAGES_MAX).min(affordable));
        let samples: Vec<u64> = (0..count).map(|at| at * data.len() / count).collect();
        let mut confusion = Confusion::new(geometry.labels.len());
        for samples in samples.chunks(BATCH) {
            let batch = data.microbatch(samples, None)?;
            let logits = tensor_into_vec(self.model.forward(&params, batch.input, Mode::Evaluate));
            let labels = tensor_into_vec(batch.targets.float());
            for (row, label) in logits.chunks_exact(geometry.labels.len()).zip(labels) {
                let best =
                    (0..row.len()).fold(0, |best, at| if row[at] > row[best] { at } else { best });
                confusion.add(best, label as usize);
            }
        }
        let channel = match count == data.len() {
            true => "validation".to_owned(),
            false => format!("{count} of {} validation images", data.len()),
        };
        Ok(vec![confusion.picture(&channel, |class| geometry.labels[class].clone())])
    }
}
