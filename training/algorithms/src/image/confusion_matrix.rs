//! The confusion matrix of a trained classifier.

use api_job::chart::ModelChart;
use burn::tensor::Tensor;
use data::DataError;
use learners::ConfusionMatrix;
use ops::{FlatBuffer, Mode, tensor_into_vec};

use super::settings::ClassifierParameters;
use crate::algorithm::NetworkProblem;
use crate::parameters::ParamTable;

const MAX_IMAGES: u64 = 2000;
/// The confusion matrix is skipped if `MAX_WORK` allows fewer images than this.
const MIN_IMAGES: u64 = 100;
/// Limits images × pixels × weights, because one rank computes the matrix on the CPU while the
/// others wait.
const MAX_WORK: u64 = 1 << 41;
const BATCH_SIZE: usize = 64;

impl NetworkProblem {
    /// Returns the trained model's visualizations. Only image classifiers have one.
    /// `read_parameter` returns a full parameter by its table index.
    ///
    /// # Errors
    /// Fails if `read_parameter` fails or the validation data cannot be read.
    pub fn visualizations<E: From<DataError>>(
        &self,
        mut read_parameter: impl FnMut(usize) -> Result<Vec<f32>, E>,
    ) -> Result<Vec<ModelChart>, E> {
        let (Ok(ClassifierParameters { geometry, .. }), Some(data)) =
            (ClassifierParameters::from_descriptor(&self.descriptor), &self.validation)
        else {
            return Ok(Vec::new());
        };

        let table = ParamTable::from_model(&self.model);
        let image_budget = MAX_WORK / (geometry.height * geometry.width) as u64 / table.len as u64;
        if image_budget < MIN_IMAGES {
            return Ok(Vec::new());
        }

        let load_tensor = |entry: usize| {
            Ok(table.entries[entry].to_tensor(FlatBuffer::from(read_parameter(entry)?)))
        };
        let tensors: Vec<Tensor<1>> =
            (0..table.entries.len()).map(load_tensor).collect::<Result<_, E>>()?;
        let params = table.group_by_block(&tensors);
        let count = data.len().min(MAX_IMAGES).min(image_budget);
        let samples: Vec<u64> = (0..count).map(|index| index * data.len() / count).collect();

        let mut confusion = ConfusionMatrix::new(geometry.labels.len());
        for samples in samples.chunks(BATCH_SIZE) {
            let batch = data.microbatch(samples, None)?;
            let logits = tensor_into_vec(self.model.forward(&params, batch.input, Mode::Evaluate));
            let labels = tensor_into_vec(batch.targets.float());
            for (row, label) in logits.chunks_exact(geometry.labels.len()).zip(labels) {
                let predicted_class = (0..row.len())
                    .fold(0, |best, index| if row[index] > row[best] { index } else { best });
                confusion.add(predicted_class, label as usize);
            }
        }

        let caption = match count == data.len() {
            true => "validation".to_owned(),
            false => format!("{count} of {} validation images", data.len()),
        };
        Ok(vec![confusion.chart(&caption, |class| geometry.labels[class].clone())])
    }
}
